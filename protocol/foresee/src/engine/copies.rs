//! A model of the copies of block volumes: their orders, their reports and their registers, without any blocks.
//!
//! A copy runs apart from its daemon, but reaches the lock group and the brain only through it. The simulator
//! `chaos/volumes` checks that the real copies meet this model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rialto_protocol::Input;
use rialto_protocol::base::ids::{ClaimId, PeerId, VolumeId};
use rialto_protocol::model::TaskSpec;
use rialto_protocol::model::copies::{Contact, CopyOrder, CopyReport, Intent, Role};
use rialto_protocol::model::register::Register;

use super::executor::ContainerStep;
use super::{Driver, EngineEvent, Leases, Runtime};

/// The interval between the steps of all copies, in ms.
const STEP_MS: u64 = 100;
/// How long a primary waits for a silent copy before it removes it, in ms.
const SILENT_MS: u64 = 5_000;
/// How long a resync takes, in ms.
const RESYNC_MS: u64 = 1_500;
/// How long a task waits for its volume's mount, and a blocked primary before it kills its tasks, in ms.
const BLOCKED_MS: u64 = 60_000;

/// A machine and a volume.
pub type Key = (usize, VolumeId);

/// One copy. Times are simulated, in ms.
#[derive(Clone, Debug, Default)]
pub struct SimCopy {
    /// The boot of the machine in which its process runs.
    boot: Option<u64>,
    pub order: Option<CopyOrder>,
    /// Since when it has had its intent.
    intent_ms: u64,
    pub report: CopyReport,
    /// The last report that a brain received, with that daemon run.
    pub told: Option<(u64, CopyReport)>,
    /// The daemon run that last learned of an unmount, and when.
    pub unmounted: Option<(u64, u64)>,
    /// Whether it was ordered to create the volume, and has not mounted it yet.
    pub is_creating: bool,
    /// Whether it has flushed writes that a forced promotion has discarded.
    pub is_superseded: bool,
    /// The epoch in which it acts as the primary.
    epoch: Option<u64>,
    /// Since when each in-sync copy has been silent, or each other one has been catching up.
    silent_ms: BTreeMap<PeerId, u64>,
    resync_ms: BTreeMap<PeerId, u64>,
}

/// The copies on all machines, and their registers in the lock group.
#[derive(Debug, Default)]
pub struct BlockVolumes {
    pub registers: BTreeMap<VolumeId, Register>,
    pub copies: BTreeMap<Key, SimCopy>,
    /// Every volume that has ever had a copy.
    known: BTreeSet<VolumeId>,
    /// The tasks that wait for a mount, each with its daemon run and its deadline in ms.
    attaching: BTreeMap<(usize, ClaimId), (u64, u64, Arc<TaskSpec>)>,
    is_stepping: bool,
    /// The machine that votes in a cluster of two. The default is the first.
    pub voter: Option<usize>,
    /// What a trial of a block volume finds on a machine. It succeeds on those without an entry.
    pub support: BTreeMap<usize, Result<(), String>>,
}

impl BlockVolumes {
    pub fn can_mount(&self, machine: usize) -> bool {
        self.support.get(&machine).is_none_or(Result::is_ok)
    }

    pub fn has(&self, id: &VolumeId) -> bool {
        self.known.contains(id)
    }

    /// Loses a machine's copies together with its disk.
    pub fn erase(&mut self, machine: usize) {
        self.copies.retain(|(at, _), _| *at != machine);
    }
}

/// Runs the copies of block volumes, and starts tasks on them.
pub trait Copies: Driver {
    /// The register of a volume in the lock group.
    fn register_of(&self, id: VolumeId) -> Option<&Register> {
        self.blocks().registers.get(&id)
    }

    /// Rebuilds the copies and the registers from the ledger of a daemon that has just started.
    fn restore_copies(&mut self, from: usize) {
        for (id, peer, report) in self.view(from).map(|view| view.copy_reports()).unwrap_or_default() {
            let age = |register: Option<&Register>| register.map(|one| (one.epoch, one.version));
            if age(report.register.as_ref()) > age(self.register_of(id)) {
                self.blocks_mut().registers.extend(report.register.clone().map(|register| (id, register)));
            }
            let Some(machine) = self.machine_of(&peer) else { continue };
            if let Some(reason) = self.view(from).and_then(|view| view.mount_obstacle(&peer).map(String::from)) {
                self.blocks_mut().support.insert(machine, Err(reason));
            }
            let boot = self.machines()[machine].is_up().then_some(self.machines()[machine].boot);
            let epoch = report.register.as_ref().filter(|_| report.is_mounted).map(|register| register.epoch);
            self.blocks_mut().known.insert(id);
            self.blocks_mut().copies.insert((machine, id), SimCopy { boot, report, epoch, ..SimCopy::default() });
            self.report_copy((machine, id));
        }
    }

    /// Has the copies that outlived a machine's last daemon report to its new one.
    fn adopt_copies(&mut self, machine: usize) {
        if let Some(support) = self.blocks().support.get(&machine).cloned() {
            self.tell(machine, Input::CopySupport(support));
        }
        let keys: Vec<Key> = self.blocks().copies.keys().copied().filter(|(at, _)| *at == machine).collect();
        keys.into_iter().for_each(|key| self.report_copy(key));
    }

    fn order_copy(&mut self, machine: usize, id: VolumeId, order: CopyOrder) {
        self.log(|| format!("m{machine} orders its copy of {id}: {order:?}"));
        let (now_ms, boot) = (self.now_ms(), self.machines()[machine].boot);
        self.blocks_mut().known.insert(id);
        let copy = self.blocks_mut().copies.entry((machine, id)).or_default();
        if copy.boot != Some(boot) {
            let (role, silent, resyncing) = (Role::Waiting, BTreeSet::new(), BTreeMap::new());
            let mut report = std::mem::take(&mut copy.report);
            (report.role, report.is_mounted, report.silent, report.resyncing) = (role, false, silent, resyncing);
            report.contact.get_or_insert(Contact::default());
            *copy = SimCopy { boot: Some(boot), report, is_superseded: copy.is_superseded, ..SimCopy::default() };
        }
        if copy.order.as_ref().is_none_or(|old| old.intent != order.intent) {
            copy.intent_ms = now_ms;
        }
        copy.is_creating |= order.intent == Intent::Create;
        copy.order = Some(order);
        if !std::mem::replace(&mut self.blocks_mut().is_stepping, true) {
            self.schedule(self.now_us() + STEP_MS * 1_000, EngineEvent::Copies);
        }
    }

    /// Lets each copy act and report, and starts the tasks whose volumes are mounted.
    fn step_copies(&mut self) {
        for key in self.blocks().copies.keys().copied().collect::<Vec<_>>() {
            if let Some(mut copy) = self.blocks().copies.get(&key).filter(|_| self.copy_runs(key)).cloned() {
                self.step_copy(key, &mut copy);
                self.blocks_mut().copies.insert(key, copy);
                self.report_copy(key);
            }
        }
        for ((machine, claim), (process, until_ms, spec)) in std::mem::take(&mut self.blocks_mut().attaching) {
            if self.machines()[machine].process != process {
                continue;
            }
            if self.is_attached(machine, &spec) {
                self.start_container(machine, claim, spec);
            } else if self.now_ms() < until_ms {
                self.blocks_mut().attaching.insert((machine, claim), (process, until_ms, spec));
            } else {
                let todo = self.machines_mut()[machine].executor.refuse(claim, "its volume is not mounted");
                self.container_todo(machine, claim, todo);
            }
        }
        self.blocks_mut().is_stepping = !self.blocks().copies.is_empty() || !self.blocks().attaching.is_empty();
        if self.blocks().is_stepping {
            self.schedule(self.now_us() + STEP_MS * 1_000, EngineEvent::Copies);
        }
    }

    fn copy_runs(&self, key: Key) -> bool {
        self.blocks().copies.get(&key).is_some_and(|copy| copy.boot == Some(self.machines()[key.0].boot))
    }

    fn report_copy(&mut self, key @ (machine, volume): Key) {
        let (now_ms, process) = (self.now_ms(), self.machines()[machine].process);
        let is_heard = self.machines()[machine].answers() && self.copy_runs(key);
        let Some(copy) = self.blocks_mut().copies.get_mut(&key).filter(|_| is_heard) else { return };
        let report = copy.report.clone();
        match copy.told.replace((process, report.clone())).filter(|(told, _)| *told == process) {
            Some((_, before)) if before == report => return,
            Some((_, before)) if before.is_mounted && !report.is_mounted => copy.unmounted = Some((process, now_ms)),
            _ => {}
        }
        if report.role == Role::Deleted {
            self.blocks_mut().copies.remove(&key);
        }
        self.log(|| format!("m{machine} hears from its copy of {volume}: {report:?}"));
        self.tell(machine, Input::Copy { volume, report: Box::new(report) });
    }

    /// The copies that have a connection to this one and can take writes.
    fn linked(&self, (machine, id): Key, order: &CopyOrder) -> BTreeSet<PeerId> {
        let is_linked = |peer: &PeerId| {
            let there =
                self.current(peer).filter(|at| self.copy_runs((*at, id)) && self.network().open_both(machine, *at));
            there.and_then(|at| self.blocks().copies.get(&(at, id))).is_some_and(|other| {
                let knows = |order: &CopyOrder| order.others.contains_key(&self.machines()[machine].id);
                other.order.as_ref().is_some_and(knows)
                    && other.report.fault.is_none()
                    && other.report.role != Role::Stopped
            })
        };
        let known = order.others.iter().filter(|(_, member)| member.contact.is_some());
        known.map(|(peer, _)| *peer).filter(is_linked).collect()
    }

    fn other_copy(&mut self, peer: &PeerId, id: VolumeId) -> Option<&mut SimCopy> {
        let machine = self.current(peer)?;
        self.blocks_mut().copies.get_mut(&(machine, id))
    }

    /// Whether a machine reaches a quorum. Of two machines, only one votes.
    fn reaches_locks(&mut self, machine: usize) -> bool {
        if !self.machines()[machine].answers() || !self.machines()[machine].lock_traffic {
            return false;
        }
        match self.lock_voters()[..] {
            [first, second] => {
                let voter = self.blocks().voter.filter(|voter| *voter == second).unwrap_or(first);
                self.machines()[voter].answers() && self.network().open_both(machine, voter)
            }
            _ => self.leader_for(machine).is_some(),
        }
    }

    /// Changes a register, if the copy's machine reaches a quorum. Returns whether it did.
    fn swap(&mut self, (machine, id): Key, copy: &mut SimCopy, change: impl FnOnce(&mut Register)) -> bool {
        let is_possible = self.reaches_locks(machine);
        let Some(register) = self.blocks_mut().registers.get_mut(&id).filter(|_| is_possible) else { return false };
        change(register);
        register.version += 1;
        copy.report.register = Some(register.clone());
        true
    }

    fn step_copy(&mut self, key @ (machine, id): Key, copy: &mut SimCopy) {
        let (me, Some(order)) = (self.machines()[machine].id, copy.order.clone()) else { return };
        if copy.report.role == Role::Deleted {
            return;
        }
        if matches!(order.intent, Intent::Stop | Intent::Delete { .. }) {
            return self.end_copy(key, copy, order.intent);
        }
        copy.report.size = copy.report.size.max(order.size);
        if copy.report.scrub.began_at < order.scrub_since {
            (copy.report.scrub.began_at, copy.report.scrub.percent) =
                (self.machines()[machine].wall(self.now_us()), 100);
        }
        if order.intent == Intent::Create && self.register_of(id).is_none() && self.reaches_locks(machine) {
            self.blocks_mut().registers.insert(id, Register::first(me, 0));
        }
        let Some(register) = self.register_of(id).cloned() else { return };
        let linked = self.linked(key, &order);
        let is_stale = copy.report.register.as_ref() != Some(&register);
        if is_stale && (linked.contains(&register.primary) || self.reaches_locks(machine)) {
            copy.report.register = Some(register.clone());
        }
        if register.primary == me {
            return self.lead(key, copy, &order, &register, &linked);
        }
        // A superseded primary that hears nothing is blocked, and gives up after a while.
        let is_unaware = copy.report.register.as_ref().is_some_and(|known| known.primary == me);
        if is_unaware
            && copy.epoch.is_some()
            && self.now_ms() < *copy.silent_ms.entry(me).or_insert(self.now_ms()) + BLOCKED_MS
        {
            return;
        }
        self.unmount(key, copy);
        let hears = linked.contains(&register.primary)
            && self.other_copy(&register.primary, id).is_some_and(|primary| primary.epoch.is_some());
        copy.report.role = if hears { Role::Secondary } else { Role::Waiting };
        let may_promote = match order.intent {
            Intent::Create => register.epoch == 1 && !linked.contains(&register.primary),
            Intent::Promote { epoch, patience_ms, accept_data_loss } => {
                epoch == register.epoch
                    && copy.report.is_formatted
                    && (accept_data_loss || register.in_sync.contains(&me))
                    && (!hears || self.now_ms() >= copy.intent_ms + patience_ms)
            }
            _ => false,
        };
        if may_promote && copy.report.fault.is_none() {
            let is_promoted = self.swap(key, copy, |register| {
                let is_complete = !register.in_sync.insert(me);
                register.in_sync.retain(|peer| *peer == me || is_complete && linked.contains(peer));
                (register.primary, register.epoch) = (me, register.epoch + u64::from(register.epoch > 1));
            });
            if is_promoted && register.epoch > 1 && !register.in_sync.contains(&me) {
                for peer in &register.in_sync {
                    self.other_copy(peer, id).into_iter().for_each(|other| other.is_superseded = true);
                }
            }
        }
    }

    /// The step of the copy that the register names as the primary.
    fn lead(
        &mut self,
        key: Key,
        copy: &mut SimCopy,
        order: &CopyOrder,
        register: &Register,
        linked: &BTreeSet<PeerId>,
    ) {
        let ((machine, id), me, now_ms) = (key, register.primary, self.now_ms());
        let can_mount = self.blocks().can_mount(machine);
        let is_unmountable = |peer: &PeerId| order.others.get(peer).is_some_and(|member| member.cannot_mount);
        let heir = match order.intent {
            _ if copy.report.fault.is_some() => {
                register.in_sync.intersection(linked).copied().min_by_key(is_unmountable)
            }
            Intent::HandOver { epoch, to } if epoch == register.epoch && self.users(key).is_empty() => {
                Some(to).filter(|to| register.in_sync.contains(to) && linked.contains(to))
            }
            _ => None,
        };
        if heir.is_some() || copy.report.fault.is_some() {
            self.unmount(key, copy);
            if let Some(heir) = heir {
                self.swap(key, copy, |register| (register.primary, register.epoch) = (heir, register.epoch + 1));
            }
            return;
        }
        copy.report.is_formatted |= order.intent == Intent::Create && can_mount;
        let is_ordered = matches!(order.intent, Intent::Promote { epoch, .. } if epoch == register.epoch);
        if copy.epoch != Some(register.epoch) || is_ordered {
            let start = |register: &mut Register| {
                register.in_sync.retain(|peer| *peer == me || linked.contains(peer));
                register.epoch += 1;
            };
            if copy.report.is_formatted && self.swap(key, copy, start) {
                (copy.epoch, copy.is_creating, copy.report.is_mounted) = (Some(register.epoch + 1), false, can_mount);
                copy.report.role = Role::Primary;
            }
            return;
        }

        // A primary that cannot mount keeps trying, and brings other copies in sync meanwhile.
        copy.report.is_mounted |= can_mount;
        let since = |times: &BTreeMap<PeerId, u64>, peer: &PeerId| (*peer, times.get(peer).copied().unwrap_or(now_ms));
        let silent = register.in_sync.difference(linked).filter(|peer| **peer != me);
        copy.silent_ms = silent.map(|peer| since(&copy.silent_ms, peer)).collect();
        copy.resync_ms = linked.difference(&register.in_sync).map(|peer| since(&copy.resync_ms, peer)).collect();
        for peer in copy.resync_ms.keys() {
            self.on_resync(key, peer);
        }
        let is_spare = register.in_sync.len() > usize::from(order.min_copies);
        let is_gone =
            |(peer, ms): &(&PeerId, &u64)| !order.others.contains_key(*peer) || is_spare && now_ms >= **ms + SILENT_MS;
        let gone = copy.silent_ms.iter().find(is_gone).map(|(peer, _)| *peer);
        let synced = copy.resync_ms.iter().find(|(_, ms)| now_ms >= **ms + RESYNC_MS).map(|(peer, _)| *peer);
        if let Some(peer) =
            gone.filter(|peer| self.swap(key, copy, |register| register.in_sync.retain(|one| one != peer)))
        {
            copy.silent_ms.remove(&peer);
        } else if let Some(peer) =
            synced.filter(|peer| self.swap(key, copy, |register| register.in_sync.extend([*peer])))
        {
            copy.resync_ms.remove(&peer);
            self.other_copy(&peer, id).into_iter().for_each(|other| other.report.is_formatted = true);
        }
        copy.report.silent = copy.silent_ms.keys().copied().collect();
        let percent = |ms: u64| ((now_ms - ms) * 100 / RESYNC_MS).min(99) as u8;
        copy.report.resyncing = copy.resync_ms.iter().map(|(peer, ms)| (*peer, percent(*ms))).collect();
        let is_blocked = copy.silent_ms.values().any(|ms| now_ms > ms + SILENT_MS);
        copy.report.blocked = is_blocked.then(|| format!("a copy does not answer {}", self.machines()[machine].name));
        if register.in_sync.len() < usize::from(order.min_copies) {
            copy.report.blocked = Some(format!("fewer than min_copies ({}) copies are in sync", order.min_copies));
        }
    }

    fn end_copy(&mut self, key @ (_, id): Key, copy: &mut SimCopy, intent: Intent) {
        if intent == Intent::Stop && !self.users(key).is_empty() {
            return;
        }
        self.unmount(key, copy);
        copy.report.role = if intent == Intent::Stop { Role::Stopped } else { Role::Deleted };
        if intent == (Intent::Delete { is_last: true }) {
            self.blocks_mut().registers.remove(&id);
        } else if intent != Intent::Stop {
            self.on_copy_deleted(key, copy);
        }
    }

    fn users(&self, (machine, id): Key) -> Vec<ClaimId> {
        let live = self.machines()[machine].executor.live.iter();
        live.filter(|(_, container)| container.spec.volumes.values().any(|used| *used == id))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Ends a copy's role as the primary, and kills its tasks.
    fn unmount(&mut self, key @ (machine, _): Key, copy: &mut SimCopy) {
        let boot = self.machines()[machine].boot;
        for claim in self.users(key) {
            self.container_moves(machine, boot, claim, ContainerStep::End { code: 137 });
        }
        (copy.epoch, copy.report.is_mounted, copy.report.role, copy.report.blocked) =
            (None, false, Role::Waiting, None);
        (copy.silent_ms, copy.resync_ms, copy.report.silent, copy.report.resyncing) = Default::default();
    }

    fn is_attached(&self, machine: usize, spec: &TaskSpec) -> bool {
        let is_mounted = |id: &VolumeId| {
            self.copy_runs((machine, *id))
                && self.blocks().copies.get(&(machine, *id)).is_some_and(|copy| copy.report.is_mounted)
        };
        spec.volumes.values().filter(|id| self.blocks().has(id)).all(is_mounted)
    }

    /// Starts a task once its block volumes are mounted.
    fn attach(&mut self, machine: usize, claim: ClaimId, spec: Arc<TaskSpec>) {
        let now_ms = self.now_ms();
        let process = self.machines()[machine].process;
        match self.is_attached(machine, &spec) {
            true => self.start_container(machine, claim, spec),
            false => drop(self.blocks_mut().attaching.insert((machine, claim), (process, now_ms + BLOCKED_MS, spec))),
        }
    }

    /// Abandons the start of a task that waits for a mount.
    fn detach(&mut self, machine: usize, claim: ClaimId) {
        self.blocks_mut().attaching.remove(&(machine, claim));
    }
}

impl<T: Driver> Copies for T {}
