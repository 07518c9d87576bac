//! Deliberate bugs that the simulator enables to prove that its checks detect them. The daemon never enables one.

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// A replica serves reads from its local state without a read index.
    StaleRead,
    /// The leader expires leases after half their TTL.
    DoubleGrant,
    /// The leader renews leases without confirming its leadership.
    BlindRenewal,
    /// A replica sends acknowledgements before the data is on disk.
    HastyPromise,
    /// A follower acknowledges a write before it has applied the write itself.
    EarlyAck,
    /// A replica takes no part in hash checks, like a replica of protocol 2.
    IgnoreHashes,
    /// A replica serves the reads of every key space from the default one.
    SharedKeys,
}

impl InjectedBug {
    /// The bugs of release 0a461c7.
    pub const ALL: [InjectedBug; 4] = *Self::EVERY.first_chunk().unwrap();
    /// Every bug. Add new ones at the end.
    pub const EVERY: &[InjectedBug] = &[
        InjectedBug::StaleRead,
        InjectedBug::DoubleGrant,
        InjectedBug::BlindRenewal,
        InjectedBug::HastyPromise,
        InjectedBug::EarlyAck,
        InjectedBug::IgnoreHashes,
        InjectedBug::SharedKeys,
    ];

    /// The bug's name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            InjectedBug::StaleRead => "stale-read",
            InjectedBug::DoubleGrant => "double-grant",
            InjectedBug::BlindRenewal => "blind-renewal",
            InjectedBug::HastyPromise => "hasty-promise",
            InjectedBug::EarlyAck => "early-ack",
            InjectedBug::IgnoreHashes => "ignore-hashes",
            InjectedBug::SharedKeys => "shared-keys",
        }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use InjectedBug as Plant;
