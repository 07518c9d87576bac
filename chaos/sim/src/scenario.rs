//! Scenarios: fixed fault plans, written as TOML files in `scenarios/`.

use serde::Deserialize;

use crate::faults::{Plan, Step};
use crate::network::NetworkConditions;
use crate::rng::SimRng;

/// A fixed fault plan.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// A description of the behaviour that the scenario tests.
    pub about: String,
    /// The number of machines. If it is absent, the command line decides.
    pub peers: Option<usize>,
    /// How long clients submit requests, in seconds after the cluster formed.
    pub work_s: u64,
    /// The length of the scenario, in seconds after the cluster formed.
    pub faults_s: u64,
    #[serde(default)]
    pub step: Vec<ScenarioStep>,
}

/// One step of a scenario.
#[derive(Clone, Debug, Deserialize)]
pub struct ScenarioStep {
    /// The time of the step, in seconds after the cluster formed.
    pub at_s: f64,
    #[serde(flatten)]
    pub what: StepKind,
}

/// The action of a step.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepKind {
    /// Cuts power to `count` random machines, or to one rack, at once.
    Kill {
        count: Option<usize>,
        rack: Option<usize>,
    },
    /// Cuts power to `count` random machines permanently.
    Die {
        count: usize,
    },
    /// Starts all machines that are off.
    StartAll {},
    /// Restarts each daemon gracefully in turn. Each is down for `back_s`.
    Roll {
        gap_s: f64,
        back_s: f64,
    },
    /// Partitions the cluster in two for `for_s`.
    Split {
        first: usize,
        for_s: f64,
        #[serde(default)]
        one_way: bool,
    },
    Weather {
        loss: f64,
        delay_ms: f64,
    },
    Probe {
        within_s: f64,
    },
    Demand {
        within_s: f64,
    },
    Steady {
        for_s: f64,
    },
    Quiet {
        for_s: f64,
    },
    Once {},
}

/// An error from loading a scenario.
#[derive(Debug, thiserror::Error)]
pub enum ScenarioError {
    #[error("unknown scenario {0}; available scenarios: {names}", names = names().join(", "))]
    Unknown(String),
    #[error("cannot parse scenario {0}: {1}")]
    Unreadable(String, toml::de::Error),
}

const SCENARIOS: [(&str, &str); 8] = [
    ("calm", include_str!("../scenarios/calm.toml")),
    ("goodbye", include_str!("../scenarios/goodbye.toml")),
    ("last-words", include_str!("../scenarios/last-words.toml")),
    ("rack", include_str!("../scenarios/rack.toml")),
    ("rolling-restart", include_str!("../scenarios/rolling-restart.toml")),
    ("six-of-ten", include_str!("../scenarios/six-of-ten.toml")),
    ("split", include_str!("../scenarios/split.toml")),
    ("two-of-three", include_str!("../scenarios/two-of-three.toml")),
];

/// Lists the names of all scenarios.
pub fn names() -> Vec<&'static str> {
    SCENARIOS.iter().map(|(name, _)| *name).collect()
}

impl Scenario {
    /// Loads the scenario with this name.
    pub fn named(name: &str) -> Result<Self, ScenarioError> {
        let (_, text) = SCENARIOS
            .iter()
            .find(|(known, _)| *known == name)
            .ok_or_else(|| ScenarioError::Unknown(name.to_string()))?;
        toml::from_str(text).map_err(|error| ScenarioError::Unreadable(name.to_string(), error))
    }

    /// Builds the fault plan for a seed and a number of machines.
    pub fn plan(&self, seed: u64, machines: usize) -> Plan {
        let mut rng = SimRng::new(seed, "scenario");
        let mut plan = Plan::calm(machines, self.faults_s * 1000, self.work_s * 1000);
        for line in &self.step {
            line.what.add(ms(line.at_s), machines, &mut rng, &mut plan);
        }
        plan.steps.sort_by_key(|(at, _)| *at);
        plan
    }
}

impl StepKind {
    fn add(&self, at: u64, machines: usize, rng: &mut SimRng, plan: &mut Plan) {
        let mut step = |at: u64, step: Step| plan.steps.push((at, step));
        match self {
            StepKind::Kill { count, rack } => {
                let killed = match rack {
                    Some(rack) => (0..machines).filter(|at| at % 3 == *rack).collect(),
                    None => rng.sample(machines, count.unwrap_or(1)),
                };
                step(at, Step::Crash { machines: killed, power: true });
            }
            StepKind::Die { count } => {
                for machine in rng.sample(machines, *count) {
                    step(at, Step::Die { machine });
                    plan.doomed.push(machine);
                }
            }
            StepKind::StartAll {} => step(at, Step::Start { machines: (0..machines).collect() }),
            StepKind::Roll { gap_s, back_s } => {
                for machine in 0..machines {
                    plan.restart(at + machine as u64 * ms(*gap_s), machine, ms(*back_s));
                }
            }
            StepKind::Split { first, for_s, one_way } => {
                let mut from = rng.sample(machines, machines);
                let to = from.split_off((*first).min(machines));
                let one_way = *one_way;
                step(at, Step::Cut { from: from.clone(), to: to.clone(), one_way });
                step(at + ms(*for_s), Step::Mend { from, to, one_way });
            }
            StepKind::Weather { loss, delay_ms } => {
                let delay_us = (delay_ms * 1000.0) as u64;
                step(
                    at,
                    Step::Weather(NetworkConditions {
                        delay_us,
                        jitter_us: delay_us,
                        loss: *loss,
                        ..NetworkConditions::FAIR
                    }),
                );
            }
            StepKind::Probe { within_s } => step(at, Step::Probe { within_ms: ms(*within_s) }),
            StepKind::Demand { within_s } => step(at, Step::Demand { within_ms: ms(*within_s) }),
            StepKind::Quiet { for_s } => step(at, Step::Quiet { until_ms: at + ms(*for_s) }),
            StepKind::Once {} => step(at, Step::Once),
            StepKind::Steady { for_s } => step(at, Step::Steady { until_ms: at + ms(*for_s) }),
        }
    }
}

fn ms(seconds: f64) -> u64 {
    (seconds * 1000.0) as u64
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use ScenarioStep as Line;
#[doc(hidden)]
pub use StepKind as What;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_scenario_parses() {
        for name in names() {
            let scenario = Scenario::named(name).unwrap();
            let plan = scenario.plan(1, scenario.peers.unwrap_or(10));
            assert!(plan.steps.iter().all(|(at, _)| *at <= plan.faults_ms), "{name} ends before its last step");
        }
        assert!(Scenario::named("nothing").is_err());
    }
}
