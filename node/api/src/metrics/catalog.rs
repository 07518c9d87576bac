//! The definitions of all metrics. Collectors create their samples from them, and the reference page lists them.

use super::sample::{Metric, MetricKind};

/// The name, labels and meaning of a metric.
pub struct Definition {
    /// For a counter, the name lacks the suffix `_total`.
    pub name: &'static str,
    /// `None` for a histogram.
    pub kind: Option<MetricKind>,
    pub labels: &'static [&'static str],
    /// Plain text without a final full stop.
    pub help: &'static str,
}

impl Definition {
    /// Pairs the metric's labels with their values, which must be in the same order.
    pub fn labelled(&self, values: &[&str]) -> Vec<(&'static str, String)> {
        debug_assert_eq!(values.len(), self.labels.len(), "{}", self.name);
        self.labels.iter().zip(values).map(|(label, value)| (*label, value.to_string())).collect()
    }

    /// Creates a sample of a counter or a gauge.
    pub fn sample(&self, labels: &[&str], value: f64) -> Metric {
        debug_assert!(self.kind.is_some(), "{} is a histogram", self.name);
        let shape = self.kind.unwrap_or(MetricKind::Gauge);
        Metric { name: self.name, help: self.help, shape, labels: self.labelled(labels), value }
    }
}

/// Related metrics, which share a heading in the reference.
pub struct Section {
    pub title: &'static str,
    /// What applies to all of its metrics, in Markdown.
    pub introduction: &'static str,
    pub metrics: &'static [Definition],
}

const COUNTER: Option<MetricKind> = Some(MetricKind::Counter);
const GAUGE: Option<MetricKind> = Some(MetricKind::Gauge);
const HISTOGRAM: Option<MetricKind> = None;

/// Defines a constant for each metric, and lists all of them in `SECTIONS`.
macro_rules! catalog {
    ($($title:literal, $introduction:literal {
        $($constant:ident: $kind:ident $name:literal [$($label:ident),*] $help:literal;)+
    })+) => {
        $($(
            pub const $constant: Definition =
                Definition { name: $name, kind: $kind, labels: &[$(stringify!($label)),*], help: $help };
        )+)+

        pub const SECTIONS: &[Section] =
            &[$(Section { title: $title, introduction: $introduction, metrics: &[$($constant),+] }),+];
    };
}

catalog! {
    "Tasks",
    "A peer reports the tasks on its own machine, and those that ended there and wait for a restart. `task` is the name \
     that `rialto ps` shows. Measured values exist while the container runs, and their counters start at zero with \
     each attempt." {
        TASK_CPU: COUNTER "rialto_task_cpu_seconds" [namespace, app, service, task] "CPU time that the task has used";
        TASK_CPU_RESERVED: GAUGE "rialto_task_cpu_reserved_cores" [namespace, app, service, task]
            "CPU that the task has reserved";
        TASK_CPU_LIMIT: GAUGE "rialto_task_cpu_limit_cores" [namespace, app, service, task]
            "The task's CPU limit, if it has one";
        TASK_MEMORY: GAUGE "rialto_task_memory_bytes" [namespace, app, service, task]
            "Memory that the task uses, without the cache that the kernel can reclaim";
        TASK_MEMORY_RESERVED: GAUGE "rialto_task_memory_reserved_bytes" [namespace, app, service, task]
            "Memory that the task has reserved";
        TASK_MEMORY_LIMIT: GAUGE "rialto_task_memory_limit_bytes" [namespace, app, service, task]
            "The task's memory limit, if it has one";
        TASK_RECEIVED: COUNTER "rialto_task_network_received_bytes" [namespace, app, service, task]
            "Bytes that the task has received, unless it uses the host network";
        TASK_SENT: COUNTER "rialto_task_network_sent_bytes" [namespace, app, service, task]
            "Bytes that the task has sent, unless it uses the host network";
        TASK_READ: COUNTER "rialto_task_disk_read_bytes" [namespace, app, service, task]
            "Bytes that the task has read from block devices";
        TASK_WRITTEN: COUNTER "rialto_task_disk_written_bytes" [namespace, app, service, task]
            "Bytes that the task has written to block devices";
        TASK_PROCESSES: GAUGE "rialto_task_processes" [namespace, app, service, task]
            "Processes and threads in the task's container";
        TASK_RUNNING: GAUGE "rialto_task_running" [namespace, app, service, task]
            "1 if the task runs, and 0 while it starts, waits for a restart or stops";
        TASK_SPARE: GAUGE "rialto_task_spare" [namespace, app, service, task]
            "1 for a [spare](../programs/batch.md#spare-capacity) task; absent for an ordinary one";
        TASK_HEALTHY: GAUGE "rialto_task_healthy" [namespace, app, service, task]
            "1 if the task is healthy and 0 if it is unhealthy; absent until a health check has decided";
        TASK_RESTARTS: COUNTER "rialto_task_restarts" [namespace, app, service, task]
            "Restarts of the task on any machine after an exit or a failure; deploys and moves do not count";
        TASKS_OMITTED: GAUGE "rialto_omitted_tasks" [namespace]
            "Tasks on this machine that have no series of their own";
    }

    "Services",
    "An app's steward reports its services for the whole cluster. A framework's leader reports its templates. One-off \
     runs are left out." {
        SERVICE_TASKS: GAUGE "rialto_service_tasks" [namespace, app, service, state]
            "Tasks of a service, by state (pending, starting, ready or unhealthy)";
        SCHEDULE_FAILED: GAUGE "rialto_schedule_last_run_failed" [namespace, app, service]
            "1 if the latest run of an active schedule has failed, and 0 for any other schedule";
    }

    "Routes",
    "A peer reports the requests that its own proxy has served. `route` is the host and the path from the app file. The \
     metrics exist only while the cluster has [routes](../apps/routes.md)." {
        ROUTE_RESPONSES: COUNTER "rialto_route_responses" [namespace, app, service, route, class]
            "Responses, by status class (1xx to 5xx); a request that its client abandoned counts as 4xx";
        ROUTE_DURATION: HISTOGRAM "rialto_route_duration_seconds" [namespace, app, service, route]
            "Time until the response began";
        ROUTE_CERTIFICATE_EXPIRY: GAUGE "rialto_route_certificate_expiry_timestamp_seconds" [namespace, host]
            "When a certificate from ACME or from a secret expires, in seconds since 1970";
        PROXY_UP: GAUGE "rialto_proxy_up" []
            "1 while the proxy runs and listens at all its addresses; absent if it is turned off";
        PROXY_CONNECTIONS: GAUGE "rialto_proxy_connections" [] "Open connections of clients";
        PROXY_UNROUTED: COUNTER "rialto_proxy_unrouted_requests" [] "Requests that matched no route";
    }

    "Findings", "Every peer reports the [findings](findings.md) of the whole cluster." {
        FINDINGS: GAUGE "rialto_findings" [namespace, kind, severity] "Findings; absent for a kind that has none";
    }

    "Standing forecast", "Every peer reports the last [answer](../clusters/failures.md#the-standing-forecast)." {
        FORECAST_RISKS: GAUGE "rialto_forecast_risks" []
            "Outages that the loss of one machine or rack would cause; absent while there is no answer";
    }

    "Log forwarding",
    "A peer reports its own machine's part for each [receiver](../apps/logs.md#forwarding). `namespace` is empty for a \
     receiver of the cluster." {
        FORWARDED_LINES: COUNTER "rialto_log_receiver_sent_lines" [namespace, receiver]
            "Lines that the receiver has accepted";
        FORWARDING_DROPPED: COUNTER "rialto_log_receiver_dropped_lines" [namespace, receiver]
            "Lines that did not fit in the buffer, or that the receiver has rejected";
        FORWARDING_MISSED: COUNTER "rialto_log_receiver_missed_bytes" [namespace, receiver]
            "Bytes of log that a task overwrote before they were buffered";
        FORWARDING_BUFFERED: GAUGE "rialto_log_receiver_buffered_bytes" [namespace, receiver]
            "Size of the lines that wait for the receiver";
        FORWARDING_FAILING: GAUGE "rialto_log_receiver_failing" [namespace, receiver]
            "1 if the last request to the receiver has failed";
    }

    "Notifications",
    "Every peer reports each [target](../clusters/monitoring.md#notifications). `namespace` is empty for a target \
     of the cluster." {
        NOTIFY_FAILED: GAUGE "rialto_notification_failed" [namespace, target]
            "1 if the latest attempt to deliver a message failed";
    }

    "Sources", "The peer that polls a [source](../apps/git.md) reports it." {
        SOURCE_FAILED: GAUGE "rialto_source_failed" [namespace, app]
            "1 if the repository cannot be read, or the latest commit was refused or did not roll out";
    }

    "Backups of volumes",
    "A volume's machine reports its [backup](../data/back-up.md). While that machine is down, every peer does." {
        VOLUME_BACKUP_AGE: GAUGE "rialto_volume_backup_age_seconds" [namespace, volume]
            "Time since the last stored backup began; absent until there is one";
        VOLUME_BACKUP_FAILED: GAUGE "rialto_volume_backup_failed" [namespace, volume]
            "1 if the latest attempt failed, or the settings rule the next one out";
        VOLUME_BACKUP_OVERDUE: GAUGE "rialto_volume_backup_overdue" [namespace, volume]
            "1 if a scheduled backup is more than an hour late";
    }

    "Block volumes", "Each peer that has a copy of a volume reports that volume." {
        VOLUME_COPIES: GAUGE "rialto_volume_copies" [namespace, volume] "Copies that the volume should have";
        VOLUME_COPIES_IN_SYNC: GAUGE "rialto_volume_copies_in_sync" [namespace, volume]
            "Copies that are in sync on machines that are up";
        VOLUME_BLOCKED: GAUGE "rialto_volume_blocked" [namespace, volume] "1 while nothing can write to the volume";
        VOLUME_SIZE: GAUGE "rialto_volume_size_bytes" [namespace, volume] "The limit of the volume";
        VOLUME_USED: GAUGE "rialto_volume_used_bytes" [namespace, volume] "Space that the volume's file system uses";
    }

    "Namespaces",
    "Every peer reports the whole cluster, except in `rialto_namespace_used`. `resource` is `cpu_millis`, `memory_bytes`, \
     `disk_bytes`, `gpu_milli` or the name of a countable resource." {
        NAMESPACE_ALLOCATED: GAUGE "rialto_namespace_allocated" [resource, namespace]
            "Resources that a namespace's tasks and volumes have reserved, and its images if it has a disk limit";
        NAMESPACE_SPARE: GAUGE "rialto_namespace_spare_allocated" [resource, namespace]
            "The part of those resources that spare tasks have reserved";
        NAMESPACE_USED: GAUGE "rialto_namespace_used" [resource, namespace]
            "Memory and disk space that a namespace's tasks and volumes use on this machine, and their average CPU use \
             since the last scrape";
        NAMESPACE_GUARANTEED: GAUGE "rialto_namespace_guaranteed" [resource, namespace]
            "Resources that a namespace is guaranteed";
        NAMESPACE_LIMIT: GAUGE "rialto_namespace_limit" [resource, namespace] "The limit of a namespace";
        NAMESPACE_SHARE: GAUGE "rialto_namespace_share" [namespace] "The dominant share of a namespace, from 0 to 1";
        NAMESPACE_WEIGHT: GAUGE "rialto_namespace_weight" [namespace] "The weight of a namespace";
        NAMESPACE_PENDING: GAUGE "rialto_namespace_pending_tasks" [namespace] "Tasks that wait for capacity or quota";
    }

    "Machine", "A peer reports its own machine. `resource` has the same values as for namespaces." {
        MACHINE_INFO: GAUGE "rialto_machine_info" [machine, id, version]
            "Always 1; the labels give the machine's name, its peer ID and the peer's version";
        MACHINE_CAPACITY: GAUGE "rialto_machine_capacity" [machine, resource] "Resources that the machine offers";
        MACHINE_ALLOCATED: GAUGE "rialto_machine_allocated" [machine, resource]
            "Resources that the machine's ordinary tasks have reserved";
        MACHINE_SPARE_ALLOCATED: GAUGE "rialto_machine_spare_allocated" [machine, resource]
            "CPU and memory that the machine's spare tasks have reserved";
        MACHINE_SPARE_FREE: GAUGE "rialto_machine_spare_free" [machine, resource]
            "The machine's estimate of the CPU and memory that further spare tasks can get";
        MACHINE_EVICTIONS: COUNTER "rialto_machine_evictions" [machine] "Spare tasks that the machine has evicted";
        MACHINE_OOM_KILLS: COUNTER "rialto_machine_oom_kills" [machine]
            "Processes of the machine's tasks that the kernel has killed for memory";
        MACHINE_DRAINING: GAUGE "rialto_machine_draining" [machine] "1 while the machine is being drained";
        MACHINE_FLOATING_ADDRESS: GAUGE "rialto_machine_floating_address" [machine, address]
            "1 while the machine holds the floating address; the sum over all machines should be 1";
        MACHINE_DISK_FULL: GAUGE "rialto_machine_disk_full" [machine]
            "1 while the disk of the data directory is full or does not respond";
    }

    "Cluster", "Every peer reports the whole cluster as it sees it. In a partition the peers disagree." {
        MACHINES_ALIVE: GAUGE "rialto_machines_alive" [] "Machines in the cluster that are alive";
        MACHINES_KNOWN: GAUGE "rialto_machines_known" [] "Machines known in the cluster";
        TASKS: GAUGE "rialto_tasks" [state] "Tasks in the cluster, by state (running or pending)";
        HELD_BACK: GAUGE "rialto_held_back" [] "Task replacements held back by the mass-failure guard";
        CLUSTER_BACKUP_AGE: GAUGE "rialto_cluster_backup_age_seconds" []
            "Time since the last scheduled backup of the cluster; absent before the first";
        CLUSTER_BACKUP_FAILED: GAUGE "rialto_cluster_backup_failed" []
            "1 if the last attempt at a scheduled backup of the cluster has failed; absent without a schedule";
        CLUSTER_BACKUP_OVERDUE: GAUGE "rialto_cluster_backup_overdue" []
            "1 if a scheduled backup of the cluster is more than an hour late; absent without a schedule";
        UPGRADE_STOPPED: GAUGE "rialto_upgrade_stopped" []
            "1 if the latest upgrade has stopped at a machine that failed, until it is cancelled or repeated";
    }

    "Scheduling", "A peer measures the placements that it makes as a steward, with a resolution of one millisecond." {
        SCHEDULING_DELAY: HISTOGRAM "rialto_scheduling_delay_seconds" []
            "Time from when a task's service began to wait for capacity until the task was awarded to a machine";
        AUCTION_DURATION: HISTOGRAM "rialto_auction_duration_seconds" []
            "Time from the request for bids until the decision";
    }

    "Load", "A peer reports whether it keeps up with its work." {
        PEER_DELAY: GAUGE "rialto_peer_delay_seconds" []
            "How long messages, requests or due apps wait for the peer, whichever is longest";
        PEER_OVERLOADED: GAUGE "rialto_peer_overloaded" []
            "1 while the peer is [overloaded](../clusters/failures.md#overload) and refuses new work";
    }

    "Images", "These cover pulls from registries and from other peers." {
        PULL_DURATION: HISTOGRAM "rialto_image_pull_duration_seconds" [] "Time to download and unpack an image";
        PULL_FAILURES: COUNTER "rialto_image_pull_failures" [] "Pulls for which no source provided the image";
    }

    "Archived logs", "A peer reports the [archive](../apps/logs.md#retention) on its own machine." {
        LOG_ARCHIVE_BYTES: GAUGE "rialto_log_archive_bytes" [namespace] "The namespace's part of the budget";
        LOG_ARCHIVE_DROPPED: COUNTER "rialto_log_archive_dropped_bytes" [namespace]
            "Compressed output that was deleted early to keep the budget, or that could not be written";
    }

    "Ledger", "A peer reports its own copy." {
        LEDGER_RECORDS: GAUGE "rialto_ledger_records" [] "Records and tombstones in the ledger";
        LEDGER_BYTES: GAUGE "rialto_ledger_bytes" [] "Approximate size of the ledger in bytes";
        COMMIT_DURATION: HISTOGRAM "rialto_ledger_commit_duration_seconds" []
            "Time to write one batch of records durably";
    }

    "API",
    "`route` is the pattern of a path, such as `/v1/apps/{app}`. Requests from other peers count too. A stream is measured \
     until it begins, and a request that waits for a condition includes that wait." {
        API_DURATION: HISTOGRAM "rialto_api_request_duration_seconds" [method, route]
            "Time until the response began, for authenticated requests to a known route";
        API_RESPONSES: COUNTER "rialto_api_responses" [code] "Responses, by HTTP status";
        AUDIT_WRITE_FAILURES: COUNTER "rialto_audit_write_failures" [] "Failed writes of the audit log";
        AUDIT_DROPPED: COUNTER "rialto_audit_dropped_entries" []
            "Entries of the audit log that were lost, because too many waited for the disk";
    }

    "Lock group", "Only voters report the metrics after the first two." {
        LOCKS_UP: GAUGE "rialto_locks_replica_up" [] "1 while the peer's replica runs, whether or not it is a voter";
        LOCKS_IS_VOTER: GAUGE "rialto_locks_is_voter" [] "1 if the peer is a voter";
        LOCKS_HAS_LEADER: GAUGE "rialto_locks_has_leader" [] "1 if the peer knows a leader, which implies a quorum";
        LOCKS_IS_LEADER: GAUGE "rialto_locks_is_leader" [] "1 if the peer is the leader";
        LOCKS_VOTERS: GAUGE "rialto_locks_voters" [] "Voters in the group";
        LOCKS_VOTERS_ALIVE: GAUGE "rialto_locks_voters_alive" [] "Voters whose machines are not down";
        LOCKS_TERM: GAUGE "rialto_locks_term" [] "The Raft term, which rises with each election";
        LOCKS_DIVERGED: GAUGE "rialto_locks_diverged" [] "1 while the peer's lock store differs from another voter's";
    }

    "DNS", "These cover all of the peer's DNS listeners." {
        DNS_RESPONSES: COUNTER "rialto_dns_responses" [code]
            "Responses, by code (NOERROR, FORMERR, SERVFAIL, NXDOMAIN, NOTIMP, REFUSED or other)";
        DNS_DROPPED: COUNTER "rialto_dns_dropped_queries" [reason]
            "UDP queries that were not resolved, by reason (rate_limit or overload)";
        DNS_FORWARD_DURATION: HISTOGRAM "rialto_dns_forward_duration_seconds" []
            "Time to resolve an external name, from the cache or at an upstream server";
        DNS_FORWARD_FAILURES: COUNTER "rialto_dns_forward_failures" []
            "Queries for external names that failed or were refused";
    }

    "Links between peers", "`way` is `sent` or `received`." {
        LINKS: GAUGE "rialto_links" [kind] "Persistent gossip links, by kind (eager or lazy)";
        LINK_MESSAGES: COUNTER "rialto_link_messages" [way, kind] "Messages on peer links, by direction and kind";
        LINK_BYTES: COUNTER "rialto_link_bytes" [way, kind]
            "Bytes of messages on peer links before encryption, by direction and kind";
        LINK_DROPPED: COUNTER "rialto_link_dropped" []
            "Messages dropped because a queue was full or the peer was unreachable";
        MESH_CONNECTIONS: GAUGE "rialto_mesh_connections" [] "Open connections to other peers";
        MESH_PEERS: GAUGE "rialto_mesh_peers" [] "Connected peers";
        REFUSED: COUNTER "rialto_refused" [kind] "Input that was rejected or ignored, by kind";
    }

    "Paths between machines",
    "A peer reports the [paths](../clusters/sites.md) from its own machine. The tunnel's metrics exist only while the \
     machine needs it. `way` is `sent`, `received` or `relayed`." {
        PATHS: GAUGE "rialto_paths" [kind, encrypted, state]
            "Paths to other machines, by kind (direct, relayed or none) and state (ok, silent, untried or down)";
        PATH_ROUND_TRIP: GAUGE "rialto_path_round_trip_seconds" [site]
            "The longest round trip among the working paths to a site";
        TUNNEL_UP: GAUGE "rialto_tunnel_up" [] "1 while the tunnel's process runs";
        TUNNEL_BYTES: COUNTER "rialto_tunnel_bytes" [way] "Bytes of the packets that the tunnel has carried";
        TUNNEL_PACKETS: COUNTER "rialto_tunnel_packets" [way] "Packets that the tunnel has carried";
        TUNNEL_DROPPED: COUNTER "rialto_tunnel_dropped_packets" [reason]
            "Dropped packets, by reason (malformed, forged, replayed, unknown, rate_limited, not_relayed, no_path or \
             overflow)";
    }

    "Workers", "A peer reports each of its [workers](../clusters/monitoring.md#background-work) that has started." {
        WORKER_FAILING: GAUGE "rialto_worker_failing" [worker] "1 from an error or a panic until the next success";
        WORKER_PANICS: COUNTER "rialto_worker_panics" [worker] "Panics, after each of which the worker was restarted";
        WORKER_LAST_SUCCESS: GAUGE "rialto_worker_last_success_timestamp_seconds" [worker]
            "The time of the last success, or 0";
        WORKER_LAST_ERROR: GAUGE "rialto_worker_last_error_timestamp_seconds" [worker]
            "The time of the last error or panic, or 0";
    }

    "Process", "These cover the daemon, without its tasks and their shims." {
        PROCESS_CPU: COUNTER "process_cpu_seconds" [] "Total user and system CPU time in seconds";
        PROCESS_MEMORY: GAUGE "process_resident_memory_bytes" [] "Resident memory size in bytes";
    }
}
