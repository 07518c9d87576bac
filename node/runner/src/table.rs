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
    DiskLimits "disk-limits" "measures the data of namespaces with a disk limit",

    // Unattended operation, in `node/workers`.
    Notifications "notifications" "sends notifications",

    // The users of system tasks, in `node/workers`.
    Sources "sources" "deploys apps from Git repositories",

    // The parts of the daemon that have a crate of their own.
    Proxy "proxy" "keeps the proxy's process running",
    Tunnel "tunnel" "keeps the tunnel's process running",
    VolumeCopy "volume-copy" "keeps the process of a block volume's copy running",
    VolumeListener "volume-listener" "accepts the connections of other machines' copies",
}
