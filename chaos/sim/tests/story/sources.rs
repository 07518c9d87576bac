//! Tests that followers keep an app at the last good commit of a branch, through slow fetches, crashes and partitions.

use rialto_operations::sources::{
    Action, Commit, Duties, Follower, Outcome, Refusal, RowDraft, Source, SourceRow, SourceState, Status, failures,
    worker_key,
};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::setting::SettingChange;
use rialto_protocol::model::{AppSpec, FailureAction, Pace, Restart, ServiceSpec};
use rialto_sim::test_cluster::{TestCluster, service};

const APP: &str = "shop";
const NAMESPACE: &str = "default";
const TICK_MS: u64 = 100;
const MACHINES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Content {
    Good,
    Crashes,
    /// It crashes, and has the steward roll it back.
    Reverts,
    /// It adds a job that fails.
    FailsJob,
    Invalid,
    /// The cluster refuses it.
    Refused,
}

/// A daemon's follower, and the action that it waits for.
struct Driver {
    follower: Follower,
    busy_until: u64,
    outcome: Option<Outcome>,
    fetched: usize,
}

struct Story {
    cluster: TestCluster,
    commits: Vec<Content>,
    drivers: [Option<Driver>; MACHINES],
    /// The commit of each attempt at a deploy.
    attempts: Vec<usize>,
    random: u64,
}

impl Story {
    fn new(seed: u64, first: Content) -> Self {
        let cluster = TestCluster::new(seed, MACHINES);
        let mut story =
            Self { cluster, commits: vec![first], drivers: Default::default(), attempts: vec![], random: seed };
        story.set_source(0);
        story
    }

    fn set_source(&mut self, syncs: u64) {
        let mut source = Source::default();
        (source.spec.name, source.spec.interval_ms, source.syncs) = (APP.into(), 3_000, syncs);
        self.cluster.world.submit(0, 0, ClientRequest::Setting(SettingChange::set("ada", NAMESPACE, APP, &source)));
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % below
    }

    fn change(&mut self) -> ChangeId {
        ChangeId(std::array::from_fn(|_| self.draw(256) as u8))
    }

    fn spec(&self, commit: usize) -> AppSpec {
        let content = self.commits[commit];
        let suffix = if matches!(content, Content::Crashes | Content::Reverts) { "bad" } else { "" };
        let mut web = ServiceSpec { command: vec!["version".into()], ..service(2, 100) };
        web.environment.insert("VERSION".into(), format!("{commit}{suffix}"));
        let reverting = Pace { failure_action: FailureAction::Rollback, ..Pace::default() };
        web.rollout.update = (content == Content::Reverts).then_some(reverting);
        let job = ServiceSpec { command: vec!["false".into()], restart: Restart::No, ..service(1, 100) };
        let job = (content == Content::FailsJob).then(|| ("migrate".to_string(), job));
        AppSpec { services: [("web".to_string(), web)].into_iter().chain(job).collect(), single_run: false }
    }

    /// The commit of the app's document at a machine.
    fn deployed(&self, at: usize) -> Option<usize> {
        self.cluster.view(at).app_spec(APP)?.services["web"].environment["VERSION"].trim_end_matches("bad").parse().ok()
    }

    fn report(&mut self, at: usize, status: Option<&Status>) {
        self.cluster.world.submit(at, 0, ClientRequest::Setting(SettingChange::report(NAMESPACE, APP, status)));
    }

    /// Does what the daemon of a machine does.
    fn drive(&mut self, at: usize) {
        let (me, now) = (self.cluster.world.machines[at].id, self.cluster.world.now_ms());
        if !self.cluster.world.machines[at].is_up() {
            self.drivers[at] = None;
            return;
        }
        let duties = Duties::of(self.cluster.view(at), me);
        if !duties.stale.is_empty() {
            self.report(at, None);
        }
        let new = || Driver { follower: Follower::new(me, NAMESPACE, APP), busy_until: 0, outcome: None, fetched: 0 };
        let Some(mut driver) = self.drivers[at].take().or_else(|| (!duties.followed.is_empty()).then(new)) else {
            return;
        };
        if driver.busy_until <= now {
            match driver.follower.step(self.cluster.view(at), now, driver.outcome.take()) {
                Action::Poll { known, .. } => {
                    (driver.fetched, driver.busy_until) = (self.commits.len() - 1, now + self.draw(2_000));
                    let head = Commit::new(format!("{:012}", driver.fetched), "");
                    driver.outcome =
                        Some(Outcome::Polled(Ok(Some(head).filter(|head| Some(&head.id) != known.as_ref()))));
                }
                Action::Deploy { author } => {
                    driver.outcome = Some(Outcome::Deployed(self.deploy(at, driver.fetched, author)));
                    driver.busy_until = now + 200 + self.draw(1_000);
                }
                Action::Restore { author, revision } => {
                    let rollback = Request::Rollback { change: self.change(), author, app: APP.into(), to: revision };
                    self.cluster.world.ask(at, 0, rollback);
                    (driver.outcome, driver.busy_until) =
                        (Some(Outcome::Restored(Ok(()))), now + 200 + self.draw(1_000));
                }
                Action::Report(status) => self.report(at, Some(&status)),
                Action::Wait(ms) => driver.busy_until = now + ms,
                _ => return,
            }
        }
        self.drivers[at] = Some(driver);
    }

    fn deploy(&mut self, at: usize, commit: usize, author: String) -> Result<Vec<String>, Refusal> {
        assert!(self.deployed(at) <= Some(commit), "machine {at} goes back to commit {commit}");
        self.attempts.push(commit);
        match self.commits[commit] {
            Content::Invalid => return Err(Refusal::Files("unknown key".into())),
            Content::Refused => return Err(Refusal::Cluster("no such image".into())),
            _ => {}
        }
        let deploy = Request::Deploy { change: self.change(), author, app: APP.into(), spec: self.spec(commit) };
        self.cluster.world.ask(at, 0, deploy);
        Ok(Vec::new())
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            (0..MACHINES).for_each(|at| self.drive(at));
            self.cluster.run(TICK_MS);
        }
    }

    fn row(&self) -> Option<SourceRow> {
        let view = self.cluster.view(0);
        Some(RowDraft::of(view, view.setting(NAMESPACE, APP)?).finish())
    }

    fn worker(&self) -> usize {
        self.cluster.world.machine_of(&self.cluster.view(0).worker_for(&worker_key(NAMESPACE)).unwrap()).unwrap()
    }

    /// Runs until the source has a state and both tasks run a commit, and checks that nothing changes afterwards.
    fn settle(&mut self, state: SourceState, commit: usize) -> SourceRow {
        let is_settled = |story: &Self| {
            let tasks = (0..MACHINES).flat_map(|at| story.cluster.containers(at, APP));
            let versions: Vec<_> = tasks.map(|task| task.spec.environment.get("VERSION").cloned()).collect();
            let head = format!("{:012}", story.commits.len() - 1);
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

    fn attempts_at(&self, commit: usize) -> usize {
        self.attempts.iter().filter(|one| **one == commit).count()
    }
}

#[test]
fn a_failed_commit_is_reported_and_given_up_while_the_last_good_one_runs() {
    let mut story = Story::new(1, Content::Good);
    story.settle(SourceState::Synced, 0);
    for (content, text, attempts) in [
        (Content::Invalid, "unknown key", 1),
        (Content::Crashes, "keeps failing with exit code 3", 1),
        (Content::Reverts, "failed", 1),
        (Content::FailsJob, "the job shop.migrate.1 failed", 1),
        (Content::Refused, "no such image", 10),
    ] {
        story.commits.push(content);
        story.run(if content == Content::Refused { 60_000 } else { 0 });
        let row = story.settle(SourceState::Failed, 0);
        assert!(row.error.as_ref().unwrap().contains(text) && row.drift.is_empty(), "{row:?}");
        assert_eq!(row.commit.unwrap().id, "000000000000");
        assert_eq!(story.attempts_at(story.commits.len() - 1), attempts, "{content:?}");
        assert_eq!(failures(&story.cluster.view(1)), [(NAMESPACE.into(), APP.into(), row.error.unwrap())]);
    }
    story.commits.push(Content::Good);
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
        (row.state, row.drift, story.attempts_at(0)),
        (SourceState::Drifted, vec!["test: scale to 3".into()], 1)
    );
    assert_eq!(story.cluster.view(0).reports::<Status>().len(), 1, "the interim worker deletes its report");
    story.set_source(1);
    story.settle(SourceState::Synced, 0);
}

#[test]
fn a_first_commit_that_fails_stays_until_a_better_one() {
    let mut story = Story::new(3, Content::Crashes);
    story.run(40_000);
    assert_eq!(
        (story.row().unwrap().state, story.deployed(0), story.attempts_at(0)),
        (SourceState::Failed, Some(0), 1)
    );
    story.commits.push(Content::Good);
    story.settle(SourceState::Synced, 1);
}

#[test]
fn workers_that_crash_or_are_cut_off_end_at_the_last_good_commit() {
    for seed in 1..=6 {
        let mut story = Story::new(seed, Content::Good);
        story.settle(SourceState::Synced, 0);
        for content in [Content::Good, Content::Crashes, Content::Good] {
            let (worker, good) = (story.worker(), story.deployed(0).unwrap());
            story.commits.push(content);
            let (before_ms, fault_ms, is_crash) = (story.draw(8_000), story.draw(25_000), story.draw(2) == 0);
            story.run(before_ms);
            if is_crash {
                story.cluster.world.crash(worker, true)
            } else {
                story.cluster.cut_off(worker)
            }
            story.run(fault_ms);
            if content == Content::Good {
                story.commits.push(content);
                let after_ms = story.draw(4_000);
                story.run(after_ms);
            }
            if is_crash {
                story.cluster.world.start(worker)
            } else {
                story.cluster.world.network.mend_all()
            }
            let head = story.commits.len() - 1;
            match content {
                Content::Good => story.settle(SourceState::Synced, head),
                _ => story.settle(SourceState::Failed, good),
            };
            assert!(story.attempts_at(head) <= 3, "seed {seed} flaps: {:?}", story.attempts);
        }
    }
}
