# Alert rules for Prometheus. docs/reference/monitoring.md says what to do for each. Scrape all roles, every 15 seconds or more
# often, and adapt thresholds that depend on your machines.
groups:
  - name: tallymark
    rules:
      # The maximum of a range, because a store without its majority goes on trying to lead, and the gauge is 0 between its
      # attempts. The range holds some five scrapes. /readyz doesn't show this: gateways stay ready for the other partitions.
      - alert: PartitionUnavailable
        expr: max_over_time(tallymark_ingest_leaderless_partitions[2m]) > 0
        for: 1m
        annotations: {summary: "{{ $labels.instance }} knows no leader for {{ $value }} partitions"}
      - alert: LeadersComeAndGo
        expr: sum by (partition) (increase(tallymark_partition_leadership_changes_total{change="lost"}[10m])) > 3
        annotations: {summary: "partition {{ $labels.partition }} has lost several leaders within 10 minutes"}
      - alert: CopyFallsBehind
        expr: min_over_time(tallymark_partition_replica_lag[10m]) > 0 and delta(tallymark_partition_replica_lag[10m]) > 0
        for: 10m
        annotations: {summary: "{{ $labels.follower }} falls behind in partition {{ $labels.partition }}"}
      - alert: ClockOff
        expr: abs(tallymark_store_clock_difference_seconds) > 5
        for: 1m
        annotations: {summary: "the clocks of {{ $labels.instance }} and {{ $labels.peer }} differ"}
      - alert: DiskSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(tallymark_store_sync_seconds_bucket[5m]))) > 0.1
        for: 10m
        annotations: {summary: "one sync in a hundred takes {{ $value }} s on {{ $labels.instance }}"}
      - alert: LogFull
        expr: tallymark_store_log_full > 0
        annotations: {summary: "{{ $labels.instance }} refuses events: no room for its log"}
      - alert: MemoryFull
        expr: tallymark_store_memory_full > 0
        annotations: {summary: "{{ $labels.instance }} refuses new accounts and values: memory_bytes is used up"}
      # The store decides when to warn, so `tallymark status` shows the same causes, with their figures.
      - alert: MemoryRunsOut
        expr: tallymark_store_capacity_warning{cause=~"memory_high|memory_growth|memory_setting|process_memory"} > 0
        for: 10m
        annotations: {summary: "{{ $labels.instance }} will run out of memory: {{ $labels.cause }}"}
      - alert: DiskRunsOut
        expr: tallymark_store_capacity_warning{cause=~"disk_high|disk_growth"} > 0
        for: 10m
        annotations: {summary: "{{ $labels.instance }} will run out of disk space: {{ $labels.cause }}"}
      - alert: GatewayFull
        expr: min_over_time(tallymark_ingest_full[1m]) > 0
        annotations: {summary: "{{ $labels.instance }} holds callers back"}
      - alert: CheckpointOld
        expr: tallymark_store_checkpoint_overdue_seconds > 600
        annotations: {summary: "{{ $labels.instance }} has failed for {{ $value }} s to take a checkpoint that is due"}
      - alert: FileDamaged
        expr: max by (instance, partition) (tallymark_partition_damaged_files) > 0
        annotations: {summary: "{{ $labels.instance }} has a damaged file of partition {{ $labels.partition }}"}
      - alert: ArchiveRefused
        expr: max by (instance, partition) (tallymark_partition_archive_refused) > 0
        annotations: {summary: "{{ $labels.instance }} can't use its archive of partition {{ $labels.partition }}"}
      - alert: ArchivingFails
        expr: rate(tallymark_store_archive_failures_total[15m]) > 0
        for: 15m
        annotations: {summary: "{{ $labels.instance }} can't archive"}
      - alert: ArchiveUrlFails
        expr: rate(tallymark_store_archive_home_failures_total[15m]) > 0
        for: 15m
        annotations: {summary: "{{ $labels.instance }} can't use its archive_url"}
      - alert: AlertsLate
        expr: min_over_time(tallymark_alerts_lag_records[5m]) > 0
        annotations: {summary: "{{ $labels.instance }} is behind with alerts of partition {{ $labels.partition }}"}
      - alert: AlertsGap
        expr: increase(tallymark_alerts_gaps_total[1h]) > 0
        annotations: {summary: "{{ $labels.instance }} got alert records with a gap"}
      - alert: EtcdNearlyFull
        expr: tallymark_coordinator_file_bytes / tallymark_coordinator_quota_bytes > 0.8
        annotations: {summary: "etcd's database has {{ $value | humanizePercentage }} of its quota"}
      - alert: RestoreNotEnded
        expr: max by (partition) (tallymark_partition_restored) > 0
        for: 1d
        annotations: {summary: "partition {{ $labels.partition }} seals no period since a restore"}
      - alert: BackupBehind
        expr: tallymark_backup_behind_seconds and tallymark_backup_overdue_seconds > 60
        annotations: {summary: "the backup of {{ $labels.instance }} is {{ $value | humanizeDuration }} behind"}
      - alert: BackupFails
        expr: tallymark_backup_warning > 0
        for: 15m
        annotations: {summary: "the backup of {{ $labels.instance }} has a problem, which `tallymark status` names"}
