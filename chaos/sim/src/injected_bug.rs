//! Injected bugs, which prove that the invariants can detect violations. Bugs in the simulated environment are defined
//! here, and bugs in the brain in `rialto-protocol`. Only the simulator enables them.

use rialto_protocol::base::injected_bug::InjectedBug as BrainBug;

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// A disk sometimes acknowledges a commit that it did not store.
    ForgetCommits,
    /// A driver reports twice its machine's capacity.
    BoastRoom,
    /// Executors ignore stop commands.
    IgnoreStops,
    /// Executors do not find the containers of earlier daemon runs.
    BlindExecutors,
    /// Tasks keep running after their lease expires.
    EndlessLeases,
    /// A lock's holder renews its lease without checking that its key still exists.
    IgnoreLostKeys,
    /// A bug in the brain.
    Brain(BrainBug),
}

/// All injected bugs. Each entry has the name, the bug, the invariant that must detect it, and a description.
/// Add new entries at the end.
pub const INJECTED_BUGS: &[(&str, InjectedBug, &str, &str)] = &[
    ("boast-room", InjectedBug::BoastRoom, "capacity", "a driver reports twice its machine's capacity"),
    (
        "blind-executors",
        InjectedBug::BlindExecutors,
        "room-freed-last",
        "executors miss the containers of earlier daemon runs",
    ),
    (
        "free-room-early",
        InjectedBug::Brain(BrainBug::FreeRoomEarly),
        "capacity",
        "resources are released as soon as a stop is requested",
    ),
    (
        "end-early",
        InjectedBug::Brain(BrainBug::EndEarly),
        "room-freed-last",
        "a claim ends as soon as its stop is requested",
    ),
    (
        "answer-early",
        InjectedBug::Brain(BrainBug::AnswerEarly),
        "acknowledged-kept",
        "a change is acknowledged before it is durable",
    ),
    ("forget-commits", InjectedBug::ForgetCommits, "owners-only", "a disk acknowledges a commit that it did not store"),
    (
        "rewrite-on-restart",
        InjectedBug::Brain(BrainBug::RewriteOnRestart),
        "owners-only",
        "a restarted peer reuses its last sequence number",
    ),
    ("ignore-stops", InjectedBug::IgnoreStops, "settles", "executors ignore stop commands"),
    (
        "keep-duplicates",
        InjectedBug::Brain(BrainBug::KeepDuplicates),
        "settles",
        "duplicate copies of a task both keep running",
    ),
    (
        "revive-ended",
        InjectedBug::Brain(BrainBug::ReviveEnded),
        "no-resurrection",
        "ended claims become live when a peer restarts",
    ),
    (
        "forget-finished",
        InjectedBug::Brain(BrainBug::ForgetFinished),
        "finished-stays-finished",
        "finished tasks are dropped and not looked up",
    ),
    (
        "forget-removals",
        InjectedBug::Brain(BrainBug::ForgetRemovals),
        "no-resurrection",
        "an app's removal is garbage-collected with its other records",
    ),
    (
        "jump-gaps",
        InjectedBug::Brain(BrainBug::JumpGaps),
        "convergence",
        "a frame after a gap is treated as contiguous",
    ),
    (
        "drop-unknown",
        InjectedBug::Brain(BrainBug::DropUnknown),
        "convergence",
        "records of unknown kinds are not stored",
    ),
    (
        "trust-unverified",
        InjectedBug::Brain(BrainBug::TrustUnverified),
        "owners-only",
        "records with invalid signatures are accepted",
    ),
    (
        "jump-the-queue",
        InjectedBug::Brain(BrainBug::JumpTheQueue),
        "priority-order",
        "free capacity goes to the task with the lowest priority",
    ),
    (
        "start-half-gangs",
        InjectedBug::Brain(BrainBug::StartHalfGangs),
        "gang-atomic",
        "a gang's tasks do not wait for the others",
    ),
    (
        "need-a-majority",
        InjectedBug::Brain(BrainBug::NeedMajority),
        "survivors",
        "a minority of machines places no tasks",
    ),
    (
        "keep-subnet",
        InjectedBug::Brain(BrainBug::KeepSubnet),
        "addresses-apart",
        "two machines with the same subnet both keep it",
    ),
    (
        "ignore-overflow",
        InjectedBug::Brain(BrainBug::IgnoreOverflow),
        "addresses-apart",
        "the rules of a machine omit the overflow range",
    ),
    (
        "trust-through",
        InjectedBug::Brain(BrainBug::TrustThrough),
        "settles",
        "another peer's claim of completeness is trusted",
    ),
    (
        "numbers-alone",
        InjectedBug::Brain(BrainBug::NumbersAlone),
        "settles",
        "anti-entropy compares only sequence numbers, not contents",
    ),
    (
        "forget-volumes",
        InjectedBug::Brain(BrainBug::ForgetVolumes),
        "volumes-pinned",
        "placement ignores the location of volumes",
    ),
    (
        "jump-gates",
        InjectedBug::Brain(BrainBug::JumpGates),
        "graph-order",
        "a service starts without waiting for its dependencies",
    ),
    (
        "forget-instants",
        InjectedBug::Brain(BrainBug::ForgetInstants),
        "instants-run",
        "scheduled times that pass without a steward are never run",
    ),
    (
        "hush-overlaps",
        InjectedBug::Brain(BrainBug::HushOverlaps),
        "instants-run",
        "duplicate runs of a scheduled time are not logged",
    ),
    (
        "roll-all-at-once",
        InjectedBug::Brain(BrainBug::RollAllAtOnce),
        "rollout-spares",
        "a rollout stops all tasks at once",
    ),
    (
        "hold-changes",
        InjectedBug::Brain(BrainBug::HoldChanges),
        "rollout-ends",
        "a rollout waits for promotion after its first task, although it has no canary",
    ),
    ("endless-leases", InjectedBug::EndlessLeases, "strict-apart", "tasks keep running after their lease expires"),
    (
        "start-unleased",
        InjectedBug::Brain(BrainBug::StartUnleased),
        "strict-apart",
        "a guarded task starts without the lock group's grant",
    ),
    ("anyone-stops", InjectedBug::Brain(BrainBug::AnyoneStops), "stewards-only", "any peer can stop a claim"),
    (
        "answer-twice",
        InjectedBug::Brain(BrainBug::AnswerTwice),
        "brain",
        "a request gets a response both before and after its commit",
    ),
    (
        "ignore-budgets",
        InjectedBug::Brain(BrainBug::IgnoreBudgets),
        "budget-held",
        "write budgets are ignored, and every hostile member sends a flood",
    ),
    (
        "keep-clones",
        InjectedBug::Brain(BrainBug::KeepClones),
        "one-identity",
        "a machine and its clone both keep running",
    ),
    (
        "keep-forks",
        InjectedBug::Brain(BrainBug::KeepForks),
        "convergence",
        "a machine ignores the records that its clone wrote",
    ),
    (
        "back-up-own-changes",
        InjectedBug::Brain(BrainBug::BackUpOwnChanges),
        "backup-restores",
        "a backup holds only the changes that the peer wrote itself",
    ),
    (
        "keep-void-admissions",
        InjectedBug::Brain(BrainBug::KeepVoidAdmissions),
        "admissions-valid",
        "a machine that joined with a revoked invitation during a partition stays",
    ),
    (
        "stop-unprepared",
        InjectedBug::Brain(BrainBug::StopUnprepared),
        "replacement-ready",
        "a rollout stops a task before its replacement can start",
    ),
    (
        "never-fall-back",
        InjectedBug::Brain(BrainBug::NeverFallBack),
        "rollout-ends",
        "start-first waits for room forever",
    ),
    (
        "ignore-failures",
        InjectedBug::Brain(BrainBug::IgnoreFailures),
        "failures-move",
        "a failing task is retried on the same machine",
    ),
    (
        "replace-all-unhealthy",
        InjectedBug::Brain(BrainBug::ReplaceAllUnhealthy),
        "unhealthy-replaced",
        "all unhealthy tasks are stopped at once",
    ),
    ("ignore-lost-keys", InjectedBug::IgnoreLostKeys, "strict-apart", "a singleton keeps running without its lock key"),
    (
        "spend-undrawn",
        InjectedBug::Brain(BrainBug::SpendUndrawn),
        "hard-limit",
        "a machine accepts tasks without rights",
    ),
    (
        "shrink-at-once",
        InjectedBug::Brain(BrainBug::ShrinkAtOnce),
        "autoscale-steady",
        "an autoscaled service shrinks in every dip of its load",
    ),
    (
        "lose-revocations",
        InjectedBug::Brain(BrainBug::LoseRevocations),
        "tokens-valid",
        "a token's revocation is discarded with the records of a stolen key",
    ),
    (
        "ignore-shares",
        InjectedBug::Brain(BrainBug::IgnoreShares),
        "fair-share",
        "the first namespace keeps all capacity",
    ),
    (
        "ignore-guarantees",
        InjectedBug::Brain(BrainBug::IgnoreGuarantees),
        "guarantees",
        "a new guarantee has no effect",
    ),
    (
        "overlap-writers",
        InjectedBug::Brain(BrainBug::OverlapWriters),
        "one-writer",
        "a replica's new task starts while the old one has its volume",
    ),
    (
        "ignore-permits",
        InjectedBug::Brain(BrainBug::IgnorePermits),
        "disruption-budget",
        "a machine stops a task without regard to the permits of other machines",
    ),
    (
        "copy-before-exit",
        InjectedBug::Brain(BrainBug::CopyBeforeExit),
        "moved-data",
        "a move sends its last changes while the task is still stopping",
    ),
];

impl InjectedBug {
    /// Looks up an injected bug by name.
    pub fn named(name: &str) -> Option<Self> {
        INJECTED_BUGS.iter().find(|(known, ..)| *known == name).map(|(_, plant, ..)| *plant)
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub const PLANTS: [(&str, InjectedBug, &str, &str); 32] = *INJECTED_BUGS.first_chunk().unwrap();
#[doc(hidden)]
pub use InjectedBug as Plant;
