# Alert rules for a scrape job named "brickyard". See docs/admin/prometheus.md.
groups:
  - name: brickyard
    rules:
      - alert: BrickyardRoleDown
        expr: up{job="brickyard"} == 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} does not answer." }
      - alert: BrickyardNamespaceDown
        expr: brickyard_health{area="namespace"} == 2
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "The namespace has no leader, or serves no files." }
      - alert: BrickyardBrickDown
        expr: max(brickyard_namespace_bricks_now - brickyard_namespace_bricks_alive_now) > 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} bricks are down." }
      - alert: BrickyardDataUnavailable
        expr: max(brickyard_namespace_chains_unserved_now) > 0
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "{{ $value }} chains have no serving replica." }
      - alert: BrickyardDiskFailed
        expr: brickyard_brick_failed_now == 1
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "The disk of brick {{ $labels.brick }} has failed." }
      - alert: BrickyardSpaceLow
        expr: brickyard_brick_free_bytes / brickyard_brick_total_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "Brick {{ $labels.brick }} has {{ $value | humanizePercentage }} free." }
      - alert: BrickyardPoolAtRisk
        expr: max by (pool) (brickyard_pool_survives_disks == 0 and brickyard_pool_degraded == 1)
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "The pool {{ $labels.pool }} survives no further failure." }
      - alert: BrickyardPoolSpaceLow
        expr: min by (pool) (brickyard_pool_free_bytes / brickyard_pool_total_bytes) < 0.1
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The pool {{ $labels.pool }} has {{ $value | humanizePercentage }} free." }
      - alert: BrickyardCorruptBlock
        expr: increase(brickyard_brick_corrupt_blocks_total[1h]) > 0
        labels: { severity: warning }
        annotations: { summary: "Brick {{ $labels.brick }} has found corrupt blocks." }
      - alert: BrickyardSnapshotLate
        expr: max(brickyard_schedules_late) > 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} volumes have missed a scheduled snapshot." }
      - alert: BrickyardMirrorLag
        expr: max(brickyard_mirrors_lagging) > 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} mirrors lag." }
      - alert: BrickyardWritesLost
        expr: increase(brickyard_mount_lost_bytes_total[1h]) > 0
        labels: { severity: critical }
        annotations: { summary: "The mount at {{ $labels.instance }} could not store written data." }
      - alert: BrickyardMasterDown
        # The series of a dead master is absent.
        expr: max(brickyard_master_active) == 0 or (absent(brickyard_master_active) and on () brickyard_health{area="scheduler"} == 2)
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "No master is active." }
      - alert: BrickyardMasterFailover
        expr: brickyard_master_active == 1 and changes(brickyard_master_active[10m]) > 0
        labels: { severity: warning }
        annotations: { summary: "The master at {{ $labels.instance }} has taken over." }
      - alert: BrickyardHostsUnhealthy
        expr: brickyard_health{area="hosts"} == 1 or brickyard_health{area="hosts"} == 2
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "A host is down, or one of its metrics is out of range." }
      - alert: BrickyardServiceDown
        expr: brickyard_health{area="services"} == 2
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "A service is down." }
      - alert: BrickyardHostHot
        expr: brickyard_agent_temperature_celsius > 85
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} is at {{ $value }} °C." }
      - alert: BrickyardLocalDiskFull
        expr: brickyard_agent_disk_used_ratio > 0.95
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "A local filesystem of {{ $labels.instance }} is {{ $value | humanizePercentage }} full." }
      - alert: BrickyardNamespaceBackupLate
        expr: brickyard_agent_namespace_backup_age_seconds > 3 * 3600
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has made no backup of the namespace for {{ $value | humanizeDuration }}." }
      - alert: BrickyardGpuHot
        expr: brickyard_agent_gpu_temperature_celsius > 90
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "A GPU of {{ $labels.instance }} is at {{ $value }} °C." }
      - alert: BrickyardGpuLost
        expr: brickyard_agent_gpus_lost > 0
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} GPUs of {{ $labels.instance }} no longer answer." }
      - alert: BrickyardVmFailed
        expr: brickyard_health{area="vms"} == 1
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "A VM has failed." }
      - alert: BrickyardSlowWrites
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(brickyard_request_duration_seconds_bucket{role="brick", operation="change"}[5m]))) > 5
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Writes to {{ $labels.instance }} take over 5 s." }
