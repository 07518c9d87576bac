//! Plans the moves of `rialto rebalance` from this peer's state.

use std::collections::BTreeMap;

use crate::api::{EvennessRow, MoveRow, Rebalance};
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::order::OrderBy;
use crate::brain::{rules, volumes};
use crate::event::Relocation;
use crate::membership::State;
use crate::model::constraint::label_value;
use crate::model::namespace::qualify;
use crate::model::{ClaimState, Executor, Mode, ServiceRef, ServiceSpec};
use crate::placement::rebalance::{Evenness, MachineLoad, Movable, evenness, plan};
use crate::placement::score::Demand;
use crate::placement::spread::SiteWeights;
use crate::view::View;

/// What decides whether a task may move to another site.
#[derive(Default)]
struct Crossings {
    weights: BTreeMap<AppId, SiteWeights>,
    /// For each task, the tasks of its service that stay on its machine. The planner moves them in order.
    staying: BTreeMap<ClaimId, u32>,
}

impl View<'_> {
    /// The worthwhile moves, as an API response and as commands. Only tasks that may overlap with their replacement, and
    /// have no data on their machine, are moved.
    pub fn rebalance(&self) -> (Rebalance, Vec<Relocation>) {
        let brain = self.brain;
        let mut places: BTreeMap<PeerId, MachineLoad> = BTreeMap::new();
        for (peer, machine) in brain.index().machines.iter() {
            let runs = !matches!(machine.executor, Executor::None(_)) && !machine.draining;
            if runs && brain.members().state(peer) == State::Alive {
                let (capacity, used) = (machine.capacity.clone(), brain.index().used(peer).clone());
                places.insert(*peer, MachineLoad { capacity, used, services: BTreeMap::new() });
            }
        }
        let mut tasks = Vec::new();
        for entry in brain.index().all_claims().filter(|entry| !entry.claim.state.has_ended()) {
            let claim = &entry.claim;
            let Some(place) = places.get_mut(&entry.owner) else { continue };
            let app = qualify(&claim.task.app.namespace, &claim.task.app.name);
            *place.services.entry((app, claim.task.service.clone())).or_default() += 1;
            let Some(service) = self.service_of(&claim.task) else { continue };
            if claim.state == ClaimState::Running
                && !claim.task.app.is_framework()
                && service.may_overlap()
                && !service.is_spare()
                && service.mode != Mode::Global
                && service.sidecar_of().is_none()
                && !self.is_outdated(entry)
                && volumes::local_data_on(&brain.env, &claim.task, &entry.owner).is_none()
            {
                let (need, takes) = (service.need(), claim.need.clone());
                tasks.push(Movable { owner: entry.owner, claim: claim.id, task: claim.task.clone(), need, takes });
            }
        }
        let mix = brain.index().mix_now();
        let before = evenness(&places, &mix);
        let scarcity = brain.state().scarcity();
        let machines = brain.index().machines.iter();
        let prices: BTreeMap<&PeerId, u64> =
            machines.map(|(peer, machine)| (peer, scarcity.price(&machine.name, &machine.labels))).collect();
        let crossings = self.crossings(&tasks);
        let may = |task: &Movable, to: &PeerId, place: &MachineLoad| {
            // Scarce GPUs are left free on purpose, so no task moves onto them.
            let is_scarcer = Demand::of(&task.need).wants_gpus() && prices.get(to) > prices.get(&task.owner);
            !is_scarcer && self.may_go(task, to, place, &crossings).unwrap_or(false)
        };
        let moves = plan(&mut places, tasks, &mix, may);
        let row = |evenness: Evenness| EvennessRow {
            fullest_permille: evenness.fullest,
            emptiest_permille: evenness.emptiest,
            stranded_gpu_milli: evenness.stranded,
        };
        let told = moves.iter().map(|one| MoveRow {
            task: self.titled(&one.task.app.namespace, one.task.to_string()),
            from: brain.state().machine_name(&one.from),
            to: brain.state().machine_name(&one.to),
            pays: one.pays,
        });
        let told =
            Rebalance { before: row(before), after: row(evenness(&places, &mix)), moves: told.collect(), begun: false };
        let orders = moves.iter().map(|one| Relocation { app: one.task.app.clone(), claim: one.claim, to: one.to });
        (told, orders.collect())
    }

    fn crossings(&self, tasks: &[Movable]) -> Crossings {
        let (brain, mut crossings, mut counts) = (self.brain, Crossings::default(), BTreeMap::new());
        let mut tasks: Vec<&Movable> = tasks.iter().filter(|_| brain.index().has_several_sites()).collect();
        tasks.order_by(|one, other| other.task.cmp(&one.task));
        for Movable { owner, claim, task, .. } in tasks {
            let weights = || brain.steward.site_weights(&brain.env, &task.app);
            crossings.weights.entry(task.app.clone()).or_insert_with(weights);
            let count = counts.entry((owner, &task.app, &task.service)).or_insert(0);
            crossings.staying.insert(*claim, *count);
            *count += 1;
        }
        crossings
    }

    /// Whether a machine is eligible for a task. A task that is spread over labels moves only between machines with the
    /// same label values. It goes to a site that its app prefers less only to spread its service, as in an auction.
    fn may_go(&self, task: &Movable, to: &PeerId, place: &MachineLoad, crossings: &Crossings) -> Option<bool> {
        let (brain, app, service) = (self.brain, &task.task.app, self.service_of(&task.task)?);
        let (here, there) = (brain.index().machines.get(&task.owner)?, brain.index().machines.get(to)?);
        let count = |name: &str, service: &str| {
            place.services.get(&(qualify(&app.namespace, name), service.to_string())).copied().unwrap_or(0)
        };
        let is_apart = |other: &ServiceRef| count(&other.app, &other.service) == 0;
        let has = count(&app.name, &task.task.service);
        let weight = |site: &str| crossings.weights.get(app).and_then(|weights| weights.get(site));
        let spreads = crossings.staying.get(&task.claim).is_some_and(|staying| has < *staying);
        let is_alike = |label: &String| label_value(&here.labels, label) == label_value(&there.labels, label);
        Some(
            (weight(there.site()) >= weight(here.site()) || spreads)
                && service.placement.spread.iter().all(is_alike)
                && rules::passed_over(&brain.env, app, to, there, service, has).is_none()
                && rules::apart_from(&brain.env, app, &task.task.service, service).iter().all(is_apart),
        )
    }

    fn service_of(&self, task: &crate::base::ids::TaskId) -> Option<&ServiceSpec> {
        self.brain.state().desired_service(&task.app, &task.service)
    }
}
