//! Switches that only the simulator enables. Each breaks one rule, to prove that the simulator notices.

use crate::store;

/// A bug to inject. A real copy has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum InjectedBug {
    /// A secondary applies a write after the next one.
    ReorderWrites,
    /// A secondary answers a flush before its sync.
    AnswerUnsynced,
    /// A flush does not wait for the primary's sync.
    SkipOwnSync,
    /// A flush does not wait for the secondaries.
    FlushAlone,
    /// Flushes complete with fewer than `min_copies` copies.
    IgnoreMinCopies,
    /// Flushes stop waiting for a copy as soon as its removal is proposed.
    RemoveEarly,
    /// Flushes do not wait for a copy while the outcome of its admission is unknown.
    ForgetAdmission,
    /// A copy is admitted before it has joined the flushes.
    AdmitEarly,
    /// A copy that is not in sync promotes itself.
    PromoteOutOfSync,
    /// A copy that has lost its data promotes itself, because the register still names it.
    PromoteEmpty,
    /// A new copy follows a primary without reading the register.
    FollowUnread,
    /// A copy follows a primary of an older epoch.
    FollowOldEpoch,
    /// A copy promotes itself after a rollback of the register without hearing the other copies.
    PromoteAfterRollback,
    /// A live primary rewrites a rolled-back register without hearing its secondaries.
    RewriteAlone,
    /// A superseded or blocked primary fails I/O before its tasks are killed.
    FailBeforeKill,
    /// A blocked primary waits forever.
    NeverFence,
    /// A new primary mounts the volume before the other in-sync copies are equal.
    MountEarly,
    /// A copy without data formats a volume that has been used.
    FormatAgain,
    /// A resync ignores the primary's bitmap.
    IgnorePrimaryMarks,
    /// A resync ignores the secondary's bitmap.
    IgnoreSecondaryMarks,
    /// A copy of unknown history is compared only within the bitmaps.
    TrustUnknownHistory,
    /// Marks are cleared while a copy that relies on them is absent.
    ClearWhileAbsent,
    /// Marks are cleared in regions that a resync has not reached.
    ClearAheadOfResync,
    /// A resync leaves the list of snapshots as it is.
    SkipSnapshots,
    /// A damaged block is not fetched from another copy.
    SkipRepair,
    /// Writes continue however far a secondary lags.
    IgnoreBacklog,
    /// The streams continue after a write that reached only a part of the primary's image.
    IgnorePartialWrite,
    /// A full primary keeps its role although another copy has room.
    StayWhenFull,
    /// A bug of the store. The simulator passes it to [`store::Store::open`].
    Store(store::Bug),
    /// A copy in the middle of a resync counts as one with older data.
    OfferInconsistent,
    /// A copy that no flush waits for applies writes before the earlier flushes are durable.
    OvertakeFlushes,
    /// A full copy keeps the snapshots that the primary has deleted.
    KeepDeletedSnapshots,
    /// The copies speak only the first version of the messages, so a full one does not learn of discards.
    SpeakVersion1,
    /// A full copy that has freed blocks counts as one with older data.
    OfferFreed,
    /// A full copy gives up its older data for less space than a resync needs.
    FreeInVain,
}
