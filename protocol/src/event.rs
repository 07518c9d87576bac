//! The requests to a brain, and the released forms of its inputs.
//!
//! [`Event`] and [`Input`] are the two released generations of [`Trigger`](crate::Trigger). `released` converts them.

use crate::base::ids::{AppId, ChangeId, ClaimId, ClusterId, InvitationId, MoveId, PeerId, TokenId, VolumeId};
use crate::base::injected_bug::{CopyBug, GangBug, SleepBug};
use crate::lease::LeaseReport;
use crate::ledger::record::Signature;
use crate::model::access::Scope;
use crate::model::cluster_backup::BackupChange;
use crate::model::copies::CopyReport;
use crate::model::disk_use::DiskMeasurement;
use crate::model::hardware::Host;
use crate::model::listeners::Listeners;
use crate::model::namespace::Namespace;
use crate::model::network::OverflowSetting;
use crate::model::resources::MEMORY_BYTES;
use crate::model::secret::{Seal, Secret};
use crate::model::snapshots::SnapshotRecord;
pub use crate::model::task::TaskReport;
use crate::model::tls::TlsListener;
use crate::model::token::{Authority, Grant, TokenBody};
use crate::model::traffic::Traffic;
use crate::model::volume_move::TransferReport;
use crate::model::volume_scan::VolumeScan;
use crate::model::{AppSpec, Executor, Range, Resources, RolloutCommand};
use crate::permits::Permits;
use crate::rights::RightsResponse;
use crate::wire::{Message, PeerMessage};

/// One input to [`crate::Brain::step`]. A new input is a variant of [`crate::Trigger`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Input {
    Event(Event),
    /// Like [`Event::Received`], for any message.
    Peer {
        from: PeerId,
        message: PeerMessage,
        verified: bool,
    },
    /// Like [`Event::Request`], for any request. The brain responds with [`crate::Output::Reply`].
    Request {
        id: u64,
        request: ClientRequest,
    },
    /// The volumes on this machine's disks. The first scan precedes [`Event::TasksFound`].
    Volumes(Box<VolumeScan>),
    /// A measurement of one of the [watched namespaces](crate::view::View::disk_watches).
    DiskMeasured {
        namespace: String,
        measured: DiskMeasurement,
    },
    /// The snapshots of one of this machine's volumes have changed, or the result of its schedule.
    Snapshots {
        volume: VolumeId,
        record: Box<SnapshotRecord>,
    },
    /// The response to [`crate::Output::ProbeLink`].
    LinkProbed {
        peer: PeerId,
        is_unacknowledged: bool,
    },
    /// The response to [`crate::Output::AwaitRequests`].
    RequestsEnded(ClaimId),
    /// The bytes that are left on the data directory's disk.
    DiskFree(u64),
    /// The bytes that are left on the volumes' disk. It is sent only if that is another than the data directory's.
    VolumeDiskFree(u64),
    /// The state of one of this machine's copies of a block volume has changed.
    Copy {
        volume: VolumeId,
        report: Box<CopyReport>,
    },
    /// Why this machine cannot store copies of block volumes, if it cannot.
    CopySupport(Result<(), String>),
    /// The only voter of the lock group, or `None` if the group has several.
    SoleVoter(Option<PeerId>),
    /// A fact about where this machine is in the network.
    Place(Box<crate::model::place::PlaceFact>),
    /// The use of this machine's tasks. The driver measures it only while the machine has tasks.
    Sample(Box<crate::model::sample::MachineSample>),
    /// The kernel has killed this spare task because the machine was short of memory, not at the task's own limit. This
    /// precedes the [`Event::Task`] that reports the exit.
    KilledForShortage(ClaimId),
    /// Injects a bug for the simulator.
    #[doc(hidden)]
    Inject(CopyBug),
    /// Injects a bug for the simulator: a route is served although its host belongs to another namespace.
    #[doc(hidden)]
    IgnoreHostOwners,
    #[doc(hidden)]
    InjectSleepBug(SleepBug),
    #[doc(hidden)]
    InjectHoldBug(crate::base::injected_bug::HoldBug),
    #[doc(hidden)]
    InjectOutageBug(crate::base::injected_bug::OutageBug),
    #[doc(hidden)]
    InjectResultBug(crate::base::injected_bug::ResultBug),
    #[doc(hidden)]
    InjectRetryBug(crate::base::injected_bug::RetryBug),
    /// Makes a simulated peer confine the single runs that it accepts, whatever their rate and the cluster's size.
    #[doc(hidden)]
    ConfineRuns(Option<crate::base::injected_bug::ConfinementBug>),
    #[doc(hidden)]
    InjectSummaryBug(crate::base::injected_bug::SummaryBug),
    #[doc(hidden)]
    InjectGangBug(GangBug),
    #[doc(hidden)]
    InjectSpareBug(crate::base::injected_bug::SpareBug),
    #[doc(hidden)]
    InjectResizeBug(crate::base::injected_bug::ResizeBug),
    /// What this machine's proxy has seen since the previous sample. The driver takes one every
    /// [`SAMPLE_MS`](crate::model::traffic::SAMPLE_MS) while [a service needs it](crate::view::View::sampled_services). It is
    /// empty if the machine has no proxy.
    Traffic(Vec<Traffic>),
    /// This machine's proxy holds a request for a service. The driver repeats this for as long as it does.
    Demand {
        app: AppId,
        service: String,
    },
    /// This machine has tried an ability. An error names the missing piece and then its cure, as "piece; cure".
    Tried {
        ability: crate::model::fitness::Ability,
        result: Result<(), String>,
    },
}

/// Any request from a client to a brain. [`Request`] is closed, so a new request is a variant here.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ClientRequest {
    Request(Request),
    /// Reports that a restore has written the data of the volume `id` on this machine. If that volume is new, it takes
    /// the place of one on a machine that is down. The reply is [`crate::effect::Reply::Done`].
    VolumeRestored {
        scope: Scope,
        name: String,
        id: VolumeId,
    },
    /// Reports an attempt to back up this machine's volume with this stored name. The reply is
    /// [`crate::effect::Reply::Done`].
    VolumeBackup {
        name: String,
        event: crate::model::backup_record::BackupEvent,
    },
    /// Changes the records of the cluster's scheduled backup. `at` is the [cluster's time](crate::view::View::cluster_time).
    /// The reply is [`crate::effect::Reply::Done`].
    ClusterBackup {
        at: u64,
        change: BackupChange,
    },
    /// Changes the cluster's settings for routes. The reply is [`crate::effect::Reply::Done`].
    RouteSettings {
        user: String,
        change: crate::model::route::RouteSettingsChange,
    },
    /// Changes the state of the routes' certificates. The reply is [`crate::effect::Reply::Done`].
    Certificates(crate::model::certificate::CertificateChange),
    /// Changes some services of an app and leaves the others. The reply is [`crate::effect::Reply::Changed`].
    Services {
        scope: Scope,
        change: ChangeId,
        app: String,
        action: ServiceAction,
    },
    /// Asks for this machine's copy of a block volume to become the primary. A working primary switches over. The reply
    /// is [`crate::effect::Reply::Done`] once the request is recorded. It lapses after two minutes.
    PromoteCopy {
        scope: Scope,
        name: String,
        accept_data_loss: bool,
    },
    /// Changes the records of a floating address. The reply is [`crate::effect::Reply::Done`].
    Floating {
        address: std::net::Ipv4Addr,
        change: crate::model::floating::FloatingChange,
    },
    /// Fetches the [confined runs](crate::view::View::confines_runs) with this name, or else the latest ones, so that
    /// views show them. Without a namespace, it lists those of all namespaces. The reply is [`crate::effect::Reply::Done`].
    ///
    /// It fetches the confined claims of jobs and frameworks in the same way, and the name may be that of a service or a
    /// task. The peer then receives the app's new claims for 15 seconds.
    FetchRuns {
        namespace: Option<String>,
        name: Option<String>,
    },
    /// Removes a machine that its pool deletes, whether it is up or down. The tokens that it signed stay valid. The reply
    /// is [`crate::effect::Reply::Done`].
    Retire {
        peer: PeerId,
    },
    /// Changes the records of a machine pool. The reply is [`crate::effect::Reply::Done`].
    Pool {
        name: String,
        change: crate::model::machine_pool::PoolChange,
    },
    /// Changes a setting, or a report of this machine. The reply is [`crate::effect::Reply::Done`].
    Setting(crate::model::setting::SettingChange),
    /// Starts a drain of this machine, or records its end. The reply is [`crate::effect::Reply::Done`].
    Drain(crate::steward::drain::DrainChange),
    /// Starts a scrub of all copies of a block volume. This machine must have one. The reply is
    /// [`crate::effect::Reply::Done`].
    ScrubVolume {
        scope: Scope,
        name: String,
    },
    /// Reports that this machine's network rules no longer lead to these
    /// [stopping tasks](crate::view::View::withdrawals). After the first report, which may be empty, the brain confirms a
    /// stop to its machine only on such a report. The reply is [`crate::effect::Reply::Done`].
    RulesApplied {
        withdrawn: Vec<(PeerId, ClaimId)>,
    },
    /// Like [`Request::VolumeMake`], for a volume that a deploy is about to give copies. It is a block volume of `size`
    /// bytes if this machine can store one. A `size` of 0 selects the default.
    MakeBlockVolume {
        scope: Scope,
        name: String,
        size: u64,
    },
    /// Begins the restore of an app, or records one of its steps. The reply is [`crate::effect::Reply::Done`], and follows
    /// the write to the disk.
    Restore {
        namespace: String,
        app: String,
        change: RestoreChange,
    },
    /// Like [`Request::Depart`], but the machine's tokens whose records this peer holds stay valid. The reply is
    /// [`crate::effect::Reply::Done`].
    DepartKeepingTokens {
        user: String,
        peer: PeerId,
        force: bool,
    },
}

/// The change of a [`ClientRequest::Restore`].
#[derive(Clone, Debug)]
pub enum RestoreChange {
    /// Only if `replaces` names it, the restore takes the place of an unfinished one.
    Begin {
        restore: Box<crate::model::restore::Restore>,
        replaces: Option<ChangeId>,
    },
    Update {
        id: ChangeId,
        update: crate::model::restore::RestoreUpdate,
    },
}

/// The change of a [`ClientRequest::Services`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ServiceAction {
    /// Scales one service, or all, to 0.
    Stop { service: Option<String> },
    /// Gives one service, or all, the replicas that it had before it was stopped.
    Start { service: Option<String> },
    /// Sets the named services to their specifications in `spec`.
    Deploy { spec: AppSpec, services: Vec<String> },
    /// Cancels the unfinished tasks among these slots, which are listed by service.
    Cancel { tasks: std::collections::BTreeMap<String, Vec<String>> },
    /// Runs tasks again that have ended.
    Retry(Retry),
}

/// The change of a [`ServiceAction::Retry`].
#[derive(Clone, Debug, Default)]
pub struct Retry {
    /// By service and slot, the last attempt of each task. Only later attempts count for its result.
    pub tasks: std::collections::BTreeMap<String, std::collections::BTreeMap<String, u32>>,
    /// The new memory reservation and limit of those services.
    pub memory_bytes: Option<u64>,
    /// Their new deadline.
    pub deadline_ms: Option<u64>,
}

impl Retry {
    /// Gives the services of the tasks their new limits.
    #[must_use]
    pub fn with_limits(&self, mut spec: AppSpec) -> AppSpec {
        for (_, service) in spec.services.iter_mut().filter(|(name, _)| self.tasks.contains_key(*name)) {
            if let Some(bytes) = self.memory_bytes {
                service.reservations.set(MEMORY_BYTES, bytes);
                service.limits.set(MEMORY_BYTES, bytes);
            }
            service.batch.deadline_ms = self.deadline_ms.or(service.batch.deadline_ms);
        }
        spec
    }
}

impl From<Request> for ClientRequest {
    fn from(request: Request) -> Self {
        ClientRequest::Request(request)
    }
}

/// One input to [`crate::Brain::handle`].
#[derive(Clone, Debug)]
pub enum Event {
    /// The deadline from [`crate::Brain::next_deadline`] has passed.
    Woke,
    /// The persistent link to a peer is up in both directions, or was lost.
    Link { peer: PeerId, up: bool },
    /// A message arrived from a peer. `verified` is true if all its signatures were checked and are valid.
    Received { from: PeerId, message: Message, verified: bool },
    /// This peer's records are signed and durable. It completes [`crate::Effect::Commit`].
    Committed { commit: u64, signatures: Vec<Signature> },
    /// Other peers' records are durable. It completes a [`crate::Effect::Store`] that has a token.
    Stored { token: u64 },
    /// A clock report was signed. It completes [`crate::Effect::SignVitals`].
    VitalsSigned { counter: u64, signature: Signature },
    /// The result of [`crate::Effect::Prepare`]. An error is a message for users.
    Prepared { job: ClaimId, result: Result<(), String> },
    /// A task's status changed after [`crate::Effect::Start`] or [`crate::Effect::Stop`], or a task was found running
    /// at startup.
    Task { claim: ClaimId, report: TaskReport },
    /// A task has exited, and its log is empty. This precedes the [`Event::Task`] that reports the exit.
    Silent { claim: ClaimId },
    /// The executor has reported every task from earlier runs of the daemon as an [`Event::Task`]. Claims that it did
    /// not report have no container.
    TasksFound,
    /// A report about a task's lease. These arrive from [`crate::Effect::Acquire`] until [`crate::Effect::Release`].
    Lease { claim: ClaimId, word: LeaseReport },
    /// The result of [`crate::Effect::Rights`].
    Rights { namespace: String, result: Result<RightsResponse, String> },
    /// The result of [`crate::Effect::Permits`] for the register with this name.
    Permits { name: String, result: Result<Permits, String> },
    /// A report about an [`crate::Effect::Transfer`].
    Transfer { id: MoveId, report: TransferReport },
    /// A periodic measurement of the machine. `disk_full` is true if there is almost no disk space left for tasks.
    Measured { load_millis: u64, images: Vec<String>, disk_full: bool },
    /// The recent CPU use of this machine's [autoscaled tasks](crate::view::View::own_autoscaled_tasks), in millicores.
    /// The driver measures it every three seconds.
    CpuMeasured { tasks: Vec<(ClaimId, u64)> },
    /// A request from a client. The brain responds with [`crate::Effect::Reply`].
    Request { id: u64, request: Request },
}

/// A request from a client to a brain.
#[derive(Clone, Debug)]
pub enum Request {
    /// Runs a request in a namespace, as a user. Any other request acts in the default namespace as an administrator.
    Scoped { scope: Scope, request: Box<Request> },
    /// Creates a namespace or replaces its settings. The brain sets the incarnation.
    SetNamespace(Namespace),
    /// Removes a namespace, which must be empty.
    RemoveNamespace { name: String },
    /// Sets the app's specification. Services that it omits are removed.
    Deploy { change: ChangeId, author: String, app: String, spec: AppSpec },
    /// Sets the number of replicas of one service, or of all if `service` is `None`.
    Scale { change: ChangeId, author: String, app: String, service: Option<String>, replicas: u32 },
    /// Restarts the tasks of one service, or of all if `service` is `None`.
    Renew { change: ChangeId, author: String, app: String, service: Option<String> },
    /// Removes the app, which ends its generation.
    Remove { change: ChangeId, author: String, app: String },
    /// Restores the specification as it was after an earlier change. `to` is that change's ID or a prefix of it.
    Rollback { change: ChangeId, author: String, app: String, to: String },
    /// Runs a batch or scheduled service once, now.
    Run { change: ChangeId, author: String, app: String, service: String },
    /// Gives a command to a rollout. If `service` is `None`, it applies to the app's only rollout.
    Rollout { change: ChangeId, author: String, app: String, service: Option<String>, word: RolloutCommand },
    /// Makes a call on behalf of a framework. The reply is [`crate::effect::Reply::Framework`].
    Framework { name: String, call: crate::framework::Call },
    /// Overrides the mass-failure guard on this peer and on every reachable peer.
    Unfreeze,
    /// Removes a machine from the cluster. `force` allows this while it is alive. For a stolen key, `last` is the last
    /// valid sequence number.
    Depart { peer: PeerId, force: bool, last: Option<u64> },
    /// Starts or ends a drain. A draining machine accepts no tasks and hands over those that it has.
    Drain { on: bool },
    /// Sets labels of this machine, and removes those without a value.
    LabelMachine(std::collections::BTreeMap<String, Option<String>>),
    /// Moves running tasks, each through its app's steward.
    Relocate(Vec<Relocation>),
    /// Stops a task on this machine, so that its steward starts it again here or elsewhere.
    Restart(ClaimId),
    /// Prepares for a shutdown: stops all tasks on this machine, and accepts no others until the next start.
    ShutDown,
    /// Creates an invitation. The driver generates the secret and passes its hash.
    Invite { invitation: InvitationId, secret_hash: [u8; 32], uses: u32, ttl_ms: u64 },
    /// Creates an invitation that every member honours, any number of times.
    InviteReusable { invitation: InvitationId, secret_hash: [u8; 32], ttl_ms: u64 },
    /// Revokes an invitation. Admissions with it that this peer has not seen are undone.
    Revoke { invitation: InvitationId, inviter: PeerId },
    /// Records a user's token, which the driver then signs.
    CreateToken { id: TokenId, body: TokenBody, by: Authority },
    /// Revokes a user's token whose record or signature the driver has seen.
    RevokeToken { grant: Grant, by: Authority },
    /// Admits a joining machine that presented an invitation in `hello`.
    Admit { key: PeerId, cluster: ClusterId, invitation: InvitationId, secret_hash: [u8; 32] },
    /// Reports that the machine has an image, or no longer has it.
    ///
    /// `brought` is true if a user has just imported it, which makes its name resolve to this digest. A pull for a task
    /// does not change how a name resolves. `layers` holds the start of each compressed layer's digest.
    Image { name: String, digest: String, bytes: u64, layers: Vec<u64>, present: bool, brought: bool },
    /// Creates a named volume on this machine, unless it exists.
    VolumeMake { name: String },
    /// Removes an unused named volume from this machine. `force` allows this even if an app refers to it.
    VolumeRemove { id: VolumeId, force: bool },
    /// Releases a volume whose machine is down.
    VolumeRelease { name: String },
    /// Starts to move a volume of this machine to another. `id` is random. Without `to`, the brain chooses the target.
    VolumeMove { id: MoveId, volume: VolumeId, to: Option<PeerId> },
    /// Abandons a move from this machine.
    CancelMove(MoveId),
    /// Stores an encrypted secret, or its removal. `anew` is true if it was only re-encrypted with another key.
    Secret { secret: Secret, anew: bool },
    /// Stores a key, encrypted for some peers. A new key has no timestamp yet.
    Seal(Seal),
    /// Identifies the host, which enables the protection against clones. It precedes the first [`Request::Describe`],
    /// and is repeated whenever the host changes.
    Identify(Host),
    /// States that this machine, whose hardware has changed, replaces the one on record.
    ConfirmHardware,
    /// Sets this machine's overflow range. It precedes the first [`Request::Describe`], and is repeated whenever the
    /// setting changes.
    SetOverflow(OverflowSetting),
    /// Describes this machine. It must precede all other input after startup, and is repeated whenever the description
    /// changes.
    Describe(Description),
    /// Publishes this machine's addresses and ports.
    SetListeners(Listeners),
    /// Publishes this machine's TLS listener, or withdraws it.
    AdvertiseTls(Option<TlsListener>),
    /// Asks whether a feature outside the brain may use `protocol`. If so, older peers can no longer join.
    RequireProtocol { protocol: u32, feature: String },
    /// Announces a restart that will finish by `until`, in ms since the Unix epoch. The reply follows once the
    /// announcement is durable and sent.
    Restarting { until: u64 },
}

/// A request to move a task to another machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relocation {
    pub app: AppId,
    /// The task's current claim.
    pub claim: ClaimId,
    pub to: PeerId,
}

/// The driver's description of its machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    pub name: String,
    pub addresses: Vec<String>,
    pub labels: std::collections::BTreeMap<String, String>,
    pub capacity: Resources,
    /// See [`crate::model::Machine::allows`].
    pub allows: Vec<String>,
    pub version: String,
    pub executor: Executor,
    /// The range for task addresses. `None` if tasks use the host network.
    pub network: Option<Range>,
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use crate::base::time::Now;
