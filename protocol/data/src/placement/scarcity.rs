//! Prices the GPUs that constrained tasks compete for, so that tasks with a choice use other GPUs first.
//!
//! Tasks with the same constraints form a group. A group that makes up a share of the GPU demand so far is expected to
//! request the same share of the GPUs that are still free. Its *pressure* is that amount divided by the free GPUs on
//! the machines that it accepts. A machine's pressure is the sum over the groups that accept it. At a pressure of 1,
//! constrained tasks are expected to need every free GPU of the machine.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::base::order::OrderBy;
use crate::model::constraint::{Constraint, unmet};

/// The maximum number of groups. Those with the largest demand are kept.
const GROUPS_MAX: usize = 32;
/// A pressure of 1.
const FULL: u64 = 1_000;

/// A machine with GPUs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Supply<'a> {
    pub name: &'a str,
    pub labels: &'a BTreeMap<String, String>,
    /// Thousandths of GPUs.
    pub free: u64,
}

/// The constraints of each group, and its pressure in thousandths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scarcity(Vec<(Vec<Constraint>, u64)>);

impl Scarcity {
    /// `demands` lists the constraints of each service, and the thousandths of GPUs that its tasks hold or wait for.
    /// `machines` is read only if a service has constraints.
    pub(crate) fn new<'a, 'b>(
        demands: impl Iterator<Item = (&'a [Constraint], u64)>,
        machines: impl Iterator<Item = Supply<'b>>,
    ) -> Self {
        let mut groups: BTreeMap<&[Constraint], u128> = BTreeMap::new();
        demands.for_each(|(constraints, demand)| *groups.entry(constraints).or_default() += u128::from(demand));
        let mut all_demand: u128 = groups.values().sum();
        let mut groups: Vec<_> = groups.into_iter().filter(|(constraints, _)| !constraints.is_empty()).collect();
        if groups.is_empty() {
            return Self::default();
        }
        groups.order_by_key(|(_, demand)| Reverse(*demand));
        groups.truncate(GROUPS_MAX);

        let machines: Vec<Supply<'_>> = machines.collect();
        let all_free: u128 = machines.iter().map(|machine| u128::from(machine.free)).sum();
        let mut contested = Vec::new();
        for (constraints, demand) in groups {
            let accepted = machines.iter().filter(|one| unmet(constraints, one.name, one.labels).is_none());
            match accepted.fold((0usize, 0u128), |(count, free), one| (count + 1, free + u128::from(one.free))) {
                // These tasks can run nowhere, so they will use no GPU.
                (0, _) => all_demand -= demand,
                // Constraints that exclude no machine make none scarce.
                (count, _) if count == machines.len() => {}
                (_, free) => contested.push((constraints, demand, free)),
            }
        }
        let pressures = contested.into_iter().map(|(constraints, demand, free)| {
            let expected = demand.saturating_mul(all_free) / all_demand.max(1);
            let pressure = expected.saturating_mul(FULL.into()) / free.max(1);
            (constraints.to_vec(), pressure.min(FULL.into()) as u64)
        });
        Self(pressures.collect())
    }

    /// The price of one GPU of a machine, in thousandths of a GPU.
    pub fn price(&self, name: &str, labels: &BTreeMap<String, String>) -> u64 {
        let groups = self.0.iter().filter(|(constraints, _)| unmet(constraints, name, labels).is_none());
        let pressure = groups.map(|(_, pressure)| pressure).sum::<u64>().min(FULL);
        pressure * pressure / FULL
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::constraint::GPU_MODEL;

    /// The prices of models `a`, `b` and `c` with these free GPUs. Each demand names the models that it accepts.
    fn prices(free: [u64; 3], demands: &[(&str, u64)]) -> [u64; 3] {
        let labels = ["a", "b", "c"].map(|model| BTreeMap::from([(GPU_MODEL.to_string(), model.to_string())]));
        let constraints = |models: &str| match models {
            "" => Vec::new(),
            models => vec![Constraint::gpu_model(models.split('|').map(String::from))],
        };
        let demands: Vec<_> = demands.iter().map(|(models, demand)| (constraints(models), *demand)).collect();
        let scarcity = Scarcity::new(
            demands.iter().map(|(constraints, demand)| (constraints.as_slice(), *demand)),
            labels.iter().zip(free).map(|(labels, free)| Supply { name: "m", labels, free: free * 1000 }),
        );
        labels.map(|labels| scarcity.price("m", &labels))
    }

    #[test]
    fn the_price_rises_as_the_accepted_gpus_run_out() {
        let demands = [("", 9_000), ("a", 1_000)];
        assert_eq!(prices([50, 25, 25], &demands), [40, 0, 0]);
        assert_eq!(prices([20, 40, 40], &demands), [250, 0, 0]);
        assert_eq!(prices([5, 45, 50], &demands), [1_000, 0, 0]);
    }

    #[test]
    fn groups_that_accept_the_same_machine_add_up() {
        assert_eq!(prices([25, 25, 50], &[("", 8_000), ("a", 1_000), ("a|b", 1_000)]), [360, 40, 0]);
    }

    #[test]
    fn constraints_that_accept_every_machine_or_none_have_no_effect() {
        assert_eq!(prices([1, 2, 3], &[("", 1_000), ("a|b|c", 5_000), ("d", 5_000)]), [0; 3]);
        assert_eq!(prices([20, 40, 40], &[("a|b|c", 9_000), ("a", 1_000), ("d", 900_000)]), [250, 0, 0]);
    }

    #[test]
    fn machines_are_not_read_without_constraints() {
        let machines = std::iter::from_fn(|| panic!("a machine was read"));
        assert_eq!(Scarcity::new([(&[][..], 1_000)].into_iter(), machines), Scarcity::default());
    }

    #[test]
    fn extreme_values_do_not_panic() {
        assert_eq!(prices([0, 64, 64], &[("a", u64::MAX), ("a", u64::MAX), ("", u64::MAX)]), [1_000, 0, 0]);
        assert_eq!(prices([0; 3], &[("a", 0)]), [0; 3]);
    }
}
