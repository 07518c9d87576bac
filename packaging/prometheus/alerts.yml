# Alert rules for a Rialto cluster. They expect the peers in a job named `rialto`; see docs/clusters/monitoring.md.
# Test changes with: promtool test rules alerts_test.yml
groups:
  - name: rialto-machines
    rules:
      - alert: RialtoPeerDown
        expr: up{job="rialto"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}. Check the peer, and whether the token has expired."
      - alert: RialtoNoPeerScraped
        expr: absent(up{job="rialto"} == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus scrapes no peer. Check its service discovery and its token."
      - alert: RialtoMachinesDown
        expr: min by (job) (rialto_machines_known - rialto_machines_alive) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Machines that are down: {{ $value }}. See `rialto machine ls`."
      - alert: RialtoClusterBackupFailing
        expr: max by (job) (rialto_cluster_backup_failed + rialto_cluster_backup_overdue) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The backup of the cluster fails or is overdue. See `rialto backups status`."
      - alert: RialtoUpgradeStopped
        expr: max by (job) (rialto_upgrade_stopped) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "An upgrade has stopped at a machine that failed. See `rialto upgrade status`."
      - alert: RialtoPartition
        # Prometheus reaches more peers than one of them does.
        expr: count by (job) (rialto_machines_alive) > min by (job) (rialto_machines_alive)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Running peers cannot reach each other. Compare `rialto machine ls` on several machines."
      - alert: RialtoReplacementsHeld
        expr: max by (job) (rialto_held_back) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Lost tasks are not being replaced. See `rialto status`."
      - alert: RialtoDiskFull
        expr: rialto_machine_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The data directory's disk on {{ $labels.machine }} is full or does not respond."
      - alert: RialtoCapacityLow
        expr: |
          sum by (job, resource) (rialto_machine_allocated{resource=~"cpu_millis|memory_bytes"})
            / sum by (job, resource) (rialto_machine_capacity) > 0.9
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Tasks have reserved {{ $value | humanizePercentage }} of {{ $labels.resource }}. See `rialto usage`."

  - name: rialto-tasks
    rules:
      - alert: RialtoTasksPending
        expr: max by (job, namespace, app, service) (rialto_service_tasks{state="pending"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.app }}.{{ $labels.service }} has tasks without a machine. See `rialto --namespace {{ $labels.namespace }} explain {{ $labels.app }}.{{ $labels.service }}`."
      - alert: RialtoScheduleFailing
        expr: max by (job, namespace, app, service) (rialto_schedule_last_run_failed) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last scheduled run of {{ $labels.app }}.{{ $labels.service }} failed. See `rialto --namespace {{ $labels.namespace }} status`."
      - alert: RialtoVolumeBackupFailing
        expr: max by (job, namespace, volume) (rialto_volume_backup_failed) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The backup of volume {{ $labels.volume }} fails. See `rialto --namespace {{ $labels.namespace }} status`."
      - alert: RialtoVolumeBackupOverdue
        expr: max by (job, namespace, volume) (rialto_volume_backup_overdue) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The backup of volume {{ $labels.volume }} is overdue. See `rialto --namespace {{ $labels.namespace }} status`."
      - alert: RialtoTaskUnhealthy
        expr: max by (job, namespace, app, service, task) (rialto_task_healthy) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.task }} fails its health check. See `rialto --namespace {{ $labels.namespace }} ps`."
      - alert: RialtoTaskRestarting
        # A task that restarts on another machine continues in another series, which increase() would miss.
        expr: |
          max by (job, namespace, app, service, task) (last_over_time(rialto_task_restarts_total[1m]))
            - min by (job, namespace, app, service, task) (min_over_time(rialto_task_restarts_total[15m])) >= 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.task }} restarted {{ $value }} times in 15 minutes. See `rialto --namespace {{ $labels.namespace }} logs --previous {{ $labels.task }}`."
      - alert: RialtoTaskNearMemoryLimit
        expr: rialto_task_memory_bytes / rialto_task_memory_limit_bytes > 0.95
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.task }} uses {{ $value | humanizePercentage }} of its memory limit."
      - alert: RialtoNamespaceNearLimit
        expr: max by (job, namespace, resource) (rialto_namespace_allocated / (rialto_namespace_limit > 0)) > 0.9
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.namespace }} has reserved {{ $value | humanizePercentage }} of its limit of {{ $labels.resource }}."

  - name: rialto-routes
    rules:
      - alert: RialtoRouteErrors
        expr: |
          sum by (job, namespace, route) (rate(rialto_route_responses_total{class="5xx"}[5m]))
            / sum by (job, namespace, route) (rate(rialto_route_responses_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.route }} fail. See `rialto --namespace {{ $labels.namespace }} route ls`."
      - alert: RialtoCertificateExpiring
        expr: min by (job, namespace, host) (rialto_route_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.host }} expires within 14 days. See `rialto --namespace {{ $labels.namespace }} route ls`."
      - alert: RialtoProxyDown
        expr: rialto_proxy_up == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The proxy of {{ $labels.instance }} does not serve its routes. See `rialto status`."

  - name: rialto-locks
    rules:
      - alert: RialtoLocksNoQuorum
        # If all voters are down, only the metric of the other peers remains.
        expr: count by (job) (rialto_locks_is_voter) unless max by (job) (rialto_locks_has_leader) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The lock group has no leader, so locks fail and strict singletons stop. See `rialto locks status`."
      - alert: RialtoLockVoterDown
        expr: min by (job) (rialto_locks_voters - rialto_locks_voters_alive) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Voters of the lock group that are down: {{ $value }}. See `rialto locks status`."
      - alert: RialtoLockReplicaFaulty
        expr: rialto_locks_replica_up == 0 or rialto_locks_diverged == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The lock replica of {{ $labels.instance }} has stopped or diverged. Run `rialto status` there."

  - name: rialto-peers
    rules:
      - alert: RialtoVolumeDegraded
        expr: min by (job, namespace, volume) (rialto_volume_copies_in_sync - rialto_volume_copies) < 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Volume {{ $labels.volume }} lacks copies. See `rialto --namespace {{ $labels.namespace }} status`."
      - alert: RialtoPathSilent
        expr: sum by (job, instance) (rialto_paths{state="silent", encrypted="true"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Tasks on {{ $labels.instance }} cannot reach some machines. Run `rialto doctor` there."
      - alert: RialtoSlowCommits
        expr: histogram_quantile(0.99, rate(rialto_ledger_commit_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes to the ledger are slow on {{ $labels.instance }}. Check its disk."
      - alert: RialtoImagePullsFailing
        expr: increase(rialto_image_pull_failures_total[10m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Image pulls keep failing on {{ $labels.instance }}. See the reasons in `rialto ps -A`."
      - alert: RialtoApiErrors
        expr: |
          sum by (job, instance) (rate(rialto_api_responses_total{code=~"500|503"}[5m]))
            / sum by (job, instance) (rate(rialto_api_responses_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the API requests to {{ $labels.instance }} fail. See the peer's log."
      - alert: RialtoDnsErrors
        expr: |
          sum by (job, instance) (rate(rialto_dns_responses_total{code="SERVFAIL"}[5m]))
            / sum by (job, instance) (rate(rialto_dns_responses_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the DNS queries to {{ $labels.instance }} fail. Check its name servers."
      - alert: RialtoWorkerFailing
        expr: rialto_worker_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The worker {{ $labels.worker }} keeps failing on {{ $labels.instance }}. Run `rialto doctor` there."
      - alert: RialtoWorkerPanicked
        expr: increase(rialto_worker_panics_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The worker {{ $labels.worker }} has panicked on {{ $labels.instance }}. Run `rialto doctor` there."
