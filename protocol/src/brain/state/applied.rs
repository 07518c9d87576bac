//! The typed change that applying one record makes to the state.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::ids::{AppId, MoveId, PeerId, TokenId, VolumeId};
use crate::ledger::record::RecordKey;
use crate::model::Claim;
use crate::model::volume_move::VolumeMove;

/// What a record changed. Each component picks the variants that it follows in its `observe` method.
#[derive(Debug)]
pub(in crate::brain) enum Applied {
    /// A machine's description, with its incarnation number.
    Machine {
        owner: PeerId,
        life: u64,
        has_new_addresses: bool,
    },
    /// A machine's hardware identity.
    Hardware,
    /// The addresses and ports of a machine.
    Listeners,
    /// Where a machine is in the network.
    Place,
    /// A machine's overflow range.
    Overflow,
    /// `observer` suspects an incarnation of `subject`.
    Suspicion {
        observer: PeerId,
        subject: PeerId,
        life: u64,
        unreachable_at: Option<u64>,
    },
    /// A valid admission. `is_new` means that the peer was no member before.
    Admission {
        peer: PeerId,
        is_new: bool,
    },
    /// The removal of a peer. `discarded` names its records that no longer count, because its key was stolen.
    Departure {
        by: PeerId,
        peer: PeerId,
        discarded: Vec<RecordKey>,
    },
    /// A revocation or a cutoff, either of which can void admissions.
    Revocation,
    /// A revocation of a token was deleted. `expires` is the wall-clock time until which it is needed, in ms.
    TokenRevocationLost {
        id: TokenId,
        expires: u64,
    },
    Namespace {
        name: String,
    },
    /// A machine reports, or no longer reports, that it lacks rights under a namespace's hard limit.
    Shortage {
        owner: PeerId,
        namespace: String,
        exists: bool,
    },
    /// An app's desired state. `is_old` means that anti-entropy brought a change to which other peers may have reacted.
    Document {
        app: AppId,
        concerns_claims: bool,
        is_old: bool,
    },
    /// The documents of finished single runs were dropped.
    Evicted {
        runs: Vec<AppId>,
    },
    /// An app's event log, or its steward's report or hold.
    Status {
        app: AppId,
    },
    /// Which services of an app sleep.
    Sleep {
        app: AppId,
    },
    Claim(ClaimChange),
    Bundle(Vec<ClaimChange>),
    /// A segment of a framework's journal. `has_new_spec` means that the framework's document was derived again.
    Journal {
        app: AppId,
        has_new_spec: bool,
    },
    /// A receipt for a framework's journal.
    Receipt {
        app: AppId,
    },
    /// A machine got or lost an image.
    Image {
        is_added: bool,
    },
    /// A volume or its release. `is_shared` means that the volume exists and several apps can use it.
    Volume {
        is_shared: bool,
    },
    /// The size of a volume, in bytes.
    VolumeSize {
        owner: PeerId,
        before: u64,
        size: u64,
    },
    /// A machine's measurement of a namespace's disk use.
    DiskUse,
    /// The snapshots of a volume, or the failure of its schedule.
    Snapshots,
    /// A move from the machine `owner`. `record` is the last version if the move was deleted.
    VolumeMove {
        owner: PeerId,
        id: MoveId,
        record: Arc<VolumeMove>,
        has_new_phase: bool,
    },
    /// The response of the machine `owner` to a move from `source`, with that move if it is known.
    Arrival {
        owner: PeerId,
        source: Option<PeerId>,
        record: Option<Arc<VolumeMove>>,
    },
    /// A copy of a block volume. `is_turn` means that its primary has changed, or has begun or ceased to serve.
    Copy {
        id: VolumeId,
        is_turn: bool,
        has_new_bytes: bool,
    },
    /// The conversion of the volume with this stored name.
    Conversion {
        name: String,
    },
    /// Whether a machine can store copies.
    CopySupport,
    /// An ability that a machine lacks.
    Fitness,
    /// A floating address, or a machine's report about one.
    Floating,
    /// A setting or a report of a feature outside the brain.
    Setting,
    /// A restore has begun or ceased to hold its app, or its volumes, which have these stored names.
    Restore {
        app: Option<AppId>,
        volumes: BTreeSet<String>,
    },
    /// A machine pool, or its controller's report.
    Pool,
    /// Whether a restored cluster awaits the data of a volume.
    AwaitedVolume {
        name: String,
    },
    /// The setting or a run of the cluster's scheduled backup, or the recovery of a volume.
    ClusterBackup,
    /// The ACME setting, or a machine's challenge types or orders.
    Certificates,
    /// The cluster's settings for routes.
    RouteSettings,
    Secret,
    /// The sealed copies of a key for secrets.
    Seal,
}

/// A claim before and after a record. `None` means that it did not exist, or was deleted.
#[derive(Debug)]
pub(in crate::brain) struct ClaimChange {
    pub owner: PeerId,
    pub before: Option<Arc<Claim>>,
    pub after: Option<Arc<Claim>>,
    /// The app whose claims changed in the index.
    pub app: Option<AppId>,
}

impl ClaimChange {
    /// Whether the claim held resources before, and holds none now.
    pub fn frees_resources(&self) -> bool {
        let is_live = |claim: &Option<Arc<Claim>>| claim.as_ref().is_some_and(|claim| !claim.state.has_ended());
        is_live(&self.before) && !is_live(&self.after)
    }
}

impl Applied {
    /// The claims that changed, alone or in a bundle.
    pub fn claims(&self) -> &[ClaimChange] {
        match self {
            Self::Claim(change) => std::slice::from_ref(change),
            Self::Bundle(changes) => changes,
            _ => &[],
        }
    }
}
