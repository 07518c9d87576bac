//! The daemons' followers of one source, and its repository.

use rialto_operations::sources::{
    Action, Applied, Commit, Duties, Follower, Outcome, Refusal, RowDraft, Source, SourceRow, SourceState, Status,
    fingerprint,
};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::setting::SettingChange;
use rialto_protocol::model::{AppSpec, FailureAction, Pace, Restart, ServiceSpec};

use super::daemons::{Daemons, performs, running};
use super::{DutyBug, IGNORED, Part, once, set_app};
use crate::invariants::SOURCES;
use crate::invariants::settles::{honest, look};
use crate::preparation::outage_suffix;
use crate::test_cluster::service;
use crate::{SimRng, World};

/// The name of the source and of its app.
pub const APP: &str = "shop";
/// The tasks are small, so that the other apps still fit.
const TASK_MILLIS: u64 = 5;
const BUILD_MS: u64 = 60_000;
/// When the registry's outage ends, in simulated ms.
pub const OUTAGE_END_MS: u64 = 90_000;

/// What a commit does.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub enum Content {
    Good,
    Crashes,
    /// It crashes, and has the steward roll it back.
    Reverts,
    /// It adds a job that fails.
    FailsJob,
    Invalid,
    /// The cluster refuses it.
    Refused,
    /// It has the app of the commit before it.
    Unrelated,
    /// It adds a job that fails after the app is up.
    FailsSlowJob,
    /// Its build takes a minute.
    BuildsSlowly,
    MissingImage,
    /// The peer is overloaded.
    Overload,
    /// Its image cannot be pulled before [`OUTAGE_END_MS`].
    MeetsOutage,
    /// The same, and it has the steward roll it back.
    RevertsInOutage,
}

/// A daemon's follower, and the action that it waits for.
struct Worker {
    follower: Follower,
    busy_until: u64,
    outcome: Option<Outcome>,
    fetched: usize,
    /// When the background work for that commit ends.
    prepared_at: Option<u64>,
}

/// The driver of a source.
#[non_exhaustive]
pub struct Sources {
    /// The branch, oldest first.
    pub commits: Vec<Content>,
    /// The commit of each attempt at a deploy.
    pub attempts: Vec<usize>,
    namespace: &'static str,
    workers: Daemons<Option<Worker>>,
    rng: SimRng,
    bug: Option<DutyBug>,
}

fn commit_id(commit: usize) -> String {
    format!("{commit:012}")
}

impl Sources {
    /// A driver whose branch has one commit.
    pub fn new(seed: u64, namespace: &'static str, first: Content, bug: Option<DutyBug>) -> Self {
        let rng = SimRng::new(seed, "sources");
        Self { commits: vec![first], attempts: Vec::new(), namespace, workers: Daemons::default(), rng, bug }
    }

    /// Adds the source. A higher `syncs` requests a sync.
    pub fn set_source(&self, world: &mut World, at: usize, syncs: u64) {
        let mut source = Source::default();
        source.spec.name = APP.into();
        source.spec.interval_ms = 3_000;
        source.syncs = syncs;
        world.submit(at, IGNORED, ClientRequest::Setting(SettingChange::set("ada", self.namespace, APP, &source)));
    }

    /// The latest commit.
    pub fn head(&self) -> usize {
        self.commits.len() - 1
    }

    /// The commit that has brought the app of `commit`.
    fn origin(&self, commit: usize) -> usize {
        self.commits[..=commit].iter().rposition(|content| *content != Content::Unrelated).unwrap_or(0)
    }

    pub fn attempts_at(&self, commit: usize) -> usize {
        self.attempts.iter().filter(|one| **one == commit).count()
    }

    /// The commit of the app's document at a machine.
    pub fn deployed(&self, world: &World, at: usize) -> Option<usize> {
        let spec = look(world, at)?.in_namespace(self.namespace).app_spec(APP)?;
        spec.services.get("web")?.environment["VERSION"].trim_end_matches("bad").parse().ok()
    }

    /// The source as a machine shows it.
    pub fn row(&self, world: &World, at: usize) -> Option<SourceRow> {
        let view = look(world, at)?.in_namespace(self.namespace);
        Some(RowDraft::of(view, view.setting(self.namespace, APP)?).finish())
    }

    /// Lets each follower that is not busy take one action.
    pub fn drive(&mut self, world: &mut World) {
        for at in running(world) {
            let me = world.machines[at].id;
            let Some(duties) = look(world, at).map(|view| Duties::of(view, me)) else { continue };
            if !duties.stale.is_empty() {
                self.report(world, at, None);
            }
            let mut worker = self.workers.of(world, at).take();
            if worker.is_none() && !duties.followed.is_empty() {
                let follower = Follower::new(me, self.namespace, APP);
                worker = Some(Worker { follower, busy_until: 0, outcome: None, fetched: 0, prepared_at: None });
            }
            *self.workers.of(world, at) = worker.and_then(|worker| self.follow(world, at, worker));
        }
    }

    /// Returns `None` if the follower stops.
    fn follow(&mut self, world: &mut World, at: usize, mut worker: Worker) -> Option<Worker> {
        let now = world.now_ms();
        if now < worker.busy_until {
            return Some(worker);
        }
        match worker.follower.step(look(world, at)?, now, worker.outcome.take()) {
            Action::Poll { known, .. } => {
                worker.fetched = self.head();
                worker.prepared_at = None;
                let head = Commit::new(commit_id(worker.fetched), "");
                worker.outcome = Some(Outcome::Polled(Ok(Some(head).filter(|head| Some(&head.id) != known.as_ref()))));
                worker.busy_until = now + self.rng.below(2_000);
            }
            Action::Deploy { .. } if worker.prepared_at.is_none() => {
                worker.prepared_at =
                    Some(now + if self.commits[worker.fetched] == Content::BuildsSlowly { BUILD_MS } else { 0 });
                worker.outcome = Some(Outcome::Preparing);
            }
            Action::Wait(_) if worker.follower.is_preparing() => {
                worker.outcome = (worker.prepared_at <= Some(now)).then_some(Outcome::Prepared);
            }
            Action::Deploy { author } => {
                let result = self.deploy(world, at, &worker, author);
                worker.outcome = Some(result.map_or_else(|refusal| Outcome::Deployed(Err(refusal)), Outcome::Applied));
                worker.busy_until = now + self.rng.between(200, 1_200);
            }
            Action::Restore { author, revision } => {
                performs(world, at, SOURCES, &format!("restores {author}"));
                self.change(world, at, author, |change, author| Request::Rollback {
                    change,
                    author,
                    app: APP.into(),
                    to: revision,
                });
                worker.outcome = Some(Outcome::Restored(Ok(())));
                worker.busy_until = now + self.rng.between(200, 1_200);
            }
            Action::Report(status) => self.report(world, at, Some(&status)),
            Action::Wait(ms) => worker.busy_until = now + ms,
            _ => return None,
        }
        Some(worker)
    }

    fn deploy(&mut self, world: &mut World, at: usize, worker: &Worker, author: String) -> Result<Applied, Refusal> {
        let commit = self.origin(worker.fetched);
        let mut applied = Applied::default();
        applied.fingerprint = Some(fingerprint(&self.spec(commit), &[]));
        if applied.fingerprint == worker.follower.previous().fingerprint {
            return Ok(applied);
        }
        performs(world, at, SOURCES, &format!("deploys commit {commit} ({:?})", self.commits[commit]));
        if self.deployed(world, at) > Some(commit) {
            world.promises.broken(SOURCES, world.now_ms(), format!("m{at} goes back to commit {commit}"));
        }
        self.attempts.push(commit);
        match self.commits[commit] {
            Content::Invalid => return Err(Refusal::Files("unknown key".into())),
            Content::MissingImage => return Err(Refusal::MissingImage("web:2 does not exist".into())),
            Content::Overload => return Err(Refusal::Overload("m0 is overloaded".into())),
            Content::Refused => return Err(Refusal::Cluster("no such image".into())),
            _ => {}
        }
        let spec =
            self.spec(if self.bug == Some(DutyBug::DeployStaleFiles) { commit.saturating_sub(1) } else { commit });
        self.change(world, at, author, |change, author| Request::Deploy { change, author, app: APP.into(), spec });
        Ok(applied)
    }

    fn change(
        &mut self,
        world: &mut World,
        at: usize,
        author: String,
        request: impl FnOnce(ChangeId, String) -> Request,
    ) {
        let scope = Scope::new(self.namespace, &author, Role::Admin);
        let request = Box::new(request(ChangeId(self.rng.bytes()), author));
        world.ask(at, IGNORED, Request::Scoped { scope, request });
    }

    fn report(&self, world: &mut World, at: usize, status: Option<&Status>) {
        world.trace.line(world.now_us, || format!("duty: m{at} reports {status:?}"));
        world.submit(at, IGNORED, ClientRequest::Setting(SettingChange::report(self.namespace, APP, status)));
    }

    fn spec(&self, commit: usize) -> AppSpec {
        let content = self.commits[commit];
        let suffix = if matches!(content, Content::Crashes | Content::Reverts) { "bad" } else { "" };
        let mut web = ServiceSpec { command: vec!["version".into()], ..service(2, TASK_MILLIS) };
        web.environment.insert("VERSION".into(), format!("{commit}{suffix}"));
        let reverting = Pace { failure_action: FailureAction::Rollback, ..Pace::default() };
        web.rollout.update = matches!(content, Content::Reverts | Content::RevertsInOutage).then_some(reverting);
        if matches!(content, Content::MeetsOutage | Content::RevertsInOutage) {
            web.image = "registry.test/web:1".into();
            web.image_digest = Some(format!("sha256:{:0>64}", outage_suffix(OUTAGE_END_MS)));
        }
        let command =
            if content == Content::FailsJob { vec!["false".into()] } else { vec!["fail-after".into(), "20000".into()] };
        let job = ServiceSpec { command, restart: Restart::No, ..service(1, TASK_MILLIS) };
        let job = matches!(content, Content::FailsJob | Content::FailsSlowJob).then(|| ("migrate".to_string(), job));
        AppSpec { services: [("web".to_string(), web)].into_iter().chain(job).collect(), single_run: false }
    }
}

impl Part for Sources {
    fn invariant(&self) -> &'static str {
        SOURCES
    }

    /// The progress deadline of a rollout.
    fn longest_delay_ms(&self) -> u64 {
        600_000
    }

    fn set_up(&mut self, world: &mut World, at: usize) {
        self.set_source(world, at, 0);
    }

    fn step(&mut self, world: &mut World) {
        self.drive(world);
    }

    fn disturb(&mut self, _: &mut World, _: usize, rng: &mut SimRng) {
        match rng.below(100) {
            0..6 => self.commits.push(Content::Good),
            6 => self.commits.push(Content::Crashes),
            7 => self.commits.push(Content::Reverts),
            8 => self.commits.push(Content::FailsJob),
            9 => self.commits.push(Content::Invalid),
            10 => self.commits.push(Content::Unrelated),
            11 => self.commits.push(Content::BuildsSlowly),
            _ => {}
        }
    }

    /// Every peer must have the latest commit, or show that it has failed. The faults can make a good commit fail.
    fn check_done(&mut self, world: &mut World) -> Result<(), String> {
        let head = self.head();
        for at in honest(world) {
            let row = self.row(world, at).ok_or_else(|| format!("m{at} has no source"))?;
            let deployed = self.deployed(world, at);
            let is_decided = row.state == SourceState::Failed
                || row.state == SourceState::Synced && deployed == Some(self.origin(head));
            if !is_decided || row.head.as_ref().is_none_or(|commit| commit.id != commit_id(head)) {
                return Err(format!("the branch is {:?}, but m{at} has commit {deployed:?}: {row:?}", self.commits));
            }
        }
        Ok(())
    }

    fn add_work(&mut self, _: &mut World, _: usize) {
        self.commits.push(Content::Good);
    }

    fn check_once(&self, world: &World) -> Result<(), String> {
        match honest(world).filter_map(|at| self.row(world, at)).find(|row| row.state != SourceState::Synced) {
            Some(row) => Err(format!("without any fault, a good commit is not deployed: {row:?}")),
            None => once("a commit was deployed", self.attempts_at(self.head())),
        }
    }

    fn tear_down(&mut self, world: &mut World, at: usize) {
        set_app(world, at, APP, None);
    }
}
