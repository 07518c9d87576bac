//! Scripted faults. Machine 0 creates the volume, so it is the first primary.

use rialto_node_mirror::InjectedBug::{self, *};
use rialto_node_mirror::store::BLOCK;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::copies::{self, Intent, Role};
use rialto_volumes_sim::Fault::*;
use rialto_volumes_sim::{Settings, Verdict, World};

const MINUTE: u64 = 60_000;

fn started(mut settings: Settings) -> Verdict<World> {
    settings.is_traced = std::env::var_os("RIALTO_VOLUME_TRACE").is_some();
    let mut world = World::new(settings);
    world.has_load = false;
    world.until(10_000, "the creation", World::is_healthy)?;
    // The brains withdraw the order to create.
    world.run(500)?;
    Ok(world)
}

/// A healthy, idle volume with data in every block and no marks.
fn filled(copies: usize, blocks: usize, bug: Option<InjectedBug>) -> Verdict<World> {
    let mut settings = Settings::new(1, copies, bug);
    settings.blocks = blocks as u64;
    let mut world = started(settings)?;
    (1..blocks).step_by(16).try_for_each(|block| world.write(0, block..blocks.min(block + 16), false))?;
    commit(&mut world, 0, 1)?;
    world.until(MINUTE, "the marks to clear", |world| (0..copies).all(|machine| world.marks(machine) == 0))?;
    Ok(world)
}

/// Writes a block and waits for its flush, which may have to remove a copy.
fn commit(world: &mut World, machine: usize, block: usize) -> Verdict {
    world.write(machine, block..block + 1, false)?;
    world.until(6_000, "a write", |world| world.pending(machine) == 0)?;
    world.flush(machine)?;
    world.until(6_000, "a flush", |world| world.pending(machine) == 0)
}

/// Writes a block and sends a flush, which may wait.
fn try_commit(world: &mut World, machine: usize, block: usize, ms: u64) -> Verdict {
    world.write(machine, block..block + 1, false)?;
    world.flush(machine)?;
    world.run(ms)
}

fn is_blocked_by(world: &World, machine: usize, words: &str) -> bool {
    world.report(machine).blocked.as_ref().is_some_and(|reason| reason.contains(words))
}

fn promote(world: &mut World, machine: usize, accept_data_loss: bool) {
    world.order(machine, 10_000, Intent::Promote { epoch: world.epoch(), patience_ms: 0, accept_data_loss }, None);
}

/// The story must pass, and must fail with the bug.
#[track_caller]
fn catches(bug: InjectedBug, words: &str, story: impl Fn(Option<InjectedBug>) -> Verdict) {
    assert_eq!(story(None), Ok(()));
    let violation = story(Some(bug)).expect_err("the bug was not caught");
    assert!(violation.contains(words), "{violation}");
}

#[test]
fn a_failover_takes_three_seconds() -> Verdict {
    for copies in [2, 3] {
        let mut world = started(Settings::new(1, copies, None))?;
        world.has_load = true;
        world.run(5_000)?;
        world.inject(PowerLoss, 0, 20_000);
        world.until(3_000, "the failover", |world| world.serving() == Some(1))?;
        assert_eq!(world.in_sync(), Vec::from_iter(1..copies));
        world.finish()?;
    }
    Ok(())
}

#[test]
fn a_copy_that_hears_the_primary_is_patient() -> Verdict {
    let mut world = filled(2, 31, None)?;
    world.order(
        1,
        MINUTE,
        Intent::Promote { epoch: world.epoch(), patience_ms: 30_000, accept_data_loss: false },
        None,
    );
    world.run(29_000)?;
    assert!(world.serving() == Some(0) && is_blocked_by(&world, 1, "still answers"));
    world.until(3_000, "the promotion", |world| world.serving() == Some(1))?;
    world.finish()?;
    assert_eq!(world.counts.kills_of_tasks, 1);
    Ok(())
}

#[test]
fn a_hand_over_keeps_both_copies_in_sync_and_kills_no_task() -> Verdict {
    let mut world = filled(2, 31, None)?;
    world.write(0, 1..31, false)?;
    let swaps = world.counts.swaps;
    world.order(0, 5_000, Intent::HandOver { epoch: world.epoch(), to: PeerId([1; 32]) }, None);
    world.until(2_000, "the hand-over", |world| world.serving() == Some(1))?;
    assert_eq!((world.in_sync(), world.counts.swaps - swaps, world.counts.kills_of_tasks), (vec![0, 1], 2, 0));
    assert_eq!(world.marks(0) + world.marks(1), 0);
    world.finish()
}

#[test]
fn a_move_adds_a_copy_switches_over_and_deletes_the_old_one() -> Verdict {
    for copies in [1, 3] {
        let mut world = filled(copies, 31, None)?;
        world.has_load = true;
        world.inject(Move, 0, 0);
        world.finish()?;
        assert_eq!((world.in_sync(), world.counts.kills_of_tasks), (Vec::from_iter(1..=copies), 0));
    }
    Ok(())
}

#[test]
fn a_mirror_continues_without_a_quorum_while_its_copies_answer() -> Verdict {
    let mut world = filled(2, 31, None)?;
    (0..2).for_each(|machine| world.inject(NoQuorum, machine, MINUTE));
    commit(&mut world, 0, 2)?;
    world.inject(PowerLoss, 1, 15_000);
    try_commit(&mut world, 0, 3, 14_000)?;
    assert!(world.pending(0) == 1 && is_blocked_by(&world, 0, "no quorum") && world.report(0).silent.len() == 1);
    world.until(3_000, "the flush", |world| world.pending(0) == 0)?;
    world.finish()
}

#[test]
fn a_blocked_primary_fences_its_tasks_after_a_minute() {
    catches(NeverFence, "more than a minute", |bug| {
        let mut world = filled(2, 31, bug)?;
        world.inject(Isolation, 0, 80_000);
        try_commit(&mut world, 0, 2, 59_000)?;
        assert_eq!((world.pending(0), world.counts.kills_of_tasks), (1, 0));
        world.finish()
    });
}

#[test]
fn a_superseded_primary_cannot_flush() {
    catches(FollowOldEpoch, "", |bug| {
        let mut world = filled(2, 31, bug)?;
        world.inject(Isolation, 0, 8_000);
        world.inject(NoQuorum, 0, 30_000);
        world.until(4_000, "the failover", |world| world.serving() == Some(1))?;
        commit(&mut world, 1, 2)?;
        world.inject(PowerLoss, 1, 0);
        world.inject(NoQuorum, 1, 30_000);
        try_commit(&mut world, 0, 3, 20_000)?;
        world.finish()
    });
}

#[test]
fn flushes_wait_for_a_copy_until_its_removal_is_confirmed() {
    catches(RemoveEarly, "lost", |bug| {
        let mut world = filled(2, 31, bug)?;
        world.inject(LostSwaps, 0, 15_000);
        world.inject(Partition, 1, 20_000);
        try_commit(&mut world, 0, 2, 14_000)?;
        world.until(3_000, "the flush", |world| world.pending(0) == 0)?;
        world.finish()
    });
}

#[test]
fn flushes_wait_for_a_copy_whose_admission_may_have_succeeded() {
    catches(ForgetAdmission, "lost", |bug| {
        let mut world = filled(2, 31, bug)?;
        world.inject(Partition, 1, 7_000);
        commit(&mut world, 0, 2)?;
        world.inject(LostReplies, 0, 20_000);
        world.until(5_000, "the admission", |world| world.in_sync().len() == 2)?;
        world.inject(Partition, 1, 10_000);
        try_commit(&mut world, 0, 3, 9_000)?;
        world.finish()
    });
}

#[test]
fn a_copy_joins_the_flushes_before_its_admission() {
    catches(AdmitEarly, "lost", |bug| {
        let mut world = filled(2, 31, bug)?;
        world.inject(Partition, 1, 7_000);
        (2..20).try_for_each(|block| commit(&mut world, 0, block))?;
        world.inject(StuckDisk, 1, 10_000);
        world.finish()
    });
}

#[test]
fn a_silent_copy_stays_in_sync_at_min_copies_and_can_take_over() -> Verdict {
    let mut settings = Settings::new(1, 2, None);
    settings.min_copies = 2;
    let mut world = started(settings)?;
    world.inject(PowerLoss, 1, 20_000);
    try_commit(&mut world, 0, 2, 15_000)?;
    assert!(world.pending(0) == 1 && world.in_sync() == [0, 1] && is_blocked_by(&world, 0, "min_copies"));
    world.inject(Wipe, 0, 10_000);
    world.finish()?;
    assert_eq!(world.serving(), Some(1));
    Ok(())
}

#[test]
fn a_superseded_primary_cannot_fill_a_wiped_copy() {
    catches(FollowUnread, "lost", |bug| {
        let mut world = filled(2, 31, bug)?;
        world.inject(Isolation, 0, 6_000);
        world.inject(NoQuorum, 0, 30_000);
        world.until(4_000, "the failover", |world| world.serving() == Some(1))?;
        commit(&mut world, 1, 2)?;
        world.inject(Wipe, 1, 0);
        world.inject(NoQuorum, 1, 20_000);
        world.run(40_000)?;
        assert!(world.serving().is_none() && is_blocked_by(&world, 1, "no data"));
        world.finish()
    });
}

#[test]
fn a_withdrawn_promotion_is_not_repeated() -> Verdict {
    let mut world = filled(2, 31, None)?;
    world.cut(0, 1, MINUTE);
    commit(&mut world, 0, 2)?;
    world.inject(LostSwaps, 1, 15_000);
    promote(&mut world, 1, true);
    world.run(20_000)?;
    assert_eq!(world.serving(), Some(0));
    world.finish()
}

#[test]
fn a_former_primary_stops_accepting_a_loss_after_a_rollback_when_its_order_ends() -> Verdict {
    let mut world = filled(2, 31, None)?;
    world.cut(0, 1, MINUTE);
    world.inject(PowerLoss, 0, 5_000);
    world.until(4_000, "the failover", |world| world.serving() == Some(1))?;
    commit(&mut world, 1, 2)?;
    world.inject(NoQuorum, 1, MINUTE);
    world.roll_back(1);
    world.inject(LostSwaps, 0, 15_000);
    promote(&mut world, 0, true);
    world.run(20_000)?;
    assert_eq!(world.serving(), Some(1));
    world.finish()
}

#[test]
fn a_copy_learns_of_a_hand_over_without_its_predecessor() -> Verdict {
    let mut world = filled(2, 31, None)?;
    let swaps = world.counts.swaps;
    world.inject(LostReplies, 0, 3_000);
    world.order(0, 5_000, Intent::HandOver { epoch: world.epoch(), to: PeerId([1; 32]) }, None);
    world.until(2_000, "the hand-over", |world| world.counts.swaps > swaps)?;
    world.cut(0, 1, MINUTE);
    world.order(0, MINUTE, Intent::Keep, None);
    world.until(25_000, "the new primary", |world| world.serving() == Some(1))?;
    world.finish()
}

#[test]
fn a_primary_recovers_from_an_unanswered_swap_between_two_rollbacks() -> Verdict {
    let mut world = filled(2, 31, None)?;
    let swaps = world.counts.swaps;
    world.inject(LostReplies, 0, 12_000);
    world.roll_back(0);
    world.until(11_000, "the rewrite", |world| world.counts.swaps > swaps)?;
    world.roll_back(0);
    world.finish()
}

#[test]
fn a_promotion_after_a_rollback_needs_all_copies() {
    catches(PromoteAfterRollback, "lost", |bug| {
        let mut world = filled(2, 31, bug)?;
        world.inject(PowerLoss, 1, 10_000);
        commit(&mut world, 0, 2)?;
        world.inject(PowerLoss, 0, 30_000);
        world.roll_back(1);
        world.run(5_000)?;
        promote(&mut world, 1, false);
        world.run(5_000)?;
        assert!(is_blocked_by(&world, 1, "--accept-data-loss"));
        world.finish()?;
        assert_eq!(world.serving(), Some(0));
        Ok(())
    });
}

#[test]
fn an_operator_can_accept_the_loss_after_a_rollback() -> Verdict {
    for lost in [1, 100] {
        let mut world = filled(2, 31, None)?;
        world.inject(PowerLoss, 1, 10_000);
        commit(&mut world, 0, 2)?;
        world.inject(PowerLoss, 0, 30_000);
        world.roll_back(lost);
        let epoch = world.epoch();
        promote(&mut world, 1, true);
        world.until(10_000, "the promotion", |world| world.serving() == Some(1))?;
        assert!(world.epoch() > epoch);
        world.finish()?;
        assert_eq!(world.serving(), Some(1));
    }
    Ok(())
}

#[test]
fn a_live_primary_rewrites_a_rolled_back_register() -> Verdict {
    let mut world = filled(3, 31, None)?;
    world.roll_back(100);
    world.until(15_000, "the rewrite", World::is_healthy)?;
    assert_eq!(world.counts.mounts, 1);
    world.inject(PowerLoss, 0, 10_000);
    world.until(3_000, "the failover", |world| world.serving() == Some(1))?;
    world.finish()
}

#[test]
fn a_superseded_primary_does_not_rewrite_a_rolled_back_register() {
    catches(RewriteAlone, "lost", |bug| {
        let mut world = filled(2, 31, bug)?;
        world.inject(Isolation, 0, 6_000);
        world.inject(Partition, 0, 30_000);
        world.until(4_000, "the failover", |world| world.serving() == Some(1))?;
        commit(&mut world, 1, 2)?;
        world.inject(PowerLoss, 1, 30_000);
        world.roll_back(1);
        world.finish()
    });
}

#[test]
fn a_crash_at_any_point_of_the_creation_is_recoverable() -> Verdict {
    for seed in 0..24 {
        let mut world = World::new(Settings::new(seed, 2, None));
        world.has_load = false;
        world.run(seed / 2 * 40)?;
        world.inject(if seed % 2 == 0 { Crash } else { PowerLoss }, 0, seed % 3 * 5_000);
        world.run(12_000)?;
        world.finish()?;
    }
    Ok(())
}

#[test]
fn a_resync_after_a_change_of_one_percent_sends_less_than_two() -> Verdict {
    let blocks = 3_200;
    let mut world = filled(2, blocks, None)?;
    world.inject(PowerLoss, 1, 10_000);
    world.run(6_000)?;
    world.write(0, 1_001..1_001 + blocks / 100, false)?;
    let before = world.counts.bytes_sent;
    world.until(10_000, "the resync", World::is_healthy)?;
    let sent = world.counts.bytes_sent - before;
    assert!((100..200).contains(&(sent * 10_000 / (blocks as u64 * BLOCK))), "{sent} bytes");
    Ok(())
}

#[test]
fn a_new_copy_receives_no_holes() -> Verdict {
    let mut settings = Settings::new(1, 2, None);
    settings.blocks = 3_200;
    let sent = started(settings)?.counts.bytes_sent;
    assert!(sent < 32 * BLOCK, "{sent} bytes");
    Ok(())
}

#[test]
fn an_interrupted_resync_resumes() {
    catches(ClearAheadOfResync, "lost", |bug| {
        let mut world = filled(2, 200, bug)?;
        world.inject(Wipe, 1, 0);
        world.inject(SlowLinks, 1, 45_000);
        world.run(45_000)?;
        let percent = world.report(0).resyncing.values().next().copied();
        assert!(percent.is_some_and(|percent| (30..80).contains(&percent)), "{percent:?}");
        assert!(world.marks(1) < 40, "the copy has cleared no mark");
        world.inject(PowerLoss, 1, 0);
        let before = world.counts.bytes_sent;
        world.until(20_000, "the resync", World::is_healthy)?;
        assert!(world.counts.bytes_sent - before < 150 * BLOCK);
        world.finish()
    });
}

/// Machine 1 has missed a change of every block, and has received about half of them since.
fn half_resynced(bug: Option<InjectedBug>) -> Verdict<World> {
    let mut world = filled(2, 200, bug)?;
    world.inject(PowerLoss, 1, 20_000);
    commit(&mut world, 0, 1)?;
    (2..200).rev().try_for_each(|block| commit(&mut world, 0, block))?;
    commit(&mut world, 0, 1)?;
    world.inject(SlowLinks, 1, 2 * MINUTE);
    world.until(2 * MINUTE, "half of the resync", |world| world.report(0).resyncing.values().any(|done| *done > 40))?;
    Ok(world)
}

#[test]
fn a_copy_in_the_middle_of_a_resync_is_not_promoted_even_after_a_restart() {
    catches(OfferInconsistent, "mixes two states", |bug| {
        let mut world = half_resynced(bug)?;
        world.inject(PowerLoss, 0, MINUTE);
        world.inject(Kill, 1, 0);
        promote(&mut world, 1, true);
        world.run(9_000)?;
        assert!(world.serving().is_none() && is_blocked_by(&world, 1, "inconsistent"));
        assert!(world.report(1).is_inconsistent && !world.report(1).is_formatted);
        world.finish()?;
        assert!(world.is_healthy() && !world.report(1).is_inconsistent);
        Ok(())
    });
}

#[test]
fn a_copy_whose_resync_has_changed_nothing_yet_keeps_its_older_data() -> Verdict {
    let mut world = filled(2, 31, None)?;
    world.inject(PowerLoss, 1, 10_000);
    commit(&mut world, 0, 2)?;
    world.until(MINUTE, "the stream", |world| world.report(1).role == Role::Secondary && world.marks(1) > 0)?;
    world.inject(PowerLoss, 0, MINUTE);
    promote(&mut world, 1, true);
    world.until(10_000, "the promotion", |world| world.serving() == Some(1))?;
    world.finish()
}

#[test]
fn a_copy_stays_consistent_between_its_resync_and_its_admission() {
    catches(OvertakeFlushes, "mixes two states", |bug| {
        let mut world = filled(2, 31, bug)?;
        world.inject(PowerLoss, 1, 10_000);
        commit(&mut world, 0, 2)?;
        world.inject(SlowDisk, 1, MINUTE);
        world.has_load = true;
        while world.in_sync().len() < 2 {
            world.run(5)?;
            world.check_older_copies()?;
        }
        Ok(())
    });
}

#[test]
fn a_resync_slows_down_while_tasks_use_the_volume() -> Verdict {
    let duration = |has_load| {
        let mut world = filled(2, 400, None)?;
        world.has_load = has_load;
        world.inject(Wipe, 1, 0);
        world.until(MINUTE, "the new copy", |world| !world.report(0).resyncing.is_empty())?;
        let start = world.now();
        world.until(MINUTE, "the resync", World::is_healthy).map(|()| world.now() - start)
    };
    assert!(duration(true)? > 2 * duration(false)?);
    Ok(())
}

#[test]
fn marks_stay_while_a_copy_is_absent() {
    catches(ClearWhileAbsent, "lost", |bug| {
        let mut world = filled(2, 31, bug)?;
        // A power loss could bring back the copy's own marks, and hide the bug.
        world.inject(Kill, 1, 45_000);
        commit(&mut world, 0, 20)?;
        world.finish()
    });
}

#[test]
fn a_copy_that_missed_the_clearing_of_marks_is_compared_in_full() {
    catches(TrustUnknownHistory, "lost", |bug| {
        let mut world = filled(2, 31, bug)?;
        world.order(0, 45_000, Intent::Keep, Some(1));
        world.run(1_000)?;
        commit(&mut world, 0, 20)?;
        world.until(40_000, "the marks to clear", |world| world.marks(0) == 0)?;
        world.finish()
    });
}

#[test]
fn writes_wait_for_a_copy_that_lags() {
    catches(IgnoreBacklog, "unbounded", |bug| {
        let mut world = filled(2, 256, bug)?;
        world.cut(0, 1, 2_000);
        (0..20).try_for_each(|_| world.write(0, 1..256, false))?;
        assert!(world.pending(0) > 0);
        world.until(3_000, "the writes", |world| world.pending(0) == 0)?;
        assert_eq!(world.in_sync(), [0, 1]);
        Ok(())
    });
}

#[test]
fn a_full_secondary_leaves_the_set_until_it_has_room() -> Verdict {
    let mut world = started(Settings::new(1, 2, None))?;
    world.inject(FullDisk, 1, 20_000);
    try_commit(&mut world, 0, 2, 1_000)?;
    assert_eq!((world.pending(0), world.in_sync()), (0, vec![0]));
    assert_eq!(world.report(1).fault, Some(copies::Fault::DiskFull));
    world.finish()
}

#[test]
fn deleting_snapshots_gives_a_full_secondary_room() {
    // Without the oldest snapshot, the copy must merge the others into that one.
    for kept in [0, 1] {
        catches(KeepDeletedSnapshots, "the recovery", |bug| {
            let mut world = filled(2, 31, bug)?;
            for first in [2, 1, 1, 1] {
                world.snapshot(0)?;
                world.write(0, first..31, false)?;
                commit(&mut world, 0, 30)?;
            }
            world.inject(FullDisk, 1, 10 * MINUTE);
            world.snapshot(0)?;
            commit(&mut world, 0, 2)?;
            assert_eq!(world.report(1).fault, Some(copies::Fault::DiskFull));
            for snapshot in world.report(0).snapshots.clone().into_iter().skip(kept) {
                world.delete_snapshot(0, snapshot.id)?;
            }
            world.until(MINUTE, "the recovery", World::is_healthy)?;
            assert_eq!(world.report(1).snapshots.len(), kept);
            world.finish()
        });
    }
}

/// A volume with data in blocks 1 to 30, whose copy on machine 1 has left it with a full disk. With `has_snapshot`,
/// blocks 1 to 15 are older than a snapshot.
fn with_full_secondary(has_snapshot: bool, bug: Option<InjectedBug>) -> Verdict<World> {
    let mut settings = Settings::new(1, 2, bug);
    settings.blocks = 40;
    let mut world = started(settings)?;
    world.write(0, 1..16, false)?;
    if has_snapshot {
        world.snapshot(0)?;
    }
    world.write(0, 16..31, false)?;
    commit(&mut world, 0, 30)?;
    world.until(MINUTE, "the marks to clear", |world| world.marks(0) + world.marks(1) == 0)?;

    world.inject(FullDisk, 1, 3 * MINUTE);
    commit(&mut world, 0, 32)?;
    assert_eq!((&world.report(1).fault, world.in_sync()), (&Some(copies::Fault::DiskFull), vec![0]));
    Ok(world)
}

#[test]
fn discards_give_a_full_secondary_room() {
    for has_snapshot in [false, true] {
        // No chunk is discarded as a whole.
        let story = |bug| {
            let mut world = with_full_secondary(has_snapshot, bug)?;
            (16..31).step_by(2).try_for_each(|block| world.write(0, block..block + 1, true))?;
            world.until(MINUTE, "the recovery", World::is_healthy)?;
            world.finish()
        };
        catches(SpeakVersion1, "the recovery", story);
        catches(OfferFreed, "counts as consistent", story);
    }
}

#[test]
fn a_full_secondary_keeps_its_older_data_unless_it_gains_enough_room() {
    // Either the discard is short, or the snapshot still needs its blocks.
    for (has_snapshot, end) in [(false, 4), (true, 18)] {
        catches(FreeInVain, "older data", |bug| {
            let mut world = with_full_secondary(has_snapshot, bug)?;
            world.write(0, 2..end, true)?;
            world.run(MINUTE)?;
            if !world.report(1).is_formatted {
                return Err("the copy has lost its older data".into());
            }
            world.finish()
        });
    }
}

#[test]
fn a_secondary_that_has_freed_blocks_cannot_be_promoted_and_gets_their_new_data() -> Verdict {
    let mut world = with_full_secondary(false, None)?;
    world.inject(GreedyNeighbour, 1, MINUTE);
    world.write(0, 2..31, true)?;
    world.until(20_000, "the freeing", |world| world.report(1).is_inconsistent)?;
    world.write(0, 2..31, false)?;
    commit(&mut world, 0, 2)?;

    world.inject(PowerLoss, 0, 20_000);
    promote(&mut world, 1, true);
    world.run(8_000)?;
    assert!(is_blocked_by(&world, 1, "inconsistent"));
    world.finish()
}

#[test]
fn a_full_copy_of_the_first_version_waits_for_room() -> Verdict {
    let mut world = with_full_secondary(false, Some(SpeakVersion1))?;
    world.write(0, 2..31, true)?;
    world.run(MINUTE)?;
    assert!(world.report(1).is_formatted);
    world.finish()
}

#[test]
fn a_full_primary_fails_over_by_itself() {
    catches(StayWhenFull, "the failover", |bug| {
        let mut world = started(Settings::new(1, 2, bug))?;
        world.order(1, 20_000, Intent::Keep, None);
        world.inject(FullDisk, 0, 20_000);
        commit(&mut world, 0, 2)?;
        world.until(3_000, "the failover", |world| world.serving() == Some(1))?;
        world.finish()
    });
}

#[test]
fn the_last_copy_frees_its_reserve_and_stops_its_tasks_until_it_has_room() -> Verdict {
    let mut world = started(Settings::new(1, 1, None))?;
    world.inject(FullDisk, 0, 20_000);
    commit(&mut world, 0, 2)?;
    world.run(15_000)?;
    let report = world.report(0);
    assert_eq!((report.is_mounted, &report.fault), (false, &Some(copies::Fault::DiskFull)));
    assert_eq!(world.counts.kills_of_tasks, 1);
    world.finish()
}

#[test]
fn a_write_that_fails_halfway_is_resynced() {
    catches(IgnorePartialWrite, "copies differ", |bug| {
        let mut world = started(Settings::new(1, 2, bug))?;
        // Machine 1 cannot take over, which would end the stream too.
        (0..2).for_each(|machine| world.inject(NoQuorum, machine, 20_000));
        world.inject(FullDisk, 0, 2_000);
        world.write(0, 1..31, false)?;
        world.finish()
    });
}

#[test]
fn a_primary_with_a_failed_or_stuck_disk_hands_over() -> Verdict {
    for fault in [DiskFailure, StuckDisk] {
        let mut world = filled(2, 31, None)?;
        world.has_load = true;
        world.order(1, 80_000, Intent::Keep, None);
        world.inject(fault, 0, 80_000);
        world.until(70_000, "the failover", |world| world.serving() == Some(1))?;
        assert!(matches!(world.report(0).fault, Some(copies::Fault::Failed(_))));
        world.finish()?;
    }
    Ok(())
}

#[test]
fn a_secondary_with_a_stuck_disk_is_removed_and_then_blocks_nothing() -> Verdict {
    let mut world = filled(2, 31, None)?;
    world.inject(StuckDisk, 1, 2 * MINUTE);
    try_commit(&mut world, 0, 2, 40_000)?;
    assert_eq!((world.pending(0), world.in_sync()), (0, vec![0]));
    try_commit(&mut world, 0, 3, 100)?;
    assert_eq!(world.pending(0), 0);
    world.finish()
}

#[test]
fn a_stopped_copy_restarts_and_a_deleted_one_needs_no_quorum() -> Verdict {
    let mut world = filled(2, 31, None)?;
    commit(&mut world, 0, 2)?;
    world.order(1, 3_000, Intent::Keep, None);
    world.order(0, 3_000, Intent::Stop, None);
    world.until(2_000, "the stop", |world| world.report(0).role == Role::Stopped)?;
    world.finish()?;
    for machine in 0..2 {
        world.inject(NoQuorum, machine, MINUTE);
        world.order(machine, MINUTE, Intent::Delete { is_last: true }, None);
    }
    world.until(12_000, "the deletion", |world| (0..2).all(|machine| !world.report(machine).is_formatted))
}

#[test]
fn a_primary_stops_or_is_deleted_although_its_secondary_has_gone_first() -> Verdict {
    for (intent, ms) in [(Intent::Stop, 12_000), (Intent::Delete { is_last: true }, 2_000)] {
        let mut world = filled(2, 31, None)?;
        world.order(1, MINUTE, intent, None);
        world.run(300)?;
        world.order(0, MINUTE, intent, None);
        try_commit(&mut world, 0, 2, 0)?;
        world.until(ms, "the end of the primary", |world| {
            world.report(0).role != Role::Primary && world.pending(0) == 0
        })?;
    }
    Ok(())
}

#[test]
fn a_long_discard_under_a_snapshot_proceeds_in_steps() -> Verdict {
    let mut world = filled(2, 200, None)?;
    world.snapshot(0)?;
    world.until(1_000, "the snapshot", |world| world.pending(0) == 0)?;
    world.write(0, 1..200, true)?;
    assert_eq!(world.pending(0), 1);
    world.until(2_000, "the discard", |world| world.pending(0) == 0)?;
    // Holes take no steps.
    world.write(0, 1..200, true)?;
    assert_eq!(world.pending(0), 0);
    world.finish()
}
