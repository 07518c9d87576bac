//! The table of all workers.

macro_rules! workers {
    ($($variant:ident $name:literal $job:literal,)*) => {
        /// A worker of the daemon. Several may run under one name, such as one for each namespace.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Name {
            $(#[doc = $job] $variant,)*
        }

        impl Name {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name in `doctor`, the log and the metrics.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// What the worker does, as the predicate of a sentence.
            pub fn job(self) -> &'static str {
                match self {
                    $(Self::$variant => $job,)*
                }
            }
        }
    };
}

workers! {
    // The peer's services, in `node/src/peer`.
    MeshEvents "mesh-events" "dispatches the messages and streams of other peers",
    TaskReports "task-reports" "forwards the executor's reports about tasks",
    Removal "removal" "notices that this machine was removed from the cluster",
    Host "host" "measures the machine's load and free disk space",
    Usage "usage" "measures the CPU and memory use of tasks",
    Addresses "addresses" "publishes the machine's addresses and listeners",
    Place "place" "reports the machine's network segments",
    Discovery "discovery" "looks for lost members at the bootstrap addresses",
    Gateways "gateways" "follows the gateway addresses of other sites",
    TaskNetwork "task-network" "configures the task network",
    OverflowRange "overflow-range" "looks for networks that overlap the overflow range",
    SiblingHosts "sibling-hosts" "updates the hosts files of tasks on the host network",
    TunnelTable "tunnel-table" "updates the tunnel's peers and paths",
    FloatingAddresses "floating-addresses" "takes, renews and gives up floating addresses",
    Routes "routes" "updates the proxy's routes",
    Traffic "traffic" "samples the proxy's request counters",
    Demand "demand" "wakes the services for which the proxy holds requests",
    Certificates "certificates" "gives the proxy its certificates",
    CertificateOrders "certificate-orders" "orders and renews certificates",
    Challenges "challenges" "finds the answers to ACME challenges",
    ApiCertificate "api-certificate" "renews the certificate of the API",
    SecretKeys "secret-keys" "distributes and rotates the key of the secrets",
    Leases "leases" "obtains leases, rights and permits from the lock group",
    LockMembers "lock-members" "tells the lock group which machines are up",
    LockUrls "lock-urls" "learns the etcd addresses of the lock group's members",
    LockIntegrity "lock-integrity" "warns of a stopped or diverged lock group replica",
    KeySpaces "key-spaces" "deletes the etcd keys of removed namespaces",
    SoleVoter "sole-voter" "notices that the lock group has only one voter",
    CopyReports "copy-reports" "reports the copies of block volumes",
    SupersededCopies "superseded-copies" "reports and deletes the copies that a forced promotion has set aside",
    VolumeScan "volume-scan" "looks for missing and obsolete volumes",
    Snapshots "snapshots" "takes and deletes scheduled snapshots",
    ImageStores "image-stores" "follows the image stores of namespaces",
    ImageRecords "image-records" "publishes the list of this machine's images",
    ImageChecks "image-checks" "verifies the stored images",
    ImageRepair "image-repair" "repairs damaged images",
    ImageEviction "image-eviction" "evicts images while disk space is low",
    ImageRetention "image-retention" "deletes unused images",
    ImageCopies "image-copies" "keeps the copies of imported images",
    ShortNames "short-names" "pulls the images that no machine has",
    ShippedContent "shipped-content" "keeps the copies of the content that ships with apps",
    CacheEviction "cache-eviction" "deletes old caches of tasks",
    LogRetention "log-retention" "deletes old archived logs",
    DiskLimits "disk-limits" "measures the data of namespaces with a disk limit",

    // Unattended operation, in `node/workers`.
    Notifications "notifications" "sends notifications",
    Upgrade "upgrade" "takes this machine through an upgrade",
    Forecast "forecast" "keeps the standing forecast current",
    AuditSettings "audit-settings" "follows the machines, the namespaces and the retention for the audit log",
    AuditWriter "audit-writer" "writes the audit log to the disk",
    AuditCopies "audit-copies" "copies the audit log to other machines, and deletes its old files",
    LogReceivers "log-receivers" "applies the settings of the log receivers",
    LogForwarder "log-forwarder" "copies the output of tasks to the buffers of the log receivers",
    LogSender "log-sender" "sends buffered lines to a log receiver",
    UsageHistory "usage-history" "samples the use of CPU and memory each minute",
    RouteTraffic "route-traffic" "samples the request counters of the proxy",
    AppWatches "app-watches" "passes changes of apps to the requests that wait for them",

    // The users of system tasks, in `node/workers`.
    Sources "sources" "deploys apps from Git repositories",
    FollowedImages "followed-images" "rolls out the new digests of the tags that services follow",
    MachinePools "machine-pools" "creates and deletes the machines of pools",
    VolumeBackups "volume-backups" "starts the scheduled backups of this machine's volumes",
    Drills "drills" "starts scheduled drills, and removes the copies of interrupted ones",
    ClusterBackups "cluster-backups" "takes the cluster's scheduled backups, and recovers its volumes",

    // The parts of the daemon that have a crate of their own.
    AddressCache "address-cache" "stores the addresses of other peers",
    NetworkRules "network-rules" "restores the nftables rules after another program changes them",
    StaleFlows "stale-flows" "redirects flows away from stopped tasks",
    ConnectionResets "connection-resets" "resets the connections to tasks that are gone",
    ReturnPaths "return-paths" "probes the return paths of other machines",
    HostChanges "host-changes" "notices changes of the host's routes and devices",
    PathMtu "path-mtu" "measures the MTU of the plain paths to other machines",
    VxlanFallback "vxlan-fallback" "finds the machines that only VXLAN reaches",
    MemoryGuard "memory-guard" "kills spare tasks when memory runs short",
    NullExecutor "null-executor" "simulates tasks",
    Proxy "proxy" "keeps the proxy's process running",
    Tunnel "tunnel" "keeps the tunnel's process running",
    VolumeCopy "volume-copy" "keeps the process of a block volume's copy running",
    VolumeListener "volume-listener" "accepts the connections of other machines' copies",

    // The releases pin the numbers of the rows above, so later workers follow here.
    Drains "drains" "records the result of this machine's drain",
    Restores "restores" "takes this machine's steps in the restores of whole apps",
    NetworkFitness "network-fitness" "tries the task network, and reports what it lacks",
    Trials "trials" "tries which containers this machine can run",
    HistorySettings "history-settings" "follows the machines for the history of runs and hours",
    HistoryWriter "history-writer" "writes the history of runs and hours to the disk",
    HistoryCopies "history-copies" "copies the history to other machines, and deletes its old files",
}
