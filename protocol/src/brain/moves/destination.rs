//! Checks whether a machine can be the target of a move, and chooses the best one.

use std::collections::BTreeMap;

use crate::base::ids::{AppId, PeerId};
use crate::brain::Brain;
use crate::market::reasons::FilterReason;
use crate::membership::State;
use crate::model::resources::DISK_BYTES;
use crate::model::volume_move::{ArrivalState, VolumeMove};
use crate::model::{Executor, Machine, Resources, ServiceSpec, format};
use crate::wire::market::DeclineReason;

/// The maximum number of machines whose reasons an error lists.
const REASONS_MAX: usize = 3;

impl Brain {
    /// The services of a move's tasks, each with its app, its name and its number of tasks.
    fn services_of<'a>(&'a self, record: &'a VolumeMove) -> Vec<((&'a AppId, &'a str, &'a ServiceSpec), u32)> {
        let mut services = BTreeMap::new();
        for (task, service) in record.tasks.iter().filter_map(|task| Some((task, self.desired_service(task)?))) {
            let key = (&task.app, task.service.as_str());
            services.entry(key).or_insert(((key.0, key.1, service), 0)).1 += 1;
        }
        services.into_values().collect()
    }

    /// The moves that a machine has accepted and not yet adopted.
    fn expected_on(&self, peer: &PeerId) -> impl Iterator<Item = &VolumeMove> {
        let moves = &self.state.index().volumes.moves;
        let accepted =
            moves.arrivals(peer).filter(|(_, one)| matches!(one.state, ArrivalState::Accepted | ArrivalState::Ready));
        let records = accepted.filter_map(|(id, arrival)| moves.get(&(arrival.from, id)));
        records.map(|record| &**record).filter(|record| !record.phase.is_settled())
    }

    /// The disk space that the volumes of those moves reserve, in bytes.
    pub(in crate::brain) fn expected_bytes(&self, peer: &PeerId) -> u64 {
        self.expected_on(peer).fold(0, |sum, record| sum.saturating_add(record.size()))
    }

    /// Why a machine cannot take the volumes and the tasks of a move. `None` if it can.
    pub(super) fn unfit_as_target(&self, record: &VolumeMove, peer: &PeerId) -> Option<String> {
        let index = self.state.index();
        let machine = index.machines.get(peer).filter(|_| self.cluster.members().state(peer) == State::Alive);
        let Some(machine) = machine else { return Some("it is not reachable".into()) };
        let app = AppId { namespace: record.namespace().into(), ..AppId::default() };
        let closed = match &machine.executor {
            Executor::None(reason) => Some(DeclineReason::NoExecutor(reason.clone())),
            _ if machine.draining => Some(DeclineReason::Draining),
            _ => self.unfit_for_namespace(&app, machine),
        };
        if let Some(reason) = closed {
            return Some(reason.to_string());
        }
        let free = machine.capacity.free(index.used(peer), DISK_BYTES).saturating_sub(self.expected_bytes(peer));
        if record.size() > free {
            let (size, free) = (format::amount(DISK_BYTES, record.size()), format::amount(DISK_BYTES, free));
            return Some(format!("the move reserves {size} of disk, and {free} is unreserved"));
        }
        self.services_of(record).into_iter().find_map(|(service, count)| {
            let reason = self.unfit_for_moved(service, count, peer, machine)?;
            Some(format!("it cannot run {}.{}: {reason}", service.0.name, service.1))
        })
    }

    /// Why a machine could not run `count` more tasks of a service, even if it had their volumes.
    fn unfit_for_moved(
        &self,
        (app, name, service): (&AppId, &str, &ServiceSpec),
        count: u32,
        peer: &PeerId,
        machine: &Machine,
    ) -> Option<String> {
        // A task that joins another's network namespace is eligible only once its owner runs there.
        let mut alone = service.clone();
        (alone.container.network.shared_with, alone.container.mounts.volumes) = (None, Vec::new());
        let expected = self.expected_on(peer).flat_map(|other| &other.tasks);
        let expected = expected.filter(|task| task.app == *app && task.service == name).count() as u32;
        let has = self.replicas_by_machine((app, name, service)).get(peer).copied().unwrap_or(0);
        match self.passed_over(app, peer, machine, &alone, has + expected + count - 1)? {
            // This is the volume of a task that shares its network namespace, and it moves too.
            FilterReason::Unfit(DeclineReason::Volume { .. }) => None,
            FilterReason::Unfit(reason) => Some(reason.to_string()),
            _ => Some("it is not available now".into()),
        }
    }

    /// Chooses the machine that has room for the tasks and spreads their services best.
    ///
    /// # Errors
    ///
    /// Fails with the reasons of some machines if none is eligible.
    pub(super) fn choose_target(&self, record: &VolumeMove) -> Result<PeerId, String> {
        let (index, me, services) = (self.state.index(), self.cx.me(), self.services_of(record));
        let mut need = Resources::default();
        let running = record.tasks.iter().filter_map(|task| self.desired_service(task)).filter(|one| !one.is_batch());
        running.for_each(|service| need.add(&service.need()));
        let spreads: Vec<_> = services.iter().map(|(service, _)| self.spread_without(*service, &me)).collect();
        let (mut best, mut reasons) = (None, Vec::new());
        for peer in self.cluster.members().live().filter(|peer| *peer != me) {
            let Some(machine) = index.machines.get(&peer) else { continue };
            if let Some(reason) = self.unfit_as_target(record, &peer) {
                reasons.extend((reasons.len() < REASONS_MAX).then(|| format!("{}: {reason}", machine.name)));
                continue;
            }
            let is_full = machine.capacity.lacks(index.used(&peer), &need).is_some();
            let crowding: Vec<Vec<u32>> = spreads.iter().map(|spread| spread.at(&peer, &machine.labels)).collect();
            let rank = (is_full, crowding, index.volumes.of(&peer).count() + self.expected_on(&peer).count(), peer);
            best = best.into_iter().chain([rank]).min();
        }
        match best {
            Some((.., peer)) => Ok(peer),
            None if reasons.is_empty() => Err("no other machine is up".into()),
            None => Err(reasons.join("; ")),
        }
    }
}
