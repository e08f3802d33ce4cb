# For `promtool test rules`. Each alert has a case in which it fires, and a similar one in which it
# must not. The series have one value a minute.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="balsa", instance="bad"}', values: 0x40}
      - {series: 'up{job="balsa", instance="good"}', values: 1x17 0 0 1x20}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaMemberDown", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'up{job="balsa", instance="n1"}', values: 1x10 stale}
      - {series: 'up{job="balsa-good", instance="n1"}', values: 1x10 stale}
      - {series: 'up{job="balsa-good", instance="n2"}', values: 1x40}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaMembersAbsent", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'up{job="other", instance="n1"}', values: 1x40}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaMembersAbsent", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_peer_dials_failed_total{job="balsa", instance="bad", To="a1"}', values: 0+60x40}
      - {series: 'balsa_peer_dials_failed_total{job="balsa", instance="good", To="a1"}', values: 0x17 60x22}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaMemberUnreachable", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad", To="a1"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'up{job="balsa", instance="n1"}', values: 1x40}
      - {series: 'up{job="balsa", instance="n2"}', values: 0x40}
      - {series: 'up{job="balsa", instance="n3"}', values: 0x40}
      - {series: 'up{job="balsa-good", instance="n1"}', values: 1x40}
      - {series: 'up{job="balsa-good", instance="n2"}', values: 1x40}
      - {series: 'up{job="balsa-good", instance="n3"}', values: 0x40}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaNoMajority", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="balsa", instance="bad"}', values: 0x40}
      - {series: 'etcd_server_has_leader{job="balsa", instance="good"}', values: 1x19 0 1x19}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaNoLeader", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'etcd_server_leader_changes_seen_total{job="balsa", instance="bad"}', values: 0+1x40}
      - {series: 'etcd_server_leader_changes_seen_total{job="balsa", instance="good"}', values: 1x10 2 3 4x27}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaLeaderChangesOften", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'etcd_debugging_server_alarms{job="balsa", instance="n1", server_id="a1", alarm_type="NOSPACE"}', values: 1x40}
      - {series: 'etcd_debugging_server_alarms{job="balsa", instance="n2", server_id="a1", alarm_type="NOSPACE"}', values: 1x40}
      - {series: 'etcd_debugging_server_alarms{job="balsa", instance="n1", server_id="b2", alarm_type="NOSPACE"}', values: 1 0x39}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaAlarm", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", server_id="a1", alarm_type="NOSPACE"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_space_remaining_bytes{job="balsa", instance="bad", limit="disk"}', values: 140x40}
      - {series: 'balsa_space_remaining_bytes{job="balsa", instance="dips", limit="disk"}', values: 300x15 100 300x23}
      - {series: 'balsa_space_remaining_bytes{job="balsa", instance="good", limit="disk"}', values: 160x40}
      - {series: 'balsa_space_limit_bytes{job="balsa", instance="bad", limit="disk"}', values: 1000x40}
      - {series: 'balsa_space_limit_bytes{job="balsa", instance="dips", limit="disk"}', values: 1000x40}
      - {series: 'balsa_space_limit_bytes{job="balsa", instance="good", limit="disk"}', values: 1000x40}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaSpaceLow", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad", limit="disk"}', value: 1}, {labels: '{job="balsa", instance="dips", limit="disk"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_space_remaining_bytes{job="balsa", instance="bad", limit="disk"}', values: 400-5x40}
      - {series: 'balsa_space_remaining_bytes{job="balsa", instance="slow", limit="disk"}', values: 320-1x40}
      - {series: 'balsa_space_remaining_bytes{job="balsa", instance="roomy", limit="disk"}', values: 900-5x40}
      - {series: 'balsa_space_limit_bytes{job="balsa", instance="bad", limit="disk"}', values: 1000x40}
      - {series: 'balsa_space_limit_bytes{job="balsa", instance="slow", limit="disk"}', values: 1000x40}
      - {series: 'balsa_space_limit_bytes{job="balsa", instance="roomy", limit="disk"}', values: 1000x40}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaSpaceRunningOut", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad", limit="disk"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_member_degraded{job="balsa", instance="bad", cause="disk"}', values: 1x40}
      - {series: 'balsa_member_degraded{job="balsa", instance="bad", cause="network"}', values: 0x40}
      - {series: 'balsa_member_degraded{job="balsa", instance="bad", cause="space"}', values: 1x40}
      - {series: 'balsa_member_degraded{job="balsa", instance="flaps", cause="cpu"}', values: 1x17 0 1x20}
      - {series: 'balsa_member_degraded{job="balsa", instance="brief", cause="disk"}', values: 0x16 1x23}
      - {series: 'balsa_member_delay_seconds{job="balsa", instance="bad", cause="disk"}', values: 0.1x40}
      - {series: 'balsa_member_delay_seconds{job="balsa", instance="bad", cause="network"}', values: 0.2x40}
      - {series: 'balsa_member_delay_seconds{job="balsa", instance="flaps", cause="cpu"}', values: 0.06x40}
      - {series: 'balsa_member_delay_seconds{job="balsa", instance="brief", cause="disk"}', values: 0.1x40}
    alert_rule_test:
      - alertname: "BalsaMemberSlow"
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: balsa, instance: bad, cause: disk, severity: warning}
            exp_annotations:
              summary: The disk of bad is much slower than that of the other members, with delays of up to 100ms.
              runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/monitoring.md#a-degraded-member
          - exp_labels: {job: balsa, instance: flaps, cause: cpu, severity: warning}
            exp_annotations:
              summary: The cpu of flaps is much slower than that of the other members, with delays of up to 60ms.
              runbook_url: https://github.com/balsa-kv/balsa/blob/main/docs/operations/monitoring.md#a-degraded-member
  - interval: 1m
    input_series:
      - {series: 'balsa_member_degraded{job="balsa", instance="bad", cause="disk"}', values: 0x40}
      - {series: 'balsa_member_degraded{job="balsa", instance="sick", cause="disk"}', values: 1x40}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="balsa", instance="sick", le="0.128"}', values: 0+90x40}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="balsa", instance="sick", le="0.512"}', values: 0+100x40}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="balsa", instance="sick", le="+Inf"}', values: 0+100x40}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="balsa", instance="bad", le="0.128"}', values: 0+90x40}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="balsa", instance="good", le="0.128"}', values: 0+100x40}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="balsa", instance="bad", le="0.512"}', values: 0+100x40}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="balsa", instance="good", le="0.512"}', values: 0+100x40}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="balsa", instance="bad", le="+Inf"}', values: 0+100x40}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="balsa", instance="good", le="+Inf"}', values: 0+100x40}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaDiskSlow", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_disk_failures_total{job="balsa", instance="bad"}', values: 0x15 1x24}
      - {series: 'balsa_disk_failures_total{job="balsa", instance="good"}', values: 1x40}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaDiskFails", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'etcd_server_proposals_committed_total{job="balsa", instance="bad"}', values: 0+1000x40}
      - {series: 'etcd_server_proposals_committed_total{job="balsa", instance="good"}', values: 100+1000x40}
      - {series: 'etcd_server_proposals_applied_total{job="balsa", instance="bad"}', values: 0x40}
      - {series: 'etcd_server_proposals_applied_total{job="balsa", instance="good"}', values: 0+1000x40}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaApplyLags", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'etcd_server_proposals_failed_total{job="balsa", instance="bad"}', values: 0+5x40}
      - {series: 'etcd_server_proposals_failed_total{job="balsa", instance="good"}', values: 0x18 50x21}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaWritesFail", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_requests_refused_total{job="balsa", instance="bad"}', values: 0+5x40}
      - {series: 'balsa_requests_refused_total{job="balsa", instance="good"}', values: 0x18 50x21}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaOverloaded", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_peer_messages_damaged_total{job="balsa", instance="bad"}', values: 0x15 1x24}
      - {series: 'balsa_peer_messages_damaged_total{job="balsa", instance="good"}', values: 1x40}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaMessagesDamaged", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_tls_certificate_expiry_seconds{job="balsa", instance="bad", port="peer"}', values: 864000x40}
      - {series: 'balsa_tls_certificate_expiry_seconds{job="balsa", instance="good", port="peer"}', values: 8640000x40}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaCertificateExpires", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad", port="peer"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_tls_ca_expiry_seconds{job="balsa", instance="bad", port="peer"}', values: 864000x40}
      - {series: 'balsa_tls_ca_expiry_seconds{job="balsa", instance="good", port="peer"}', values: 8640000x40}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaCaExpires", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad", port="peer"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_tls_files_invalid{job="balsa", instance="bad", port="peer"}', values: 1x40}
      - {series: 'balsa_tls_files_invalid{job="balsa", instance="good", port="peer"}', values: 0x19 1 0x19}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaTlsFilesInvalid", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa", instance="bad", port="peer"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_standby_lag_seconds{job="balsa"}', values: 0+60x40}
      - {series: 'balsa_standby_diverged{job="balsa"}', values: 0x40}
      - {series: 'balsa_standby_lag_seconds{job="balsa-new"}', values: Inf+0x40}
      - {series: 'balsa_standby_lag_seconds{job="balsa-good"}', values: 12x17 90x22}
      - {series: 'balsa_standby_lag_seconds{job="balsa-diverged"}', values: 0+60x40}
      - {series: 'balsa_standby_diverged{job="balsa-diverged"}', values: 1x40}
      - {series: 'balsa_standby_lag_seconds{job="balsa-promoted"}', values: 90x10 0x29}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaStandbyLags", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa"}', value: 1}, {labels: '{job="balsa-new"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_standby_diverged{job="balsa", instance="n1"}', values: 0x18 1x21}
      - {series: 'balsa_standby_diverged{job="balsa", instance="n2"}', values: 0x18 1x21}
      - {series: 'balsa_standby_diverged{job="balsa-good", instance="n1"}', values: 0x40}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaStandbyDiverged", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'up{job="balsa-recorder-down"}', values: 0x40}
      - {series: 'up{job="balsa-recorder-gone"}', values: 1x10 stale}
      - {series: 'up{job="balsa-recorder-moved", instance="old"}', values: 1x10 stale}
      - {series: 'up{job="balsa-recorder-moved", instance="new"}', values: _x13 1x27}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaRecorderDown", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa-recorder-down"}', value: 1}, {labels: '{job="balsa-recorder-gone"}', value: 1}]
      # A recorder is not a member.
      - expr: count by (alertname) (ALERTS{job=~".+"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="BalsaRecorderDown"}', value: 2}]
  - interval: 1m
    input_series:
      - {series: 'balsa_backup_recorded_timestamp_seconds{job="balsa-recorder-stuck"}', values: 0+60x10 600x29}
      - {series: 'balsa_backup_recorded_timestamp_seconds{job="balsa-recorder-restarts"}', values: 0x16 stale _ 0x21}
      - {series: 'balsa_backup_recorded_timestamp_seconds{job="balsa-recorder-good"}', values: 0+60x17 0 0 1200+60x20}
      - {series: 'balsa_backup_recorded_timestamp_seconds{job="balsa-recorder-down"}', values: 0+60x13 stale}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaArchiveStale", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{job="balsa-recorder-stuck"}', value: 1}, {labels: '{job="balsa-recorder-restarts"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_backup_halted{job="balsa-recorder-halted"}', values: 0x5 1x5}
      - {series: 'balsa_backup_halted{job="balsa-recorder-resumed"}', values: 1x5 0x5}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaRecorderHalted", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{job="balsa-recorder-halted"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_backup_snapshot_timestamp_seconds{job="balsa-recorder-overdue"}', values: 60x90}
      - {series: 'balsa_backup_snapshot_timestamp_seconds{job="balsa-recorder-none"}', values: 0x90}
      - {series: 'balsa_backup_snapshot_timestamp_seconds{job="balsa-recorder-good"}', values: 60x45 2700x44}
      - {series: 'balsa_backup_snapshot_interval_seconds{job="balsa-recorder-overdue"}', values: 1800x90}
      - {series: 'balsa_backup_snapshot_interval_seconds{job="balsa-recorder-none"}', values: 1800x90}
      - {series: 'balsa_backup_snapshot_interval_seconds{job="balsa-recorder-good"}', values: 1800x90}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaArchiveSnapshotOverdue", alertstate="firing"})
        eval_time: 80m
        exp_samples: [{labels: '{job="balsa-recorder-overdue"}', value: 1}, {labels: '{job="balsa-recorder-none"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_member_degraded{job="balsa", instance="bad", cause="hung_disk"}', values: 1x5}
      - {series: 'balsa_member_degraded{job="balsa", instance="good", cause="hung_disk"}', values: 0x5}
      - {series: 'balsa_member_degraded{job="balsa", instance="good", cause="disk"}', values: 1x5}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaDiskHangs", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{job="balsa", instance="bad", cause="hung_disk"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_member_degraded{job="balsa", instance="bad", cause="damage"}', values: 1x5}
      - {series: 'balsa_last_repair_timestamp_seconds{job="balsa", instance="repaired"}', values: 1x5}
      - {series: 'balsa_last_repair_timestamp_seconds{job="balsa", instance="good"}', values: -4000x5}
      - {series: 'balsa_member_degraded{job="balsa", instance="good", cause="damage"}', values: 0x5}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaMemberDamaged", alertstate="firing"})
        eval_time: 4m
        exp_samples: [{labels: '{job="balsa", instance="bad", cause="damage"}', value: 1}, {labels: '{job="balsa", instance="repaired"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'balsa_peer_dials_failing{job="balsa", instance="bad"}', values: 1x10}
      - {series: 'balsa_peer_dials_failing{job="balsa", instance="good"}', values: 0x5 1x2}
    promql_expr_test:
      - expr: sum without (alertname, alertstate, severity) (ALERTS{alertname="BalsaPeerConnectionsBlocked", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{job="balsa", instance="bad"}', value: 1}]
  # Read replicas that fail raise only warnings, and r6, which is scaled away, raises none.
  - interval: 1m
    input_series:
      - {series: 'up{job="balsa", instance="n1"}', values: 1x40}
      - {series: 'up{job="balsa", instance="r1", component="read-replica"}', values: 0x40}
      - {series: 'up{job="balsa", instance="r2", component="read-replica"}', values: 0x40}
      - {series: 'etcd_server_has_leader{job="balsa", instance="r3", component="read-replica"}', values: 0x40}
      - {series: 'etcd_server_has_leader{job="balsa", instance="r4", component="read-replica"}', values: 1x18 0x20}
      - {series: 'balsa_member_degraded{job="balsa", instance="r5", component="read-replica", cause="hung_disk"}', values: 1x40}
      - {series: 'up{job="balsa", instance="r6", component="read-replica"}', values: 1x8 stale}
      - {series: 'etcd_server_id{job="balsa", instance="r6", component="read-replica", server_id="a6"}', values: 1x8 stale}
      - {series: 'balsa_peer_dials_failed_total{job="balsa", instance="n1", To="a6"}', values: 0x8 0+60x30}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="BalsaMemberDown", job="balsa"}', value: 2}
          - {labels: '{alertname="BalsaReadReplicaStalled", job="balsa"}', value: 2}
  # Those that run do not hide the loss of the voters.
  - interval: 1m
    input_series:
      - {series: 'up{job="balsa", instance="n1"}', values: 0x40}
      - {series: 'up{job="balsa", instance="r1", component="read-replica"}', values: 1x40}
      - {series: 'up{job="balsa", instance="r2", component="read-replica"}', values: 1x40}
      - {series: 'up{job="balsa-gone", instance="n1"}', values: 1x8 stale}
      - {series: 'up{job="balsa-gone", instance="r1", component="read-replica"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="BalsaMemberDown", job="balsa"}', value: 1}
          - {labels: '{alertname="BalsaNoMajority", job="balsa"}', value: 1}
          - {labels: '{alertname="BalsaMembersAbsent", job="balsa-gone"}', value: 1}
