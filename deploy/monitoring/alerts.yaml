# Prometheus alerts. They expect one job per cluster, with "balsa" in the job name, and one
# per recorder, whose name starts with "balsa-recorder".
#
# Read replicas belong to their cluster's job, with the target label component="read-replica". A
# metric could not tell them from voters, because a target that is down has none.
groups:
  - name: balsa
    rules:
      - alert: BalsaMemberDown
        expr: up{job=~".*balsa.*", job!~"balsa-recorder.*"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/troubleshooting.md#a-member-does-not-respond
      # Service discovery drops the targets of deleted pods, so no `up` is left to be 0. The first
      # part finds one cluster among several, for a day; the second finds that there is none at all.
      - alert: BalsaMembersAbsent
        expr: (group by (job) (max_over_time(up{job=~".*balsa.*", job!~"balsa-recorder.*", component!="read-replica"}[1d])) unless group by (job) (up{job=~".*balsa.*", job!~"balsa-recorder.*", component!="read-replica"})) or absent_over_time(up{job=~".*balsa.*", job!~"balsa-recorder.*", component!="read-replica"}[1d])
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus finds no member of {{ or $labels.job \"any Balsa cluster\" }}."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/monitoring.md#alerts-and-dashboards
      # A read replica that was scaled away is dialed until the leader removes it.
      - alert: BalsaMemberUnreachable
        expr: rate(balsa_peer_dials_failed_total{job=~".*balsa.*"}[2m]) > 0 unless on (job, To) label_replace(max_over_time(etcd_server_id{component="read-replica"}[1d]), "To", "$1", "server_id", "(.*)")
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach member {{ $labels.To }}."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/networks.md#connections-between-members
      - alert: BalsaNoMajority
        expr: sum by (job) (up{job=~".*balsa.*", job!~"balsa-recorder.*", component!="read-replica"}) <= count by (job) (up{job=~".*balsa.*", job!~"balsa-recorder.*", component!="read-replica"}) / 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no majority of its members up."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/lost-quorum.md#recovering-from-a-lost-quorum
      - alert: BalsaNoLeader
        expr: etcd_server_has_leader{job=~".*balsa.*", component!="read-replica"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/lost-quorum.md#recovering-from-a-lost-quorum
      - alert: BalsaReadReplicaStalled
        expr: etcd_server_has_leader{job=~".*balsa.*", component="read-replica"} == 0 or balsa_read_replica_lagging{job=~".*balsa.*"} == 1 or balsa_member_degraded{job=~".*balsa.*", cause="hung_disk", component="read-replica"} == 1
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The read replica {{ $labels.instance }} has no leader, is far behind, or cannot sync its log."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/read-replicas.md#failures
      - alert: BalsaLeaderChangesOften
        expr: increase(etcd_server_leader_changes_seen_total{job=~".*balsa.*"}[15m]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen more than five leaders in 15 minutes."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/networks.md#why-a-leader-steps-down
      - alert: BalsaAlarm
        expr: max by (job, server_id, alarm_type) (etcd_debugging_server_alarms{job=~".*balsa.*"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Member {{ $labels.server_id }} has the {{ $labels.alarm_type }} alarm. Puts are rejected."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/troubleshooting.md#by-symptom
      # The remaining space dips during compactions and before the log is purged, and the first
      # dip to 0 rejects puts. So this looks at the lowest value, and does not wait.
      - alert: BalsaSpaceLow
        expr: min_over_time(balsa_space_remaining_bytes{job=~".*balsa.*"}[10m]) / balsa_space_limit_bytes < 0.15
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs out of space after another {{ $value | humanizePercentage }} of its {{ $labels.limit }} is used."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/disk-space.md#space-is-running-out
      - alert: BalsaSpaceRunningOut
        expr: predict_linear(balsa_space_remaining_bytes{job=~".*balsa.*"}[1h], 4 * 3600) < 0 and balsa_space_remaining_bytes / balsa_space_limit_bytes < 0.4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "At this rate, {{ $labels.instance }} fills its {{ $labels.limit }} within four hours."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/disk-space.md#space-is-running-out
      # A delay near the limit makes the verdict flap, so it must hold for only half of the time.
      # The cause `space` has no delay, and is left to BalsaSpaceLow.
      - alert: BalsaMemberSlow
        expr: max_over_time(balsa_member_delay_seconds{job=~".*balsa.*"}[5m]) and avg_over_time(balsa_member_degraded[5m]) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.cause }} of {{ $labels.instance }} is much slower than that of the other members, with delays of up to {{ $value | humanizeDuration }}."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/monitoring.md#a-degraded-member
      # A repair may be over before the next scrape, but its disk still needs a look.
      - alert: BalsaMemberDamaged
        expr: balsa_member_degraded{job=~".*balsa.*", cause="damage"} == 1 or time() - balsa_last_repair_timestamp_seconds{job=~".*balsa.*"} < 3600
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found damage in its data."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/disk-failures.md#damaged-data
      - alert: BalsaDiskHangs
        expr: balsa_member_degraded{job=~".*balsa.*", cause="hung_disk", component!="read-replica"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot sync its log, and does not count towards the quorum."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/disk-failures.md#a-stalled-disk
      - alert: BalsaPeerConnectionsBlocked
        expr: balsa_peer_dials_failing{job=~".*balsa.*"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot open connections to a running member. Check the firewall, DNS and certificates before you restart either."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/networks.md#connections-in-one-direction-only
      # For what a comparison cannot find: occasional stalls, and disks that are all slow.
      - alert: BalsaDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*balsa.*"}[5m])) > 0.25 unless ignoring (cause) avg_over_time(balsa_member_degraded{cause="disk"}[5m]) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 1 % of the log writes on {{ $labels.instance }} take over 250 ms."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/disk-failures.md#a-slow-disk
      - alert: BalsaDiskFails
        expr: increase(balsa_disk_failures_total{job=~".*balsa.*"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A disk operation has failed on {{ $labels.instance }}."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/disk-failures.md#a-failed-or-corrupt-disk
      - alert: BalsaApplyLags
        expr: etcd_server_proposals_committed_total{job=~".*balsa.*"} - etcd_server_proposals_applied_total > 5000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has more than 5,000 committed entries waiting to be applied."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/disk-failures.md#a-stalled-disk
      - alert: BalsaWritesFail
        expr: rate(etcd_server_proposals_failed_total{job=~".*balsa.*"}[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes on {{ $labels.instance }} are timing out."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/troubleshooting.md#by-symptom
      - alert: BalsaOverloaded
        expr: rate(balsa_requests_refused_total{job=~".*balsa.*"}[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded and rejects requests."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/limits.md#overload
      - alert: BalsaMessagesDamaged
        expr: increase(balsa_peer_messages_damaged_total{job=~".*balsa.*"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has received corrupt messages."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/networks.md#connections-between-members
      - alert: BalsaCertificateExpires
        expr: balsa_tls_certificate_expiry_seconds{job=~".*balsa.*"} - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.port }} certificate of {{ $labels.instance }} expires within 14 days."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/tls.md#renew-a-certificate
      - alert: BalsaCaExpires
        expr: balsa_tls_ca_expiry_seconds{job=~".*balsa.*"} - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A CA that the {{ $labels.port }} port of {{ $labels.instance }} trusts expires within 14 days, or has expired."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/tls.md#rotate-the-ca
      - alert: BalsaTlsFilesInvalid
        expr: balsa_tls_files_invalid{job=~".*balsa.*"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.port }} TLS files of {{ $labels.instance }} are invalid. It cannot be restarted with them."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/tls.md#renew-a-certificate
      # The lag is infinite before the first replay, and 0 in a cluster that is not a standby.
      - alert: BalsaStandbyLags
        expr: min by (job) (balsa_standby_lag_seconds{job=~".*balsa.*"}) > 60 unless max by (job) (balsa_standby_diverged) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The standby {{ $labels.job }} is more than a minute behind its source."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/standby.md#if-the-standby-lags-or-stops
      - alert: BalsaStandbyDiverged
        expr: max by (job) (balsa_standby_diverged{job=~".*balsa.*"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "The standby {{ $labels.job }} differs from its source, and has stopped following it."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/standby.md#if-the-standby-lags-or-stops

  # This group also works alone, for a recorder of etcd.
  - name: balsa-recorder
    rules:
      # Also finds a recorder whose target has been dropped, for a day.
      - alert: BalsaRecorderDown
        expr: group by (job) (max_over_time(up{job=~"balsa-recorder.*"}[1d])) unless group by (job) (up{job=~"balsa-recorder.*"} == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The recorder {{ $labels.job }} is down or gone. New writes are not backed up."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/backups.md#monitor-the-backup
      # The timestamps are 0 while they are unknown. The ranges keep the restarts of a recorder
      # from resetting the wait.
      - alert: BalsaArchiveStale
        expr: time() - max by (job) (max_over_time(balsa_backup_recorded_timestamp_seconds{job=~"balsa-recorder.*"}[5m])) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.job }} is more than a minute behind its source."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/backups.md#monitor-the-backup
      - alert: BalsaRecorderHalted
        expr: max by (job) (max_over_time(balsa_backup_halted{job=~"balsa-recorder.*"}[2m])) == 1
        labels: {severity: critical}
        annotations:
          summary: "The source of {{ $labels.job }} has another history than its archive, and may have lost its data."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/backups.md#another-history
      - alert: BalsaArchiveSnapshotOverdue
        expr: time() - max by (job) (max_over_time(balsa_backup_snapshot_timestamp_seconds{job=~"balsa-recorder.*"}[5m])) > 1.5 * max by (job) (max_over_time(balsa_backup_snapshot_interval_seconds[5m]))
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.job }} has no recent snapshot. Its latest writes may not be restorable."
          runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/backups.md#monitor-the-backup
