global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yaml]

scrape_configs:
  # The alerts expect one job per cluster, with "balsa" in the job name.
  - job_name: balsa
    static_configs:
      - targets: ["n1:2379", "n2:2379", "n3:2379"]
