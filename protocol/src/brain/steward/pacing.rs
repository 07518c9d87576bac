//! Limits the share of time that reconciliation takes, so that heartbeats and requests are handled in between.
//!
//! The brain reads no clock while it works, so it estimates the cost of a reconciliation from the app's size. Apps queue
//! in lanes by size, and a large app never delays a smaller one. A lane delays nothing until it is overloaded.

use std::collections::BTreeMap;

use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::ledger::Document;
use crate::ledger::index::Slots;

/// For each lane, the size of its largest app and the size that it reconciles per ms. One unit takes about 1 µs.
const LANES: [(u64, u64); 4] = [(200, 200), (2_000, 200), (20_000, 100), (u64::MAX, 50)];
/// How far a lane may run ahead of its rate, in µs.
const BURST_US: u64 = 100_000;
/// The cost of a service, in slots.
const SERVICE_SIZE: u64 = 10;
/// Above this size, an app's plan is computed only when its lane allows it.
pub(super) const UNPACED_SIZE_MAX: u64 = 2_000;
/// Maximum number of stop commands to one machine in one reconciliation. More would fill the queue that also carries
/// the heartbeats.
const STOPS_MAX: usize = 512;

/// The queues of apps that wait to be reconciled.
#[derive(Debug, Default)]
pub(super) struct Lanes {
    /// The monotonic time at which each lane has paid for all reserved work, in µs.
    free_us: [u64; LANES.len()],
}

/// An app's reserved place in a lane.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    lane: usize,
    at_ms: u64,
}

impl Lanes {
    /// Admits an app of this size, or returns the time of its turn. `place` keeps the reservation between calls.
    pub(super) fn admit(&mut self, now_ms: u64, size: u64, place: &mut Option<Place>) -> Result<(), u64> {
        let lane = LANES.partition_point(|(most, _)| *most < size);
        // An app that has shrunk or was removed need not wait among the large ones.
        let reserved = place.take().filter(|place| place.lane == lane).unwrap_or_else(|| {
            let begins_us = self.free_us[lane].max(now_ms * 1_000);
            self.free_us[lane] = begins_us + size * 1_000 / LANES[lane].1;
            Place { lane, at_ms: begins_us.saturating_sub(BURST_US) / 1_000 }
        });
        if reserved.at_ms <= now_ms {
            return Ok(());
        }
        *place = Some(reserved);
        Err(reserved.at_ms)
    }
}

/// Counts the stop commands of one reconciliation.
#[derive(Debug, Default)]
pub(super) struct StopQuota(BTreeMap<PeerId, usize>);

impl StopQuota {
    /// Counts a command to a machine. Returns `false` if it must wait for the next reconciliation.
    pub(super) fn take(&mut self, machine: PeerId) -> bool {
        let sent = self.0.entry(machine).or_default();
        *sent += 1;
        *sent <= STOPS_MAX
    }
}

/// The number of slots that an app's services and requested runs have.
fn desired_size(document: &Document) -> u64 {
    let services = document.spec.services.values().map(|service| SERVICE_SIZE + u64::from(service.replicas));
    let runs = document.runs.values().flat_map(BTreeMap::values).map(|run| u64::from(run.size));
    services.chain(runs).sum()
}

/// The cost of reconciling an app, in slots.
pub(super) fn app_size(env: &Env, app: &AppId) -> u64 {
    // A framework is reconciled incrementally.
    if app.is_framework() {
        return 0;
    }
    let document = env.state.documents().get(app).filter(|document| !document.deleted);
    let claimed: usize = env.state.index().services(app).map_or(0, |held| held.values().map(Slots::len).sum());
    document.map_or(0, |document| desired_size(document)).max(claimed as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_apps_take_turns_and_do_not_delay_small_ones() {
        let mut lanes = Lanes::default();
        let (mut first, mut second) = (None, None);
        assert_eq!(lanes.admit(1_000, 100_000, &mut first), Ok(()));
        assert_eq!(lanes.admit(1_000, 100_000, &mut second), Err(2_900));
        assert_eq!(lanes.admit(1_025, 100_000, &mut first), Err(4_900));
        assert_eq!(lanes.admit(1_050, 100_000, &mut second), Err(2_900), "asking again keeps the place");
        assert_eq!(lanes.admit(1_050, 20, &mut None), Ok(()));
        assert_eq!(lanes.admit(1_050, 1_000, &mut first), Ok(()), "the app was scaled down");
        assert_eq!(lanes.admit(2_900, 100_000, &mut second), Ok(()));
    }

    #[test]
    fn a_sweep_over_many_small_apps_is_spread_over_time() {
        let mut lanes = Lanes::default();
        let turns: Vec<_> = (0..10_000).map(|_| lanes.admit(1_000, 20, &mut None)).collect();
        assert!(turns.iter().filter(|turn| turn.is_ok()).count() < 1_100);
        assert_eq!(turns.last(), Some(&Err(1_899)));
    }
}
