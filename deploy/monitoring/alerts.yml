# Prometheus alert rules for Longboat. docs/operate/operations.md has a runbook under each alert's name.
# LongboatHostDown expects the scrape job to be named "longboat".
groups:
  - name: longboat
    rules:
      - alert: LongboatHostDown
        expr: up{job="longboat"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          runbook: docs/operate/operations.md#longboathostdown

      - alert: LongboatHostFailed
        expr: longboat_host_failed == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has stopped serving"
          runbook: docs/operate/operations.md#longboathostfailed

      - alert: LongboatHostNotFit
        expr: max without (state, cause) (longboat_host_health{cause=~"slow_disk|disk_stalled|worker_stalled|snapshots_stalled|store_stalled"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes no leaders, because its disk, its store or a worker is slow or stalled"
          runbook: docs/operate/operations.md#longboathostnotfit

      - alert: LongboatPeerUnreachable
        expr: longboat_peer_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not hear from host {{ $labels.peer }}"
          runbook: docs/operate/operations.md#longboatpeerunreachable

      - alert: LongboatLeaderlessGroups
        expr: longboat_leaderless_groups > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} groups have no leader on {{ $labels.instance }}"
          runbook: docs/operate/operations.md#longboatleaderlessgroups

      - alert: LongboatUnderReplicatedGroups
        expr: longboat_under_replicated_groups > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} groups led by {{ $labels.instance }} are missing a voter"
          runbook: docs/operate/operations.md#longboatunderreplicatedgroups

      - alert: LongboatReplicasFailed
        expr: longboat_replica_problems{problem=~"quarantined|machine_failed|origin_mismatch|state_lost"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} cannot serve: {{ $labels.problem }}"
          runbook: docs/operate/operations.md#longboatreplicasfailed

      - alert: LongboatStateMachineStalled
        expr: longboat_stalled_state_machines > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A state machine call on {{ $labels.instance }} does not return"
          runbook: docs/operate/operations.md#longboatstatemachinestalled

      - alert: LongboatFrequentElections
        expr: increase(longboat_elections_total[10m]) > 3 * sum without (role) (longboat_replicas)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Leaders keep changing on {{ $labels.instance }}"
          runbook: docs/operate/operations.md#longboatfrequentelections

      - alert: LongboatFollowerLagging
        expr: longboat_follower_lag_max_entries > 100000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A follower is {{ $value }} entries behind {{ $labels.instance }}"
          runbook: docs/operate/operations.md#longboatfollowerlagging

      - alert: LongboatApplyLagging
        expr: longboat_apply_lag_max_entries > 100000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A state machine on {{ $labels.instance }} is {{ $value }} entries behind its log"
          runbook: docs/operate/operations.md#longboatapplylagging

      - alert: LongboatRequestsFailing
        expr: >-
          sum without (cause, operation) (rate(longboat_request_failures_total[5m]))
          > 0.05 * (rate(longboat_proposal_duration_seconds_count[5m]) + rate(longboat_read_duration_seconds_count[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than one request fails per 20 that succeed on {{ $labels.instance }}"
          runbook: docs/operate/operations.md#longboatrequestsfailing

      - alert: LongboatSlowProposals
        expr: histogram_quantile(0.99, rate(longboat_proposal_duration_seconds_bucket[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of proposals on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          runbook: docs/operate/operations.md#longboatslowproposals

      - alert: LongboatSlowDisk
        expr: histogram_quantile(0.99, rate(longboat_fsync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of log syncs on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          runbook: docs/operate/operations.md#longboatslowdisk

      - alert: LongboatDiskStalled
        expr: longboat_fsync_pending_seconds > 10
        labels: {severity: critical}
        annotations:
          summary: "A log write on {{ $labels.instance }} has been pending for {{ $value | humanizeDuration }}"
          runbook: docs/operate/operations.md#longboatdiskstalled

      - alert: LongboatDiskFilling
        expr: >-
          predict_linear(longboat_disk_free_bytes[1h], 4 * 3600) < longboat_disk_reserve_bytes
          or longboat_disk_free_bytes < 2 * longboat_disk_reserve_bytes
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is near its reserve, or will reach it within four hours"
          runbook: docs/operate/operations.md#longboatdiskfilling

      - alert: LongboatDiskFull
        expr: longboat_disk_free_bytes < longboat_disk_reserve_bytes
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses proposals for lack of disk space"
          runbook: docs/operate/operations.md#longboatdiskfull

      - alert: LongboatLogNotCompacted
        expr: longboat_replica_problems{problem="log_not_compacted"} > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The logs of {{ $value }} replicas on {{ $labels.instance }} keep growing"
          runbook: docs/operate/operations.md#longboatlognotcompacted

      - alert: LongboatSnapshotsFailing
        expr: increase(longboat_snapshot_failures_total[10m]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} repeatedly fails to {{ $labels.operation }} snapshots"
          runbook: docs/operate/operations.md#longboatsnapshotsfailing

      - alert: LongboatCertificateExpiring
        expr: >-
          longboat_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          unless longboat_tls_certificate_renewal_timestamp_seconds > time()
        labels: {severity: warning}
        annotations:
          summary: "The certificate or CA of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/operate/operations.md#longboatcertificateexpiring

      - alert: LongboatClusterUnhealthy
        expr: longboat_cluster_findings{severity="error"} > 0 or longboat_cluster_findings{kind="host_rebuilt"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Cluster health reports {{ $labels.kind }}"
          runbook: docs/operate/operations.md#longboatclusterunhealthy

      - alert: LongboatStoreStalls
        expr: rate(longboat_store_stall_seconds_total[10m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The range store of {{ $labels.instance }} throttles writes {{ $value | humanizePercentage }} of the time"
          runbook: docs/operate/operations.md#longboatstorestalls

      - alert: LongboatCompactionDebt
        expr: longboat_store_compaction_debt_bytes > 32 * 1024^3
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The compactions of {{ $labels.instance }} are {{ $value | humanize1024 }}B behind"
          runbook: docs/operate/operations.md#longboatcompactiondebt

      - alert: LongboatStoreBloated
        expr: longboat_store_table_bytes > 2 * longboat_store_live_bytes + 2 * 1024^3
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The range store of {{ $labels.instance }} takes over twice the size of its rows"
          runbook: docs/operate/operations.md#longboatstorebloated

      - alert: LongboatWatchLagging
        expr: longboat_cluster_findings{kind=~"watch_lag|watch_expired"} > 0 or longboat_cursor_lag_max_ratio > 0.5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A watch or cursor lags, or has expired"
          runbook: docs/operate/operations.md#longboatwatchlagging

      - alert: LongboatBackupOld
        expr: time() - max by (job) (max_over_time(longboat_last_backup_timestamp_seconds[14d])) > 26 * 3600
        labels: {severity: warning}
        annotations:
          summary: "The last complete backup is {{ $value | humanizeDuration }} old"
          runbook: docs/operate/operations.md#longboatbackupold
