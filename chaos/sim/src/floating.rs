//! The phase of a floating address: machines crash, pause, drain and fall ill, and the network splits.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster. The phase plays
//! the daemons and their kernels around the real [`Keeper`]. After the faults exactly one machine must have the address,
//! that machine must be healthy and get the traffic, and the address must stay there.

use std::net::Ipv4Addr;

use rialto_protocol::base::injected_bug::FloatingBug;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::floating::FloatingChange;
use rialto_protocol::steward::floating::{Action, Host, Keeper, LIFETIME_MS, PROBE_MS};

use crate::invariants::{ONE_HOLDER, Violation, settles};
use crate::phase::{IGNORED, Phase};
use crate::rng::SimRng;
use crate::world::World;

/// The phase's floating address.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 250);
/// The number of faults in the phase.
const STEPS: usize = 8;
/// The interval at which the daemons are stepped, in ms.
const TICK_MS: u64 = 50;
/// The time for the cluster to agree after the faults, and for which the address must then stay, in ms.
const SETTLED_MS_MAX: u64 = 120_000;
const STEADY_MS: u64 = 10_000;

/// One machine's daemon and kernel.
#[derive(Debug, Default)]
struct Station {
    keeper: Keeper,
    /// The daemon run and the boot to which the state belongs.
    process: u64,
    boot: u64,
    /// When the kernel removes the address.
    expires_ms: u64,
    /// The action in progress, and when it ends.
    busy: Option<(Action, u64)>,
    is_ailing: bool,
}

/// The machines' network, as far as the floating address is concerned.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Lan {
    stations: Vec<Station>,
    /// Whether the machines move the address with a command instead of ARP.
    pub uses_command: bool,
    /// Whether ARP crosses the cuts between the peers.
    pub arp_passes: bool,
    /// The machine that has last announced the address or run the command.
    pub target: Option<usize>,
    bug: Option<FloatingBug>,
}

impl Lan {
    /// The machines whose kernel has the address.
    pub fn holders(&self, world: &World) -> Vec<usize> {
        let has = |at: &usize| {
            self.stations[*at].expires_ms > world.now_ms() && self.stations[*at].boot == world.machines[*at].boot
        };
        (0..self.stations.len()).filter(has).collect()
    }

    /// Runs the world and the daemons for `ms`.
    pub fn run(&mut self, world: &mut World, ms: u64) {
        self.stations.resize_with(world.machines.len(), Station::default);
        for _ in 0..ms.div_ceil(TICK_MS) {
            world.run_until(world.now_ms() + TICK_MS);
            (0..self.stations.len()).for_each(|at| self.step(world, at));
            world.answers.retain(|answer| answer.ticket != IGNORED);
        }
    }

    fn step(&mut self, world: &mut World, at: usize) {
        let (machine, now_ms, station) = (&world.machines[at], world.now_ms(), &mut self.stations[at]);
        if std::mem::replace(&mut station.boot, machine.boot) != machine.boot {
            station.expires_ms = 0;
        }
        if std::mem::replace(&mut station.process, machine.process) != machine.process {
            (station.keeper, station.busy) = (Keeper::default(), None);
        }
        if !machine.answers() || station.busy.is_some_and(|(_, until_ms)| now_ms < until_ms) {
            return;
        }
        if let Some((action, _)) = station.busy.take() {
            self.finish(world, at, action);
        }
        let Some(survey) = settles::look(world, at).map(|view| view.floating_survey(ADDRESS)) else { return };
        let (station, mut host) = (&mut self.stations[at], Host::default());
        (host.has_address, host.uses_command) = (station.expires_ms > now_ms, self.uses_command);
        host.ailment = station.is_ailing.then(|| "it is ill".into());
        station.keeper.inject(self.bug);
        let action = station.keeper.step(&survey, &host);
        if let Some(report) = station.keeper.news(&survey) {
            world.submit(
                at,
                IGNORED,
                ClientRequest::Floating { address: ADDRESS, change: FloatingChange::Report(report) },
            );
        }
        match action {
            Action::Take | Action::Renew => station.expires_ms = now_ms + LIFETIME_MS,
            Action::Release => station.expires_ms = 0,
            _ => {}
        }
        let takes_ms = match action {
            // A daemon also wakes when the cluster changes.
            Action::Wait(ms) => ms.min(4 * TICK_MS),
            Action::Probe | Action::Renew => PROBE_MS,
            Action::Take if self.uses_command => 500 * (1 + at as u64 % 4),
            _ => 0,
        };
        station.busy = Some((action, now_ms + takes_ms));
    }

    fn finish(&mut self, world: &World, at: usize, action: Action) {
        let is_probing = !self.uses_command && matches!(action, Action::Probe | Action::Renew);
        let answers = |other: &usize| *other != at && (self.arp_passes || world.network.open_both(at, *other));
        let answer = self.holders(world).into_iter().find(answers).filter(|_| is_probing);
        if action == Action::Take || action == Action::Renew && is_probing && answer.is_none() {
            self.target = Some(at);
        }
        self.stations[at].keeper.done(world.machines[at].now(world.now_us).ms, Ok(answer.map(|at| format!("m{at}"))));
    }
}

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, bug: Option<FloatingBug>) -> Vec<Violation> {
    let mut world = World::new(seed, 3 + (seed % 3) as usize);
    world.gather();
    world.exercise_floating(seed, bug);
    world.promises.violations().to_vec()
}

impl World {
    /// Runs the phase on a settled cluster, and adds any violation to [`World::promises`].
    pub(crate) fn exercise_floating(&mut self, seed: u64, bug: Option<FloatingBug>) {
        let mut rng = SimRng::new(seed, "floating");
        let lan = Lan { uses_command: rng.chance(0.4), arp_passes: rng.chance(0.3), bug, ..Lan::default() };
        let mut phase = Phase::new(self, rng, lan);
        let Some(&first) = phase.machines.first() else { return };
        let change = FloatingChange::Add { user: "trial".into() };
        phase.world.submit(first, IGNORED, ClientRequest::Floating { address: ADDRESS, change });
        phase.state.run(phase.world, 5_000);
        for _ in 0..STEPS {
            phase.disturb();
            let ms = phase.rng.between(200, 12_000);
            phase.state.run(phase.world, ms);
        }
        phase.end_faults();
        let result = phase.converge();
        if phase.world.promises.is_kept() {
            phase.world.promises.judge(ONE_HOLDER, phase.world.now_ms(), result);
        }
    }
}

impl Phase<'_, Lan> {
    fn disturb(&mut self) {
        let any = self.any_machine();
        let machine = self.state.target.filter(|_| self.rng.chance(0.7)).unwrap_or(any);
        match self.rng.below(12) {
            0 => self.crash(machine, true),
            1 => self.crash(machine, false),
            2..5 => self.split(),
            5 => self.pause(machine),
            6 => self.send(machine, Request::Drain { on: true }),
            7 => self.state.stations[machine].is_ailing ^= true,
            8 => self.degrade_network(),
            _ => self.end_faults(),
        }
    }

    /// Waits until one machine has held the address rightly for [`STEADY_MS`].
    fn converge(&mut self) -> Result<(), String> {
        let (began_ms, mut steady) = (self.world.now_ms(), (Err(String::new()), 0));
        while self.world.promises.is_kept() && self.world.now_ms() < began_ms + SETTLED_MS_MAX {
            self.state.run(self.world, 500);
            let holder = self.sole_holder();
            if holder != steady.0 {
                steady = (holder, self.world.now_ms());
            } else if holder.is_ok() && self.world.now_ms() >= steady.1 + STEADY_MS {
                return Ok(());
            }
        }
        Err(steady.0.err().unwrap_or_else(|| "the address keeps moving".into()))
    }

    fn sole_holder(&self) -> Result<usize, String> {
        let holders = self.state.holders(self.world);
        let [holder] = holders[..] else { return Err(format!("the machines {holders:?} have the address")) };
        if self.state.target != Some(holder) {
            return Err(format!("m{holder} has the address, but {:?} gets its traffic", self.state.target));
        }
        let id = |at: usize| self.world.machines[at].id;
        for view in self.machines.iter().filter_map(|at| settles::look(self.world, *at)) {
            if view.floating_holder(ADDRESS) != Some(id(holder)) {
                return Err(format!("m{holder} has the address, but a peer names {:?}", view.floating_holder(ADDRESS)));
            }
        }
        let rows = settles::look(self.world, holder).map(|view| view.machines()).unwrap_or_default();
        let is_healthy = |at: &usize| {
            !self.state.stations[*at].is_ailing
                && rows.iter().any(|row| row.id == id(*at).hex() && row.state == "alive")
        };
        match self.machines.iter().find(|at| is_healthy(at) && !is_healthy(&holder)) {
            Some(healthy) => Err(format!("m{holder} drains or is ill, but keeps the address from m{healthy}")),
            None => Ok(holder),
        }
    }
}
