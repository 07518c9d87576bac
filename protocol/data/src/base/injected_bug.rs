//! Switches that only the simulator enables.
//!
//! Most switches inject a bug into a brain, to prove that one of the simulator's invariants catches it. Two imitate
//! other protocol versions. All are off unless `Brain::plant` is called, which the daemon never does.

/// A bug to inject, or a protocol version to imitate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum InjectedBug {
    /// Not a bug: the peer imitates a later version, and sends unknown fields and kinds.
    LaterVersion,
    /// Not a bug: the peer advertises the oldest supported protocol version.
    EarlierVersion,
    /// A change is acknowledged before it is durable anywhere.
    AnswerEarly,
    /// A restarted peer reuses the sequence number of its last record.
    RewriteOnRestart,
    /// A claim's resources are released as soon as its stop is requested.
    FreeRoomEarly,
    /// A claim is reported as ended as soon as its stop is requested.
    EndEarly,
    /// Two live claims for one task are both kept.
    KeepDuplicates,
    /// Two daemons with one identity both keep running.
    KeepClones,
    /// A machine ignores the records that its clone wrote.
    KeepForks,
    /// A restarted peer reports ended claims as running.
    ReviveEnded,
    /// Finished claims are dropped immediately, and outcomes are ignored.
    ForgetFinished,
    /// A frame after a gap advances `complete` as if it were contiguous.
    JumpGaps,
    /// Records of unknown kinds are dropped.
    DropUnknown,
    /// Messages are accepted without a valid signature.
    TrustUnverified,
    /// Free capacity is offered to the queue in reverse order.
    JumpTheQueue,
    /// Namespaces get capacity in the order of their requests, and none gives way for fair share.
    IgnoreShares,
    /// A change of a namespace's quota drops its guarantee.
    IgnoreGuarantees,
    /// Each task of a gang starts as soon as it is claimed.
    StartHalfGangs,
    /// A steward places nothing unless it sees a majority of the members.
    NeedMajority,
    /// Two machines that chose the same subnet both keep it.
    KeepSubnet,
    /// The task network of a machine never covers the overflow range.
    IgnoreOverflow,
    /// Another peer's statement that a range of records is complete is trusted without proof.
    TrustThrough,
    /// Ledgers are compared by sequence numbers only, not by contents.
    NumbersAlone,
    /// Any peer can stop a claim.
    AnyoneStops,
    /// An admission that was made without knowledge of a revocation or a removal stays in force.
    KeepVoidAdmissions,
    /// A token's revocation disappears with the discarded records of a stolen key.
    LoseRevocations,
    /// Placement ignores the location of volumes.
    ForgetVolumes,
    /// A task starts without the lease or lock that it needs.
    StartUnleased,
    /// A machine accepts an award that its rights do not cover.
    SpendUndrawn,
    /// Dependencies are ignored: a service starts without waiting for them, and they stop without waiting for it.
    JumpGates,
    /// A rollout stops all tasks of the service at once.
    RollAllAtOnce,
    /// A rollout waits for promotion after its first task, although no canary is configured.
    HoldChanges,
    /// A rollout stops a task although its replacement is not prepared.
    StopUnprepared,
    /// Start-first waits for capacity forever.
    NeverFallBack,
    /// Placement ignores the machines on which a task has failed.
    IgnoreFailures,
    /// All unhealthy tasks of a service are replaced at once.
    ReplaceAllUnhealthy,
    /// An autoscaled service shrinks without its scale-down delay.
    ShrinkAtOnce,
    /// Duplicate runs for one scheduled time are not logged.
    HushOverlaps,
    /// Scheduled times that pass while the app has no steward are never run.
    ForgetInstants,
    /// Garbage collection also deletes the record of an app's removal.
    ForgetRemovals,
    /// A backup holds only the changes that the peer wrote itself.
    BackUpOwnChanges,
    /// A request that is answered once it is durable is also answered immediately.
    AnswerTwice,
    /// Write budgets are not enforced.
    IgnoreBudgets,
    /// A framework's leader replies and awards before another peer has its operations.
    ActUnconfirmed,
    /// A merge includes the submissions that a crashed leader never confirmed.
    MergeUnconfirmed,
    /// A leader that is cut off closes a framework that it cannot hear.
    ExpireWhenCutOff,
    /// A framework's task keeps running when it returns after it was reported lost.
    KeepLostTasks,
    /// A task starts while another task of its slot still writes to their volume.
    OverlapWriters,
    /// A machine checks a disruption budget against its ledger only, and ignores the permits of other machines.
    IgnorePermits,
    /// A move sends its last changes while its tasks are still stopping.
    CopyBeforeExit,
}

/// A bug in the decisions about block volumes. [`InjectedBug`] is closed, so `Input::Inject` injects these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CopyBug {
    /// A machine accepts tasks because the ledger names it as the primary, before its copy has mounted the volume.
    StartUnmounted,
    /// A copy is deleted as soon as the layout has enough other machines, whether or not those are in sync.
    DropEarly,
}

/// A bug in the decisions about services that sleep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SleepBug {
    /// A request does not wake a service.
    IgnoreDemand,
    /// A steward that gets no reports puts a service to sleep without asking the machines.
    TrustSilence,
}

/// A bug in the handling of confined runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfinementBug {
    /// A holder confirms a run without storing it.
    StoreNothing,
    /// A holder forgets a finished run although another holder is away.
    ForgetAbsentHolders,
    /// A new steward places tasks before the machines have published their confined claims.
    PlaceEarly,
    /// A holder keeps the confined claims of a dead machine to itself.
    RelayNothing,
}

/// A bug in the summaries of services' use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SummaryBug {
    /// A steward replaces its record with the latest reports.
    Overwrite,
}

/// A bug in the handling of gangs that restart together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GangBug {
    /// The other members keep running when one has failed.
    KeepSurvivors,
}

/// A bug in the eviction of spare tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SpareBug {
    /// A machine keeps its spare tasks although it is short of memory.
    IgnoreShortage,
    /// An evicted task counts as failed.
    FailEvicted,
}

/// A bug in the holds for starving tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HoldBug {
    /// A machine gives held capacity to any task.
    Ignore,
    /// A hold stays in force after its steward has died.
    OutliveSteward,
}

/// A bug that turns a small event into an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OutageBug {
    /// A task that restarts loses its room to pending services.
    LoseRoom,
    /// A service that only one machine can run waits behind those that could run anywhere.
    IgnoreTies,
    /// A mirror stays on a machine that has no room for its tasks.
    StayCrowded,
    /// Harmful reactions do not wait for the tolerance.
    NoPatience,
    /// A drain stops the users of a mirror before the mirror can switch over.
    StopUsersEarly,
    /// Scaling down stops the highest slots, even if only they work.
    ScaleDownBySlot,
    /// A new task counts as stable as soon as it is ready.
    SkipMonitoring,
    /// A drain stops a working task after a fixed time, although its successor is failing.
    GiveUpHandover,
}

/// A bug in the resizing of tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ResizeBug {
    /// A machine lets a task grow without regard to its capacity or to quotas.
    GrowUnchecked,
    /// A task that was killed for memory gets no more.
    IgnoreKills,
    /// A steward stops a task that is too small, although its replacement fits nowhere.
    StopWithoutRoom,
}

/// A bug in the judge of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ResultBug {
    /// A task counts as stable as soon as it is ready, and the rollout's monitoring period is not awaited.
    SkipStability,
    /// A change succeeds when the service's present revision runs, even if that has replaced the change's own.
    IgnoreReplacement,
    /// No change is judged, and none says what it waits for.
    NeverJudge,
    /// A job that was stopped satisfies the services that wait for its success.
    ReleaseAfterStop,
}

/// A bug that repeats finished work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RetryBug {
    /// A deploy that changes only a job's limits gives it a new revision.
    ReviseForLimits,
}

/// A bug in the keeper of a floating address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FloatingBug {
    /// A holder keeps the address although another machine has taken it.
    NeverGiveWay,
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::InjectedBug as Plant;
