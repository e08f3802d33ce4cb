# Three members, Prometheus, Jaeger and Grafana on one machine. See docs/deploy/compose.md.
# Nothing here has TLS or passwords, so the ports are published on 127.0.0.1 only.
name: balsa

x-member: &member
  image: ghcr.io/balsa-kv/balsa:0.1.0
  restart: unless-stopped
  # A member needs up to ten seconds to stop.
  stop_grace_period: 15s
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  # `up --wait` returns once the members serve clients.
  healthcheck:
    test: [CMD, kvctl, endpoint, health, --probe, readyz]
  environment:
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    # A member with an empty volume joins the others. If all volumes are empty, n1 bootstraps a
    # cluster with all three members as voters.
    ETCD_JOIN: http://n1:2380,http://n2:2380,http://n3:2380
    ETCD_BOOTSTRAP_MEMBER: n1
    # The token keeps the nodes of other Compose projects from joining this cluster.
    ETCD_INITIAL_CLUSTER_TOKEN: ${COMPOSE_PROJECT_NAME:-balsa}
    ETCD_AUTO_COMPACTION_RETENTION: 1h
    ETCD_METRICS: extensive
    ETCD_ENABLE_DISTRIBUTED_TRACING: "true"
    ETCD_DISTRIBUTED_TRACING_ADDRESS: jaeger:4317
    ETCD_DISTRIBUTED_TRACING_SERVICE_NAME: balsa
    # The number of calls per million that are traced, here one in ten. Use a far lower rate on a
    # busy cluster.
    ETCD_DISTRIBUTED_TRACING_SAMPLING_RATE: ${SAMPLING_RATE:-100000}

services:
  n1:
    <<: *member
    command: --name n1 --initial-advertise-peer-urls http://n1:2380 --advertise-client-urls http://n1:2379
    ports: [127.0.0.1:2379:2379]
    volumes: [n1:/var/lib/balsa]
  n2:
    <<: *member
    command: --name n2 --initial-advertise-peer-urls http://n2:2380 --advertise-client-urls http://n2:2379
    ports: [127.0.0.1:2389:2379]
    volumes: [n2:/var/lib/balsa]
  n3:
    <<: *member
    command: --name n3 --initial-advertise-peer-urls http://n3:2380 --advertise-client-urls http://n3:2379
    ports: [127.0.0.1:2399:2379]
    volumes: [n3:/var/lib/balsa]

  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    restart: unless-stopped
    ports: [127.0.0.1:9090:9090]
    volumes:
      - ./monitoring/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./monitoring/alerts.yaml:/etc/prometheus/alerts.yaml:ro

  # Jaeger receives the traces, and has a UI for them. It keeps the last 100,000 traces in memory.
  jaeger:
    image: ${JAEGER_IMAGE:-jaegertracing/jaeger:2.12.0}
    restart: unless-stopped
    ports: [127.0.0.1:16686:16686]
    environment:
      JAEGER_LISTEN_HOST: 0.0.0.0

  grafana:
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.1.0}
    restart: unless-stopped
    ports: [127.0.0.1:3000:3000]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboard.json
    volumes:
      - ./monitoring/dashboard.json:/etc/grafana/dashboard.json:ro
      - ./monitoring/datasource.yaml:/etc/grafana/provisioning/datasources/balsa.yaml:ro

volumes:
  n1:
  n2:
  n3:
