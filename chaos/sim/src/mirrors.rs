//! The phase of block volumes: replicas with two volumes each fail over, switch over, move and change their number of
//! copies, while machines crash, disks fill and the network splits.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster. After the faults
//! every task must run, and every volume must have its declared copies in sync and no others.

use std::collections::BTreeSet;

use rialto_foresee::engine::Leases;
use rialto_protocol::base::ids::{ChangeId, MoveId, VolumeId};
use rialto_protocol::base::injected_bug::CopyBug;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::copies::Fault;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::{Resources, ServiceOptions, ServiceSpec, VolumeOptions};

use crate::executor::Phase as ContainerPhase;
use crate::injected_bug::InjectedBug;
use crate::invariants::{SETTLES, Violation, settles};
use crate::phase::{IGNORED, Phase, run_alone};
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::world::World;

const APP: &str = "mirrored";
const VOLUMES: [&str; 2] = ["data", "log"];
const REPLICAS: u32 = 2;
/// It is too low to preempt the main workload.
const PRIORITY: i32 = -90;
const SIZE_BYTES: u64 = 1 << 30;
/// The number of operations and faults in the phase.
const STEPS: usize = 30;
/// The time for the first placement, and for everything to end after the faults, in ms. The second covers the pauses
/// after a failed switchover and after an unanswered request for a copy.
const PLACED_MS_MAX: u64 = 20_000;
const SETTLED_MS_MAX: u64 = 480_000;

struct Mirrors {
    copies: u8,
    size: u64,
    /// The copies whose disk is full.
    full: Vec<(usize, VolumeId)>,
}

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, plant: Option<InjectedBug>, trace: bool) -> Vec<Violation> {
    run_alone(seed, plant, trace, |_| (), World::exercise_mirrors)
}

/// Like [`run`], with a bug in the decisions about block volumes.
pub fn run_with(seed: u64, bug: CopyBug) -> Vec<Violation> {
    run_alone(seed, None, false, |world| world.copy_bug = Some(bug), World::exercise_mirrors)
}

/// Gives a service a volume with `copies` at the path `/NAME`.
pub fn mount(service: &mut ServiceSpec, name: &str, copies: u8) {
    let path = format!("/{}", name.split('-').next().unwrap_or(name));
    let mut options: ServiceOptions = service.options().clone();
    let mut volume = VolumeOptions::default();
    volume.copies = copies;
    options.set_volume(&path, volume);
    service.set_options(options);
    let name = Some(Named::Own(name.into()));
    service.container.mounts.volumes.push(VolumeMount { path, name, read_only: false, no_copy: false });
}

impl World {
    /// Runs the phase on a settled cluster, and adds any violation to [`World::promises`]. Returns `false` if the
    /// cluster has no quorum, fewer than three machines or no room for the service.
    pub(crate) fn exercise_mirrors(&mut self, seed: u64) -> bool {
        let machines: Vec<usize> = settles::honest(self).collect();
        if machines.len() < 3 || self.leader_for(machines[0]).is_none() {
            return false;
        }
        self.volume_data.app = Some(APP.into());
        let mut phase =
            Phase::new(self, SimRng::new(seed, "mirrors"), Mirrors { copies: 2, size: SIZE_BYTES, full: Vec::new() });
        for machine in machines {
            // The main workload cannot use these few millicores.
            let mut more = Resources::of(7, 0);
            more.set(DISK_BYTES, 1_000 * SIZE_BYTES);
            phase.world.machines[machine].capacity.add(&more);
            let description = phase.world.machines[machine].description();
            phase.send(machine, Request::Describe(description));
            phase.send(machine, Request::Drain { on: false });
        }
        phase.allow(1_000);
        phase.deploy();
        if !phase.wait(PLACED_MS_MAX, |phase| phase.flaw().is_none()) {
            return false;
        }
        phase.world.volume_data.failing = 0.05;
        phase.repeat(STEPS, 2_500, Phase::<Mirrors>::step);
        phase.world.volume_data.failing = 0.0;
        phase.end_faults();
        phase.relieve();
        // A machine that has just started may not know the latest deploy. A new size ends the pause after a failed
        // conversion.
        phase.allow(15_000);
        phase.relieve();
        phase.state.size += SIZE_BYTES;
        phase.deploy();
        phase.allow(5_000);
        if !phase.wait(SETTLED_MS_MAX, |phase| phase.flaw().is_none()) && phase.world.promises.is_kept() {
            let text = phase.flaw().unwrap_or_default();
            phase.world.promises.broken(SETTLES, phase.world.now_ms(), text);
        }
        true
    }
}

impl Phase<'_, Mirrors> {
    fn step(&mut self) {
        let (machine, volume) = (self.any_machine(), self.any_volume());
        let holder = volume.as_ref().map_or(machine, |(.., holder)| *holder);
        match (self.rng.below(32), volume) {
            (0..4, _) => self.crash(holder, true),
            (4, _) => self.crash(machine, true),
            (5, _) => self.crash(machine, false),
            (6..8, _) => self.split(),
            (8, _) => {
                // The former primary returns with a ledger that still names it.
                self.crash(holder, true);
                self.allow(8_000);
                for other in self.machines.clone().into_iter().filter(|other| *other != holder) {
                    self.world.network.cut(holder, other);
                    self.world.network.cut(other, holder);
                }
                self.world.start(holder);
                self.allow(15_000);
            }
            (9..13, _) => self.world.network.mend_all(),
            (13..19, _) => self.start_all(),
            (19, _) => self.pause(machine),
            (20, _) => self.degrade_network(),
            (21, _) => self.send(holder, Request::Drain { on: true }),
            (22, Some((_, id, _))) => {
                self.world.alter_copy(machine, id, |report| report.fault = Some(Fault::DiskFull));
                self.state.full.push((machine, id));
            }
            (23..25, Some((_, volume, _))) => {
                let (id, to) =
                    (MoveId(self.rng.bytes()), (machine != holder).then_some(self.world.machines[machine].id));
                self.send(holder, Request::VolumeMove { id, volume, to });
            }
            (25..27, Some((name, ..))) => {
                let request =
                    ClientRequest::PromoteCopy { scope: Scope::administrator("trial"), name, accept_data_loss: false };
                self.world.submit(machine, IGNORED, request);
            }
            (27..30, _) => {
                self.state.copies = self.rng.below(4) as u8;
                self.deploy();
            }
            _ => self.relieve(),
        }
    }

    /// Ends all drains, and makes room on all disks.
    fn relieve(&mut self) {
        self.machines.clone().into_iter().for_each(|machine| self.send(machine, Request::Drain { on: false }));
        for (machine, id) in std::mem::take(&mut self.state.full) {
            self.world.alter_copy(machine, id, |report| report.fault = None);
        }
    }

    fn deploy(&mut self) {
        let (at, change) = (self.any_machine(), ChangeId(self.rng.bytes()));
        let mut service = ServiceSpec { priority: PRIORITY, ..service(REPLICAS, 1) };
        for name in VOLUMES {
            mount(&mut service, &format!("{name}-{{{{.Task.Slot}}}}"), self.state.copies);
            service.container.mounts.sizes.insert(format!("/{name}"), self.state.size);
        }
        self.send_deploy(at, change, APP, service);
    }

    /// The name, the ID and the machine of each current volume, in the view of one machine.
    fn volumes(&self, at: usize) -> Vec<(String, VolumeId, usize)> {
        let names = VOLUMES.iter().flat_map(|name| (1..=REPLICAS).map(move |slot| format!("{APP}/{name}-{slot}")));
        let find = |name: String| {
            let found = settles::look(self.world, at)?.volume(&name, None).ok()?;
            Some((name, found.volume.id, self.world.machine_of(&found.owner)?))
        };
        names.filter_map(find).collect()
    }

    fn any_volume(&mut self) -> Option<(String, VolumeId, usize)> {
        let at = self.any_machine();
        let volumes = self.volumes(at);
        self.rng.pick(&volumes).cloned()
    }

    /// Describes a task that does not run as declared, or a volume that is not stored as declared.
    fn flaw(&self) -> Option<String> {
        let live = self.machines.iter().flat_map(|machine| self.world.machines[*machine].executor.live.values());
        let own: Vec<_> = live.filter(|one| one.spec.task.app.name == APP).collect();
        let current = own.iter().filter(|one| {
            one.phase == ContainerPhase::Running
                && one.spec.container.mounts.sizes.values().all(|size| *size == self.state.size)
        });
        let slots: BTreeSet<&String> = current.map(|one| &one.spec.task.slot).collect();
        if (own.len(), slots.len()) != (REPLICAS as usize, REPLICAS as usize) {
            return Some(format!("{APP} has {} tasks, and runs the current revision in {slots:?}", own.len()));
        }
        self.volumes(self.machines[0]).into_iter().find_map(|(name, id, _)| {
            let (stored, register) = (self.world.copies_of(id), self.world.register_of(id));
            let (wanted, in_sync) = (usize::from(self.state.copies), register.map_or(0, |one| one.in_sync.len()));
            ((stored.len(), in_sync) != (wanted, wanted))
                .then(|| format!("{name} should have {wanted} copies, but is on {stored:?} with {register:?}"))
        })
    }
}
