//! The client workload: random deploys, runs, scaling, removals, recreations and drains, sent to any available peer.
//!
//! - `app_kinds`: scheduled jobs, rollouts and global services.
//! - `placement`: priorities, gangs and placement constraints.
//! - `replicas`: volumes per replica and ordered starts.
//! - `hardware`: GPUs and other special resources.

mod app_kinds;
mod hardware;
mod placement;
mod replicas;

use std::collections::BTreeMap;

use rialto_protocol::FORGET_AFTER_MS;
use rialto_protocol::base::ids::{ChangeId, VolumeId};
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::health::{HealthCheck, HealthTest, OnUnhealthy};
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::{
    AppSpec, Batch, Condition, Dependencies, OnLost, Placement, PortMode, PortSpec, Resources, Restart, ServiceSpec,
    Singleton,
};

use crate::invariants::{ACKNOWLEDGED, acknowledged};
use crate::oracle::{AppEdit, Operation, OperationOutcome, Oracle};
use crate::{SimRng, World};
use app_kinds::{AppKinds, Kind};
use hardware::Hardware;
use placement::PlacementOptions;

/// Tickets from this value on belong to requests that the oracle does not track.
const ELSE: u64 = 1 << 40;

/// The progress deadline for rollouts of services with health checks, in ms.
const UNFIT_MS: u64 = 40_000;
/// The interval at which the volumes of down machines are released, in ms.
const RELEASE_MS: u64 = 30_000;

/// A client's record of one of its apps.
#[derive(Clone, Debug)]
struct App {
    /// The only machine on which the app is edited, or `None` for any.
    home: Option<usize>,
    spec: AppSpec,
    removed: bool,
    /// Whether the app may be scaled freely.
    scales: bool,
    /// The highest total millicores that the app's services ever requested.
    cost: u64,
    kind: Kind,
}

/// The generator of client requests.
#[derive(Debug)]
pub struct Workload {
    rng: SimRng,
    pub oracle: Oracle,
    apps: BTreeMap<String, App>,
    /// The total millicores that services may request.
    budget: u64,
    placement_options: PlacementOptions,
    app_kinds: AppKinds,
    hardware: Hardware,
    machines: usize,
    /// The machines that ever got a drain request, each with whether the last request turned draining on.
    drained: BTreeMap<usize, bool>,
    drains: bool,
    tickets: u64,
    next_port: u16,
    released_ms: u64,
    /// A separate stream for volumes, or `None` in runs without them.
    volumes: Option<SimRng>,
    /// A separate stream for the options of replicas, or `None` in runs without volumes.
    replicas: Option<SimRng>,
    /// A separate stream for strict singletons.
    strict: SimRng,
    /// A separate stream for health checks, or `None` in runs without them.
    checks: Option<SimRng>,
    /// Whether the peers confine short work.
    pub(crate) is_confining: bool,
}

impl Workload {
    /// Creates a workload that fits on `survivors` of the `machines`. `varies` enables the additional kinds of app, and
    /// `clocks_agree` allows schedules.
    pub fn new(seed: u64, machines: usize, survivors: usize, (varies, clocks_agree): (bool, bool)) -> Self {
        let mut rng = SimRng::new(seed, "workload");
        let drains = survivors > 2 && survivors == machines && rng.chance(0.4);
        let usable = if drains { survivors - 1 } else { survivors };
        // Some clusters are nearly full. The free capacity of each machine still fits any single task.
        let share = if rng.chance(0.3) { 85 } else { 45 };
        let mut volumes = SimRng::new(seed, "volumes");
        let mut checks = SimRng::new(seed, "checks");
        let checked = checks.chance(0.4) && varies;
        // Volumes need spare capacity, so that a pinned task fits on any surviving machine.
        let keeps = share < 50 && !drains && volumes.chance(0.4);
        // Tasks without GPUs gather on machines without GPUs. Constrained tasks then fit only with much free capacity,
        // and pinned tasks may not fit at all. A machine that stays drained also removes its GPU slots.
        let equips = varies && share < 50 && !drains && !keeps;
        let placement_options = PlacementOptions::draw(SimRng::new(seed, "orders"), usable, share < 50);
        Self {
            rng,
            placement_options,
            app_kinds: AppKinds::draw(SimRng::new(seed, "variety"), varies, clocks_agree),
            hardware: Hardware::draw(SimRng::new(seed, "hardware"), equips),
            oracle: Oracle::default(),
            apps: BTreeMap::new(),
            budget: usable as u64 * 4_000 * share / 100,
            machines: usable,
            drained: BTreeMap::new(),
            drains,
            tickets: ELSE,
            next_port: 8_000,
            released_ms: 0,
            volumes: Some(volumes).filter(|_| keeps),
            // A scenario expects every task to run again, although its machines stay dead.
            replicas: (keeps && varies).then(|| SimRng::new(seed, "replicas")),
            strict: SimRng::new(seed, "strict"),
            checks: Some(checks).filter(|_| checked),
            is_confining: false,
        }
    }

    /// Draws the delay until the next client action, in ms.
    pub fn pause_ms(&mut self) -> u64 {
        self.rng.exponential(1_500).max(20)
    }

    /// Performs one random client action.
    pub fn act(&mut self, world: &mut World) {
        if self.want_hardware(world) || self.vary(world) {
            return;
        }
        let known: Vec<String> = self.apps.keys().cloned().collect();
        let some = self.rng.pick(&known).cloned();
        match (self.rng.below(100), some) {
            (0..25, _) => self.deploy_services(world),
            (25..40, _) => self.deploy_batch(world),
            (40..45, _) => self.deploy_graph(world),
            (45..58, _) => self.single_run(world),
            (58..73, Some(app)) => self.scale(world, &app),
            (73..80, Some(app)) => self.revise(world, &app),
            (80..88, Some(app)) => self.remove(world, &app),
            (88..93, Some(app)) => self.make_again(world, &app),
            (93..96, Some(app)) => self.repeat(world, &app),
            (96.., _) => self.drain(world),
            _ => {}
        }
    }

    /// Processes the responses that have arrived.
    pub fn hear(&mut self, world: &mut World) {
        while let Some(answer) = world.answers.pop_front() {
            let Some(operation) = self.oracle.wish(answer.ticket) else { continue };
            let fate = match answer.reply {
                // The edit was a no-op, so there is no change to store. This machine already had the state.
                Ok(Reply::Changed { copies, changed: false, .. }) => {
                    OperationOutcome::Acknowledged { copies, holders: vec![answer.machine], changed: false }
                }
                Ok(Reply::Changed { copies, .. }) => {
                    let holders = answer.holders;
                    // A disk that was since lost or rolled back may have held the change.
                    let lost = |ms: u64| ms >= operation.asked_ms;
                    let intact = !world.machines.iter().any(|machine| machine.disk_lost_ms.is_some_and(lost));
                    if (holders.len() as u32) < copies && intact {
                        let text = format!(
                            "m{} reported {copies} copies of a change of {}, but it is only on the disks of \
                                 {holders:?}",
                            answer.machine, operation.app
                        );
                        world.promises.broken(ACKNOWLEDGED, world.now_ms(), text);
                    }
                    OperationOutcome::Acknowledged { copies, holders, changed: true }
                }
                Ok(other) => OperationOutcome::Refused(format!("{other:?}")),
                // This error leaves open whether an earlier attempt was applied.
                Err(RequestError::Busy) => OperationOutcome::Unknown,
                Err(refusal) => OperationOutcome::Refused(refusal.to_string()),
            };
            world.trace.mix(answer.ticket);
            let now_us = world.now_us;
            world
                .trace
                .line(now_us, || format!("m{} responds to operation {}: {fate:?}", answer.machine, answer.ticket));
            self.oracle.told(answer.ticket, fate);
        }
    }

    /// Sends a final drain request to each machine that ever got one, in case it missed the last. Returns the machine
    /// that stays drained, if any.
    pub fn settle_drains(&mut self, world: &mut World) -> Option<usize> {
        // Keep only the machines that can respond.
        self.drained.retain(|machine, _| world.machines[*machine].serves());
        let stays = self.drained.keys().next().copied().filter(|_| self.rng.chance(0.5));
        for machine in self.drained.keys().copied().collect::<Vec<_>>() {
            self.order(world, machine, stays == Some(machine));
        }
        stays
    }

    /// Whether a machine ever got a drain request.
    pub fn is_drained(&self, machine: usize) -> bool {
        self.drained.contains_key(&machine)
    }

    /// Whether the app is a single run.
    pub fn is_single_run(&self, app: &str) -> bool {
        self.apps.get(app).is_some_and(|app| app.spec.single_run)
    }

    /// Submits one new task to a machine. Returns the name of its app.
    pub fn probe(&mut self, world: &mut World, machine: usize) -> String {
        let mut service = service(1, &["true"]);
        service.restart = Restart::No;
        self.placement_options.protect(&mut service);
        self.keep_replicated(&mut service);
        // A key for jobs keeps a probe with a port from counting as a server.
        service.batch.parallelism = u32::from(self.is_confining);
        let name = self.name("probe");
        self.create(world, name.clone(), vec![("probe", service)], Some(machine), 0);
        name
    }

    /// Sends a machine a request that the oracle does not track.
    pub fn demand(&mut self, world: &mut World, machine: usize, request: impl FnOnce(ChangeId) -> Request) {
        self.tickets += 1;
        let change = ChangeId(self.rng.bytes());
        world.ask(machine, self.tickets, request(change));
    }

    fn name(&mut self, kind: &str) -> String {
        format!("{kind}{}", self.apps.len() + 1)
    }

    fn deploy_services(&mut self, world: &mut World) {
        let replicas = self.rng.between(1, 20) as u32;
        let command: &[&str] = if self.rng.chance(0.1) { &["until", "2", "forever"] } else { &["forever"] };
        let mut web = service(replicas, command);
        if self.rng.chance(0.25) {
            // Each replica needs the fixed host port, and so a machine of its own.
            web.replicas = replicas.min((self.machines as u32 / 2).max(1));
            self.next_port += 1;
            let host = Some(self.next_port);
            web.ports = vec![PortSpec {
                container: 80,
                host,
                mode: PortMode::Host,
                protocol: "tcp".into(),
                ..PortSpec::default()
            }];
        } else if self.rng.chance(0.5) {
            web.ports = vec![PortSpec { container: 81, host: None, protocol: "tcp".into(), ..PortSpec::default() }];
        }
        let mut services = vec![("web", web)];
        if self.rng.chance(0.3) {
            services.push(("side", service(self.rng.between(1, 3) as u32, &["forever"])));
        }
        let large = self.rng.between(1, 4) * 100;
        if self.rng.chance(0.3) {
            services.iter_mut().for_each(|(_, service)| service.reservations = Resources::of(large, 64 << 20));
        }
        let mut scales = self.placement_options.of_service(&mut services) && !self.keep(&mut services);
        if self.strict.chance(0.4) {
            let (_, web) = &mut services[0];
            (web.replicas, web.singleton, scales) = (1, Singleton::Strict, false);
        }
        self.app_kinds.of_services(&mut services);
        self.check(&mut services);
        if let Some(rng) = &mut self.replicas {
            scales &= replicas::draw(rng, &mut services[0].1);
        }
        let cost = services.iter().map(|(_, service)| cost(service)).sum();
        if self.spent() + cost > self.budget {
            return;
        }
        let home = self.home(world);
        let name = self.name("app");
        self.create(world, name.clone(), services, home, cost);
        self.apps.entry(name).and_modify(|app| app.scales = scales);
    }

    /// May add a volume to the first service, which pins it to a machine. Returns whether it did.
    fn keep(&mut self, services: &mut [(&str, ServiceSpec)]) -> bool {
        let Some(rng) = &mut self.volumes else { return false };
        let Some((_, web)) = services.first_mut() else { return false };
        if !rng.chance(0.5) || web.placement != Placement::default() || web.ports.iter().any(|p| p.host.is_some()) {
            return false;
        }
        web.replicas = web.replicas.min(2);
        let name = Some(Named::Own("data".into()));
        let volume = VolumeMount { path: "/srv".into(), name, read_only: false, no_copy: false };
        web.container.mounts.volumes.push(volume);
        true
    }

    /// May add health checks that pass after a delay, flap, or never pass. Half of the flapping services replace their
    /// unhealthy tasks.
    fn check(&mut self, services: &mut [(&str, ServiceSpec)]) {
        let Some(rng) = &mut self.checks else { return };
        if services.iter().any(|(_, service)| !service.depends_on.is_empty()) {
            // A rollout that is abandoned halfway would block the dependent services forever.
            return;
        }
        for (_, service) in services.iter_mut().filter(|(_, service)| service.singleton == Singleton::No) {
            let how = match rng.below(10) {
                0..5 => "ready",
                5..7 => "wavers",
                7 => "unfit",
                _ => continue,
            };
            // A sequential rollout of all replicas must fit within the settling timeout.
            let longest_ms = 60_000 / u64::from(service.replicas.max(4));
            let first_ms = rng.between(100, longest_ms);
            if how == "wavers" && first_ms.is_multiple_of(2) {
                service.on_unhealthy = OnUnhealthy::Replace;
            }
            let words = [how.to_string(), first_ms.to_string()].to_vec();
            let test = Some(HealthTest::Command(words));
            service.container.health = Some(HealthCheck { test, ..HealthCheck::default() });
            // The rollout of a service that is never healthy makes no progress, so it gets a short deadline.
            service.rollout.progress_deadline_ms = Some(UNFIT_MS);
        }
    }

    /// Releases or restores the volumes of machines that are still down after the faults have ended.
    pub fn release_volumes(&mut self, world: &mut World) {
        let now_ms = world.now_ms();
        if self.volumes.is_none() || now_ms < self.released_ms + RELEASE_MS {
            return;
        }
        self.released_ms = now_ms;
        let Some(machine) = self.someone(world) else { return };
        let looked = world.machines[machine].now(world.now_us);
        let Some(brain) = &world.machines[machine].brain else { return };
        let down = brain.view(looked).volumes().into_iter().filter(|volume| volume.state == "down");
        let plan = |name: &str| world.machine_of(&brain.view(looked).plan_restore(name, None).ok()?.peer);
        for (target, name) in down.map(|volume| (plan(&volume.name), volume.name)).collect::<Vec<_>>() {
            match target.filter(|_| self.rng.chance(0.5)) {
                Some(target) => {
                    let (scope, id) = (Scope::administrator("somebody"), VolumeId(self.rng.bytes()));
                    self.tickets += 1;
                    world.submit(target, self.tickets, ClientRequest::VolumeRestored { scope, name, id });
                }
                None => self.demand(world, machine, |_| Request::VolumeRelease { name }),
            }
        }
    }

    fn deploy_batch(&mut self, world: &mut World) {
        let replicas = self.rng.between(1, 20) as u32;
        let ms = self.rng.between(10, 20_000).to_string();
        let mut batch = match self.rng.below(4) {
            0 => service(replicas, &["true"]),
            1 => service(replicas, &["fail", "3"]),
            2 => service(replicas.min(5), &["until", "3", "true"]),
            _ => service(replicas, &["sleep", &ms]),
        };
        batch.restart = if batch.command[0] == "until" { Restart::OnFailure } else { Restart::No };
        self.placement_options.of_batch(&mut batch);
        self.app_kinds.of_batch(&mut batch);
        let home = self.home(world);
        let name = self.name("batch");
        if batch.gang {
            world.promises.gangs.expect(&name, "work", batch.replicas);
        }
        self.create(world, name, vec![("work", batch)], home, 0);
    }

    /// Deploys a dependency graph: one task, then several in parallel, then one.
    fn deploy_graph(&mut self, world: &mut World) {
        let ms = self.rng.between(10, 3_000).to_string();
        let middle = self.rng.between(1, 8) as u32;
        let done = |name: &str| Dependencies::from([(name.to_string(), Condition::ServiceCompletedSuccessfully)]);
        let step = |replicas, depends_on| ServiceSpec {
            restart: Restart::OnFailure,
            depends_on,
            batch: Batch { parallelism: 3, ..Batch::default() },
            ..service(replicas, &["sleep", &ms])
        };
        let mut services = vec![
            ("extract", step(1, Dependencies::new())),
            ("transform", step(middle, done("extract"))),
            ("load", step(1, done("transform"))),
        ];
        self.app_kinds.of_graph(&mut services);
        let home = self.home(world);
        let name = self.name("graph");
        let named = services.iter().map(|(name, service)| (name.to_string(), service.clone())).collect();
        world.promises.graph.expect(&name, &AppSpec { services: named, single_run: false });
        self.create(world, name, services, home, 0);
    }

    fn single_run(&mut self, world: &mut World) {
        let ms = self.rng.between(1, 5_000).to_string();
        let mut run = service(1, &["sleep", &ms]);
        run.restart = Restart::No;
        if self.rng.chance(0.7) {
            run.on_lost = OnLost::Retry(self.rng.below(2) as u32);
        }
        self.placement_options.protect(&mut run);
        self.keep_replicated(&mut run);
        let Some(machine) = self.someone(world) else { return };
        let name = self.name("run");
        let spec = AppSpec { services: BTreeMap::from([("run".to_string(), run)]), single_run: true };
        self.apps.insert(
            name.clone(),
            App { home: Some(machine), spec: spec.clone(), removed: false, scales: true, cost: 0, kind: Kind::Usual },
        );
        if world.forget_after_ms < FORGET_AFTER_MS {
            self.oracle.may_end(&name);
        }
        self.submit(world, &name, AppEdit::Deploy(spec), Some(machine));
    }

    /// Declares a port, which keeps a task from being confined. The oracle looks for its runs in the ledger, and a probe's
    /// deadline has no time for the pause of a confined job.
    fn keep_replicated(&self, service: &mut ServiceSpec) {
        if self.is_confining {
            service.ports = vec![PortSpec { container: 81, host: None, protocol: "tcp".into(), ..PortSpec::default() }];
        }
    }

    fn create(
        &mut self,
        world: &mut World,
        name: String,
        services: Vec<(&str, ServiceSpec)>,
        home: Option<usize>,
        cost: u64,
    ) {
        let services = services.into_iter().map(|(name, service)| (name.to_string(), service)).collect();
        let spec = AppSpec { services, single_run: false };
        let kind = Kind::Usual;
        self.apps.insert(name.clone(), App { home, spec: spec.clone(), removed: false, scales: true, cost, kind });
        self.submit(world, &name, AppEdit::Deploy(spec), None);
    }

    fn scale(&mut self, world: &mut World, name: &str) {
        let Some(app) = self.apps.get(name).filter(|app| !app.removed && app.scales && app.cost > 0) else { return };
        let replicas = self.rng.below(21) as u32;
        let mut spec = app.spec.clone();
        let Some(web) = spec.services.get_mut("web") else { return };
        if web.ports.iter().any(|port| port.host.is_some()) {
            return;
        }
        web.replicas = replicas;
        let cost = spec.services.values().map(cost).sum::<u64>().max(app.cost);
        if self.spent() + cost - app.cost > self.budget {
            return;
        }
        let app = self.apps.get_mut(name).expect("the app was found above");
        app.spec = spec;
        app.cost = cost;
        self.submit(world, name, AppEdit::Scale { service: "web".into(), replicas }, None);
    }

    /// Redeploys an app with a change that restarts its tasks.
    fn revise(&mut self, world: &mut World, name: &str) {
        let number = self.rng.number().to_string();
        let is_revised =
            |app: &&mut App| !app.removed && app.cost > 0 && matches!(app.kind, Kind::Usual | Kind::Everywhere);
        let Some(app) = self.apps.get_mut(name).filter(is_revised) else { return };
        for service in app.spec.services.values_mut() {
            service.environment.insert("REVISION".into(), number.clone());
        }
        let deed = AppEdit::Deploy(app.spec.clone());
        self.submit(world, name, deed, None);
    }

    fn remove(&mut self, world: &mut World, name: &str) {
        let Some(app) = self.apps.get_mut(name).filter(|app| !app.removed && !app.spec.single_run) else { return };
        app.removed = true;
        self.submit(world, name, AppEdit::Remove, None);
    }

    fn make_again(&mut self, world: &mut World, name: &str) {
        if self.apps.get(name).is_none_or(|app| !app.removed) {
            return;
        }
        self.made_well(name);
        let Some(app) = self.apps.get_mut(name) else { return };
        app.removed = false;
        let deed = AppEdit::Deploy(app.spec.clone());
        self.submit(world, name, deed, None);
    }

    /// Retries a request that got no response. Sending the same change twice must be harmless.
    fn repeat(&mut self, world: &mut World, name: &str) {
        let Some((ticket, operation)) = self.oracle.last(name) else { return };
        if operation.fate != OperationOutcome::Unknown {
            return;
        }
        let request = operation.deed.request(operation.change, name);
        let machine = self.apps.get(name).and_then(|app| app.home).or_else(|| self.someone(world));
        if let Some(machine) = machine {
            world.ask(machine, ticket, request);
        }
    }

    fn drain(&mut self, world: &mut World) {
        if !self.drains {
            return;
        }
        let draining = self.drained.iter().find(|(_, on)| **on).map(|(machine, _)| *machine);
        if let Some(machine) = draining {
            self.order(world, machine, false);
        } else if let Some(machine) = self.someone(world) {
            self.order(world, machine, true);
        }
    }

    fn order(&mut self, world: &mut World, machine: usize, on: bool) {
        self.drained.insert(machine, on);
        self.tickets += 1;
        world.ask(machine, self.tickets, Request::Drain { on });
    }

    fn submit(&mut self, world: &mut World, name: &str, deed: AppEdit, at: Option<usize>) {
        let home = self.apps.get(name).and_then(|app| app.home);
        let Some(machine) = at.or(home).or_else(|| self.someone(world)) else { return };
        let change = ChangeId(self.rng.bytes());
        let request = deed.request(change, name);
        let (app, asked_ms, fate) = (name.to_string(), world.now_ms(), OperationOutcome::Unknown);
        if !world.machines[machine].answers() {
            // The daemon is not responding, so the request is never sent.
            return;
        }
        let ordered = home.is_some() && !self.is_new_to(world, machine, name);
        let ticket = self.oracle.asked(Operation { app, change, deed, machine, asked_ms, fate }, ordered);
        world.ask(machine, ticket, request);
    }

    /// Whether a machine lost its disk after an app's last edit and has not received that edit again.
    fn is_new_to(&self, world: &World, machine: usize, name: &str) -> bool {
        let Some((_, last)) = self.oracle.last(name) else { return false };
        let disk_was_lost = world.machines[machine].disk_lost_ms.is_some_and(|lost| lost >= last.asked_ms);
        let reads = || acknowledged::read(world, machine).and_then(|mut read| read.remove(name));
        disk_was_lost && !self.oracle.possible(name, |operation| operation.is_lost(world)).allows(reads().as_ref())
    }

    fn home(&mut self, world: &World) -> Option<usize> {
        if self.rng.chance(0.6) { self.someone(world) } else { None }
    }

    fn someone(&mut self, world: &World) -> Option<usize> {
        let up: Vec<usize> = (0..world.machines.len()).filter(|at| world.machines[*at].serves()).collect();
        self.rng.pick(&up).copied()
    }

    fn spent(&self) -> u64 {
        self.apps.values().map(|app| app.cost).sum()
    }
}

/// The total millicores that a service requests.
fn cost(service: &ServiceSpec) -> u64 {
    service.need().get(CPU_MILLIS) * u64::from(service.replicas)
}

fn service(replicas: u32, command: &[&str]) -> ServiceSpec {
    ServiceSpec {
        image: "host".into(),
        command: command.iter().map(ToString::to_string).collect(),
        replicas,
        reservations: Resources::of(100, 64 << 20),
        stop_grace_ms: Some(2_000),
        ..ServiceSpec::default()
    }
}
