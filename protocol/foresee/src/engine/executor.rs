//! A simulated executor. Its containers take time to start and stop, outlive the daemon, and die with the machine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::event::TaskReport;
use rialto_protocol::model::health::HealthTest;
use rialto_protocol::model::{Health, Resources, TaskSpec, closed_ports};

use super::rng::SimRng;

/// The digest of every image in the simulated registry.
pub const PULLED: &str = "sha256:01";
/// The time after which a task that nobody can reach at a required port is unhealthy, in µs.
const UNREACHABLE_US: u64 = 3_000_000;

/// The lifecycle phase of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Starting,
    Running,
    Stopping,
}

/// One live container.
#[derive(Clone, Debug)]
pub struct Container {
    pub spec: Arc<TaskSpec>,
    pub phase: Phase,
    /// The result of the container's health check.
    pub health: Health,
    /// The start time, in ms on the machine's wall clock.
    pub started_at: u64,
    /// The deadline of the container's lease, if it has one, in ms on the machine's clock.
    pub until_ms: Option<u64>,
    /// Whether the container is stopping because its lease expired.
    pub expired: bool,
}

/// A scheduled transition of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerStep {
    Run,
    /// The container exits with this code. An exit caused by a stop may precede the command's own.
    End {
        code: i32,
    },
    /// The lease with this deadline expires, unless it was renewed. The container is signalled or killed.
    Expire {
        until_ms: u64,
        kill: bool,
    },
    /// The health check returns a new result.
    Check {
        health: Health,
    },
}

/// One machine's containers.
#[derive(Debug)]
pub struct VirtualExecutor {
    pub live: BTreeMap<ClaimId, Container>,
    /// Exit reports. Like the shims' exit files, they stay until the claim is purged.
    pub exits: BTreeMap<ClaimId, TaskReport>,
    /// The probability that creating a container fails.
    pub failing: f64,
    /// An injected bug: the executor does not find the containers of earlier daemon runs.
    pub blind: bool,
    /// If set, no command exits by itself.
    pub endless: bool,
    /// If set, flapping health checks stay healthy.
    pub steady: bool,
    /// The command that exits at once on this machine, although it works on others.
    pub crashes: Option<String>,
    /// The host paths that do not exist on this machine.
    pub missing_paths: BTreeSet<String>,
    /// The longest extra time that a preparation takes, in ms.
    pub prepare_ms_max: u64,
    /// When the pull of the slow image ends, in simulated µs. `None` until it has begun.
    pub pulled_us: Option<u64>,
    pub dice: SimRng,
}

/// The result of an executor call: an immediate report, and later transitions with their delays in µs.
#[derive(Debug, Default)]
pub struct Todo {
    pub report: Option<TaskReport>,
    pub later: Vec<(u64, ContainerStep)>,
    /// Whether a container was created.
    pub made: bool,
}

impl VirtualExecutor {
    pub fn new(seed: u64, machine: usize) -> Self {
        Self {
            live: BTreeMap::new(),
            exits: BTreeMap::new(),
            failing: 0.0,
            blind: false,
            endless: false,
            steady: false,
            crashes: None,
            missing_paths: BTreeSet::new(),
            prepare_ms_max: 0,
            pulled_us: None,
            dice: SimRng::new(seed, &format!("executor {machine}")),
        }
    }

    /// The number of containers that an app has on this machine.
    pub fn of_app(&self, app: &str) -> usize {
        self.live.values().filter(|container| container.spec.task.app.name == app).count()
    }

    /// Starts a task, unless its container exists or has existed.
    pub fn start(&mut self, claim: ClaimId, spec: Arc<TaskSpec>, wall: u64) -> Todo {
        if let Some(exit) = self.exits.get(&claim) {
            return Todo { report: Some(exit.clone()), ..Todo::default() };
        }
        if let Some(container) = self.live.get(&claim) {
            return Todo { report: Some(container.report()), ..Todo::default() };
        }
        if self.failing > 0.0 && self.dice.chance(self.failing) {
            return self.refuse(claim, "the image cannot be read");
        }
        self.live.insert(claim, Container { phase: Phase::Starting, ..Container::running(spec, wall) });
        let after = self.dice.between(5_000, 50_000);
        Todo { report: Some(TaskReport::Starting), later: vec![(after, ContainerStep::Run)], made: true }
    }

    /// Changes the CPU reservation and the limits of a live container.
    pub fn resize(&mut self, claim: ClaimId, cpu_millis: u64, limits: Resources) {
        if let Some(container) = self.live.get_mut(&claim) {
            let spec = Arc::make_mut(&mut container.spec);
            (spec.reserved_cpu_millis, spec.limits) = (cpu_millis, limits);
        }
    }

    /// Records that a task failed to start.
    pub fn refuse(&mut self, claim: ClaimId, reason: &str) -> Todo {
        let failed = TaskReport::Failed { reason: reason.into() };
        self.exits.insert(claim, failed.clone());
        Todo { report: Some(failed), ..Todo::default() }
    }

    /// Moves a container to the running phase and schedules its exit and its health check.
    pub fn run(&mut self, claim: ClaimId, wall: u64) -> Todo {
        let Some(container) = self.live.get_mut(&claim) else { return Todo::default() };
        if container.phase != Phase::Starting {
            return Todo::default();
        }
        container.phase = Phase::Running;
        container.started_at = wall;
        let report = Some(container.report());
        let instant = 1_000 + self.dice.below(10_000);
        let ending = if self.endless { None } else { ending(&container.spec) };
        let crashes = self.crashes.is_some() && self.crashes.as_ref() == container.spec.command.first();
        let ending = if crashes { Some((0, 1)) } else { ending };
        let end = ending.map(|(after, code)| (after + instant, ContainerStep::End { code }));
        let check = self.next_check(&claim);
        Todo { report, later: end.into_iter().chain(check).collect(), made: false }
    }

    /// Records the result of a health check.
    pub fn check(&mut self, claim: ClaimId, health: Health) -> Todo {
        let Some(container) = self.live.get_mut(&claim).filter(|one| one.phase == Phase::Running) else {
            return Todo::default();
        };
        container.health = health;
        let report = Some(container.report());
        Todo { report, later: self.next_check(&claim).into_iter().collect(), made: false }
    }

    /// Returns the delay in µs and the result of the next health change, or `None` if there is none.
    fn next_check(&mut self, claim: &ClaimId) -> Option<(u64, ContainerStep)> {
        let container = self.live.get(claim)?;
        if is_held_back(&container.spec) {
            let verdict = (UNREACHABLE_US, ContainerStep::Check { health: Health::Unhealthy });
            return (container.health == Health::Starting).then_some(verdict);
        }

        let words = match test(&container.spec)? {
            HealthTest::Command(words) => words.as_slice(),
            _ => &[],
        };
        let word = |n: usize| words.get(n).map_or("", String::as_str);
        let first_us = 1_000 + word(1).parse::<u64>().unwrap_or(0) * 1_000;
        let (after, health) = match (word(0), container.health) {
            ("unfit", Health::Starting) => (first_us, Health::Unhealthy),
            // Other checks pass after the given number of ms. `wavers` then alternates between healthy and unhealthy.
            (_, Health::Starting) => (first_us, Health::Healthy),
            ("wavers", Health::Healthy) if !self.steady => {
                (self.dice.between(5_000_000, 60_000_000), Health::Unhealthy)
            }
            ("wavers", Health::Unhealthy) => (self.dice.between(1_000_000, 20_000_000), Health::Healthy),
            _ => return None,
        };
        Some((after, ContainerStep::Check { health }))
    }

    /// Sends the stop signal. Most containers exit in time, and a few need SIGKILL after the grace period.
    pub fn stop(&mut self, claim: ClaimId, grace_ms: u64) -> Todo {
        if let Some(exit) = self.exits.get(&claim) {
            return Todo { report: Some(exit.clone()), ..Todo::default() };
        }
        let Some(container) = self.live.get_mut(&claim) else {
            let report = Some(TaskReport::Failed { reason: "there is no such container".into() });
            return Todo { report, ..Todo::default() };
        };
        if container.phase == Phase::Stopping {
            return Todo::default();
        }
        container.phase = Phase::Stopping;
        let stubborn = self.dice.chance(0.05);
        let (after, code) = if stubborn {
            (grace_ms * 1000, 137)
        } else {
            (self.dice.between(1_000, (grace_ms * 1000).clamp(1_001, 500_000)), 143)
        };
        Todo { later: vec![(after, ContainerStep::End { code })], ..Todo::default() }
    }

    /// Handles a lease expiry. A container that is signalled long before the kill may exit in between.
    pub fn expire(&mut self, claim: ClaimId, until_ms: u64, kill: bool) -> Todo {
        let Some(container) = self.live.get_mut(&claim).filter(|one| one.until_ms == Some(until_ms)) else {
            return Todo::default();
        };
        container.expired |= container.phase != Phase::Stopping;
        container.phase = Phase::Stopping;
        // Even a kill takes a moment.
        let (after, code) = match kill {
            true => (self.dice.between(100, 100_000), 137),
            false => (self.dice.between(1_000, 4_000_000), 143),
        };
        Todo { later: vec![(after, ContainerStep::End { code })], ..Todo::default() }
    }

    /// Removes a container and reports its exit. Returns `None` if it was already gone.
    pub fn end(&mut self, claim: ClaimId, exit_code: i32, wall: u64) -> Option<TaskReport> {
        let container = self.live.remove(&claim)?;
        let exited = match container.expired {
            true => TaskReport::Expired { exit_code, ended_at: wall },
            false => TaskReport::Exited { exit_code, oom_killed: false, ended_at: wall },
        };
        self.exits.insert(claim, exited.clone());
        Some(exited)
    }

    /// Deletes a claim's exit report.
    pub fn forget(&mut self, claim: ClaimId) {
        self.exits.remove(&claim);
    }

    /// Lists the containers and exit reports that earlier daemon runs left behind.
    pub fn found(&self) -> Vec<(ClaimId, TaskReport)> {
        if self.blind {
            return Vec::new();
        }
        let live = self.live.iter().map(|(claim, container)| (*claim, container.report()));
        live.chain(self.exits.iter().map(|(claim, exit)| (*claim, exit.clone()))).collect()
    }

    /// Removes all containers without exit reports, as a power loss does. Returns their claims.
    pub fn power_off(&mut self) -> Vec<ClaimId> {
        std::mem::take(&mut self.live).into_keys().collect()
    }
}

impl Container {
    /// Creates a running container without a lease.
    pub fn running(spec: Arc<TaskSpec>, started_at: u64) -> Self {
        // The health of the command `ails` stays at starting: it never passes and never finally fails.
        let ails = spec.command.first().is_some_and(|word| word == "ails");
        let is_checked = ails || test(&spec).is_some() || is_held_back(&spec);
        let health = if is_checked { Health::Starting } else { Health::None };
        Self { spec, phase: Phase::Running, health, started_at, until_ms: None, expired: false }
    }

    /// Whether an exit with this code comes from the executor's SIGTERM or SIGKILL.
    pub fn is_interrupted_by(&self, code: i32) -> bool {
        self.phase == Phase::Stopping && matches!(code, 143 | 137)
    }

    fn report(&self) -> TaskReport {
        match self.phase {
            Phase::Starting => TaskReport::Starting,
            Phase::Running | Phase::Stopping => {
                // Without a pinned digest, the registry returns its one image.
                let pulled = || (self.spec.image != "host").then(|| PULLED.to_string());
                let image_digest = self.spec.image_digest.clone().or_else(pulled);
                let (started_at, health) = (self.started_at, self.health);
                TaskReport::Running { image_digest, started_at, health, ailment: unreachable_ports(&self.spec) }
            }
        }
    }
}

/// Returns a task's health test, if it has one.
fn test(spec: &TaskSpec) -> Option<&HealthTest> {
    spec.container.health.as_ref()?.test.as_ref().filter(|test| **test != HealthTest::Nothing)
}

/// Describes the ports at which nobody can reach a task. The command `unreachable` listens at other ports, and
/// `unreachable loopback` only on loopback.
fn unreachable_ports(spec: &TaskSpec) -> Option<String> {
    match spec.command.as_slice() {
        [command, place] if command == "unreachable" && place == "loopback" => {
            closed_ports::describe(&[], &spec.listens)
        }
        [command, ..] if command == "unreachable" => closed_ports::describe(&spec.listens, &[]),
        _ => None,
    }
}

/// Whether a task is never ready, because nobody can reach it at a port that its machine requires.
fn is_held_back(spec: &TaskSpec) -> bool {
    unreachable_ports(spec).is_some() && !spec.container.options().required_ports.is_empty()
}

/// Returns the delay in µs and the exit code of a command that exits by itself.
fn ending(spec: &TaskSpec) -> Option<(u64, i32)> {
    let word = |n: usize| spec.command.get(n).map_or("", String::as_str);
    let number = |n: usize| word(n).parse::<u64>().unwrap_or(0);
    match word(0) {
        "true" => Some((0, 0)),
        // Commands that only print, as in the examples.
        "sh" if word(1) == "-c" && word(2).starts_with("echo ") => Some((0, 0)),
        "false" => Some((0, 1)),
        // Succeeds after this many ms.
        "sleep" => Some((number(1) * 1000, 0)),
        // Exits at once with this code.
        "fail" => Some((0, number(1) as i32)),
        // Fails at once if the version is marked as bad.
        "version" if spec.environment.get("VERSION").is_some_and(|version| version.ends_with("bad")) => Some((0, 3)),
        "version" if spec.image_digest.as_ref().is_some_and(|digest| digest.ends_with("bad")) => Some((0, 3)),
        // Fails after this many ms.
        "fail-after" => Some((number(1) * 1000, 1)),
        // Fails before the given attempt, and then runs the rest of the command.
        "until" if u64::from(spec.attempt) < number(1) => Some((300_000, 1)),
        "until" if word(2) == "true" => Some((0, 0)),
        _ => None,
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use ContainerStep as Course;
