# Tests of alerts.yml. Each has a case that must not fire and one that must.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: 'rialto_volume_copies{job="rialto", instance="m1", namespace="team", volume="shop/data"}'
        values: 2x40
      - series: 'rialto_volume_copies_in_sync{job="rialto", instance="m1", namespace="team", volume="shop/data"}'
        values: 2x15 1x24
    alert_rule_test:
      - {alertname: RialtoVolumeDegraded, eval_time: 25m}
      - alertname: RialtoVolumeDegraded
        eval_time: 35m
        exp_alerts:
          - exp_labels: {job: rialto, namespace: team, volume: shop/data, severity: warning}
            exp_annotations:
              summary: "Volume shop/data lacks copies. See `rialto --namespace team status`."

  - name: one peer stops responding, then all
    interval: 1m
    input_series:
      - series: 'up{job="rialto", instance="m1"}'
        values: 1x10 0x10
      - series: 'up{job="rialto", instance="m2"}'
        values: 1 0x20
    alert_rule_test:
      - {alertname: RialtoPeerDown, eval_time: 5m}
      - alertname: RialtoPeerDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: rialto, instance: m2, severity: warning}
            exp_annotations:
              summary: "Prometheus cannot scrape m2. Check the peer, and whether the token has expired."
      - {alertname: RialtoNoPeerScraped, eval_time: 15m}
      - alertname: RialtoNoPeerScraped
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "Prometheus scrapes no peer. Check its service discovery and its token."

  - name: a dead machine is no partition, but peers that lose each other are
    interval: 1m
    input_series:
      - series: 'rialto_machines_known{job="rialto", instance="m1"}'
        values: 3x20
      - series: 'rialto_machines_known{job="rialto", instance="m2"}'
        values: 3x20
      - series: 'rialto_machines_alive{job="rialto", instance="m1"}'
        values: 3 2x9 1x10
      - series: 'rialto_machines_alive{job="rialto", instance="m2"}'
        values: 3 2x9 1x10
      - series: 'rialto_held_back{job="rialto", instance="m1"}'
        values: 0x10 4x10
    alert_rule_test:
      - {alertname: RialtoMachinesDown, eval_time: 5m}
      - alertname: RialtoMachinesDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: rialto, severity: warning}
            exp_annotations:
              summary: "Machines that are down: 1. See `rialto machine ls`."
      - {alertname: RialtoPartition, eval_time: 10m}
      - alertname: RialtoPartition
        eval_time: 13m
        exp_alerts:
          - exp_labels: {job: rialto, severity: critical}
            exp_annotations:
              summary: "Running peers cannot reach each other. Compare `rialto machine ls` on several machines."
      - {alertname: RialtoReplacementsHeld, eval_time: 15m}
      - alertname: RialtoReplacementsHeld
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: rialto, severity: critical}
            exp_annotations:
              summary: "Lost tasks are not being replaced. See `rialto status`."

  - name: a disk fills up
    interval: 1m
    input_series:
      - series: 'rialto_machine_disk_full{job="rialto", instance="m1", machine="m1"}'
        values: 0 1 0 1 1
    alert_rule_test:
      - {alertname: RialtoDiskFull, eval_time: 2m}
      - alertname: RialtoDiskFull
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: rialto, instance: m1, machine: m1, severity: critical}
            exp_annotations:
              summary: "The data directory's disk on m1 is full or does not respond."

  - name: one full machine is not a full cluster
    interval: 1m
    input_series:
      - series: 'rialto_machine_capacity{job="rialto", instance="m1", resource="cpu_millis"}'
        values: 1000x70
      - series: 'rialto_machine_capacity{job="rialto", instance="m2", resource="cpu_millis"}'
        values: 1000x70
      - series: 'rialto_machine_allocated{job="rialto", instance="m1", resource="cpu_millis"}'
        values: 1000x70
      - series: 'rialto_machine_allocated{job="rialto", instance="m2", resource="cpu_millis"}'
        values: 0x35 900x35
    alert_rule_test:
      - {alertname: RialtoCapacityLow, eval_time: 35m}
      - alertname: RialtoCapacityLow
        eval_time: 66m
        exp_alerts:
          - exp_labels: {job: rialto, resource: cpu_millis, severity: warning}
            exp_annotations:
              summary: "Tasks have reserved 95% of cpu_millis. See `rialto usage`."

  - name: tasks stay pending while their steward changes
    interval: 1m
    input_series:
      - series: 'rialto_service_tasks{job="rialto", instance="m1", namespace="team", app="shop", service="web", state="pending"}'
        values: 2x8 stale
      - series: 'rialto_service_tasks{job="rialto", instance="m2", namespace="team", app="shop", service="web", state="pending"}'
        values: _x9 2x10
    alert_rule_test:
      - {alertname: RialtoTasksPending, eval_time: 14m}
      - alertname: RialtoTasksPending
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: rialto, namespace: team, app: shop, service: web, severity: warning}
            exp_annotations:
              summary: "shop.web has tasks without a machine. See `rialto --namespace team explain shop.web`."

  - name: a task becomes unhealthy and runs out of memory
    interval: 1m
    input_series:
      - series: 'rialto_task_healthy{job="rialto", instance="m1", namespace="team", app="shop", service="web", task="shop.web.1"}'
        values: 1x5 0x20
      - series: 'rialto_task_memory_bytes{job="rialto", instance="m1", namespace="team", app="shop", service="web", task="shop.web.1"}'
        values: 90x11 98x14
      - series: 'rialto_task_memory_limit_bytes{job="rialto", instance="m1", namespace="team", app="shop", service="web", task="shop.web.1"}'
        values: 100x25
    alert_rule_test:
      - {alertname: RialtoTaskUnhealthy, eval_time: 10m}
      - alertname: RialtoTaskUnhealthy
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: rialto, namespace: team, app: shop, service: web, task: shop.web.1, severity: warning}
            exp_annotations:
              summary: "shop.web.1 fails its health check. See `rialto --namespace team ps`."
      - {alertname: RialtoTaskNearMemoryLimit, eval_time: 21m}
      - alertname: RialtoTaskNearMemoryLimit
        eval_time: 22m
        exp_alerts:
          - exp_labels: {job: rialto, instance: m1, namespace: team, app: shop, service: web, task: shop.web.1, severity: warning}
            exp_annotations:
              summary: "shop.web.1 uses 98% of its memory limit."

  - name: old restarts do not count, and new ones count across machines
    interval: 1m
    input_series:
      - series: 'rialto_task_restarts_total{job="rialto", instance="m1", namespace="team", app="shop", service="web", task="shop.web.1"}'
        values: 20x20 21 22 stale
      - series: 'rialto_task_restarts_total{job="rialto", instance="m2", namespace="team", app="shop", service="web", task="shop.web.1"}'
        values: _x23 24 25 25
    alert_rule_test:
      - {alertname: RialtoTaskRestarting, eval_time: 23m}
      - alertname: RialtoTaskRestarting
        eval_time: 24m
        exp_alerts:
          - exp_labels: {job: rialto, namespace: team, app: shop, service: web, task: shop.web.1, severity: warning}
            exp_annotations:
              summary: "shop.web.1 restarted 5 times in 15 minutes. See `rialto --namespace team logs --previous shop.web.1`."

  - name: every peer reports a namespace near its limit
    interval: 1m
    input_series:
      - series: 'rialto_namespace_limit{job="rialto", instance="m1", namespace="team", resource="cpu_millis"}'
        values: 1000x40
      - series: 'rialto_namespace_limit{job="rialto", instance="m2", namespace="team", resource="cpu_millis"}'
        values: 1000x40
      - series: 'rialto_namespace_allocated{job="rialto", instance="m1", namespace="team", resource="cpu_millis"}'
        values: 900 950x40
      - series: 'rialto_namespace_allocated{job="rialto", instance="m2", namespace="team", resource="cpu_millis"}'
        values: 900 950x40
    alert_rule_test:
      - {alertname: RialtoNamespaceNearLimit, eval_time: 30m}
      - alertname: RialtoNamespaceNearLimit
        eval_time: 31m
        exp_alerts:
          - exp_labels: {job: rialto, namespace: team, resource: cpu_millis, severity: info}
            exp_annotations:
              summary: "team has reserved 95% of its limit of cpu_millis."

  - name: the lock group loses a voter, then its quorum
    interval: 1m
    input_series:
      - series: 'rialto_locks_is_voter{job="rialto", instance="m1"}'
        values: 1x20
      - series: 'rialto_locks_voters{job="rialto", instance="m1"}'
        values: 3x20
      - series: 'rialto_locks_voters_alive{job="rialto", instance="m1"}'
        values: 3 2x12 1x7
      - series: 'rialto_locks_has_leader{job="rialto", instance="m1"}'
        values: 1 0 1x11 0x7
    alert_rule_test:
      - {alertname: RialtoLockVoterDown, eval_time: 10m}
      - alertname: RialtoLockVoterDown
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: rialto, severity: warning}
            exp_annotations:
              summary: "Voters of the lock group that are down: 1. See `rialto locks status`."
      - {alertname: RialtoLocksNoQuorum, eval_time: 2m}
      - alertname: RialtoLocksNoQuorum
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: rialto, severity: critical}
            exp_annotations:
              summary: "The lock group has no leader, so locks fail and strict singletons stop. See `rialto locks status`."

  - name: all voters disappear
    interval: 1m
    input_series:
      - series: 'rialto_locks_is_voter{job="rialto", instance="m1"}'
        values: 0x10
      - series: 'rialto_locks_has_leader{job="rialto", instance="m2"}'
        values: 1x3 stale
    alert_rule_test:
      - {alertname: RialtoLocksNoQuorum, eval_time: 3m}
      - alertname: RialtoLocksNoQuorum
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: rialto, severity: critical}
            exp_annotations:
              summary: "The lock group has no leader, so locks fail and strict singletons stop. See `rialto locks status`."

  - name: a lock store diverges
    interval: 1m
    input_series:
      - series: 'rialto_locks_replica_up{job="rialto", instance="m1"}'
        values: 1x15
      - series: 'rialto_locks_diverged{job="rialto", instance="m1"}'
        values: 0x5 1x10
    alert_rule_test:
      - {alertname: RialtoLockReplicaFaulty, eval_time: 10m}
      - alertname: RialtoLockReplicaFaulty
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: rialto, instance: m1, severity: critical}
            exp_annotations:
              summary: "The lock replica of m1 has stopped or diverged. Run `rialto status` there."

  - name: commits become slow
    interval: 1m
    input_series:
      - series: 'rialto_ledger_commit_duration_seconds_bucket{job="rialto", instance="m1", le="0.5"}'
        values: 0+100x15 1550+50x15
      - series: 'rialto_ledger_commit_duration_seconds_bucket{job="rialto", instance="m1", le="1.0"}'
        values: 0+100x31
      - series: 'rialto_ledger_commit_duration_seconds_bucket{job="rialto", instance="m1", le="+Inf"}'
        values: 0+100x31
    alert_rule_test:
      - {alertname: RialtoSlowCommits, eval_time: 15m}
      - alertname: RialtoSlowCommits
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: rialto, instance: m1, severity: warning}
            exp_annotations:
              summary: "Writes to the ledger are slow on m1. Check its disk."

  - name: a path stays silent
    interval: 1m
    input_series:
      - series: 'rialto_paths{job="rialto", instance="m1", kind="none", encrypted="true", state="silent"}'
        values: 1x10
    alert_rule_test:
      - {alertname: RialtoPathSilent, eval_time: 3m}
      - alertname: RialtoPathSilent
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: rialto, instance: m1, severity: warning}
            exp_annotations:
              summary: "Tasks on m1 cannot reach some machines. Run `rialto doctor` there."

  - name: one failed pull is ignored
    interval: 1m
    input_series:
      - series: 'rialto_image_pull_failures_total{job="rialto", instance="m1"}'
        values: 0 1x20 2+1x20
    alert_rule_test:
      - {alertname: RialtoImagePullsFailing, eval_time: 17m}
      - alertname: RialtoImagePullsFailing
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: rialto, instance: m1, severity: warning}
            exp_annotations:
              summary: "Image pulls keep failing on m1. See the reasons in `rialto ps -A`."

  - name: a schedule begins to fail
    interval: 1m
    input_series:
      - series: 'rialto_schedule_last_run_failed{job="rialto", instance="m1", namespace="team", app="shop", service="dump"}'
        values: 0x10 1x10
    alert_rule_test:
      - {alertname: RialtoScheduleFailing, eval_time: 15m}
      - alertname: RialtoScheduleFailing
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: rialto, namespace: team, app: shop, service: dump, severity: warning}
            exp_annotations:
              summary: "The last scheduled run of shop.dump failed. See `rialto --namespace team status`."

  - name: a backup fails, and is then overdue
    interval: 1m
    input_series:
      - series: 'rialto_volume_backup_failed{job="rialto", instance="m1", namespace="team", volume="shop/data"}'
        values: 1x80
      - series: 'rialto_volume_backup_overdue{job="rialto", instance="m1", namespace="team", volume="shop/data"}'
        values: 0x59 1x20
    alert_rule_test:
      - {alertname: RialtoVolumeBackupFailing, eval_time: 7m}
      - alertname: RialtoVolumeBackupFailing
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: rialto, namespace: team, volume: shop/data, severity: warning}
            exp_annotations:
              summary: "The backup of volume shop/data fails. See `rialto --namespace team status`."
      - {alertname: RialtoVolumeBackupOverdue, eval_time: 60m}
      - alertname: RialtoVolumeBackupOverdue
        eval_time: 71m
        exp_alerts:
          - exp_labels: {job: rialto, namespace: team, volume: shop/data, severity: warning}
            exp_annotations:
              summary: "The backup of volume shop/data is overdue. See `rialto --namespace team status`."

  - name: the backup of the cluster is overdue
    interval: 1m
    input_series:
      - series: 'rialto_cluster_backup_failed{job="rialto", instance="m1"}'
        values: 0x30
      - series: 'rialto_cluster_backup_overdue{job="rialto", instance="m1"}'
        values: 0x9 1x20
    alert_rule_test:
      - {alertname: RialtoClusterBackupFailing, eval_time: 15m}
      - alertname: RialtoClusterBackupFailing
        eval_time: 21m
        exp_alerts:
          - exp_labels: {job: rialto, severity: warning}
            exp_annotations:
              summary: "The backup of the cluster fails or is overdue. See `rialto backups status`."

  - name: an upgrade stops
    interval: 1m
    input_series:
      - series: 'rialto_upgrade_stopped{job="rialto", instance="m1"}'
        values: 0x9 1x20
    alert_rule_test:
      - {alertname: RialtoUpgradeStopped, eval_time: 15m}
      - alertname: RialtoUpgradeStopped
        eval_time: 21m
        exp_alerts:
          - exp_labels: {job: rialto, severity: warning}
            exp_annotations:
              summary: "An upgrade has stopped at a machine that failed. See `rialto upgrade status`."

  - name: clients' mistakes are not errors
    interval: 1m
    input_series:
      - series: 'rialto_api_responses_total{job="rialto", instance="m1", code="404"}'
        values: 0+90x40
      - series: 'rialto_api_responses_total{job="rialto", instance="m1", code="500"}'
        values: 0x15 10+10x24
      - series: 'rialto_dns_responses_total{job="rialto", instance="m1", code="NXDOMAIN"}'
        values: 0+80x40
      - series: 'rialto_dns_responses_total{job="rialto", instance="m1", code="SERVFAIL"}'
        values: 0x15 20+20x24
    alert_rule_test:
      - {alertname: RialtoApiErrors, eval_time: 15m}
      - alertname: RialtoApiErrors
        eval_time: 35m
        exp_alerts:
          - exp_labels: {job: rialto, instance: m1, severity: warning}
            exp_annotations:
              summary: "10% of the API requests to m1 fail. See the peer's log."
      - {alertname: RialtoDnsErrors, eval_time: 15m}
      - alertname: RialtoDnsErrors
        eval_time: 35m
        exp_alerts:
          - exp_labels: {job: rialto, instance: m1, severity: warning}
            exp_annotations:
              summary: "20% of the DNS queries to m1 fail. Check its name servers."

  - name: a route fails, its certificate nears its end, and a proxy stops
    interval: 1m
    input_series:
      - series: 'rialto_route_responses_total{job="rialto", instance="m1", namespace="a", route="a.test", class="4xx"}'
        values: 0+90x40
      - series: 'rialto_route_responses_total{job="rialto", instance="m2", namespace="a", route="a.test", class="5xx"}'
        values: 0x15 10+10x24
      - series: 'rialto_route_certificate_expiry_timestamp_seconds{job="rialto", namespace="a", host="a.example.com"}'
        values: 1210200x90
      - series: 'rialto_proxy_up{job="rialto", instance="m1"}'
        values: 1x9 0x10
    alert_rule_test:
      - {alertname: RialtoRouteErrors, eval_time: 15m}
      - alertname: RialtoRouteErrors
        eval_time: 35m
        exp_alerts:
          - exp_labels: {job: rialto, namespace: a, route: a.test, severity: warning}
            exp_annotations:
              summary: "10% of the requests to a.test fail. See `rialto --namespace a route ls`."
      - {alertname: RialtoCertificateExpiring, eval_time: 65m}
      - alertname: RialtoCertificateExpiring
        eval_time: 75m
        exp_alerts:
          - exp_labels: {job: rialto, namespace: a, host: a.example.com, severity: warning}
            exp_annotations:
              summary: "The certificate of a.example.com expires within 14 days. See `rialto --namespace a route ls`."
      - {alertname: RialtoProxyDown, eval_time: 12m}
      - alertname: RialtoProxyDown
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: rialto, instance: m1, severity: critical}
            exp_annotations:
              summary: "The proxy of m1 does not serve its routes. See `rialto status`."

  - name: workers
    interval: 1m
    input_series:
      - series: 'rialto_worker_failing{job="rialto", instance="m1", worker="proxy"}'
        values: 0x9 1x20
      - series: 'rialto_worker_panics_total{job="rialto", instance="m1", worker="proxy"}'
        values: 0x9 1x80
    alert_rule_test:
      - {alertname: RialtoWorkerFailing, eval_time: 15m}
      - alertname: RialtoWorkerFailing
        eval_time: 21m
        exp_alerts:
          - exp_labels: {job: rialto, instance: m1, worker: proxy, severity: warning}
            exp_annotations:
              summary: "The worker proxy keeps failing on m1. Run `rialto doctor` there."
      - alertname: RialtoWorkerPanicked
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: rialto, instance: m1, worker: proxy, severity: warning}
            exp_annotations:
              summary: "The worker proxy has panicked on m1. Run `rialto doctor` there."
      - {alertname: RialtoWorkerPanicked, eval_time: 80m}
