//! Runs the forecast simulation: lets the cluster settle, applies the changes, and lets it settle again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rialto_operations::forecast::{Job, broken_ties};
use rialto_protocol::Event;
use rialto_protocol::base::ids::{ChangeId, ClaimId, TaskId};
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::framework::Call;
use rialto_protocol::lease::LeaseReport;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::{Guard, ServiceSpec};
use rialto_protocol::view::View;
use rialto_protocol::view::snapshot::Snapshot;

use super::report::{Forecast, Placement, differences, forecast};
use super::restore::{places, restore_world};
use super::{ForeseeError, SITE_PREFIX, TASKS_MAX, WhatIf, names, schedules, sites, standing};
use crate::engine::executor::Phase;
use crate::engine::machine::Machine;
use crate::engine::rng::SimRng;
use crate::engine::{Copies, Driver, Joining, Leases, Runtime, Transactions};
use crate::world::World;

/// The interval between checks for container changes, in ms.
const POLL_MS: u64 = 250;
/// The timeout for starting brains to discover each other and the running tasks, in ms.
const GATHERING_MS_MAX: u64 = 60_000;
/// The cluster has settled when no container has changed for this long, in ms. It exceeds the stewards' sweep interval
/// and the longest backoff between placement attempts.
const REST_MS: u64 = 35_000;
/// The shorter quiet period before any change is applied, in ms. It covers the 4 s that a new steward waits.
const FIRST_REST_MS: u64 = 12_000;
/// The time within which a steward asks for the stop of a task on a draining machine, in ms. It first waits 30 s for a
/// replacement, and then 30 s for the replicas that are down.
const DRAIN_MS: u64 = 65_000;
/// The time after a loss by which a lease has ended and a mirror has blocked, if they do, in ms.
const FIRST_EFFECTS_MS: u64 = 15_000;
/// The longest wait for the mass-failure guard or another delayed effect of a loss, in ms.
const HOLD_MS_MAX: u64 = 900_000;
/// After this much more time, in ms, the forecast is reported even if the cluster has not settled.
const RESTLESS_MS_MAX: u64 = 300_000;

/// The phase of each container, by machine and claim.
type Containers = BTreeMap<(usize, ClaimId), Phase>;

/// A restored cluster that is ready for the changes.
#[derive(Debug)]
pub struct Simulation {
    pub(super) world: World,
    rng: SimRng,
    lose: Vec<usize>,
    new_machines: Vec<usize>,
    as_of: u64,
    /// The placement at the time of the snapshot.
    initial: Placement,
    /// What the loss costs that no simulation shows.
    broken_ties: Vec<String>,
    /// The simulated time, in ms, until which a drain or the loss may have delayed effects.
    delayed_until_ms: u64,
    /// Whether tasks were still changing when the wait timed out.
    restless: bool,
    /// The elapsed simulated time, for a progress display.
    lived_ms: Arc<AtomicU64>,
}

impl Simulation {
    /// Restores the snapshot and waits until all machines see each other and the cluster has settled. `job` is that
    /// of the standing forecast.
    pub fn begin(
        snapshot: &Snapshot,
        what_if: &WhatIf,
        job: Option<&Job>,
        lived_ms: Arc<AtomicU64>,
    ) -> Result<Self, ForeseeError> {
        let mut world = restore_world(snapshot, &what_if.add, what_if.seed)?;
        let lose = places(&world, snapshot, &what_if.lose)?;
        let members: Vec<usize> =
            (0..world.machines.len()).filter(|at| world.machines[*at].joined && !world.machines[*at].dead).collect();
        let added: usize = what_if.add.iter().map(|some| some.count).sum();
        if lose.len() == members.len() + added {
            return Err(ForeseeError::NobodyLeft(what_if.lose.join(", ")));
        }
        let new_machines = (world.machines.len() - added..world.machines.len()).collect();
        // All machines start from the same ledger, so they share one parsed copy.
        let first = members.first().copied();
        members.iter().for_each(|at| world.start_like(*at, first.filter(|first| first != at)));
        first.into_iter().for_each(|first| world.restore_copies(first));
        miss_voters(&mut world, members.len());
        if what_if.lose.iter().any(|name| name.starts_with(SITE_PREFIX)) {
            sites::spread_votes(&mut world, &lose);
        }
        restore_hard_limits(&mut world);
        job.into_iter().for_each(|job| standing::restore_facts(&mut world, snapshot, job));
        // The simulated machines have no tunnels and no proxies, and soon say so in their records.
        let lost: Vec<_> = lose.iter().map(|at| world.machines[*at].id).collect();
        let broken_ties = read_view(&world, |view| broken_ties(&view, &lost)).unwrap_or_default();
        let initial = read_view(&world, Placement::of).unwrap_or_default();
        let deployed = what_if.deploy.iter().flat_map(|(_, spec)| spec.services.values());
        let tasks = initial.wanted + deployed.map(|service| service.replicas as usize).sum::<usize>();
        if tasks > TASKS_MAX {
            return Err(ForeseeError::TooManyTasks(tasks));
        }
        let rng = SimRng::new(what_if.seed, "questions");
        let mut story = Self {
            world,
            rng,
            lose,
            new_machines,
            as_of: snapshot.as_of,
            initial,
            broken_ties,
            delayed_until_ms: 0,
            restless: false,
            lived_ms,
        };
        story.gather(members.len())?;
        let specs = read_view(&story.world, names::all_apps).unwrap_or_default();
        let mut services = specs.values().flat_map(|spec| spec.services.values());
        if job.is_none() && services.any(|one| one.rollout.max_unavailable.is_some()) {
            // The restored machines learn which stops wait for a budget only when a steward asks for them again.
            story.delayed_until_ms = story.world.now_ms() + DRAIN_MS;
        }
        story.rest(FIRST_REST_MS)?;
        Ok(story)
    }

    /// Applies all changes and returns the forecast.
    pub fn forecast_changes(mut self, what_if: &WhatIf) -> Result<Forecast, ForeseeError> {
        let before = self.placement();
        let under_way = differences(&self.initial, &before);
        let began_ms = self.world.now_ms();
        let mut last_ms = None;
        for newcomer in self.new_machines.clone() {
            self.world.join(newcomer, self.world.now_ms());
        }
        if !self.new_machines.is_empty() {
            let all = self.up().len() + self.new_machines.len();
            self.gather(all)?;
        }
        if !what_if.deploy.is_empty() {
            self.deploy(what_if)?;
            last_ms = self.rest(REST_MS)?;
        }
        let lost_ms = self.world.now_ms();
        self.power_off();
        if !self.lose.is_empty() {
            last_ms = self.rest(REST_MS)?.or(last_ms);
        } else if what_if.deploy.is_empty() {
            last_ms = self.rest(REST_MS)?;
        }
        // The time to recover from a loss excludes the deploy before it.
        let since = if self.lose.is_empty() { began_ms } else { lost_ms };
        let settled_ms = last_ms.map(|last| last.saturating_sub(since));
        let name = |at: &usize| self.world.machines[*at].name.clone();
        let names = |places: &[usize]| {
            let mut names: Vec<String> = places.iter().map(name).collect();
            names.sort();
            names
        };
        let mut result = forecast(&self.world, &before, self.placement(), under_way);
        result.remarks.extend(self.broken_ties.clone());
        if self.restless {
            let minutes = (RESTLESS_MS_MAX + HOLD_MS_MAX) / 60_000;
            result.remarks.push(format!(
                "the cluster does not settle: tasks are still starting and stopping after {minutes} minutes"
            ));
        }
        Ok(Forecast {
            seed: what_if.seed,
            as_of: rialto_protocol::base::time::rfc3339(self.as_of),
            lost: names(&self.lose),
            added: names(&self.new_machines),
            deployed: what_if.deploy.iter().map(|(app, _)| app.clone()).collect(),
            settled_ms: settled_ms.filter(|_| !self.restless),
            simulated_ms: self.world.now_ms() - 1_000,
            ..result
        })
    }

    /// Applies the loss, and waits until the cluster has settled. It returns earlier if `has_recovered`.
    pub(super) fn lose_until(&mut self, has_recovered: impl Fn(&World) -> bool) -> Result<(), ForeseeError> {
        self.power_off();
        (0..FIRST_EFFECTS_MS / POLL_MS).try_for_each(|_| self.pass(POLL_MS))?;
        let left = self.up().len();
        let is_noticed = read_view(&self.world, |view| view.members_seen() as usize) == Some(left);
        // A machine that is left alone may stop its tasks later.
        if left == 1 || !is_noticed || !has_recovered(&self.world) {
            self.rest(REST_MS)?;
        }
        Ok(())
    }

    fn power_off(&mut self) {
        self.delayed_until_ms = self.world.now_ms().saturating_add(self.delayed_effects_ms());
        // Lost machines stay members, so the lock group misses their votes.
        for at in self.lose.clone() {
            self.world.power_off(at);
        }
        if !self.world.grants_leases() {
            self.end_leases();
        }
    }

    fn placement(&self) -> Placement {
        read_view(&self.world, Placement::of).unwrap_or_default()
    }

    /// Returns the longest delay of an effect of the loss, in ms. Lost tasks wait for their machine to return, and a
    /// machine that is left alone stops tasks with an isolation timeout.
    fn delayed_effects_ms(&self) -> u64 {
        let specs = read_view(&self.world, names::all_apps).unwrap_or_default();
        let live = self.lose.iter().flat_map(|at| self.world.machines[*at].executor.live.values());
        let services = live.filter_map(|container| {
            let task = &container.spec.task;
            specs.get(&names::of_app(&task.app))?.services.get(&task.service)
        });
        let tolerance_ms = read_view(&self.world, |view| view.tolerance().machine_ms).unwrap_or(0);
        let wait_ms = |service: &ServiceSpec| match service.awaits_tolerance() || service.container.mounts.has_named() {
            true => service.lost_after_ms().max(tolerance_ms),
            false => service.lost_after_ms(),
        };
        let replaced_ms = services.map(wait_ms).max().unwrap_or(0);
        let is_alone = self.up().len() == self.lose.len() + 1;
        let wanted = specs.values().filter(|_| is_alone).flat_map(|spec| spec.services.values());
        wanted.filter_map(|service| service.stop_when_isolated_ms).fold(replaced_ms, u64::max)
    }

    /// Expires all leases after the lock group has lost its quorum. Tasks restored from the snapshot have no lease
    /// renewer that would report this.
    fn end_leases(&mut self) {
        let apps = read_view(&self.world, names::all_apps).unwrap_or_default();
        let has_lease = |task: &TaskId| {
            let service = apps.get(&names::of_app(&task.app)).and_then(|spec| spec.services.get(&task.service));
            service.is_some_and(|service| service.guard() == Some(Guard::Lease))
        };
        for at in self.up() {
            let live = self.world.machines[at].executor.live.iter();
            let leased = live.filter(|(_, container)| has_lease(&container.spec.task)).map(|(claim, _)| *claim);
            for claim in leased.collect::<Vec<_>>() {
                self.world.feed(at, Event::Lease { claim, word: LeaseReport::Lost("too few voters are left".into()) });
            }
        }
    }

    fn up(&self) -> Vec<usize> {
        (0..self.world.machines.len()).filter(|at| self.world.machines[*at].is_up()).collect()
    }

    /// Waits until `count` machines are up and each sees all of them.
    fn gather(&mut self, count: usize) -> Result<(), ForeseeError> {
        let until = self.world.now_ms() + GATHERING_MS_MAX;
        loop {
            self.pass(POLL_MS)?;
            let up = self.up();
            let sees_all = |at: &usize| {
                let machine = &self.world.machines[*at];
                let now = machine.now(self.world.now_us);
                machine.brain.as_ref().is_some_and(|brain| brain.view(now).members_seen() as usize == count)
            };
            if up.len() == count && up.iter().all(sees_all) {
                return Ok(());
            }
            if self.world.now_ms() >= until {
                return Err(ForeseeError::NotInTime("machine discovery", GATHERING_MS_MAX / 1000));
            }
        }
    }

    fn deploy(&mut self, what_if: &WhatIf) -> Result<(), ForeseeError> {
        for (app, spec) in &what_if.deploy {
            let Some(at) = self.up().first().copied() else { return Err(ForeseeError::Nobody) };
            let change = ChangeId(self.rng.bytes());
            let (author, app, spec) = ("foresee".to_string(), app.clone(), schedules::ended(spec, self.as_of));
            let (namespace, name) = names::split(&app);
            let request = Request::Deploy { change, author, app: name.into(), spec };
            self.world.ask(at, scoped(namespace, request));
            let until = self.world.now_ms() + GATHERING_MS_MAX;
            loop {
                self.pass(POLL_MS)?;
                match self.world.answers.pop_front() {
                    Some(Ok(_)) => break,
                    Some(Err(refusal)) => return Err(ForeseeError::Refused(app, refusal.to_string())),
                    None if self.world.now_ms() >= until => {
                        return Err(ForeseeError::NotInTime("the deploy", GATHERING_MS_MAX / 1000));
                    }
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Waits until no container has changed for `quiet_ms`. Returns the time of the last change, if there was one.
    fn rest(&mut self, quiet_ms: u64) -> Result<Option<u64>, ForeseeError> {
        let began = self.world.now_ms();
        let mut seen = self.containers();
        let (mut last, mut stirred) = (None, began);
        loop {
            self.pass(POLL_MS)?;
            let now = self.world.now_ms();
            let containers = self.containers();
            if containers != seen {
                (seen, last, stirred) = (containers, Some(now), now);
            }
            let passed = now - began;
            let holds = || self.up().iter().any(|at| is_held(&self.world, *at));
            if passed < HOLD_MS_MAX && (now < self.delayed_until_ms || holds()) {
                // Delayed moves are still to come.
                stirred = now;
            } else if now - stirred >= quiet_ms {
                return Ok(last);
            } else if passed >= RESTLESS_MS_MAX + HOLD_MS_MAX {
                self.restless = true;
                return Ok(None);
            }
        }
    }

    fn containers(&self) -> Containers {
        let of = |at: usize| {
            let live = self.world.machines[at].executor.live.iter();
            live.map(move |(claim, container)| ((at, *claim), container.phase))
        };
        (0..self.world.machines.len()).flat_map(of).collect()
    }

    /// Stands in for the drivers of frameworks. They stay connected, and add no tasks.
    fn keep_frameworks_alive(&mut self) {
        let Some(at) = self.up().first().copied() else { return };
        let touches = read_view(&self.world, |view| {
            let mut touches = Vec::new();
            for namespace in view.namespaces() {
                for (name, _) in view.in_namespace(&namespace.name).framework_templates() {
                    let touch = Request::Framework { name: name.into(), call: Call::Touch };
                    touches.push(scoped(&namespace.name, touch));
                }
            }
            touches
        });
        for touch in touches.unwrap_or_default() {
            self.world.ask(at, touch);
        }
    }

    fn pass(&mut self, ms: u64) -> Result<(), ForeseeError> {
        self.keep_frameworks_alive();
        self.world.run_until(self.world.now_ms() + ms);
        self.world.answers.retain(|answer| !matches!(answer, Ok(Reply::Framework(_))));
        self.world.share();
        self.lived_ms.store(self.world.now_ms(), Ordering::Relaxed);
        self.world.failure.take().map_or(Ok(()), |text| Err(ForeseeError::Broken(text)))
    }
}

/// A request that acts in a namespace.
fn scoped(namespace: &str, request: Request) -> Request {
    Request::Scoped { scope: Scope::new(namespace, "tenant", Role::Admin), request: Box::new(request) }
}

/// Gives the simulated lock group the hard limits, which a snapshot has only in its namespace records.
fn restore_hard_limits(world: &mut World) {
    let requests = read_view(world, |view| {
        view.namespaces().flat_map(|namespace| view.hard_limit_replay(&namespace.name)).collect::<Vec<_>>()
    });
    requests.unwrap_or_default().iter().for_each(|request| drop(world.transact(request)));
}

/// Models the lock group's missing votes. The group has five voters, or three in a smaller cluster. A machine that is
/// down stays a voter if no live machine can replace it.
fn miss_voters(world: &mut World, live: usize) {
    let is_down = |machine: &&mut Machine| machine.dead && machine.own.is_some();
    let down: Vec<&mut Machine> = world.machines.iter_mut().filter(is_down).collect();
    let voters: usize = if live + down.len() < 5 { 3 } else { 5 };
    down.into_iter().take(voters.saturating_sub(live)).for_each(|machine| machine.dead = false);
}

/// Whether a machine's mass-failure guard holds replacements for a limited time.
fn is_held(world: &World, at: usize) -> bool {
    let machine = &world.machines[at];
    let now = machine.now(world.now_us);
    machine.brain.as_ref().is_some_and(|brain| {
        let view = brain.view(now);
        // The cheap check comes first, because usually nothing is held.
        !view.remarks().is_empty() && view.status().holding_back_ms.is_some()
    })
}

/// Reads the view of the first running machine.
pub fn read_view<T>(world: &World, read: impl FnOnce(View<'_>) -> T) -> Option<T> {
    let machine = world.machines.iter().find(|machine| machine.is_up())?;
    Some(read(machine.brain.as_ref()?.view(machine.now(world.now_us))))
}
