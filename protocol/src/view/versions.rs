//! Queries about the protocol versions of the members and of joining peers.

use super::View;

impl View<'_> {
    /// Whether the cluster keeps some single runs out of the ledger. Views then show such a run only at its holders, or
    /// after [`ClientRequest::FetchRuns`](crate::event::ClientRequest::FetchRuns).
    pub fn confines_runs(&self) -> bool {
        self.brain.env.confines_runs()
    }

    /// Whether every member supports a version of the protocol.
    pub fn all_support(&self, protocol: u32) -> bool {
        self.brain.state().older_than(protocol).is_empty()
    }

    /// The reason why a peer that supports versions up to `protocol` cannot join, or `None` if it can.
    pub fn protocol_refusal(&self, protocol: u32) -> Option<String> {
        let floor = self.brain.state().floor().filter(|floor| protocol < floor.protocol)?;
        Some(format!(
            "the cluster uses a feature of protocol {} ({}), but the joining machine supports only protocol \
             {protocol}; upgrade its rialtod",
            floor.protocol, floor.feature
        ))
    }

    /// A warning about members below the cluster's floor. Such a member joined during a partition, or was downgraded.
    pub(super) fn floor_warning(&self) -> Option<String> {
        let state = self.brain.state();
        let floor = state.floor()?;
        let older = state.older_than(floor.protocol);
        (!older.is_empty()).then(|| {
            let names = state.machine_names(&older);
            format!(
                "the cluster uses a feature of protocol {} ({}); upgrade rialtod on {names}",
                floor.protocol, floor.feature
            )
        })
    }
}
