//! Triggers: the inputs of a brain.

use crate::base::ids::{AppId, ClaimId, MoveId, PeerId, VolumeId};
use crate::base::injected_bug::{
    ConfinementBug, CopyBug, GangBug, HoldBug, OutageBug, ResizeBug, SleepBug, SpareBug, SummaryBug,
};
use crate::event::ClientRequest;
use crate::lease::LeaseReport;
use crate::ledger::record::Signature;
use crate::model::copies::CopyReport;
use crate::model::disk_use::DiskMeasurement;
use crate::model::fitness::Ability;
use crate::model::place::PlaceFact;
use crate::model::sample::MachineSample;
use crate::model::snapshots::SnapshotRecord;
use crate::model::task::TaskReport;
use crate::model::traffic::Traffic;
use crate::model::volume_move::TransferReport;
use crate::model::volume_scan::VolumeScan;
use crate::permits::Permits;
use crate::rights::RightsResponse;
use crate::wire::PeerMessage;

/// One input to [`crate::Brain::react`].
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "a trigger is handled at once, so a box would only add an allocation")]
pub enum Trigger {
    // Time and clients.
    /// The deadline from [`crate::Brain::next_deadline`] has passed.
    Woke,
    /// A request from a client. The brain responds with [`crate::Action::Reply`].
    Request { id: u64, request: ClientRequest },

    // Other peers.
    /// The persistent link to a peer is up in both directions, or was lost.
    Link { peer: PeerId, up: bool },
    /// A message arrived from a peer. `verified` is true if all its signatures were checked and are valid.
    Received { from: PeerId, message: PeerMessage, verified: bool },
    /// The response to [`crate::Action::ProbeLink`].
    LinkProbed { peer: PeerId, is_unacknowledged: bool },
    /// A fact about where this machine is in the network.
    Place(Box<PlaceFact>),

    // The store and the key.
    /// This peer's records are signed and durable. It completes [`crate::Action::Commit`].
    Committed { commit: u64, signatures: Vec<Signature> },
    /// Other peers' records are durable. It completes a [`crate::Action::Store`] that has a token.
    Stored { token: u64 },
    /// A clock report was signed. It completes [`crate::Action::SignVitals`].
    VitalsSigned { counter: u64, signature: Signature },

    // Tasks.
    /// The result of [`crate::Action::Prepare`]. An error is a message for users.
    Prepared { job: ClaimId, result: Result<(), String> },
    /// A task's status changed after [`crate::Action::Start`] or [`crate::Action::Stop`], or a task was found running
    /// at startup.
    Task { claim: ClaimId, report: TaskReport },
    /// A task has exited, and its log is empty. This precedes the [`Trigger::Task`] that reports the exit.
    Silent { claim: ClaimId },
    /// The kernel has killed this spare task because the machine was short of memory, not at the task's own limit. This
    /// precedes the [`Trigger::Task`] that reports the exit.
    KilledForShortage(ClaimId),
    /// The executor has reported every task from earlier runs of the daemon as a [`Trigger::Task`]. Claims that it did
    /// not report have no container.
    TasksFound,
    /// The response to [`crate::Action::AwaitRequests`].
    RequestsEnded(ClaimId),

    // The lock group.
    /// A report about a task's lease. These arrive from [`crate::Action::Acquire`] until [`crate::Action::Release`].
    Lease { claim: ClaimId, word: LeaseReport },
    /// The result of [`crate::Action::Rights`].
    Rights { namespace: String, result: Result<RightsResponse, String> },
    /// The result of [`crate::Action::Permits`] for the register with this name.
    Permits { name: String, result: Result<Permits, String> },
    /// The only voter of the lock group, or `None` if the group has several.
    SoleVoter(Option<PeerId>),

    // Volumes.
    /// The volumes on this machine's disks. The first scan precedes [`Trigger::TasksFound`].
    Volumes(Box<VolumeScan>),
    /// The snapshots of one of this machine's volumes have changed, or the result of its schedule.
    Snapshots { volume: VolumeId, record: Box<SnapshotRecord> },
    /// A report about an [`crate::Action::Transfer`].
    Transfer { id: MoveId, report: TransferReport },
    /// The state of one of this machine's copies of a block volume has changed.
    Copy { volume: VolumeId, report: Box<CopyReport> },
    /// Why this machine cannot store copies of block volumes, if it cannot.
    CopySupport(Result<(), String>),

    // Measurements.
    /// This machine has tried an ability. An error names the missing piece and then its cure, as "piece; cure". The
    /// trials of the start precede [`Trigger::TasksFound`].
    Tried { ability: Ability, result: Result<(), String> },
    /// A periodic measurement of the machine. `disk_full` is true if there is almost no disk space left for tasks.
    Measured { load_millis: u64, images: Vec<String>, disk_full: bool },
    /// The recent CPU use of this machine's [autoscaled tasks](crate::view::View::own_autoscaled_tasks), in millicores.
    /// The driver measures it every three seconds.
    CpuMeasured { tasks: Vec<(ClaimId, u64)> },
    /// The use of this machine's tasks. The driver measures it only while the machine has tasks.
    Sample(Box<MachineSample>),
    /// A measurement of one of the [watched namespaces](crate::view::View::disk_watches).
    DiskMeasured { namespace: String, measured: DiskMeasurement },
    /// The bytes that are left on the data directory's disk.
    DiskFree(u64),
    /// The bytes that are left on the volumes' disk. It is sent only if that is another than the data directory's.
    VolumeDiskFree(u64),
    /// What this machine's proxy has seen since the previous sample. The driver takes one every
    /// [`SAMPLE_MS`](crate::model::traffic::SAMPLE_MS) while [a service needs it](crate::view::View::sampled_services). It is
    /// empty if the machine has no proxy.
    Traffic(Vec<Traffic>),
    /// This machine's proxy holds a request for a service. The driver repeats this for as long as it does.
    Demand { app: AppId, service: String },

    // Only the simulator sends these.
    /// Makes a simulated peer confine the single runs that it accepts, whatever their rate and the cluster's size.
    ConfineRuns(Option<ConfinementBug>),
    /// Injects a bug: a route is served although its host belongs to another namespace.
    IgnoreHostOwners,
    /// Injects a bug in the handling of block volumes.
    Inject(CopyBug),
    /// Injects a bug in the handling of gangs.
    InjectGangBug(GangBug),
    /// Injects a bug in the handling of holds.
    InjectHoldBug(HoldBug),
    /// Injects a bug in the handling of outages.
    InjectOutageBug(OutageBug),
    /// Injects a bug in the handling of resizing.
    InjectResizeBug(ResizeBug),
    /// Injects a bug in the judge of changes.
    InjectResultBug(crate::base::injected_bug::ResultBug),
    /// Injects a bug in the handling of retries.
    InjectRetryBug(crate::base::injected_bug::RetryBug),
    /// Injects a bug in the handling of sleeping services.
    InjectSleepBug(SleepBug),
    /// Injects a bug in the handling of spare tasks.
    InjectSpareBug(SpareBug),
    /// Injects a bug in the handling of summaries.
    InjectSummaryBug(SummaryBug),
}
