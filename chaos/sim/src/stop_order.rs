//! The phase of ordered stops: an app with dependencies and a sidecar is stopped, removed or emptied by a deploy,
//! sometimes just as a machine dies. No task may be signalled while one that must end before it still exists. A
//! start must then restore the replica counts of a stopped app.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster, where some
//! seeds replace a dependency by a mount of its files.

use std::collections::BTreeSet;

use rialto_protocol::base::ids::{ChangeId, ClaimId};
use rialto_protocol::event::{ClientRequest, Description, Request, ServiceAction};
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::filesystem::Filesystem;
use rialto_protocol::model::{AppSpec, Condition, Executor, ServiceSpec};

use crate::executor::{Container, Phase as ContainerPhase};
use crate::injected_bug::InjectedBug;
use crate::invariants::settles::look;
use crate::invariants::{STOP_ORDER, Violation};
use crate::phase::{Phase, app_of, run_alone};
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::world::World;

const APP: &str = "layered";
const MOUNTS: &str = "mount=*";
/// The pairs of services of which the first must end before the second.
const ORDER: [(&str, &str); 4] = [("worker", "api"), ("api", "db"), ("worker", "db"), ("db", "agent")];
/// The number of tasks in the app.
const TASKS: usize = 7;
/// The time for the placement and for the stop, in ms. It covers a change of the steward.
const WITHIN_MS: u64 = 90_000;
/// The interval between checks, in ms.
const CHECK_MS: u64 = 20;
/// The ticket of the requests whose replies nobody reads.
const TICKET: u64 = u64::MAX - 2;

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, plant: Option<InjectedBug>, trace: bool) -> Vec<Violation> {
    run_alone(seed, plant, trace, allow_mounts, World::exercise_stop_order)
}

/// Lets all machines mount file systems and assign virtual addresses. Call it before they start.
pub fn allow_mounts(world: &mut World) {
    for machine in &mut world.machines {
        let allows = vec![MOUNTS.into()];
        machine.own = Some(Description { allows, executor: Executor::Container, ..machine.description() });
    }
}

/// With `by_mount`, `api` needs `db` only as its file server.
fn layered(by_mount: bool) -> AppSpec {
    let after = |other: &str, replicas| ServiceSpec {
        depends_on: [(other.to_string(), Condition::ServiceStarted)].into(),
        ..service(replicas, 10)
    };
    let mut agent = service(1, 10);
    (agent.container.network.shared_with, agent.container.network.sidecar) = (Some("db".into()), true);
    let mut api = after("db", 2);
    if by_mount {
        let mut share = Filesystem::default();
        share.kind = "nfs".into();
        share.device = format!("db.{APP}.rialto.internal:/");
        share.path = "/share".into();
        api.container.mounts.filesystems.push(share);
        api.depends_on.clear();
    }
    let services = [("db", service(1, 10)), ("agent", agent), ("api", api), ("worker", after("api", 3))];
    AppSpec { services: services.map(|(name, service)| (name.to_string(), service)).into(), single_run: false }
}

impl World {
    /// Runs the phase on a settled cluster, and adds any violation to [`World::promises`]. Returns `false` if the app
    /// does not start.
    pub(crate) fn exercise_stop_order(&mut self, seed: u64) -> bool {
        let mut phase = Phase::new(self, SimRng::new(seed, "stop order"), ());
        if phase.machines.is_empty() {
            return false;
        }
        let (at, victim) = (phase.any_machine(), phase.any_machine());
        let (change, author, app) = (ChangeId(phase.rng.bytes()), "trial".to_string(), APP.to_string());
        let can_mount = phase.world.machines.iter().all(|machine| machine.description().allows == [MOUNTS]);
        let spec = layered(can_mount && seed.is_multiple_of(2));
        phase.send(at, Request::Deploy { change, author: author.clone(), app: app.clone(), spec });
        if !phase.wait(WITHIN_MS, |phase| running(phase.world).len() == TASKS) {
            return false;
        }
        phase.allow(5_000);
        if victim != at && phase.machines.len() > 2 && phase.rng.chance(0.4) {
            phase.crash(victim, true);
        }
        let change = ChangeId(phase.rng.bytes());
        let request = match phase.rng.below(3) {
            0 => Request::Scale { change, author, app, service: None, replicas: 0 },
            // Some seeds shorten the retention of removed apps to seconds. A forgotten app has no dependencies.
            1 if phase.world.forget_after_ms >= WITHIN_MS => Request::Remove { change, author, app },
            _ => Request::Deploy { change, author, app, spec: app_of(service(0, 10)) },
        };
        let (tasks, is_stop) = (running(phase.world), matches!(request, Request::Scale { .. }));
        phase.send(at, request);
        let until_ms = phase.world.now_ms() + WITHIN_MS;
        while phase.world.promises.is_kept() && containers(phase.world).next().is_some() {
            phase.pass(CHECK_MS);
            let late = (phase.world.now_ms() >= until_ms).then(|| format!("{APP} still runs after {WITHIN_MS} ms"));
            if let Some(text) = disorder(phase.world, &tasks).or(late) {
                phase.world.promises.broken(STOP_ORDER, phase.world.now_ms(), text);
            }
        }
        if is_stop && phase.world.promises.is_kept() {
            for (action, tasks) in
                [(ServiceAction::Start { service: None }, TASKS), (ServiceAction::Stop { service: None }, 0)]
            {
                let (scope, change) = (Scope::administrator("trial"), ChangeId(phase.rng.bytes()));
                phase.world.submit(at, TICKET, ClientRequest::Services { scope, change, app: APP.into(), action });
                let is_done = |world: &World| {
                    desired(world, at) == Some(tasks) && (tasks > 0 || containers(world).next().is_none())
                };
                if !phase.wait(WITHIN_MS, |phase| is_done(phase.world)) {
                    let text = format!("{APP} does not have {tasks} tasks after a start or a stop");
                    phase.world.promises.broken(STOP_ORDER, phase.world.now_ms(), text);
                }
                phase.allow(2_000);
            }
        }
        true
    }
}

/// The number of tasks that the app should have, as one machine sees it.
fn desired(world: &World, at: usize) -> Option<usize> {
    Some(look(world, at)?.app_spec(APP)?.services.values().map(|service| service.replicas as usize).sum())
}

fn containers(world: &World) -> impl Iterator<Item = (&ClaimId, &Container)> {
    let live = world.machines.iter().flat_map(|machine| &machine.executor.live);
    live.filter(|(_, one)| one.spec.task.app.name == APP)
}

/// The claims whose containers have not been signalled, each with its service.
fn running(world: &World) -> BTreeSet<(String, ClaimId)> {
    let running = containers(world).filter(|(_, one)| one.phase == ContainerPhase::Running);
    running.map(|(claim, one)| (one.spec.task.service.clone(), *claim)).collect()
}

/// Describes one of `tasks` that was signalled too early.
fn disorder(world: &World, tasks: &BTreeSet<(String, ClaimId)>) -> Option<String> {
    let still = running(world);
    let exists = |service: &str| containers(world).any(|(claim, _)| tasks.contains(&(service.to_string(), *claim)));
    let is_signalled = |service: &str| tasks.difference(&still).any(|(name, _)| name == service);
    let (first, second) = ORDER.into_iter().find(|(first, second)| exists(first) && is_signalled(second))?;
    Some(format!("a task of {APP}.{second} was stopped before all tasks of {first} had ended"))
}
