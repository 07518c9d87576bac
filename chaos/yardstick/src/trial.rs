//! Runs one trial against a detector and evaluates the result.

use std::collections::BTreeMap;

use crate::detector::{Detector, Down};

/// The time until all machines have connected, in µs.
const WARM_UP_US: u64 = 20_000_000;
/// A failure that is not detected within this many µs counts as missed.
const WATCH_US: u64 = 60_000_000;
/// The interval between crashes, in µs.
const BETWEEN_US: u64 = 7_300_000;
/// The interval between rounds of pauses, in µs.
const PAUSES_US: u64 = 31_000_000;
/// Marking a machine down within this many µs after its pause is not a false positive.
const AWAKE_US: u64 = 5_000_000;
/// Markings of one machine within this many µs count as one incident.
const VERDICT_US: u64 = 30_000_000;

/// The failures in a trial.
#[derive(Clone, Copy, Debug)]
pub enum Plan {
    /// This many machines fail one after another.
    Crashes(usize),
    /// This many machines fail at once.
    MassDeath(usize),
    /// No machine fails for this long.
    Rest { ms: u64 },
}

/// The network conditions of a trial.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// The fraction of all packets that is lost.
    pub loss: f64,
    /// One percent of the machines, and at least one, lose this fraction of inbound packets.
    pub deaf: f64,
    /// In each round, one percent of the machines, and at least one, pause for 5 to 30 s.
    pub pauses: bool,
}

/// One row of the table.
#[derive(Clone, Debug)]
pub struct Trial {
    pub name: String,
    pub machines: usize,
    pub plan: Plan,
    pub conditions: Conditions,
}

/// The result of a trial.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The sorted detection times in seconds, for each failure and survivor.
    pub detected_s: Vec<f64>,
    /// The number of times a survivor did not detect a failure within a minute.
    pub missed: usize,
    /// False positives as (incidents, total markings).
    pub false_downs: (usize, usize),
    /// False positives that involve a machine with heavy inbound loss. They are expected and counted separately.
    pub deaf_downs: (usize, usize),
    /// The virtual duration in seconds.
    pub lasted_s: f64,
    /// The minimum, mean and maximum number of persistent connections per machine before the first fault.
    pub links: Option<(usize, f64, usize)>,
    pub costs: Vec<(&'static str, u64)>,
}

impl Outcome {
    /// The quantile of the detection times. `None` if no machine failed.
    pub fn within_s(&self, share: f64) -> Option<f64> {
        let all = self.detected_s.len() + self.missed;
        let rank = (share * all as f64).ceil() as usize;
        (all > 0).then(|| self.detected_s.get(rank.max(1) - 1).copied().unwrap_or(f64::INFINITY))
    }
}

/// The faults that were injected.
#[derive(Default)]
struct Injected {
    dead_us: BTreeMap<usize, u64>,
    deaf: Vec<usize>,
    /// The pauses of each machine as (start, end).
    paused_us: BTreeMap<usize, Vec<(u64, u64)>>,
}

/// Runs a trial against a cluster.
pub fn run(trial: &Trial, cluster: &mut dyn Detector) -> Outcome {
    let mut done = Injected::default();
    cluster.run_until(cluster.now_us() + WARM_UP_US);
    cluster.downs();
    let links = cluster.links();
    let began_us = cluster.now_us();
    cluster.network().loss = trial.conditions.loss;
    let hundredth = (trial.machines / 100).max(1);
    if trial.conditions.deaf > 0.0 {
        done.deaf = cluster.network().rng.sample(trial.machines, hundredth);
        for machine in &done.deaf {
            cluster.network().deafen(*machine, trial.conditions.deaf);
        }
    }
    let mut deaths = deaths(trial, cluster, &done);
    let last_us = deaths.last().map_or(began_us, |(at_us, _)| *at_us);
    let end_us = match trial.plan {
        Plan::Rest { ms } => began_us + ms * 1000,
        _ => last_us + WATCH_US,
    };
    let mut pause_us = if trial.conditions.pauses { began_us } else { u64::MAX };
    deaths.reverse();
    loop {
        let death_us = deaths.last().map_or(u64::MAX, |(at_us, _)| *at_us);
        let next_us = death_us.min(pause_us).min(end_us);
        cluster.run_until(next_us);
        if next_us == end_us {
            break;
        } else if next_us == pause_us {
            pause_us += PAUSES_US;
            pause_some(cluster, &mut done, hundredth, trial.machines);
        } else if let Some((at_us, machine)) = deaths.pop() {
            cluster.kill(machine);
            done.dead_us.insert(machine, at_us);
        }
    }
    Outcome { links, ..judge(trial, cluster, &done, began_us) }
}

/// The times and machines of the failures, in order.
fn deaths(trial: &Trial, cluster: &mut dyn Detector, done: &Injected) -> Vec<(u64, usize)> {
    let first_us = cluster.now_us() + BETWEEN_US;
    let mut machines = cluster.network().rng.sample(trial.machines, trial.machines);
    machines.retain(|machine| !done.deaf.contains(machine));
    match trial.plan {
        Plan::Rest { .. } => Vec::new(),
        Plan::MassDeath(count) => machines.into_iter().take(count).map(|machine| (first_us, machine)).collect(),
        Plan::Crashes(count) => {
            let turns = machines.into_iter().take(count).enumerate();
            turns.map(|(nth, machine)| (first_us + nth as u64 * BETWEEN_US, machine)).collect()
        }
    }
}

fn pause_some(cluster: &mut dyn Detector, done: &mut Injected, count: usize, machines: usize) {
    let now_us = cluster.now_us();
    for machine in cluster.network().rng.sample(machines, count) {
        let ms = cluster.network().rng.between(5_000, 30_000);
        if !done.dead_us.contains_key(&machine) {
            cluster.pause(machine, ms);
            done.paused_us.entry(machine).or_default().push((now_us, now_us + ms * 1000));
        }
    }
}

fn judge(trial: &Trial, cluster: &mut dyn Detector, done: &Injected, began_us: u64) -> Outcome {
    let end_us = cluster.now_us();
    let (mut first_us, mut falsely, mut deaf) = (BTreeMap::new(), Vec::new(), Vec::new());
    for down in cluster.downs() {
        if done.dead_us.get(&down.of).is_some_and(|dead_us| *dead_us <= down.at_us) {
            first_us.entry((down.of, down.by)).or_insert(down.at_us);
        } else if done.deaf.contains(&down.of) || done.deaf.contains(&down.by) {
            deaf.push(down);
        } else if !was_paused(done, &down) {
            falsely.push(down);
        }
    }
    let mut outcome = Outcome {
        false_downs: verdicts(&falsely),
        deaf_downs: verdicts(&deaf),
        lasted_s: (end_us - began_us) as f64 / 1e6,
        costs: cluster.costs(),
        ..Outcome::default()
    };
    let paused_now = |machine: usize| done.paused_us.get(&machine).is_some_and(|all| all.iter().any(|p| p.1 >= end_us));
    let survivors = |by: &usize| !done.dead_us.contains_key(by) && !done.deaf.contains(by) && !paused_now(*by);
    for (dead, dead_us) in &done.dead_us {
        for by in (0..trial.machines).filter(survivors) {
            if paused_since(done, by, *dead_us) {
                // A paused machine could not have detected the failure.
                continue;
            }
            match first_us.get(&(*dead, by)).filter(|_| cluster.holds_down(by, *dead)) {
                Some(at_us) => outcome.detected_s.push((at_us - dead_us) as f64 / 1e6),
                None => outcome.missed += 1,
            }
        }
    }
    outcome.detected_s.sort_by(f64::total_cmp);
    outcome
}

/// Whether a machine was paused shortly before it was marked down.
fn was_paused(done: &Injected, down: &Down) -> bool {
    let around = |(from, until): &(u64, u64)| (*from..until + AWAKE_US).contains(&down.at_us);
    done.paused_us.get(&down.of).is_some_and(|all| all.iter().any(around))
}

/// Whether a machine was paused at the time of a failure or within 30 s after it.
fn paused_since(done: &Injected, machine: usize, since_us: u64) -> bool {
    let overlaps = |(from, until): &(u64, u64)| *until > since_us && *from < since_us + VERDICT_US;
    done.paused_us.get(&machine).is_some_and(|all| all.iter().any(overlaps))
}

/// Returns the number of incidents and the total number of markings.
fn verdicts(downs: &[Down]) -> (usize, usize) {
    let mut last_us: BTreeMap<usize, u64> = BTreeMap::new();
    let mut verdicts = 0;
    for down in downs {
        let last = last_us.insert(down.of, down.at_us);
        verdicts += usize::from(last.is_none_or(|last| down.at_us > last + VERDICT_US));
    }
    (verdicts, downs.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ours, swim};

    fn trial(plan: Plan, conditions: Conditions) -> Trial {
        Trial { name: String::new(), machines: 20, plan, conditions }
    }

    #[test]
    fn both_detect_a_crash_without_false_positives() {
        let trial = trial(Plan::Crashes(2), Conditions::default());
        for cluster in [&mut ours::Cluster::new(20, 1) as &mut dyn Detector, &mut swim::Cluster::new(20, 1)] {
            let outcome = run(&trial, cluster);
            assert_eq!((outcome.detected_s.len(), outcome.missed, outcome.false_downs.0), (36, 0, 0));
            assert!(outcome.within_s(1.0).is_some_and(|s| s > 1.0 && s < 20.0), "{outcome:?}");
        }
    }

    #[test]
    fn ours_has_no_false_positive_under_loss_or_pauses() {
        for conditions in [
            Conditions { loss: 0.2, ..Conditions::default() },
            Conditions { pauses: true, ..Conditions::default() },
            Conditions { deaf: 0.8, ..Conditions::default() },
        ] {
            let outcome = run(&trial(Plan::Rest { ms: 120_000 }, conditions), &mut ours::Cluster::new(20, 2));
            assert_eq!(outcome.false_downs, (0, 0), "{conditions:?}");
        }
    }

    #[test]
    fn missed_failures_rank_above_all_detected_ones() {
        let outcome = Outcome { detected_s: vec![1.0, 2.0, 3.0], missed: 1, ..Outcome::default() };
        assert_eq!(outcome.within_s(0.5), Some(2.0));
        assert_eq!(outcome.within_s(0.99), Some(f64::INFINITY));
        assert_eq!(Outcome::default().within_s(0.5), None);
    }
}
