//! Tests that followers keep an app at the last good commit of a branch, through slow fetches, crashes and partitions.

use rialto_operations::sources::{SourceRow, SourceState, Status, failures, worker_key};
use rialto_protocol::api::ChangeState;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::RolloutCommand;
use rialto_sim::SimRng;
use rialto_sim::duties::sources::{APP, Content, OUTAGE_END_MS, Sources};
use rialto_sim::preparation::REGISTRY_DOWN;
use rialto_sim::test_cluster::TestCluster;

const NAMESPACE: &str = "default";
const TICK_MS: u64 = 100;
const MACHINES: usize = 3;

struct Story {
    cluster: TestCluster,
    driver: Sources,
}

impl Story {
    fn new(seed: u64, first: Content) -> Self {
        let mut cluster = TestCluster::new(seed, MACHINES);
        let driver = Sources::new(seed, NAMESPACE, first, None);
        driver.set_source(&mut cluster.world, 0, 0);
        Self { cluster, driver }
    }

    fn deployed(&self, at: usize) -> Option<usize> {
        self.driver.deployed(&self.cluster.world, at)
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.driver.drive(&mut self.cluster.world);
            self.cluster.run(TICK_MS);
        }
    }

    fn row(&self) -> Option<SourceRow> {
        self.driver.row(&self.cluster.world, 0)
    }

    fn worker(&self) -> usize {
        self.cluster.world.machine_of(&self.cluster.view(0).worker_for(&worker_key(NAMESPACE)).unwrap()).unwrap()
    }

    /// Runs until the source has a state and both tasks run a commit, and checks that nothing changes afterwards.
    fn settle(&mut self, state: SourceState, commit: usize) -> SourceRow {
        let is_settled = |story: &Self| {
            let tasks = (0..MACHINES).flat_map(|at| story.cluster.containers(at, APP));
            let versions: Vec<_> = tasks.map(|task| task.spec.environment.get("VERSION").cloned()).collect();
            let head = format!("{:012}", story.driver.head());
            story.row().is_some_and(|row| row.state == state && row.head.is_some_and(|one| one.id == head))
                && (0..MACHINES).all(|at| story.deployed(at) == Some(commit))
                && versions == [Some(commit.to_string()), Some(commit.to_string())]
        };
        let (began, mut calm_ms) = (self.cluster.world.now_ms(), 0);
        while calm_ms < 8_000 {
            assert!(self.cluster.world.now_ms() < began + 120_000, "not {state:?} at {commit}: {:?}", self.row());
            self.run(500);
            calm_ms = if is_settled(self) { calm_ms + 500 } else { 0 };
        }
        self.row().unwrap()
    }
}

#[test]
fn a_failed_commit_is_reported_and_given_up_while_the_last_good_one_runs() {
    let mut story = Story::new(1, Content::Good);
    story.settle(SourceState::Synced, 0);
    for (content, text, attempts) in [
        (Content::Invalid, "unknown key", 1),
        (Content::Crashes, "last state: exited (3)", 1),
        (Content::Reverts, "failed", 1),
        (Content::FailsJob, "the job shop.migrate.1 has failed", 1),
        (Content::Refused, "no such image", 10),
    ] {
        story.driver.commits.push(content);
        story.run(if content == Content::Refused { 60_000 } else { 0 });
        let row = story.settle(SourceState::Failed, 0);
        assert!(row.error.as_ref().unwrap().contains(text) && row.drift.is_empty(), "{row:?}");
        assert_eq!(row.commit.unwrap().id, "000000000000");
        assert_eq!(story.driver.attempts_at(story.driver.head()), attempts, "{content:?}");
        assert_eq!(failures(&story.cluster.view(1)), [(NAMESPACE.into(), APP.into(), row.error.unwrap())]);
    }
    story.driver.commits.push(Content::Good);
    story.settle(SourceState::Synced, 6);
    assert_eq!(failures(&story.cluster.view(1)), []);
    assert_eq!(story.cluster.view(1).history(APP, false).unwrap().revisions.last().unwrap().author, "git 000000000006");
}

#[test]
fn drift_outlasts_a_change_of_worker_and_ends_with_a_sync() {
    let mut story = Story::new(2, Content::Good);
    story.settle(SourceState::Synced, 0);
    story.cluster.scale(APP, 3);
    let worker = story.worker();
    story.run(1_000);
    story.cluster.world.crash(worker, true);
    story.run(30_000);
    story.cluster.world.start(worker);
    story.run(20_000);
    let row = story.row().unwrap();
    assert_eq!(
        (row.state, row.drift, story.driver.attempts_at(0)),
        (SourceState::Drifted, vec!["test: scale to 3".into()], 1)
    );
    assert_eq!(story.cluster.view(0).reports::<Status>().len(), 1, "the interim worker deletes its report");
    story.driver.set_source(&mut story.cluster.world, 0, 1);
    story.settle(SourceState::Synced, 0);
}

#[test]
fn a_deploy_that_only_scales_is_synced_once_it_has_succeeded() {
    let mut story = Story::new(8, Content::Good);
    story.settle(SourceState::Synced, 0);
    story.cluster.scale(APP, 1);
    story.run(10_000);

    story.driver.set_source(&mut story.cluster.world, 0, 1);
    let worker = story.worker();
    let is_synced = |story: &Story| {
        story.cluster.view(worker).app_spec(APP).unwrap().services["web"].replicas == 2
            && story.driver.row(&story.cluster.world, worker).unwrap().state == SourceState::Synced
    };
    while !is_synced(&story) {
        assert!(story.cluster.world.now_ms() < 180_000);
        story.run(TICK_MS);
    }

    let revisions = story.cluster.view(worker).typed_history(APP, false).unwrap().revisions;
    let last = revisions.into_iter().rev().find_map(|revision| revision.result).unwrap();
    assert_eq!((last.kind.as_str(), last.state), ("deploy", ChangeState::Succeeded));
}

#[test]
fn a_stop_does_not_make_a_bad_commit_the_last_good_one() {
    let mut story = Story::new(7, Content::Good);
    story.settle(SourceState::Synced, 0);
    story.driver.commits.push(Content::Crashes);
    while story.deployed(0) != Some(1) {
        assert!(story.cluster.world.now_ms() < 180_000);
        story.run(TICK_MS);
    }

    story.cluster.scale(APP, 0);
    story.run(30_000);
    story.cluster.scale(APP, 2);
    story.settle(SourceState::Failed, 0);
}

#[test]
fn a_first_commit_that_fails_stays_until_a_better_one() {
    let mut story = Story::new(3, Content::Crashes);
    story.run(40_000);
    assert_eq!(
        (story.row().unwrap().state, story.deployed(0), story.driver.attempts_at(0)),
        (SourceState::Failed, Some(0), 1)
    );
    story.driver.commits.push(Content::Good);
    story.settle(SourceState::Synced, 1);
}

#[test]
fn workers_that_crash_or_are_cut_off_end_at_the_last_good_commit() {
    for seed in 1..=6 {
        let mut rng = SimRng::new(seed, "faults");
        let mut story = Story::new(seed, Content::Good);
        story.settle(SourceState::Synced, 0);
        for content in [Content::Good, Content::Crashes, Content::Good] {
            let (worker, good) = (story.worker(), story.deployed(0).unwrap());
            story.driver.commits.push(content);
            let (before_ms, fault_ms, is_crash) = (rng.below(8_000), rng.below(25_000), rng.below(2) == 0);
            story.run(before_ms);
            if is_crash {
                story.cluster.world.crash(worker, true)
            } else {
                story.cluster.cut_off(worker)
            }
            story.run(fault_ms);
            if content == Content::Good {
                story.driver.commits.push(content);
                let after_ms = rng.below(4_000);
                story.run(after_ms);
            }
            if is_crash {
                story.cluster.world.start(worker)
            } else {
                story.cluster.world.network.mend_all()
            }
            let head = story.driver.head();
            match content {
                Content::Good => story.settle(SourceState::Synced, head),
                _ => story.settle(SourceState::Failed, good),
            };
            assert!(story.driver.attempts_at(head) <= 3, "seed {seed} flaps: {:?}", story.driver.attempts);
        }
    }
}

#[test]
fn a_commit_is_deployed_again_if_a_concurrent_rollback_wins_the_merge() {
    let is_undone = |seed: u64| {
        let mut story = Story::new(seed, Content::Good);
        for commit in 0..2 {
            story.settle(SourceState::Synced, commit);
            story.driver.commits.push(Content::Good);
        }
        let worker = story.worker();
        while story.driver.row(&story.cluster.world, worker).unwrap().state != SourceState::Deploying {
            story.run(TICK_MS);
        }
        story.cluster.cut_off(worker);
        let back = Request::Rollout {
            change: ChangeId([1; 16]),
            author: "ada".into(),
            app: APP.into(),
            service: Some("web".into()),
            word: RolloutCommand::Back,
        };
        story.cluster.world.call((worker + 1) % MACHINES, back).unwrap().unwrap();
        // The worker prepares the commit in two steps, and deploys it in the third.
        story.run(3 * TICK_MS);
        assert_eq!(story.deployed(worker), Some(2));
        story.cluster.world.network.mend_all();
        story.cluster.run(15_000);
        let merged = story.deployed(worker);
        story.settle(SourceState::Synced, 2);
        merged == Some(0)
    };
    assert!((1..=8).any(is_undone), "the rollback never wins");
}

#[test]
fn an_unrelated_commit_neither_deploys_nor_repeats_a_failure() {
    let mut story = Story::new(4, Content::Good);
    story.settle(SourceState::Synced, 0);
    story.driver.commits.push(Content::Unrelated);
    assert_eq!(story.settle(SourceState::Synced, 0).commit.unwrap().id, "000000000001");
    for content in [Content::FailsSlowJob, Content::Unrelated] {
        story.driver.commits.push(content);
        assert!(story.settle(SourceState::Failed, 0).error.unwrap().contains("the job shop.migrate.1 has failed"));
    }
    assert_eq!(story.driver.attempts, [0, 2]);
    story.driver.set_source(&mut story.cluster.world, 0, 1);
    story.settle(SourceState::Failed, 0);
    assert_eq!(story.driver.attempts, [0, 2, 2], "a sync tries again");
}

#[test]
fn a_failed_release_is_undone_while_the_next_commit_builds() {
    let mut story = Story::new(5, Content::Good);
    story.settle(SourceState::Synced, 0);
    for (content, deployed, ms) in [(Content::FailsSlowJob, 1, 10_000), (Content::BuildsSlowly, 0, 30_000)] {
        story.driver.commits.push(content);
        story.run(ms);
        assert_eq!(story.deployed(0), Some(deployed));
    }
    story.settle(SourceState::Synced, 2);
}

#[test]
fn a_commit_waits_for_the_end_of_an_overload_without_failing() {
    let mut story = Story::new(6, Content::Overload);
    story.run(2_000_000);
    let row = story.row().unwrap();
    assert_eq!(
        (row.state, row.error, row.waiting.as_deref()),
        (SourceState::Deploying, None, Some("m0 is overloaded"))
    );
    assert!(failures(&story.cluster.view(1)).is_empty());

    story.driver.commits[0] = Content::Good;
    story.settle(SourceState::Synced, 0);
}

#[test]
fn a_missing_image_is_a_failure_only_after_half_an_hour() {
    let mut story = Story::new(6, Content::MissingImage);
    story.run(1_790_000);
    let row = story.row().unwrap();
    assert_eq!(
        (row.state, row.error, row.waiting.unwrap().as_str()),
        (SourceState::Deploying, None, "web:2 does not exist")
    );
    story.run(25_000);
    assert_eq!(failures(&story.cluster.view(1)).len(), 1);
    story.driver.commits[0] = Content::Good;
    story.settle(SourceState::Synced, 0);
}

#[test]
fn a_commit_whose_image_could_not_be_pulled_is_tried_again() {
    for content in [Content::MeetsOutage, Content::RevertsInOutage] {
        let mut story = Story::new(7, Content::Good);
        story.settle(SourceState::Synced, 0);

        story.driver.commits.push(content);
        story.run(OUTAGE_END_MS - story.cluster.world.now_ms());
        let error = story.row().unwrap().error.unwrap_or_default();
        assert!(error.contains(REGISTRY_DOWN), "{content:?}: {error}");

        assert_eq!(story.settle(SourceState::Synced, 1).error, None);
        assert!((2..=5).contains(&story.driver.attempts_at(1)), "{content:?}: {:?}", story.driver.attempts);
    }
}
