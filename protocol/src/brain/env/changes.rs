//! The changes that wait for the brain to deliver them to the components.

use std::sync::Arc;

use crate::base::ids::{AppId, BidId, PeerId};
use crate::brain::state::Applied;
use crate::ledger::record::{RecordKey, Stored};

/// One entry of the queue.
#[derive(Debug)]
pub(in crate::brain) enum Change {
    /// Every component observes it.
    Applied(Applied),
    /// It goes to one component.
    Signal(Signal),
}

/// Something that happened on this peer, and that no record describes.
#[derive(Debug)]
pub(in crate::brain) enum Signal {
    /// This peer should compare ledgers with another one soon.
    SyncWanted(PeerId),
    /// A record raised or refuted a suspicion. `from` is the peer that sent it.
    Liveness { owner: PeerId, key: RecordKey, from: Option<PeerId> },
    /// Records that the disk already held were applied.
    Restored(Vec<Arc<Stored>>),
    /// Another peer confirmed this peer's last sequence number.
    Witnessed(PeerId),
    /// The agent took over a description of this machine.
    Described,
    /// This machine's disk filled up, has room again, or was measured for the first time.
    DiskChanged,
    /// This machine was removed from the cluster.
    Removed,
    /// This peer did not run for a while, so others may have taken over its apps.
    Slept,
    /// The failure detector declared a machine down or gone.
    MachineDown(PeerId),
    /// The failure detector has a new verdict about a machine.
    Verdict(PeerId),
    /// A second peer has confirmed the journal entry for this award of a framework's tasks.
    AwardConfirmed(BidId),
    /// A holder of a confined run, possibly this peer, has this peer's records of it on its disk.
    RunHeld { app: AppId, by: PeerId },
}
