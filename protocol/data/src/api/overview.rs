//! The response of `GET /v1/overview`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::PathStatus;

/// All machines with the caller's tasks, in a compact form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Overview {
    /// The first 12 digits of the responding peer's ID.
    pub this: String,
    /// The machines, by the first 12 digits of their IDs. In a stream, a line after the first has only those that
    /// have changed.
    pub machines: BTreeMap<String, OverviewMachine>,
    /// In a stream, the machines that were removed since the previous line.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<String>,
    /// The number of tasks that wait for a machine, for each namespace that has any.
    pub pending: BTreeMap<String, u32>,
    /// The warnings of `GET /v1/status`.
    pub warnings: Vec<String>,
}

/// One machine of an [`Overview`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct OverviewMachine {
    pub name: String,
    /// `alive`, `suspect`, `down`, `draining` or `no-executor`.
    pub state: String,
    /// The allocated amount and the capacity, in thousandths of a core.
    pub cpu: [u64; 2],
    /// The allocated amount and the capacity, in MiB.
    pub memory: [u64; 2],
    /// The tasks by state, which is `unhealthy` for a running task that fails its health check. Outside `default`, a
    /// name starts with `NAMESPACE/`. A machine that is down has no tasks.
    pub tasks: BTreeMap<String, Vec<String>>,
    /// The machine's site. It is absent for the site `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The path from the responding machine, without its address. A stream ignores small changes of the round trip.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathStatus>,
}

impl Overview {
    /// The line of a stream that turns `earlier` into this overview.
    #[must_use]
    pub fn changes_since(&self, earlier: &Self) -> Self {
        let changed = self.machines.iter().filter(|(id, machine)| earlier.machines.get(*id) != Some(*machine));
        Self {
            this: self.this.clone(),
            machines: changed.map(|(id, machine)| (id.clone(), machine.clone())).collect(),
            removed: earlier.machines.keys().filter(|id| !self.machines.contains_key(*id)).cloned().collect(),
            pending: self.pending.clone(),
            warnings: self.warnings.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overview(machines: &[(&str, &str)]) -> Overview {
        let machine = |state: &str| OverviewMachine { state: state.into(), ..OverviewMachine::default() };
        let machines = machines.iter().map(|(id, state)| (id.to_string(), machine(state))).collect();
        Overview { machines, ..Overview::default() }
    }

    #[test]
    fn changes_hold_only_new_changed_and_removed_machines() {
        let earlier = overview(&[("a", "alive"), ("b", "alive"), ("c", "alive")]);
        let changes = overview(&[("a", "alive"), ("b", "down"), ("d", "alive")]).changes_since(&earlier);
        assert_eq!(changes, Overview { removed: vec!["c".into()], ..overview(&[("b", "down"), ("d", "alive")]) });
    }
}
