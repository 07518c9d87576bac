//! Additional kinds of app: scheduled jobs, services with rollout policies, and global services. Each seed enables few
//! or none of them, which keeps runs fast.

use std::collections::BTreeMap;

use rialto_protocol::event::Request;
use rialto_protocol::model::{
    AppSpec, CatchUp, Condition, FailureAction, Mode, Overlap, Pace, Resources, Restart, RolloutCommand, RolloutPolicy,
    Schedule, Sequence, ServiceSpec, Singleton,
};

use super::{App, Workload, cost, service};
use crate::invariants::{rollout, settles};
use crate::oracle::AppEdit;
use crate::{SimRng, World};

/// The maximum number of apps of each kind. Each adds run time.
const APPS_MAX: usize = 3;
/// The probability that a client action concerns one of these apps.
const SHARE: f64 = 0.3;
/// The priority of a global service. It can preempt any other task, so it fits on every machine.
pub(super) const EVERYWHERE_PRIORITY: i32 = 60;
/// The maximum duration of a batch without faults, in ms.
const ARRAY_MS_MAX: u64 = 40_000;
/// The millicores of scheduled and global tasks. They fit wherever one other task is removed.
pub(super) const SMALL_MILLIS: u64 = 10;
/// The environment variable with a task's version. It is a single value, so one of two concurrent edits wins entirely.
const VERSION: &str = "VERSION";
/// A task whose version has this suffix fails at once.
const BAD: &str = "bad";

/// The kinds of app that a run enables.
#[derive(Debug)]
pub(super) struct AppKinds {
    /// A separate stream, so that runs without these kinds are unaffected.
    rng: SimRng,
    schedules: bool,
    changes: bool,
    everywhere: bool,
    /// Whether to use arrays with parallelism and retry limits, and dependency graphs that fork and join.
    shapes: bool,
    versions: u64,
}

/// The kind of an app, which determines how it is edited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Kind {
    #[default]
    Usual,
    Scheduled,
    Rolling,
    Everywhere,
}

impl AppKinds {
    /// Draws the enabled kinds. Scenarios use none. Schedules need synchronized clocks, because the scheduled times are
    /// otherwise ambiguous.
    pub fn draw(mut rng: SimRng, on: bool, clocks_agree: bool) -> Self {
        let mut some = |probability: f64| rng.chance(probability) && on;
        let (schedules, changes) = (some(0.3) && clocks_agree, some(0.3));
        let (everywhere, shapes) = (some(0.2), some(0.4));
        Self { schedules, changes, everywhere, shapes, versions: 0, rng }
    }

    fn version(&mut self, is_bad: bool) -> String {
        self.versions += 1;
        if is_bad { format!("{}-{BAD}", self.versions) } else { self.versions.to_string() }
    }

    /// Draws a batch's parallelism and retry limit.
    pub fn of_batch(&mut self, batch: &mut ServiceSpec) {
        if !self.shapes || batch.gang {
            return;
        }
        let rng = &mut self.rng;
        let ms = batch.command.get(1).and_then(|ms| ms.parse::<u64>().ok()).filter(|_| batch.command[0] == "sleep");
        let least = u64::from(batch.replicas) * ms.unwrap_or(0) / ARRAY_MS_MAX + 1;
        batch.batch.parallelism = rng.between(least, least + 3) as u32;
        if batch.restart == Restart::No && rng.chance(0.3) {
            batch.batch.retries = Some(rng.below(3) as u32);
        }
    }

    /// May add a parallel branch between the first and last step, and may make the first step fail initially.
    pub fn of_graph(&mut self, services: &mut Vec<(&'static str, ServiceSpec)>) {
        if !self.shapes {
            return;
        }
        let rng = &mut self.rng;
        if rng.chance(0.5) {
            let side = ServiceSpec { replicas: rng.between(1, 3) as u32, ..services[1].1.clone() };
            services[2].1.depends_on.insert("side".into(), Condition::ServiceCompletedSuccessfully);
            services.push(("side", side));
        }
        if rng.chance(0.5) {
            services[0].1.command = ["until", "3", "true"].map(String::from).to_vec();
        }
    }

    /// May make the second of two services depend on the start of the first.
    pub fn of_services(&mut self, services: &mut [(&str, ServiceSpec)]) {
        if let [(first, web), (_, side)] = services
            && self.shapes
            && web.replicas > 0
            // A singleton never starts while no leases can be granted.
            && web.singleton == Singleton::No
            && self.rng.chance(0.5)
        {
            side.depends_on.insert(first.to_string(), Condition::ServiceStarted);
        }
    }
}

impl Workload {
    /// May deploy or update an app of one of these kinds. Returns whether it did.
    pub(super) fn vary(&mut self, world: &mut World) -> bool {
        let app_kinds = &mut self.app_kinds;
        let able = [
            (app_kinds.schedules, Kind::Scheduled),
            (app_kinds.changes, Kind::Rolling),
            (app_kinds.everywhere, Kind::Everywhere),
        ];
        let able: Vec<Kind> = able.into_iter().filter(|(on, _)| *on).map(|(_, kind)| kind).collect();
        let Some(kind) = app_kinds.rng.pick(&able).copied().filter(|_| app_kinds.rng.chance(SHARE)) else {
            return false;
        };
        let of: Vec<String> =
            self.apps.iter().filter(|(_, app)| app.kind == kind).map(|(name, _)| name.clone()).collect();
        let is_new = of.is_empty() || of.len() < APPS_MAX && self.app_kinds.rng.chance(0.3);
        match (kind, self.app_kinds.rng.pick(&of).cloned()) {
            (Kind::Scheduled, _) if is_new => self.deploy_scheduled(world),
            (Kind::Rolling, _) if is_new => self.deploy_rolling(world),
            (Kind::Rolling, Some(app)) => self.roll(world, &app),
            (Kind::Everywhere, None) => self.deploy_everywhere(world),
            _ => return false,
        }
        true
    }

    fn deploy_scheduled(&mut self, world: &mut World) {
        let rng = &mut self.app_kinds.rng;
        let catch_up = if rng.chance(0.6) { CatchUp::All } else { CatchUp::Last };
        let overlap = match rng.below(10) {
            0..6 => Overlap::Allow,
            6..8 => Overlap::Forbid,
            _ => Overlap::Replace,
        };
        let period = [4, 5, 10][rng.below(3) as usize];
        let cron = format!("*/{period} * * * * *");
        let ms = rng.between(10, 1_000).to_string();
        let schedule = Schedule { cron, catch_up, overlap, ..Schedule::default() };
        let mut job = service(if rng.chance(0.2) { 2 } else { 1 }, &["sleep", &ms]);
        job.reservations = Resources::of(SMALL_MILLIS, 1 << 20);
        (job.restart, job.schedule) = (Restart::No, Some(schedule));

        // The checks of the other overlap policies look at one service only.
        if overlap == Overlap::Allow && period == 10 {
            return self.deploy_pipeline(world, job);
        }
        self.deploy_kind(world, "cron", ("job", job), Kind::Scheduled);
    }

    /// Deploys a scheduled job and a step that follows it.
    fn deploy_pipeline(&mut self, world: &mut World, job: ServiceSpec) {
        let mut step = ServiceSpec { replicas: 1, schedule: None, ..job.clone() };
        step.depends_on.insert("job".into(), Condition::ServiceCompletedSuccessfully);

        let cost = cost(&job) + cost(&step);
        if self.spent() + cost > self.budget {
            return;
        }
        let Some(home) = self.someone(world) else { return };
        let app = self.name("cron");

        // The oracle compares the spec with the admitted one, which is linked.
        let services = BTreeMap::from([("job".to_string(), job), ("step".to_string(), step)]);
        let spec = AppSpec { services, single_run: false }.with_pipelines();
        world.promises.graph.expect(&app, &spec);

        let services = spec.services.iter().map(|(name, service)| (name.as_str(), service.clone())).collect();
        self.create(world, app.clone(), services, Some(home), cost);
        self.apps.entry(app).and_modify(|app| (app.scales, app.kind) = (false, Kind::Scheduled));
    }

    fn deploy_everywhere(&mut self, world: &mut World) {
        let mut agent = service(1, &["forever"]);
        agent.reservations = Resources::of(SMALL_MILLIS, 1 << 20);
        (agent.mode, agent.priority) = (Mode::Global, EVERYWHERE_PRIORITY);
        self.deploy_kind(world, "agent", ("web", agent), Kind::Everywhere);
    }

    fn deploy_rolling(&mut self, world: &mut World) {
        let version = self.app_kinds.version(false);
        let rng = &mut self.app_kinds.rng;
        let mut web = service(rng.between(2, 6) as u32, &["version"]);
        web.environment.insert(VERSION.into(), version);
        web.drain_ms = Some(0).filter(|_| rng.chance(0.7));
        web.rollout = policy(rng);
        self.deploy_kind(world, "roll", ("web", web), Kind::Rolling);
    }

    fn deploy_kind(&mut self, world: &mut World, prefix: &str, (name, spec): (&str, ServiceSpec), kind: Kind) {
        let cost = cost(&spec) * if kind == Kind::Everywhere { world.machines.len() as u64 } else { 1 };
        if self.spent() + cost > self.budget {
            return;
        }
        // An update and its rollback edit the same app. Using one machine for both keeps them ordered.
        let Some(home) = self.someone(world) else { return };
        let app = self.name(prefix);
        let takes_back = |pace: &Pace| pace.failure_action == FailureAction::Rollback;
        if kind == Kind::Rolling {
            let is_taken_back = spec.rollout.update.as_ref().is_some_and(takes_back);
            self.oracle.may_come_back(&app, is_taken_back);
        }
        self.create(world, app.clone(), vec![(name, spec)], Some(home), cost);
        self.apps.entry(app).and_modify(|app| (app.scales, app.kind) = (false, kind));
    }

    /// Deploys a new version, or sends a command for the current rollout.
    fn roll(&mut self, world: &mut World, name: &str) {
        let Some(app) = self.apps.get(name).filter(|app| !app.removed).cloned() else { return };
        let Some(home) = app.home.filter(|home| world.machines[*home].answers()) else { return };
        if self.app_kinds.rng.chance(0.4) {
            let words = [
                RolloutCommand::Promote,
                RolloutCommand::Promote,
                RolloutCommand::Pause,
                RolloutCommand::Resume,
                RolloutCommand::Back,
            ];
            let word = words[self.app_kinds.rng.below(words.len() as u64) as usize];
            // A failed rollout is never resumed, because it would not end.
            let is_bad = version_of(&app.spec).is_some_and(|version| version.ends_with(BAD));
            let word = if is_bad && word == RolloutCommand::Resume { RolloutCommand::Back } else { word };
            if word == RolloutCommand::Back {
                self.oracle.may_come_back(name, true);
            }
            let (author, app) = ("somebody".to_string(), name.to_string());
            return self.demand(world, home, |change| Request::Rollout { change, author, app, service: None, word });
        }
        let is_bad = can_fail(&app.spec) && self.is_as_wanted(world, name, &app) && self.app_kinds.rng.chance(0.4);
        let version = self.app_kinds.version(is_bad);
        let Some(app) = self.apps.get_mut(name) else { return };
        set_version(&mut app.spec, version);
        let deed = AppEdit::Deploy(app.spec.clone());
        self.submit(world, name, deed, None);
    }

    /// Whether all tasks run the last deployed version, so that a working version exists for a rollback.
    fn is_as_wanted(&self, world: &World, name: &str, app: &App) -> bool {
        let reads = app.home.and_then(|home| settles::look(world, home)).and_then(|view| view.app(name));
        let version = reads.and_then(|app| version_of(&app.spec));
        let Some(version) = version.filter(|held| version_of(&app.spec).as_ref() == Some(held)) else { return false };
        let wanted = app.spec.services.get("web").map_or(0, |web| web.replicas as usize);
        let is_done = app.home.and_then(|home| settles::look(world, home)).and_then(|view| view.rollouts(name));
        let is_done = is_done.is_none_or(|rows| rows.iter().all(|row| row.phase == "done"));
        is_done && rollout::running_with(world, name, "web", &BTreeMap::from([(VERSION.into(), version)])) == wanted
    }

    /// Gives a recreated app a working version.
    pub(super) fn made_well(&mut self, name: &str) {
        if self.apps.get(name).is_none_or(|app| app.kind != Kind::Rolling) {
            return;
        }
        let version = self.app_kinds.version(false);
        if let Some(app) = self.apps.get_mut(name) {
            set_version(&mut app.spec, version);
        }
    }

    /// Lists the apps of one kind.
    fn of_kind(&self, kind: Kind) -> Vec<String> {
        self.apps.iter().filter(|(_, app)| app.kind == kind).map(|(name, _)| name.clone()).collect()
    }

    /// Lists the apps with a rollout policy.
    pub fn rolling(&self) -> Vec<String> {
        self.of_kind(Kind::Rolling)
    }

    /// Whether any scheduled app exists.
    pub fn has_schedules(&self) -> bool {
        self.apps.values().any(|app| app.kind == Kind::Scheduled && !app.removed)
    }

    /// Lists the scheduled apps.
    pub fn scheduled(&self) -> Vec<String> {
        self.of_kind(Kind::Scheduled)
    }

    /// Returns the spec with a new version, and whether that version fails.
    pub fn changed(&mut self, spec: &AppSpec) -> (AppSpec, bool) {
        let is_bad = can_fail(spec) && self.app_kinds.rng.chance(0.3);
        let mut spec = spec.clone();
        let version = self.app_kinds.version(is_bad);
        set_version(&mut spec, version);
        (spec, is_bad)
    }
}

/// Draws any rollout policy that an app file can express.
fn policy(rng: &mut SimRng) -> RolloutPolicy {
    let mut pace = || Pace {
        parallelism: rng.below(4) as u32,
        delay_ms: if rng.chance(0.3) { rng.between(100, 1_500) } else { 0 },
        order: if rng.chance(0.4) { Sequence::StartFirst } else { Sequence::StopFirst },
        monitor_ms: rng.between(300, 2_000),
        failure_action: match rng.below(3) {
            0 => FailureAction::Pause,
            1 => FailureAction::Continue,
            _ => FailureAction::Rollback,
        },
        max_failure_ppm: 0,
    };
    let (update, rollback) = (pace(), pace());
    let (says, says_back) = (rng.chance(0.85), rng.chance(0.3));
    let canary = if rng.chance(0.25) { rng.between(1, 2) as u32 } else { 0 };
    RolloutPolicy {
        update: Some(update).filter(|_| says),
        rollback: Some(rollback).filter(|_| says && says_back),
        canary,
        ..RolloutPolicy::default()
    }
}

/// Whether the rollout of a failing version ends. It does not if the policy continues after failures.
fn can_fail(spec: &AppSpec) -> bool {
    let of = |web: &ServiceSpec| web.rollout.update.as_ref().map(|pace| pace.failure_action);
    matches!(spec.services.get("web").and_then(of), Some(FailureAction::Pause | FailureAction::Rollback))
}

fn version_of(spec: &AppSpec) -> Option<String> {
    spec.services.get("web").and_then(|web| web.environment.get(VERSION)).cloned()
}

fn set_version(spec: &mut AppSpec, version: String) {
    if let Some(web) = spec.services.get_mut("web") {
        web.environment.insert(VERSION.into(), version);
    }
}
