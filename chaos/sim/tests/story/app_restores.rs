//! Tests the restore of an app with three volumes on three machines: kills and users at each step, dead machines and a
//! partition. The driver checks the invariants about the data after each step.

use std::sync::Arc;

use rialto_protocol::api::ChangeState::{self, Cancelled, RolledBack, Succeeded};
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::restore::{Restore, Stage};
use rialto_sim::duties::DutyBug;
use rialto_sim::duties::restores::{APP, Restores, UserAction, VOLUMES};
use rialto_sim::invariants::{ONE_MOMENT, RESTORES_TRUE};
use rialto_sim::test_cluster::TestCluster;

/// The interval between two turns of the daemons, and the longest wait for anything, in ms.
const TURN_MS: u64 = 100;
const PATIENCE_MS: u64 = 120_000;

struct Story {
    cluster: TestCluster,
    driver: Restores,
    /// The machine of each volume.
    homes: [usize; 3],
    /// The machine without a volume, which is asked for the restores.
    runner: usize,
}

impl Story {
    fn new(bug: Option<DutyBug>) -> Self {
        // No machine has room for two of the tasks.
        let mut driver = Restores::new(1, NAMESPACE, 2_500, bug);
        let mut cluster = TestCluster::new(1, 4);
        driver.ask(&mut cluster.world, 0, UserAction::Deploy);
        cluster.wait("the app", 30_000, |cluster| cluster.running(APP) == 3);
        cluster.run(3_000);

        let home = |name| cluster.world.machine_of(&cluster.view(0).volume(name, None).unwrap().owner).unwrap();
        let homes = VOLUMES.map(home);
        let runner = (0..4).find(|at| !homes.contains(at)).unwrap();
        Self { cluster, driver, homes, runner }
    }

    fn ask(&mut self, at: usize, action: UserAction) {
        self.driver.ask(&mut self.cluster.world, at, action);
    }

    fn restore(&self, at: usize) -> Arc<Restore> {
        self.cluster.view(at).restore_of(APP).unwrap()
    }

    /// Runs until a condition holds, an invariant is violated, or the patience ends. Returns whether it holds.
    fn reaches(&mut self, is_so: impl Fn(&Self) -> bool) -> bool {
        let until_ms = self.cluster.world.now_ms() + PATIENCE_MS;
        while self.cluster.world.promises.is_kept() && self.cluster.world.now_ms() < until_ms {
            if is_so(self) {
                return true;
            }
            let world = &mut self.cluster.world;
            world.run_until(world.now_ms() + TURN_MS);
            self.driver.drive(world);
        }
        false
    }

    #[track_caller]
    fn wait(&mut self, is_so: impl Fn(&Self) -> bool) {
        let is_reached = self.reaches(is_so);
        assert_eq!(self.cluster.world.promises.violations(), []);
        assert!(is_reached, "{:?}", self.driver.check_ended(&self.cluster.world));
    }

    fn has_ended(&self) -> bool {
        self.driver.check_ended(&self.cluster.world).is_ok()
    }

    #[track_caller]
    fn end(&mut self) -> ChangeState {
        self.wait(Self::has_ended);
        self.restore(self.homes[0]).end.as_ref().expect("the restore has an end").state
    }

    /// Begins a restore, and runs until the first volume is replaced.
    fn replace_first(&mut self) {
        self.ask(self.runner, UserAction::Restore);
        self.wait(|story| story.restore(story.runner).volumes[0].stage == Stage::Replaced);
    }

    fn kill_for_good(&mut self, at: usize) {
        self.cluster.world.crash(at, true);
        self.cluster.world.machines[at].dead = true;
    }

    /// Runs until the restore says that it waits for the machine of the last volume.
    fn wait_for_stall(&mut self) {
        let text = format!("waits for {}, which has volume", self.cluster.world.machines[self.homes[2]].name);
        self.wait(|story| {
            let wait = story.cluster.view(story.runner).restore_wait(APP, &story.restore(story.runner));
            wait.is_stalled && wait.text.starts_with(&text)
        });
    }

    /// Restores once for each act of the workers, and disturbs the restore after that act. Returns the different ends.
    fn at_each_step(&mut self, disturb: impl Fn(&mut Self, usize)) -> Vec<ChangeState> {
        let mut ends = Vec::new();
        for step in 0.. {
            let acts = self.driver.acts + step;
            self.ask(self.runner, UserAction::Restore);
            self.wait(|story| story.driver.acts >= acts || story.has_ended());
            if self.has_ended() {
                assert!(step > 12, "the restore had only {step} steps");
                break;
            }
            disturb(self, step);
            ends.push(self.end());
        }
        ends.dedup();
        ends
    }

    fn restart_at_each_step(&mut self) -> Vec<ChangeState> {
        let machines = self.homes.into_iter().chain([self.runner]);
        let mut ends = Vec::new();
        for at in machines {
            ends.extend(self.at_each_step(|story, _| {
                // A request that is not on the disk yet has no answer, and may be lost.
                story.cluster.run(50);
                story.cluster.world.crash(at, false);
                let back_ms = story.cluster.world.now_ms() + 500;
                story.wait(|story| story.cluster.world.now_ms() >= back_ms);
                story.cluster.world.start(at);
            }));
        }
        ends.dedup();
        ends
    }
}

#[test]
fn a_restore_succeeds_whichever_daemon_is_killed_at_whichever_step() {
    assert_eq!(Story::new(None).restart_at_each_step(), [Succeeded]);
}

#[test]
fn a_failed_restore_goes_back_whichever_daemon_is_killed_at_whichever_step() {
    let mut story = Story::new(None);
    story.driver.unreadable = Some(VOLUMES[2]);
    assert_eq!(story.restart_at_each_step(), [RolledBack]);
    assert_eq!(story.driver.moments(), [0; 3]);
}

#[test]
fn a_deploy_a_start_or_a_second_restore_at_any_step_ends_with_restored_data() {
    for action in [UserAction::Deploy, UserAction::Start, UserAction::Restore] {
        let ends = Story::new(None).at_each_step(|story, step| story.ask(step % 4, action));
        assert_eq!(ends, [Succeeded], "{action:?}");
    }
}

#[test]
fn a_cancellation_goes_back_until_the_last_volume_is_replaced() {
    let ends = Story::new(None).at_each_step(|story, _| story.ask(story.runner, UserAction::Cancel));
    assert_eq!(ends, [Cancelled, Succeeded]);
}

#[test]
fn a_second_restore_that_is_cancelled_undoes_both() {
    let ends = Story::new(None).at_each_step(|story, _| {
        if story.restore(story.runner).holds_volumes() {
            story.ask(story.runner, UserAction::Restore);
            story.ask(story.runner, UserAction::Cancel);
        }
    });
    assert_eq!(ends, [Cancelled, Succeeded]);
}

#[test]
fn another_peer_takes_over_from_a_dead_runner() {
    let mut story = Story::new(None);
    story.replace_first();
    story.kill_for_good(story.runner);
    assert_eq!(story.end(), Succeeded);
    assert_eq!((story.driver.moments(), story.cluster.running(APP)), ([1; 3], 3));
}

#[test]
fn a_second_restore_or_force_ends_the_wait_for_a_dead_machine() {
    for (action, end, moments, tasks) in
        [(UserAction::Restore, Succeeded, [2; 3], 3), (UserAction::Force, Cancelled, [1, 1, 0], 0)]
    {
        let mut story = Story::new(None);
        story.replace_first();
        story.kill_for_good(story.homes[2]);
        story.wait_for_stall();
        story.ask(story.runner, action);
        story.wait(|story| story.restore(story.runner).end.is_some());
        assert_eq!((story.end(), story.driver.moments(), story.cluster.running(APP)), (end, moments, tasks));
    }
}

#[test]
fn a_restore_outlasts_a_partition_and_a_start_on_its_other_side() {
    // The machine is cut off before it hears of the restore, or afterwards.
    for knows in [false, true] {
        let mut story = Story::new(None);
        if knows {
            story.replace_first();
        }
        story.cluster.cut_off(story.homes[2]);
        if !knows {
            story.ask(story.runner, UserAction::Restore);
        }
        story.wait_for_stall();
        story.ask(story.homes[2], UserAction::Start);
        story.ask(story.homes[2], UserAction::Deploy);

        story.cluster.world.network.mend_all();
        story.wait(|story| story.restore(story.runner).end.is_some());
        assert_eq!((story.end(), story.driver.moments(), story.cluster.running(APP)), (Succeeded, [1; 3], 3));
    }
}

#[test]
fn a_second_restore_also_undoes_what_the_first_did_out_of_its_sight() {
    let mut story = Story::new(None);
    story.ask(story.runner, UserAction::Restore);
    story.wait(|story| story.restore(story.runner).is_stopped);
    story.cluster.run(1_000);
    story.cluster.cut_off(story.runner);
    story.cluster.cut_off(story.homes[2]);
    story.wait(|story| story.driver.moments() == [1, 1, 0]);

    story.ask(story.runner, UserAction::Restore);
    story.ask(story.runner, UserAction::Cancel);
    story.cluster.world.network.mend_all();
    story.wait(|story| story.restore(story.runner).end.is_some());
    assert_eq!((story.end(), story.driver.moments()), (Cancelled, [0; 3]));
}

#[test]
fn the_stop_of_a_runner_that_was_cut_off_does_not_stop_the_restored_app() {
    let mut story = Story::new(None);
    story.ask(story.runner, UserAction::Restore);
    story.cluster.run(1_000);
    story.cluster.cut_off(story.runner);
    story.wait(|story| story.restore(story.homes[0]).end.is_some());

    story.cluster.world.network.mend_all();
    story.wait(|story| story.restore(story.runner).end.is_some());
    story.cluster.run(10_000);
    assert_eq!((story.end(), story.cluster.running(APP)), (Succeeded, 3));
}

#[test]
fn injected_bugs_are_detected() {
    for (bug, invariant) in [
        (DutyBug::SkipLastVolume, ONE_MOMENT),
        (DutyBug::SkipTransfers, RESTORES_TRUE),
        (DutyBug::SkipReturns, RESTORES_TRUE),
    ] {
        let mut story = Story::new(Some(bug));
        story.ask(story.runner, UserAction::Restore);
        if bug == DutyBug::SkipReturns {
            // All volumes change, so they still agree.
            story.wait(|story| story.restore(story.runner).volumes[2].attempts > 0);
            story.ask(story.homes[2], UserAction::Cancel);
        }
        assert!(!story.reaches(Story::has_ended), "{bug:?}");
        assert_eq!(
            story.cluster.world.promises.violations().first().map(|violation| violation.promise),
            Some(invariant),
            "{bug:?}"
        );
    }

    let mut story = Story::new(Some(DutyBug::ForgetRestores));
    story.replace_first();
    story.cluster.world.crash(story.runner, false);
    story.cluster.world.start(story.runner);
    assert!(!story.reaches(Story::has_ended));
    assert!(story.driver.check_ended(&story.cluster.world).unwrap_err().contains("starts the app"));
}
