//! Scores a placement by the GPU fragmentation that it is expected to cause.
//!
//! Free GPU capacity is a *fragment* to a task that cannot use it. Either the GPU has less left than the task needs, or
//! the machine lacks the other GPUs, CPU or memory for it. Weighting fragments by the workload mix estimates how much
//! free capacity is stranded. The best placement increases that estimate the least. This is fragmentation gradient
//! descent (Weng et al., "Beware of Fragmentation", USENIX ATC '23). When the gradients are nearly equal, the placement
//! that leaves less free wins, as in best fit.

use super::mix::Mix;
use crate::model::Resources;
use crate::model::resources::{CPU_MILLIS, GPU_PREFIX, GPU_SHARE, GPU_WHOLE, GPUS, MEMORY_BYTES};

/// The best-fit penalty for one GPU's worth of leftover resources, in millionths of a GPU.
const LEFT_OVER: u64 = 3_750;

/// The parts of a task's request that affect fragmentation.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Demand {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    /// The number of whole GPUs.
    pub whole: u64,
    /// Thousandths of one more GPU.
    pub share: u64,
}

impl Demand {
    /// Converts a request, whether or not it is bound to specific GPUs.
    pub fn of(need: &Resources) -> Self {
        let (mut whole, mut share) = (need.get(GPUS), need.get(GPU_SHARE));
        for (name, taken) in &need.0 {
            match name.starts_with(GPU_PREFIX) {
                true if *taken >= GPU_WHOLE => whole = whole.saturating_add(1),
                true => share = share.max(*taken),
                false => {}
            }
        }
        if share == GPU_WHOLE {
            (whole, share) = (whole.saturating_add(1), 0);
        }
        Self { cpu_millis: need.get(CPU_MILLIS), memory_bytes: need.get(MEMORY_BYTES), whole, share }
    }

    pub fn wants_gpus(&self) -> bool {
        self.whole > 0 || self.share > 0
    }

    /// The whole request, in thousandths of a GPU.
    pub(crate) fn gpu_milli(&self) -> u64 {
        self.whole.saturating_mul(GPU_WHOLE).saturating_add(self.share)
    }

    /// The minimum free share that makes a GPU usable for this task.
    fn least(&self) -> u64 {
        if self.share > 0 { self.share } else { GPU_WHOLE }
    }
}

/// The free resources of a machine with GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FreeResources {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    /// The free thousandths of each GPU.
    pub gpus: Vec<u64>,
}

/// The GPUs that a task would use on a machine, and the cost of that choice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The allocation, as (index of the machine's GPU, thousandths).
    pub gpus: Vec<(usize, u64)>,
    /// The added fragmentation plus a small best-fit penalty, in millionths of a GPU. Lower is better.
    pub cost: i64,
}

impl FreeResources {
    /// Computes `capacity` minus `used`.
    pub fn of(capacity: &Resources, used: &Resources) -> Self {
        Self {
            cpu_millis: capacity.free(used, CPU_MILLIS),
            memory_bytes: capacity.free(used, MEMORY_BYTES),
            gpus: capacity.gpus(used).map(|(_, free)| free).collect(),
        }
    }

    /// Subtracts the resources of a placement.
    pub fn take(&mut self, demand: &Demand, placement: &Placement) {
        self.cpu_millis = self.cpu_millis.saturating_sub(demand.cpu_millis);
        self.memory_bytes = self.memory_bytes.saturating_sub(demand.memory_bytes);
        for (gpu, taken) in &placement.gpus {
            if let Some(free) = self.gpus.get_mut(*gpu) {
                *free = free.saturating_sub(*taken);
            }
        }
    }

    fn holds(&self, demand: &Demand) -> bool {
        let whole = self.gpus.iter().filter(|free| **free >= GPU_WHOLE).count() as u64;
        let enough = self.gpus.iter().filter(|free| **free >= demand.share).count() as u64;
        let gpus = whole >= demand.whole && (demand.share == 0 || enough > demand.whole);
        gpus && self.cpu_millis >= demand.cpu_millis && self.memory_bytes >= demand.memory_bytes
    }

    /// Thousandths of GPUs that are fragments to this task.
    fn stranded(&self, demand: &Demand) -> u64 {
        let least = if self.holds(demand) { demand.least() } else { u64::MAX };
        self.gpus.iter().filter(|free| **free < least).sum()
    }

    /// The stranded thousandths of GPUs, multiplied by the total weight of the mix.
    pub(super) fn fragments(&self, mix: &Mix) -> u64 {
        mix.classes.iter().map(|(demand, weight)| self.stranded(demand).saturating_mul(*weight)).sum()
    }

    /// All free resources, in thousandths of a GPU. CPU and memory are converted at the cluster's ratio per GPU.
    fn left_over(&self, mix: &Mix) -> u64 {
        let share = |free: u64, each: u64| free.saturating_mul(1000) / each.max(1);
        let gpus: u64 = self.gpus.iter().sum();
        gpus.saturating_add(share(self.cpu_millis, mix.cpu_millis))
            .saturating_add(share(self.memory_bytes, mix.memory_bytes))
    }
}

/// The best placement for a task on one machine. `None` if it does not fit.
pub fn place(room: &FreeResources, demand: &Demand, mix: &Mix) -> Option<Placement> {
    if !room.holds(demand) {
        return None;
    }
    let before = room.fragments(mix);
    let mut whole: Vec<(usize, u64)> = Vec::new();
    let free = room.gpus.iter().enumerate().filter(|(_, free)| **free >= GPU_WHOLE);
    whole.extend(free.map(|(gpu, _)| (gpu, GPU_WHOLE)).take(usize::try_from(demand.whole).unwrap_or(usize::MAX)));
    if demand.share == 0 {
        return Some(priced(room, demand, mix, before, whole));
    }
    // GPUs with the same free share are equivalent, so only the first is tried.
    let mut seen: Vec<u64> = Vec::new();
    let mut best: Option<Placement> = None;
    for (gpu, free) in room.gpus.iter().enumerate() {
        if *free < demand.share || seen.contains(free) || whole.iter().any(|(taken, _)| *taken == gpu) {
            continue;
        }
        seen.push(*free);
        let mut gpus = whole.clone();
        gpus.push((gpu, demand.share));
        let placement = priced(room, demand, mix, before, gpus);
        if best.as_ref().is_none_or(|best| placement.cost < best.cost) {
            best = Some(placement);
        }
    }
    best
}

fn priced(room: &FreeResources, demand: &Demand, mix: &Mix, before: u64, gpus: Vec<(usize, u64)>) -> Placement {
    let mut placement = Placement { gpus, cost: 0 };
    let mut after = room.clone();
    after.take(demand, &placement);
    let gradient = i128::from(after.fragments(mix)) - i128::from(before);
    let stranded = gradient * 1000 / i128::from(mix.weight.max(1));
    let left_over = i128::from(after.left_over(mix)) * i128::from(LEFT_OVER) / 1000;
    placement.cost = (stranded + left_over).clamp(i128::from(i64::MIN / 4), i128::from(i64::MAX / 4)) as i64;
    placement
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{Demand as Ask, FreeResources as Room};

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::placement::mix::{Cluster, Needs};

    fn demand(cpu_millis: u64, whole: u64, share: u64) -> Demand {
        Demand { cpu_millis, memory_bytes: 1, whole, share }
    }

    fn need(demand: &Demand) -> Resources {
        let mut need = Resources::of(demand.cpu_millis, demand.memory_bytes);
        [(GPUS, demand.whole), (GPU_SHARE, demand.share)].into_iter().for_each(|(name, amount)| need.set(name, amount));
        need
    }

    /// The mix of a cluster with 8 cores and 8 bytes per GPU.
    fn mix(demands: &[(Demand, u64)]) -> Mix {
        let mut needs = Needs::default();
        demands.iter().for_each(|(demand, count)| needs.add(&need(demand), *count));
        needs.mix(&Cluster { cpu_millis: 80_000, memory_bytes: 80, gpus: 10 })
    }

    fn room(cpu_millis: u64, gpus: &[u64]) -> FreeResources {
        FreeResources { cpu_millis, memory_bytes: 1 << 30, gpus: gpus.to_vec() }
    }

    #[test]
    fn a_share_goes_where_it_fits_exactly() {
        let mix = mix(&[(demand(1000, 0, 500), 500), (demand(1000, 1, 0), 500)]);
        let placed = place(&room(64_000, &[1000, 700, 500, 1000]), &demand(1000, 0, 500), &mix).unwrap();
        assert_eq!(placed.gpus, [(2, 500)]);
    }

    #[test]
    fn a_machine_that_would_run_out_of_cpu_before_gpus_scores_worse() {
        let mix = mix(&[(demand(8_000, 1, 0), 1_000)]);
        let greedy = demand(30_000, 1, 0);
        let tight = place(&room(32_000, &[1000; 4]), &greedy, &mix).unwrap();
        let ample = place(&room(64_000, &[1000; 4]), &greedy, &mix).unwrap();
        assert!(ample.cost < tight.cost);
        let none = demand(30_000, 0, 0);
        let cost = |room: FreeResources| place(&room, &none, &mix).map(|placement| placement.cost);
        assert!(cost(room(96_000, &[0, 0])) < cost(room(32_000, &[1000; 4])));
    }

    #[test]
    fn bound_and_unbound_requests_are_one_class() {
        let bound = |gpus: &[(&str, u64)]| {
            let mut bound = Resources::of(5, 6);
            gpus.iter().for_each(|(name, taken)| bound.set(*name, *taken));
            Demand::of(&bound)
        };
        assert_eq!(bound(&[("gpu_milli:0", 1000), ("gpu_milli:11", 1000)]), bound(&[(GPUS, 2)]));
        assert_eq!(bound(&[("gpu_milli:3", 250)]), bound(&[(GPU_SHARE, 250)]));
        assert_eq!(bound(&[(GPU_SHARE, 1000)]), bound(&[(GPUS, 1)]));
    }

    fn any_room() -> impl Strategy<Value = FreeResources> {
        let gpus = proptest::collection::vec(prop_oneof![Just(0), Just(1000), 0..=1000u64], 0..9);
        (0..200_000u64, 0..1_000u64, gpus).prop_map(|(cpu_millis, memory_bytes, gpus)| FreeResources {
            cpu_millis,
            memory_bytes,
            gpus,
        })
    }

    fn any_demand() -> impl Strategy<Value = Demand> {
        let gpus = prop_oneof![
            Just((0, 0)),
            (1..9u64).prop_map(|n| (n, 0)),
            (1..1000u64).prop_map(|x| (0, x)),
            Just((1, 300))
        ];
        (0..100_000u64, 0..500u64, gpus).prop_map(|(cpu_millis, memory_bytes, (whole, share))| Demand {
            cpu_millis,
            memory_bytes,
            whole,
            share,
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 512, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_placement_matches_the_request_and_fits(
            room in any_room(), demand in any_demand(), typical in proptest::collection::vec((any_demand(), 1..50u64), 0..80),
        ) {
            let mix = mix(&typical);
            let Some(placed) = place(&room, &demand, &mix) else {
                let mut capacity = Resources::of(room.cpu_millis, room.memory_bytes);
                room.gpus.iter().enumerate().for_each(|(n, free)| capacity.set(format!("{GPU_PREFIX}{n}"), *free));
                // Shares and whole GPUs are counted separately, so a request for both may seem to fit.
                prop_assert!((demand.whole > 0 && demand.share > 0) || capacity.lacks(&Resources::default(), &need(&demand)).is_some());
                return Ok(());
            };
            let mut taken: Vec<u64> = placed.gpus.iter().map(|(_, taken)| *taken).collect();
            taken.sort_unstable();
            let mut asked: Vec<u64> = (0..demand.whole).map(|_| GPU_WHOLE).chain(Some(demand.share).filter(|x| *x > 0)).collect();
            asked.sort_unstable();
            prop_assert_eq!(taken, asked);
            let mut left = room.gpus.clone();
            for (gpu, taken) in &placed.gpus {
                prop_assert!(left[*gpu] >= *taken);
                left[*gpu] -= taken;
            }
            prop_assert!(room.cpu_millis >= demand.cpu_millis && room.memory_bytes >= demand.memory_bytes);
        }

        #[test]
        fn a_share_goes_to_the_cheapest_gpu(room in any_room(), share in 1..1000u64, cpu in 0..9_000u64) {
            let mix = mix(&[(demand(4_000, 0, 300), 7), (demand(8_000, 2, 0), 5)]);
            let demand = Demand { memory_bytes: 0, ..demand(cpu, 0, share) };
            let Some(placed) = place(&room, &demand, &mix) else { return Ok(()) };
            for (gpu, _) in room.gpus.iter().enumerate().filter(|(_, free)| **free >= share) {
                let other = priced(&room, &demand, &mix, room.fragments(&mix), vec![(gpu, share)]);
                prop_assert!(placed.cost <= other.cost);
            }
        }

        #[test]
        fn no_more_is_stranded_than_is_free(room in any_room(), typical in proptest::collection::vec((any_demand(), 1..50u64), 0..80)) {
            let mix = mix(&typical);
            let free: u64 = room.gpus.iter().sum();
            prop_assert!(room.fragments(&mix) <= free * mix.weight);
        }

        #[test]
        fn removing_tasks_restores_the_mix(typical in proptest::collection::vec((any_demand(), 1..50u64), 0..80)) {
            let mut needs = Needs::default();
            typical.iter().for_each(|(demand, count)| needs.add(&need(demand), *count));
            typical.iter().for_each(|(demand, count)| needs.sub(&need(demand), *count));
            prop_assert_eq!(needs.mix(&Cluster::default()), Needs::default().mix(&Cluster::default()));
        }

        #[test]
        fn extreme_values_do_not_panic(cpu in any::<u64>(), memory in any::<u64>(), whole in any::<u64>(), share in any::<u64>()) {
            let demand = Demand { cpu_millis: cpu, memory_bytes: memory, whole, share };
            let mut needs = Needs::default();
            needs.add(&need(&demand), 3);
            let mix = needs.mix(&Cluster { cpu_millis: cpu, memory_bytes: memory, gpus: whole % 5 });
            place(&FreeResources { cpu_millis: cpu, memory_bytes: memory, gpus: vec![1000, 400] }, &demand, &mix);
            place(&FreeResources { cpu_millis: u64::MAX, memory_bytes: u64::MAX, gpus: vec![1000, 400] }, &Demand::of(&Resources::of(5, 5)), &mix);
        }
    }
}
