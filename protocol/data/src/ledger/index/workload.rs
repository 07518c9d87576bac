//! Counts the running and pending GPU tasks, and derives the workload mix from them.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::LedgerIndex;
use crate::base::ids::AppId;
use crate::model::Resources;
use crate::model::constraint::Constraint;
use crate::placement::mix::{Cluster, Mix, Needs};
use crate::placement::scarcity::{Scarcity, Supply};
use crate::placement::score::Demand;

/// The running and pending GPU tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct Workload {
    needs: Needs,
    /// The thousandths of GPUs that the tasks of each service hold or wait for.
    services: BTreeMap<(AppId, String), u128>,
    mix: Arc<Mix>,
    /// The number of machines when the mix was computed.
    machines: usize,
}

impl Workload {
    /// Adds `count` tasks of a service.
    pub(super) fn add(&mut self, app: &AppId, service: &str, need: &Resources, count: u64) {
        let amount = gpu_milli(need, count);
        if amount > 0 {
            self.needs.add(need, count);
            *self.services.entry((app.clone(), service.into())).or_default() += amount;
        }
    }

    /// Removes `count` tasks of a service.
    pub(super) fn sub(&mut self, app: &AppId, service: &str, need: &Resources, count: u64) {
        let amount = gpu_milli(need, count);
        if amount == 0 {
            return;
        }
        self.needs.sub(need, count);
        let key = (app.clone(), service.to_string());
        if let Some(held) = self.services.remove(&key).filter(|held| *held > amount) {
            self.services.insert(key, held - amount);
        }
    }
}

fn gpu_milli(need: &Resources, count: u64) -> u128 {
    u128::from(Demand::of(need).gpu_milli()) * u128::from(count)
}

impl LedgerIndex {
    /// Like [`Self::mix_with`], for services without constraints.
    pub fn mix(&mut self) -> Arc<Mix> {
        self.mix_with(|_, _| &[])
    }

    /// The workload mix. It is recomputed when it has changed significantly. `constraints` returns those of a service.
    pub fn mix_with<'a>(&mut self, constraints: impl Fn(&AppId, &str) -> &'a [Constraint]) -> Arc<Mix> {
        if self.workload.needs.is_other() || self.workload.machines != self.machines.len() {
            let (cluster, scarcity) = (self.cluster(), self.scarcity(constraints));
            self.workload.mix = Arc::new(self.workload.needs.mix(&cluster).with(scarcity));
            self.workload.machines = self.machines.len();
        }
        self.workload.mix.clone()
    }

    /// The current workload mix without constraints, computed without updating the cache.
    pub fn mix_now(&self) -> Mix {
        self.workload.needs.clone().mix(&self.cluster())
    }

    /// The current prices of scarce GPUs. `constraints` returns those of a service.
    #[doc(hidden)]
    pub fn scarcity<'a>(&self, constraints: impl Fn(&AppId, &str) -> &'a [Constraint]) -> Scarcity {
        let demands = self.workload.services.iter();
        let demands = demands
            .map(|((app, service), amount)| (constraints(app, service), u64::try_from(*amount).unwrap_or(u64::MAX)));
        let machines = self.machines.iter();
        let machines = machines.filter(|(peer, machine)| {
            machine.capacity.has_gpus() && !machine.draining && !self.departed.contains_key(*peer)
        });
        let machines = machines.map(|(peer, machine)| Supply {
            name: &machine.name,
            labels: &machine.labels,
            free: machine.capacity.gpus(self.used(peer)).map(|(_, free)| free).sum(),
        });
        Scarcity::new(demands, machines)
    }

    fn cluster(&self) -> Cluster {
        let mut cluster = Cluster::default();
        self.machines.values().for_each(|machine| cluster.add(&machine.capacity));
        cluster
    }
}
