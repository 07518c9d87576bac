//! Plans the moves for `rialto rebalance`, which even out the load and defragment GPUs.
//!
//! A task has a price on each machine, by the same measure that bids use. Without GPUs, the price is the utilization of
//! the scarcest dimension including the task. With GPUs, it is the fragmentation that the task causes (see
//! [`super::score`]). Both add a penalty for other tasks of the same service on the machine.
//!
//! The gain of a move is the drop in the task's price. The planner greedily picks the best move, applies it, and
//! repeats until no gain exceeds the cost of a restart.

use std::collections::{BTreeMap, BTreeSet};

use super::mix::Mix;
use super::score::{Demand, FreeResources, place};
use crate::base::ids::{ClaimId, PeerId, TaskId};
use crate::base::order::OrderBy;
use crate::model::Resources;
use crate::model::namespace::qualify;
use crate::model::resources::{CPU_MILLIS, DISK_BYTES, GPU_PREFIX, MEMORY_BYTES};

/// The maximum number of moves in one plan.
pub const MOVES_MAX: usize = 100;
/// The cost of a move, in thousandths of a machine's scarcest dimension or of a GPU. A smaller gain is not worth a
/// restart.
pub const COST: i64 = 100;
/// The penalty for each other task of the same service on a machine, in the same unit.
const COLOCATION_PENALTY: i64 = 150;
/// The number of fullest machines considered as sources, and of emptiest machines considered as destinations.
const CANDIDATES: usize = 12;

/// The capacity and usage of one machine.
#[derive(Clone, Debug)]
pub struct MachineLoad {
    pub capacity: Resources,
    pub used: Resources,
    /// The number of tasks on the machine, by qualified app name and service.
    pub services: BTreeMap<(String, String), u32>,
}

/// A task that may be moved.
#[derive(Clone, Debug)]
pub struct Movable {
    pub owner: PeerId,
    pub claim: ClaimId,
    pub task: TaskId,
    /// The resources that the task requests.
    pub need: Resources,
    /// The resources allocated to the task, including its specific GPUs and ports.
    pub takes: Resources,
}

/// One move. `pays` is its gain minus its cost, in thousandths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub claim: ClaimId,
    pub task: TaskId,
    pub from: PeerId,
    pub to: PeerId,
    pub pays: i64,
}

/// How evenly a set of machines is loaded, in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Evenness {
    /// The utilization of the scarcest dimension on the fullest machine. `emptiest` is the same for the emptiest.
    pub fullest: u64,
    pub emptiest: u64,
    /// Thousandths of GPUs that typical tasks could not use.
    pub stranded: u64,
}

impl MachineLoad {
    /// The free share of the scarcest of CPU, memory and disk, in thousandths. Countable resources such as licences are
    /// meant to be used up, so they are left out.
    fn free(&self) -> u64 {
        [CPU_MILLIS, MEMORY_BYTES, DISK_BYTES].iter().filter_map(|name| self.share(name, 0)).min().unwrap_or(0)
    }

    /// The free share of one dimension after allocating `more`, in thousandths. `None` if the machine lacks the
    /// dimension.
    fn share(&self, name: &str, more: u64) -> Option<u64> {
        let all = self.capacity.get(name);
        let free = self.capacity.free(&self.used, name).saturating_sub(more);
        (all > 0).then(|| free.saturating_mul(1000) / all)
    }

    fn tasks_of(&self, task: &Movable) -> u32 {
        self.services.get(&service_of(task)).copied().unwrap_or(0)
    }
}

/// Measures how evenly the machines are loaded.
pub fn evenness(places: &BTreeMap<PeerId, MachineLoad>, mix: &Mix) -> Evenness {
    let taken = |place: &MachineLoad| 1000 - place.free().min(1000);
    let gpus = places.values().filter(|place| place.capacity.has_gpus());
    let stranded: u64 = gpus.map(|place| FreeResources::of(&place.capacity, &place.used).fragments(mix)).sum();
    Evenness {
        fullest: places.values().map(taken).max().unwrap_or(0),
        emptiest: places.values().map(taken).min().unwrap_or(0),
        stranded: stranded / mix.weight.max(1),
    }
}

/// Returns the worthwhile moves in execution order, and applies them to `places`. `may` decides whether a machine is
/// eligible for a task.
pub fn plan(
    places: &mut BTreeMap<PeerId, MachineLoad>,
    mut tasks: Vec<Movable>,
    mix: &Mix,
    may: impl Fn(&Movable, &PeerId, &MachineLoad) -> bool,
) -> Vec<Move> {
    let mut moves = Vec::new();
    tasks.order_by(|one, two| one.task.cmp(&two.task));
    while moves.len() < MOVES_MAX {
        let mut by_load: Vec<(u64, PeerId)> = places.iter().map(|(peer, place)| (place.free(), *peer)).collect();
        by_load.sort_unstable();
        let fullest: Vec<PeerId> = by_load.iter().take(CANDIDATES).map(|(_, peer)| *peer).collect();
        let emptiest: Vec<PeerId> = by_load.iter().rev().take(CANDIDATES).map(|(_, peer)| *peer).collect();
        let mut best: Option<(i64, usize, PeerId)> = None;
        let mut alike = BTreeSet::new();
        for (at, task) in tasks.iter().enumerate().filter(|(_, task)| fullest.contains(&task.owner)) {
            let home = &places[&task.owner];
            // Without GPUs, the tasks of one service on one machine are interchangeable.
            if !home.capacity.has_gpus() && !alike.insert((task.owner, &task.task.app, &task.task.service)) {
                continue;
            }
            let Some(here) = price_here(home, task, mix) else { continue };
            for to in emptiest.iter().filter(|to| **to != task.owner) {
                let place = &places[to];
                // Prices of machines with and without GPUs are in different units.
                if place.capacity.has_gpus() != home.capacity.has_gpus() || !may(task, to, place) {
                    continue;
                }
                let Some(there) = price(place, task, place.tasks_of(task), mix) else { continue };
                let pays = here - there - COST;
                if pays > 0 && best.is_none_or(|(most, ..)| pays > most) {
                    best = Some((pays, at, *to));
                }
            }
        }
        let Some((pays, at, to)) = best else { break };
        // No task moves twice.
        let task = tasks.remove(at);
        if let Some(from) = places.get_mut(&task.owner) {
            leave(from, &task);
        }
        if let Some(there) = places.get_mut(&to) {
            arrive(there, &task, mix);
        }
        moves.push(Move { claim: task.claim, task: task.task, from: task.owner, to, pays });
    }
    moves
}

/// The task's price on its current machine, computed as if it were being placed there now.
fn price_here(place: &MachineLoad, task: &Movable, mix: &Mix) -> Option<i64> {
    let mut used = place.used.clone();
    used.sub(&task.takes);
    let without = MachineLoad { capacity: place.capacity.clone(), used, services: BTreeMap::new() };
    price(&without, task, place.tasks_of(task).saturating_sub(1), mix)
}

/// The task's price on a machine that runs `others` tasks of its service. `None` if it does not fit.
fn price(place: &MachineLoad, task: &Movable, others: u32, mix: &Mix) -> Option<i64> {
    if place.capacity.copies(&place.used, &task.need, 1) == 0 {
        return None;
    }
    let doubled = COLOCATION_PENALTY * i64::from(others);
    if place.capacity.has_gpus() {
        // The score is in millionths of a GPU.
        let cost = self::place(&FreeResources::of(&place.capacity, &place.used), &Demand::of(&task.need), mix)?.cost;
        return Some(cost / 1000 + doubled);
    }
    let free = task.need.0.iter().filter_map(|(name, more)| place.share(name, *more)).min();
    Some(1000 - free.unwrap_or(1000).min(1000) as i64 + doubled)
}

fn leave(place: &mut MachineLoad, task: &Movable) {
    place.used.sub(&task.takes);
    if let Some(count) = place.services.get_mut(&service_of(task)) {
        *count = count.saturating_sub(1);
    }
}

fn arrive(place: &mut MachineLoad, task: &Movable, mix: &Mix) {
    let demand = Demand::of(&task.need);
    if demand.wants_gpus() {
        let placement = self::place(&FreeResources::of(&place.capacity, &place.used), &demand, mix);
        let names: Vec<String> = place.capacity.gpus(&place.used).map(|(name, _)| name.to_string()).collect();
        for (gpu, taken) in placement.into_iter().flat_map(|placement| placement.gpus) {
            let held = place.used.get(&names[gpu]);
            place.used.set(names[gpu].clone(), held + taken);
        }
    }
    let mut plain = task.need.without_gpus();
    plain.0.retain(|name, _| !name.starts_with(GPU_PREFIX));
    place.used.add(&plain);
    *place.services.entry(service_of(task)).or_default() += 1;
}

fn service_of(task: &Movable) -> (String, String) {
    (qualify(&task.task.app.namespace, &task.task.app.name), task.task.service.clone())
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::MachineLoad as Place;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::AppId;

    fn peer(n: u8) -> PeerId {
        PeerId([n; 32])
    }

    fn cluster(capacity: &Resources, count: u8) -> BTreeMap<PeerId, MachineLoad> {
        let place = MachineLoad { capacity: capacity.clone(), used: Resources::default(), services: BTreeMap::new() };
        (1..=count).map(|n| (peer(n), place.clone())).collect()
    }

    /// Places a task on a machine and returns it with the resources that it was allocated.
    fn put(places: &mut BTreeMap<PeerId, MachineLoad>, at: u8, service: &str, slot: u8, need: Resources) -> Movable {
        let app = AppId { namespace: "default".into(), name: "shop".into(), generation: 1 };
        let task = TaskId { app, service: service.into(), slot: slot.to_string() };
        let place = places.get_mut(&peer(at)).unwrap();
        let before = place.used.clone();
        let movable =
            Movable { owner: peer(at), claim: ClaimId([slot; 16]), task, need: need.clone(), takes: need.clone() };
        arrive(place, &movable, &Mix::default());
        let mut takes = place.used.clone();
        takes.sub(&before);
        Movable { takes, ..movable }
    }

    #[test]
    fn a_machine_that_joined_empty_gets_its_share() {
        let mut places = cluster(&Resources::of(4000, 4000), 3);
        let need = Resources::of(100, 500);
        let tasks: Vec<Movable> =
            (0..12).map(|n| put(&mut places, 1 + n % 2, &format!("s{n}"), n, need.clone())).collect();
        let before = evenness(&places, &Mix::default());
        assert_eq!((before.fullest, before.emptiest), (750, 0));
        let moves = plan(&mut places, tasks, &Mix::default(), |_, _, _| true);
        let after = evenness(&places, &Mix::default());
        assert_eq!((moves.len(), after.fullest, after.emptiest), (4, 500, 500), "{moves:?}");
        assert!(moves.iter().all(|one| one.to == peer(3) && one.pays > 0));
        assert_eq!(plan(&mut places, Vec::new(), &Mix::default(), |_, _, _| true), []);
    }

    #[test]
    fn a_task_stays_if_the_gain_is_below_the_cost_of_a_restart() {
        let mut places = cluster(&Resources::of(4000, 4000), 2);
        let tasks = vec![
            put(&mut places, 1, "a", 1, Resources::of(100, 200)),
            put(&mut places, 1, "b", 2, Resources::of(100, 150)),
        ];
        assert_eq!(plan(&mut places, tasks.clone(), &Mix::default(), |_, _, _| true), []);
        // Separating two tasks of one service gains more.
        let doubled = vec![tasks[0].clone(), put(&mut places, 1, "a", 3, Resources::of(100, 200))];
        let moves = plan(&mut places, doubled.clone(), &Mix::default(), |_, _, _| true);
        assert_eq!(moves.len(), 1, "{moves:?}");
    }

    #[test]
    fn a_used_up_licence_causes_no_move() {
        let mut capacity = Resources::of(4000, 4000);
        capacity.set("licence", 1);
        let mut places = cluster(&capacity, 2);
        let mut licensed = Resources::of(100, 100);
        licensed.set("licence", 1);
        let tasks = vec![put(&mut places, 1, "a", 1, licensed), put(&mut places, 1, "b", 2, Resources::of(100, 100))];
        assert_eq!(plan(&mut places, tasks, &Mix::default(), |_, _, _| true), []);
    }

    #[test]
    fn tasks_move_only_to_eligible_machines_where_they_fit() {
        let mut places = cluster(&Resources::of(4000, 4000), 2);
        let tasks: Vec<Movable> = (0..3).map(|n| put(&mut places, 1, "a", n, Resources::of(100, 1200))).collect();
        assert_eq!(plan(&mut places.clone(), tasks.clone(), &Mix::default(), |_, _, _| false), []);
        places.get_mut(&peer(2)).unwrap().used = Resources::of(100, 3000);
        assert_eq!(plan(&mut places, tasks, &Mix::default(), |_, _, _| true), []);
    }

    #[test]
    fn gpu_shares_are_packed_to_free_a_whole_gpu() {
        let mut capacity = Resources::of(16_000, 64_000);
        capacity.set("gpu_milli:0", 1000);
        let mut places = cluster(&capacity, 2);
        let share = |milli| {
            Resources(BTreeMap::from([
                ("gpu_milli".to_string(), milli),
                ("cpu_millis".into(), 100),
                ("memory_bytes".into(), 100),
            ]))
        };
        let tasks = vec![put(&mut places, 1, "a", 1, share(500)), put(&mut places, 2, "b", 2, share(500))];
        let mut needs = super::super::mix::Needs::default();
        needs.add(
            &Resources(BTreeMap::from([
                ("gpu".to_string(), 1),
                ("cpu_millis".into(), 100),
                ("memory_bytes".into(), 100),
            ])),
            10,
        );
        needs.add(&share(500), 2);
        let mut all = super::super::mix::Cluster::default();
        places.values().for_each(|place| all.add(&place.capacity));
        let mix = needs.mix(&all);
        let before = evenness(&places, &mix);
        let moves = plan(&mut places, tasks, &mix, |_, _, _| true);
        let after = evenness(&places, &mix);
        assert_eq!(moves.len(), 1, "{before:?} {after:?}");
        assert!(after.stranded < before.stranded, "{before:?} {after:?}");
    }
}
