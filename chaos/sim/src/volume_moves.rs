//! The phase of volume moves: replicas with two volumes each move between machines and roll out, while machines crash,
//! the network splits and passes fail.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster. After the faults
//! every move must end, each volume must have exactly one directory, and a last move must succeed.

use std::collections::BTreeSet;

use rialto_foresee::engine::Leases;
use rialto_protocol::api::{MoveState, VolumeMoveRow};
use rialto_protocol::base::ids::{ChangeId, MoveId, VolumeId};
use rialto_protocol::event::Request;
use rialto_protocol::model::ServiceSpec;
use rialto_protocol::model::health::{HealthCheck, HealthTest};
use rialto_protocol::model::volume::{Named, VolumeMount};

use crate::executor::{Container, Phase as ContainerPhase};
use crate::injected_bug::InjectedBug;
use crate::invariants::{MOVED_DATA, SETTLES, Violation, settles};
use crate::phase::{Phase, run_alone};
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::world::World;

const APP: &str = "moving";
const VOLUMES: [&str; 2] = ["data", "log"];
const REPLICAS: u32 = 3;
/// It is too low to preempt the main workload.
const PRIORITY: i32 = -90;
/// The number of operations and faults in the phase.
const STEPS: usize = 30;
/// The time for the first placement, and for everything to end after the faults, in ms.
const PLACED_MS_MAX: u64 = 20_000;
const SETTLED_MS_MAX: u64 = 240_000;

struct Moves {
    service: ServiceSpec,
    /// The source and the ID of the latest move.
    latest: (usize, MoveId),
}

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, plant: Option<InjectedBug>, trace: bool) -> Vec<Violation> {
    run_alone(seed, plant, trace, |_| (), World::exercise_moves)
}

impl World {
    /// Runs the phase on a settled cluster, and adds any violation to [`World::promises`]. Returns `false` if the
    /// cluster has no quorum, no second machine or no room for the service.
    pub(crate) fn exercise_moves(&mut self, seed: u64) -> bool {
        let (machines, mut rng): (Vec<usize>, _) = (settles::honest(self).collect(), SimRng::new(seed, "moves"));
        if machines.len() < 2 || self.leader_for(machines[0]).is_none() {
            return false;
        }
        let mut service = ServiceSpec { priority: PRIORITY, ..service(REPLICAS, 20) };
        service.container.mounts.volumes = Vec::from(VOLUMES.map(|name| VolumeMount {
            path: format!("/{name}"),
            name: Some(Named::Own(format!("{name}-{{{{.Task.Slot}}}}"))),
            read_only: false,
            no_copy: false,
        }));
        let test = HealthTest::Command(vec!["fit".into(), rng.below(1_000).to_string()]);
        service.container.health = Some(HealthCheck { test: Some(test), ..HealthCheck::default() });
        if rng.chance(0.6) {
            service.rollout.max_unavailable = Some(1);
            self.promises.disruptions.enforce(APP, REPLICAS, 1);
        }
        self.volume_data.app = Some(APP.into());
        let mut phase = Phase::new(self, rng, Moves { service, latest: (0, MoveId::default()) });
        phase.deploy();
        if !phase.wait(PLACED_MS_MAX, Phase::is_quiet) {
            return false;
        }
        phase.world.volume_data.failing = 0.05;
        phase.repeat(STEPS, 1_000, Phase::<Moves>::step);
        phase.world.volume_data.failing = 0.0;
        phase.end_faults();
        if let Err(text) = phase.finish()
            && phase.world.promises.is_kept()
        {
            let (promise, moves) = (if text.contains("stored") { MOVED_DATA } else { SETTLES }, phase.moves());
            phase.world.promises.broken(promise, phase.world.now_ms(), format!("{text}: {moves:?}"));
        }
        true
    }
}

impl Phase<'_, Moves> {
    fn step(&mut self) {
        match self.rng.below(32) {
            0..12 => {
                let target = self.start_move();
                // Faults at random times rarely hit the short steps of a move.
                if self.rng.chance(0.5) {
                    self.interrupt(target);
                }
            }
            12..14 => self.deploy(),
            14 => self.send(self.state.latest.0, Request::CancelMove(self.state.latest.1)),
            15..17 => self.split(),
            17..22 => self.world.network.mend_all(),
            22 => {
                let machine = self.any_machine();
                self.crash_or_power_off(machine);
            }
            23..30 => self.start_all(),
            30 => {
                let machine = self.any_machine();
                self.pause(machine);
            }
            _ => self.degrade_network(),
        }
    }

    fn crash_or_power_off(&mut self, machine: usize) {
        let power = self.rng.chance(0.5);
        self.crash(machine, power);
    }

    fn deploy(&mut self) {
        let (at, change) = (self.any_machine(), ChangeId(self.rng.bytes()));
        self.state.service.environment.insert("VERSION".into(), change.hex());
        self.send_deploy(at, change, APP, self.state.service.clone());
    }

    /// The app's volumes that each running machine holds in its own view.
    fn held(&self) -> Vec<(usize, VolumeId)> {
        let of = |at: &usize| {
            let own = settles::look(self.world, *at).map(|view| view.own_volumes()).unwrap_or_default();
            own.into_iter().filter(|one| one.name.starts_with(APP)).map(|one| (*at, one.id)).collect::<Vec<_>>()
        };
        self.machines.iter().flat_map(of).collect()
    }

    /// Asks for a move of a random volume. Returns a machine that may be its target.
    fn start_move(&mut self) -> usize {
        let (held, target, id) = (self.held(), self.any_machine(), MoveId(self.rng.bytes()));
        if let Some(&(source, volume)) = held.get(self.rng.below(held.len().max(1) as u64) as usize) {
            let to = (source != target).then_some(self.world.machines[target].id);
            self.send(source, Request::VolumeMove { id, volume, to });
            self.state.latest = (source, id);
        }
        target
    }

    /// The latest move as its source sees it.
    fn latest_state(&self) -> Option<MoveState> {
        Some(settles::look(self.world, self.state.latest.0)?.volume_move(&self.state.latest.1)?.0.state)
    }

    /// Lets the latest move reach a late step, and then crashes or isolates one of its machines.
    fn interrupt(&mut self, target: usize) {
        let step = [MoveState::Stopping, MoveState::Verifying, MoveState::Verifying][self.rng.below(3) as usize];
        let until_ms = self.world.now_ms() + 6_000;
        let is_early = |state| matches!(state, MoveState::Copying | MoveState::Waiting | MoveState::Stopping);
        while self.world.now_ms() < until_ms && self.latest_state().is_some_and(|now| now != step && is_early(now)) {
            self.pass(20);
        }
        let delay_ms = self.rng.exponential(300);
        self.pass(delay_ms);
        let (source, victim) = (self.state.latest.0, if self.rng.chance(0.5) { self.state.latest.0 } else { target });
        if self.rng.chance(0.3) && source != target {
            self.world.network.cut(source, target);
            self.world.network.cut(target, source);
            return self.world.notice_cuts();
        }
        self.crash_or_power_off(victim);
        if self.rng.chance(0.5) {
            self.pass(200);
            self.world.start(victim);
        }
    }

    fn moves(&self) -> Vec<VolumeMoveRow> {
        settles::look(self.world, self.machines[0]).map(|view| view.volume_moves()).unwrap_or_default()
    }

    fn containers(&self) -> impl Iterator<Item = &Container> {
        let live = self.machines.iter().flat_map(|machine| self.world.machines[*machine].executor.live.values());
        live.filter(|one| one.spec.task.app.name == APP)
    }

    /// The slots in which no task serves.
    fn missing_slots(&self) -> Vec<String> {
        let serving = self.containers().filter(|one| one.phase == ContainerPhase::Running && one.health.serves());
        let slots: BTreeSet<_> = serving.map(|one| &one.spec.task.slot).collect();
        (1..=REPLICAS).map(|slot| slot.to_string()).filter(|slot| !slots.contains(slot)).collect()
    }

    /// Whether all slots serve at one revision, and all moves have ended.
    fn is_quiet(&self) -> bool {
        let versions: BTreeSet<_> = self.containers().map(|one| one.spec.environment.get("VERSION")).collect();
        self.missing_slots().is_empty() && versions.len() == 1 && self.have_moves_ended()
    }

    /// Whether tasks are missing, and the main workload has preempted each and still fills the machine of its volumes.
    fn is_crowded_out(&self) -> bool {
        let need = self.state.service.need();
        let is_full =
            |at: &usize| !self.world.promises.capacity.has_room(*at, &self.world.machines[*at].capacity, &need);
        let must_wait = |slot: &String| {
            let holders = self.world.volume_data.machines_with(&format!("{APP}/{}-{slot}", VOLUMES[0]));
            self.is_displaced(APP, slot) && holders.iter().all(is_full)
        };
        let missing = self.missing_slots();
        !missing.is_empty() && missing.iter().all(must_wait)
    }

    fn have_moves_ended(&self) -> bool {
        self.moves().iter().all(|row| matches!(row.state, MoveState::Done | MoveState::Failed))
    }

    /// Whether each volume has one record and one directory.
    fn is_tidy(&self) -> bool {
        let mut names = VOLUMES.iter().flat_map(|name| (1..=REPLICAS).map(move |slot| format!("{APP}/{name}-{slot}")));
        self.held().len() == VOLUMES.len() * REPLICAS as usize
            && names.all(|name| self.world.volume_data.machines_with(&name).len() == 1)
    }

    fn finish(&mut self) -> Result<(), &'static str> {
        // A machine that has just started may not know the latest moves.
        self.allow(15_000);
        for is_last in [false, true] {
            let is_quiet = self.wait(SETTLED_MS_MAX, Self::is_quiet);
            let has_settled = is_quiet || self.have_moves_ended() && self.is_crowded_out();
            if !has_settled {
                return Err("the moves did not end, or their tasks do not run");
            }
            if !self.wait(SETTLED_MS_MAX, Self::is_tidy) {
                return Err("a volume is not stored exactly once");
            }
            // A missing task can use up the disruption budget that a further move needs.
            if is_last || !is_quiet {
                break;
            }
            let (id, (source, volume)) = (MoveId(self.rng.bytes()), self.held()[0]);
            self.state.latest = (source, id);
            let reply = self.world.call(source, Request::VolumeMove { id, volume, to: None });
            // The main workload may have filled the other machines.
            let has_no_room = |phase: &Self| {
                let failed = phase.moves().into_iter().find(|row| row.id == id.hex()).and_then(|row| row.reason);
                failed.is_some_and(|reason| reason.contains("it cannot run"))
            };
            let has_ended = |phase: &Self| phase.latest_state() == Some(MoveState::Done) || has_no_room(phase);
            if !matches!(reply, Some(Ok(_))) || !self.wait(SETTLED_MS_MAX, has_ended) {
                return Err("a move without faults did not succeed");
            }
        }
        Ok(())
    }
}
