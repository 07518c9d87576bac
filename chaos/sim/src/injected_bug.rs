//! Injected bugs, which prove that the invariants can detect violations. Bugs in the simulated environment are defined
//! here, and bugs in the brain in `rialto-protocol`. Only the simulator enables them.

use rialto_protocol::plant::Plant as Brained;

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plant {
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
    /// A bug in the brain.
    Brain(Brained),
}

/// All injected bugs. Each entry has the name, the bug, the invariant that must detect it, and a description.
pub const PLANTS: [(&str, Plant, &str, &str); 32] = [
    ("boast-room", Plant::BoastRoom, "capacity", "a driver reports twice its machine's capacity"),
    (
        "blind-executors",
        Plant::BlindExecutors,
        "room-freed-last",
        "executors miss the containers of earlier daemon runs",
    ),
    (
        "free-room-early",
        Plant::Brain(Brained::FreeRoomEarly),
        "capacity",
        "resources are released as soon as a stop is requested",
    ),
    ("end-early", Plant::Brain(Brained::EndEarly), "room-freed-last", "a claim ends as soon as its stop is requested"),
    (
        "answer-early",
        Plant::Brain(Brained::AnswerEarly),
        "acknowledged-kept",
        "a change is acknowledged before it is durable",
    ),
    ("forget-commits", Plant::ForgetCommits, "owners-only", "a disk acknowledges a commit that it did not store"),
    (
        "rewrite-on-restart",
        Plant::Brain(Brained::RewriteOnRestart),
        "owners-only",
        "a restarted peer reuses its last sequence number",
    ),
    ("ignore-stops", Plant::IgnoreStops, "settles", "executors ignore stop commands"),
    (
        "keep-duplicates",
        Plant::Brain(Brained::KeepDuplicates),
        "settles",
        "duplicate copies of a task both keep running",
    ),
    (
        "revive-ended",
        Plant::Brain(Brained::ReviveEnded),
        "no-resurrection",
        "ended claims become live when a peer restarts",
    ),
    (
        "forget-finished",
        Plant::Brain(Brained::ForgetFinished),
        "finished-stays-finished",
        "finished tasks are dropped and not looked up",
    ),
    (
        "forget-removals",
        Plant::Brain(Brained::ForgetRemovals),
        "no-resurrection",
        "an app's removal is garbage-collected with its other records",
    ),
    ("jump-gaps", Plant::Brain(Brained::JumpGaps), "convergence", "a frame after a gap is treated as contiguous"),
    ("drop-unknown", Plant::Brain(Brained::DropUnknown), "convergence", "records of unknown kinds are not stored"),
    (
        "trust-unverified",
        Plant::Brain(Brained::TrustUnverified),
        "owners-only",
        "records with invalid signatures are accepted",
    ),
    (
        "jump-the-queue",
        Plant::Brain(Brained::JumpTheQueue),
        "priority-order",
        "free capacity goes to the task with the lowest priority",
    ),
    (
        "start-half-gangs",
        Plant::Brain(Brained::StartHalfGangs),
        "gang-atomic",
        "a gang's tasks do not wait for the others",
    ),
    ("need-a-majority", Plant::Brain(Brained::NeedMajority), "survivors", "a minority of machines places no tasks"),
    (
        "keep-subnet",
        Plant::Brain(Brained::KeepSubnet),
        "addresses-apart",
        "two machines with the same subnet both keep it",
    ),
    (
        "trust-through",
        Plant::Brain(Brained::TrustThrough),
        "settles",
        "another peer's claim of completeness is trusted",
    ),
    (
        "numbers-alone",
        Plant::Brain(Brained::NumbersAlone),
        "settles",
        "anti-entropy compares only sequence numbers, not contents",
    ),
    (
        "forget-volumes",
        Plant::Brain(Brained::ForgetVolumes),
        "volumes-pinned",
        "placement ignores the location of volumes",
    ),
    (
        "jump-gates",
        Plant::Brain(Brained::JumpGates),
        "graph-order",
        "a service starts without waiting for its dependencies",
    ),
    (
        "forget-instants",
        Plant::Brain(Brained::ForgetInstants),
        "instants-run",
        "scheduled times that pass without a steward are never run",
    ),
    (
        "hush-overlaps",
        Plant::Brain(Brained::HushOverlaps),
        "instants-run",
        "duplicate runs of a scheduled time are not logged",
    ),
    ("roll-all-at-once", Plant::Brain(Brained::RollAllAtOnce), "rollout-spares", "a rollout stops all tasks at once"),
    (
        "hold-changes",
        Plant::Brain(Brained::HoldChanges),
        "rollout-ends",
        "a rollout waits for promotion after its first task, although it has no canary",
    ),
    ("endless-leases", Plant::EndlessLeases, "strict-apart", "tasks keep running after their lease expires"),
    (
        "start-unleased",
        Plant::Brain(Brained::StartUnleased),
        "strict-apart",
        "a guarded task starts without the lock group's grant",
    ),
    ("anyone-stops", Plant::Brain(Brained::AnyoneStops), "stewards-only", "any peer can stop a claim"),
    (
        "answer-twice",
        Plant::Brain(Brained::AnswerTwice),
        "brain",
        "a request gets a response both before and after its commit",
    ),
    (
        "ignore-budgets",
        Plant::Brain(Brained::IgnoreBudgets),
        "budget-held",
        "write budgets are ignored, and every hostile member sends a flood",
    ),
];

impl Plant {
    /// Looks up an injected bug by name.
    pub fn named(name: &str) -> Option<Self> {
        PLANTS.iter().find(|(known, ..)| *known == name).map(|(_, plant, ..)| *plant)
    }
}
