//! The numbers of the variants of the non-exhaustive enums of commit `293ea295`, which its `signatures.rs` omits.
//!
//! Taken from `rustdoc.json.xz`. Frozen: do not edit.

macro_rules! pin {
    ($path:path: $($variant:ident = $number:literal),*) => {
        $(const _: () = assert!(<$path>::$variant as i128 == $number);)*
    };
}

pin!(rialto_chaos::netns::Hardware: Changed = 0, Same = 1);
pin!(rialto_locks_service::Slot: Connection = 0, Forwarded = 1, Request = 2, Watcher = 3, Waiter = 4);
pin!(rialto_node::config::LogFormat: Text = 0, Json = 1);
pin!(rialto_node_acme::ErrorKind: Unreachable = 0, RateLimited = 1, Validation = 2, Refused = 3, Publication = 4, Invalid = 5);
pin!(rialto_node_backups::restic::Cause: NotInstalled = 0, InvalidSecret = 1, WrongPassword = 2, UnknownHostKey = 3, Full = 4, Denied = 5, Unreachable = 6, NoRepository = 7, Locked = 8, Other = 9);
pin!(rialto_node_base::reserve::Purpose: Deletion = 0, Other = 1);
pin!(rialto_node_mirror::store::Bug: UnsyncedMark = 0, UnsyncedChecksums = 1, SettleBusyRegions = 2, SkipRecovery = 3, UnverifiedRead = 4, UnsyncedSave = 5, DropSharedChunks = 6, UnorderedMetadata = 7);
pin!(rialto_operations::audit::AuditResult: Started = 0, Ok = 1, Failed = 2, Refused = 3, Disconnected = 4);
pin!(rialto_operations::audit::Class: Changes = 0, Bulk = 1, Refusals = 2);
pin!(rialto_operations::audit::Recording: Never = 0, Each = 1, Summary = 2);
pin!(rialto_operations::forecast::Cause: Room = 0, Volume = 1, Copies = 2, Image = 3, Quorum = 4, Limit = 5, Placement = 6, Other = 7);
pin!(rialto_operations::forecast::Mode: Auto = 0, On = 1, Off = 2);
pin!(rialto_operations::forecast::State: Current = 0, Outdated = 1, Pending = 2, Failed = 3, Off = 4, Unknown = 5);
pin!(rialto_operations::notify::DiskLevel: Fine = 0, Filling = 1, Full = 2);
pin!(rialto_operations::notify::NotifyKind: Webhook = 0, Slack = 1, Discord = 2, Ntfy = 3, Smtp = 4);
pin!(rialto_operations::notify::NotifyState: Firing = 0, Changed = 1, Resolved = 2, Test = 3);
pin!(rialto_operations::sources::SourceState: Fetching = 0, Deploying = 1, Synced = 2, Drifted = 3, Failed = 4, Unknown = 5);
pin!(rialto_operations::sources::Transport: Http = 0, Ssh = 1, Git = 2);
pin!(rialto_operations::upgrade::Local: Unprepared = 0, Staged = 1, Installed = 2, Rejected = 3);
pin!(rialto_operations::upgrade::Stage: Preparing = 0, Ready = 1, Restarting = 2, Done = 3, Failed = 4, Skipped = 5, Checking = 6);
pin!(rialto_operations::upgrade::Step: Wait = 0, Prepare = 1, Restart = 2, Confirm = 3, Fail = 4, Skip = 5);
pin!(rialto_pools::PoolBug: TrustFailures = 0, ForgetMachines = 1, DeleteStrangers = 2, IgnoreVolumes = 3);
pin!(rialto_protocol::api::Cause: Exited = 0, Failed = 1, Killed = 2, OutOfMemory = 3, Preempted = 4, MachineLost = 5);
pin!(rialto_protocol::api::MoveState: Copying = 0, Waiting = 1, Stopping = 2, Verifying = 3, Starting = 4, Done = 5, Failed = 6, Stalled = 7);
pin!(rialto_protocol::api::ObjectKind: App = 0, Image = 1, Login = 2, Machine = 3, Secret = 4, Volume = 5);
pin!(rialto_protocol::api::TaskState: Pending = 0, Starting = 1, Running = 2, Stopping = 3, Exited = 4, Failed = 5, Stopped = 6, Preempted = 7, Lost = 8);
pin!(rialto_protocol::base::injected_bug::ConfinementBug: StoreNothing = 0, ForgetAbsentHolders = 1, PlaceEarly = 2, RelayNothing = 3);
pin!(rialto_protocol::base::injected_bug::CopyBug: StartUnmounted = 0, DropEarly = 1);
pin!(rialto_protocol::base::injected_bug::FloatingBug: NeverGiveWay = 0);
pin!(rialto_protocol::base::injected_bug::GangBug: KeepSurvivors = 0);
pin!(rialto_protocol::base::injected_bug::HoldBug: Ignore = 0, OutliveSteward = 1);
pin!(rialto_protocol::base::injected_bug::ResizeBug: GrowUnchecked = 0, IgnoreKills = 1, StopWithoutRoom = 2);
pin!(rialto_protocol::base::injected_bug::SleepBug: IgnoreDemand = 0, TrustSilence = 1);
pin!(rialto_protocol::base::injected_bug::SpareBug: IgnoreShortage = 0, FailEvicted = 1);
pin!(rialto_protocol::base::injected_bug::SummaryBug: Overwrite = 0);
pin!(rialto_protocol::brain::RepairError: Alone = 0, Unreachable = 1, Removed = 2);
pin!(rialto_protocol::model::access::Role: Viewer = 0, Deployer = 1, Admin = 2);
pin!(rialto_protocol::model::auto_resources::ResourceMode: Auto = 0);
pin!(rialto_protocol::model::certificate::ChallengeType: Http = 0, TlsAlpn = 1, Dns = 2);
pin!(rialto_protocol::model::change::ChangeKind: Deploy = 0, Rollback = 1, ServiceRollback = 2, Scale = 3, Autoscale = 4, Remove = 5, Restart = 6, Dispatch = 7, RolloutControl = 8, Progress = 9, Resize = 11, Unknown = 10);
pin!(rialto_protocol::model::copies::Role: Waiting = 0, Secondary = 1, Primary = 2, Stopped = 3, Deleted = 4);
pin!(rialto_protocol::model::disruption::PermitWait: Budget = 0, Quorum = 1);
pin!(rialto_protocol::model::health::OnUnhealthy: Keep = 0, Replace = 1);
pin!(rialto_protocol::model::host_namespace::HostNamespace: Pid = 0, Ipc = 1, Uts = 2, Cgroup = 3);
pin!(rialto_protocol::model::options::Routing: Near = 0, Any = 1);
pin!(rialto_protocol::model::options::Tier: Ordinary = 0, Spare = 1);
pin!(rialto_protocol::model::place::PairMode: Plain = 0, Undecided = 1, Switching = 2, Encrypted = 3);
pin!(rialto_protocol::model::place::Proof: Answered = 0, Absent = 1, Unsure = 2);
pin!(rialto_protocol::model::place::Reach: Local = 0, Private = 1, Public = 2);
pin!(rialto_protocol::model::shipped::WritableCopy: Volume = 0, Machine = 1);
pin!(rialto_protocol::model::snapshots::Origin: Request = 0, Schedule = 1, Backup = 2);
pin!(rialto_protocol::view::Availability: Ready = 0, Starting = 1, Asleep = 2, Unhealthy = 3, Stopped = 4);
pin!(rialto_protocol::view::Eligible: Any = 0, Up = 1, Removable = 2);
pin!(rialto_protocol::view::Retention: Deployed = 0, Earlier = 1, Expired = 2);
pin!(rialto_storage::state_file::Integrity: Intact = 0, Corrected = 1, Unchecked = 2);
