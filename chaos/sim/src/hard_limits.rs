//! The hard-limit phase: tenants request more than their hard limits while machines crash and the network splits.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster, which costs far
//! less. After the faults, each tenant must reach its whole limit on a single machine.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::namespace::{Namespace, Policy};
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use rialto_protocol::model::{Mode, Resources, Restart, ServiceSpec};
use rialto_protocol::rights::{Operation, RightsRequest};

use crate::injected_bug::InjectedBug;
use crate::invariants::{HARD_LIMIT, Violation, settles};
use crate::phase::{Phase, app_of, run_alone};
use crate::rng::SimRng;
use crate::world::World;

/// The number of operations and faults in the phase.
const STEPS: usize = 36;
/// The size of the smallest task, in millicores and bytes. Limits and tasks are multiples of it.
const UNIT: (u64, u64) = (50, 8 << 20);
/// The largest limit, in units.
const LIMIT_MAX: u64 = 16;
/// The apps of each tenant.
const APPS: [&str; 3] = ["hard-a", "hard-b", "hard-c"];
/// The time in which a tenant must reach its limit after the faults, in ms. It covers the mass-failure guard.
const REACHED_MS_MAX: u64 = 150_000;

struct Limits {
    tenants: Vec<Namespace>,
}

/// Runs the phase on a new cluster of 3 to 5 machines whose clocks are wrong and drift. Returns the violations.
pub fn run(seed: u64, plant: Option<InjectedBug>, trace: bool) -> Vec<Violation> {
    let mut rng = SimRng::new(seed, "hard limit clocks");
    let prepare = |world: &mut World| {
        world.identify_hardware();
        for machine in &mut world.machines {
            machine.drift_ppm = rng.between(0, 100_000) as i64 - 50_000;
            machine.wall_offset_ms = rng.below(20_000) as i64;
        }
    };
    run_alone(seed, plant, trace, prepare, World::exercise_hard_limits)
}

impl World {
    /// Runs the phase on a settled cluster, and adds any violation to [`World::promises`]. Returns `false` if the
    /// cluster cannot have hard limits, because it lacks a quorum or has older peers.
    pub(crate) fn exercise_hard_limits(&mut self, seed: u64) -> bool {
        let mut phase = Phase::new(self, SimRng::new(seed, "hard limits"), Limits { tenants: Vec::new() });
        if !(0..phase.rng.between(1, 2)).all(|number| phase.create_tenant(number)) {
            return false;
        }
        phase.repeat(STEPS, 800, Phase::<Limits>::step);
        phase.heal();
        phase.reach_limits();
        true
    }
}

fn service(replicas: u64, units: u64) -> ServiceSpec {
    ServiceSpec {
        image: "host".into(),
        command: vec!["forever".into()],
        replicas: replicas as u32,
        reservations: Resources::of(units * UNIT.0, units * UNIT.1),
        stop_grace_ms: Some(2_000),
        ..ServiceSpec::default()
    }
}

impl Phase<'_, Limits> {
    fn create_tenant(&mut self, number: u64) -> bool {
        let mut tenant = Namespace::new(format!("hard{number}"));
        (tenant.policy, tenant.quota.hard) = (Policy::unrestricted(), true);
        let (name, unit) = if self.rng.chance(0.7) { (CPU_MILLIS, UNIT.0) } else { (MEMORY_BYTES, UNIT.1) };
        tenant.quota.limit.set(name, unit * self.rng.between(2, LIMIT_MAX));
        let Some(&at) = self.machines.first() else { return false };
        let is_created = self.set_in_lock_group(at, &tenant)
            && matches!(self.world.call(at, Request::SetNamespace(tenant.clone())), Some(Ok(_)));
        if is_created {
            self.world.promises.hard_limits.enforce(&tenant.name, tenant.quota.limit.clone());
            self.state.tenants.push(tenant);
        }
        is_created
    }

    /// Sets a limit in the lock group, as the API does before it writes the namespace's record.
    fn set_in_lock_group(&mut self, at: usize, tenant: &Namespace) -> bool {
        let Some(view) = settles::look(self.world, at).filter(|_| self.world.machines[at].answers()) else {
            return false;
        };
        let requests = view.hard_limit_requests(&tenant.name, &tenant.quota.limit);
        requests.iter().all(|request| self.world.request_rights(at, request).is_some())
    }

    fn step(&mut self) {
        let (at, tenant) = (self.any_machine(), self.rng.below(self.state.tenants.len() as u64) as usize);
        let (app, power) = (APPS[self.rng.below(APPS.len() as u64) as usize], self.rng.chance(0.5));
        match self.rng.below(32) {
            0..12 => {
                let service = self.draw_service();
                self.deploy(at, tenant, app, service);
            }
            12..14 => self.remove(at, tenant, app),
            14..16 => self.change_limit(at, tenant),
            16..20 => self.split(),
            20..22 => self.world.network.mend_all(),
            22..25 => self.world.crash(at, power),
            25..28 => self.start_all(),
            28 => self.pause(at),
            29 => self.declare_switched_off(at),
            // A repair needs a peer with an intact ledger.
            30 if self.machines.len() > 2 && self.world.corrupted.is_empty() => self.world.corrupt(at, power),
            _ => self.degrade_network(),
        }
    }

    /// Draws a service. Some preempt others, end by themselves, or run on every machine.
    fn draw_service(&mut self) -> ServiceSpec {
        let units = if self.rng.chance(0.3) { self.rng.between(2, 6) } else { 1 };
        let service = service(self.rng.between(1, LIMIT_MAX / units), units);
        match self.rng.below(8) {
            0 => ServiceSpec { mode: Mode::Global, replicas: 1, ..service },
            1 => ServiceSpec { priority: 20, ..service },
            2 => ServiceSpec { command: vec!["sleep".into(), "1500".into()], restart: Restart::No, ..service },
            _ => service,
        }
    }

    fn request(&mut self, at: usize, tenant: usize, request: impl FnOnce(ChangeId, String) -> Request) {
        let scope = Scope::new(self.state.tenants[tenant].name.clone(), "tenant", Role::Deployer);
        let request = Box::new(request(ChangeId(self.rng.bytes()), scope.user.clone()));
        self.send(at, Request::Scoped { scope, request });
    }

    fn deploy(&mut self, at: usize, tenant: usize, app: &str, service: ServiceSpec) {
        let spec = app_of(service);
        self.request(at, tenant, |change, author| Request::Deploy { change, author, app: app.into(), spec });
    }

    fn remove(&mut self, at: usize, tenant: usize, app: &str) {
        self.request(at, tenant, |change, author| Request::Remove { change, author, app: app.into() });
    }

    fn change_limit(&mut self, at: usize, tenant: usize) {
        let mut changed = self.state.tenants[tenant].clone();
        for (name, limit) in &mut changed.quota.limit.0 {
            *limit = self.rng.between(2, LIMIT_MAX) * if name == CPU_MILLIS { UNIT.0 } else { UNIT.1 };
        }
        if self.set_in_lock_group(at, &changed) {
            self.send(at, Request::SetNamespace(changed.clone()));
            self.state.tenants[tenant] = changed;
        }
    }

    /// Powers a machine off, and declares that at another machine.
    fn declare_switched_off(&mut self, machine: usize) {
        self.world.crash(machine, true);
        let (at, id) = (self.any_machine(), self.world.machines[machine].id);
        for tenant in &self.state.tenants {
            self.world.request_rights(at, &RightsRequest::new(&tenant.name, Operation::Forfeit(vec![id])));
        }
    }

    fn heal(&mut self) {
        self.end_faults();
        self.allow(5_000);
    }

    /// Replaces each tenant's apps with one that only a single machine may run, and waits until it fills the limit.
    fn reach_limits(&mut self) {
        let room = |at: &usize| {
            let containers = self.world.machines[*at].executor.live.values();
            let others = containers.filter(|container| !APPS.contains(&container.spec.task.app.name.as_str()));
            let used: u64 = others.map(|container| container.spec.reserved_cpu_millis).sum();
            self.world.machines[*at].capacity.get(CPU_MILLIS).saturating_sub(used)
        };
        let needed = self.state.tenants.len() as u64 * LIMIT_MAX * UNIT.0;
        // The main workload may have left a machine drained.
        let is_draining = |at: &usize| {
            let (id, rows) =
                (self.world.machines[*at].id.hex(), settles::look(self.world, *at).map(|view| view.machines()));
            rows.into_iter().flatten().any(|row| row.id == id && row.state == "draining")
        };
        let with_room: Vec<usize> =
            self.machines.iter().copied().filter(|at| room(at) >= needed && !is_draining(at)).collect();
        let Some(&target) = self.rng.pick(&with_room) else { return };
        let only_there =
            Constraint { label: None, equal: true, values: vec![self.world.machines[target].name.clone()] };
        let filler = ServiceSpec { constraints: vec![only_there], ..service(LIMIT_MAX + 1, 1) };
        let until_ms = self.world.now_ms() + REACHED_MS_MAX;
        while self.world.promises.is_kept() {
            // The requests are repeated, because a peer may not know the earlier changes yet.
            let at = self.any_machine();
            for tenant in 0..self.state.tenants.len() {
                let wanted = self.state.tenants[tenant].clone();
                let known =
                    settles::look(self.world, at).and_then(|view| Some(view.namespace(&wanted.name)?.quota.clone()));
                if known.as_ref() != Some(&wanted.quota) {
                    self.send(at, Request::SetNamespace(wanted));
                }
                APPS.into_iter().for_each(|app| self.remove(at, tenant, app));
                self.deploy(at, tenant, "hard-filler", filler.clone());
            }
            self.allow(2_000);
            let on_target = &self.world.machines[target..=target];
            let unreached = self.state.tenants.iter().find_map(|Namespace { name, quota, .. }| {
                let used = self.world.promises.hard_limits.used_by(name, on_target);
                let is_short = quota.limit.0.iter().any(|(dimension, limit)| used.get(dimension) < *limit);
                is_short.then(|| format!("{name} uses {used:?} of {:?} on m{target}", quota.limit))
            });
            let Some(text) = unreached else { return };
            if self.world.now_ms() > until_ms {
                let text = format!("{REACHED_MS_MAX} ms after the faults, {text}; {:?}", self.world.locks.rights);
                self.world.promises.broken(HARD_LIMIT, self.world.now_ms(), text);
            }
        }
    }
}
