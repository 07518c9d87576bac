//! Relays check-ins between the daemons that use one identity. The witness decides nothing.

use std::collections::BTreeMap;

use super::Identity;
use super::contest::rival_ms;
use crate::base::ids::PeerId;
use crate::brain::env::Env;
use crate::effect::BadInput;
use crate::wire::Message;
use crate::wire::check_in::{CheckIn, SIGHTINGS_MAX, Sighting, Sightings};

/// How long a daemon stays listed after it is presumed to have ended, in ms.
const ENDED_MS: u64 = 60_000;

/// The daemons that have checked in, by identity, least recent first.
#[derive(Debug, Default)]
pub(super) struct Witness {
    daemons: BTreeMap<PeerId, Vec<Daemon>>,
}

#[derive(Debug)]
struct Daemon {
    check_in: CheckIn,
    /// The monotonic time from which the daemon is presumed to have ended, unless it checks in again, in ms.
    ended_ms: Option<u64>,
}

impl Witness {
    /// Records a check-in, and returns all daemons of that identity.
    fn record(&mut self, now_ms: u64, peer: PeerId, check_in: CheckIn, rival_ms: u64) -> Vec<Sighting> {
        let daemons = self.daemons.entry(peer).or_default();
        daemons.retain(|daemon| daemon.ended_ms.is_none_or(|ms| now_ms < ms + ENDED_MS));
        let check_in = match daemons.iter().position(|daemon| daemon.check_in.id == check_in.id) {
            Some(at) => std::cmp::max_by_key(daemons.remove(at).check_in, check_in, |one| one.version),
            None => {
                // A live daemon responds to a new one by checking in again.
                for other in daemons.iter_mut() {
                    if check_in.place.is_some() && other.check_in.place == check_in.place {
                        other.ended_ms = Some(now_ms);
                    }
                    other.ended_ms.get_or_insert(now_ms + rival_ms);
                }
                check_in
            }
        };
        if daemons.len() == SIGHTINGS_MAX {
            daemons.remove(0);
        }
        daemons.push(Daemon { check_in, ended_ms: None });
        let sighting = |daemon: &Daemon| Sighting {
            check_in: daemon.check_in.clone(),
            ended: daemon.ended_ms.is_some_and(|ms| ms <= now_ms),
        };
        daemons.iter().map(sighting).collect()
    }
}

impl Identity {
    /// Presumes that the daemons of a machine that is down have ended, so that its next one need not wait for them.
    pub(in crate::brain) fn machine_down(&mut self, now_ms: u64, peer: &PeerId) {
        for daemon in self.witness.daemons.get_mut(peer).into_iter().flatten() {
            daemon.ended_ms = Some(now_ms);
        }
    }

    pub(in crate::brain) fn take_check_in(&mut self, env: &mut Env, from: PeerId, check_in: CheckIn) {
        if !check_in.is_within_limits() {
            return env.cx.report(Some(from), BadInput::Malformed);
        }
        let record = env.state.hardware_of(&from).unwrap_or_default();
        let sightings = build!(Sightings {
            all: self.witness.record(env.cx.now().ms, from, check_in, rival_ms(env)),
            wall: env.majority_now().wall,
            yours: env.state.ledger().mark(&from),
            generation: record.generation,
            unconfirmed: record.changed.is_some(),
        });
        env.cx.send(from, Message::Sightings(Box::new(sightings)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brain::identity::contest::RIVAL_MS;
    use crate::wire::check_in::InstanceId;

    const PEER: PeerId = PeerId([1; 32]);

    fn check_in(run: u64, place: u64) -> CheckIn {
        build!(CheckIn { id: InstanceId { run, branch: 0 }, place: Some(place), ..CheckIn::default() })
    }

    fn ended(sightings: &[Sighting]) -> Vec<(u64, bool)> {
        sightings.iter().map(|one| (one.check_in.id.run, one.ended)).collect()
    }

    #[test]
    fn a_restart_in_the_same_place_need_not_wait_for_its_predecessor() {
        let mut witness = Witness::default();
        witness.record(0, PEER, check_in(1, 7), RIVAL_MS);
        assert_eq!(ended(&witness.record(10, PEER, check_in(2, 7), RIVAL_MS)), [(1, true), (2, false)]);
        assert_eq!(ended(&witness.record(20, PEER, check_in(3, 8), RIVAL_MS)), [(1, true), (2, false), (3, false)]);
        let later = witness.record(20 + RIVAL_MS, PEER, check_in(3, 8), RIVAL_MS);
        assert_eq!(ended(&later), [(1, true), (2, true), (3, false)]);
    }

    #[test]
    fn a_restart_loop_does_not_grow_the_list() {
        let mut witness = Witness::default();
        assert!((0..100).all(|run| witness.record(run, PEER, check_in(run, 7), RIVAL_MS).len() <= SIGHTINGS_MAX));
        assert_eq!(witness.record(100 + ENDED_MS, PEER, check_in(99, 7), RIVAL_MS).len(), 1);
    }
}
