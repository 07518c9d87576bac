//! Chooses this machine's relays, and collects the addresses at which they see it.
//!
//! Both go into the signed record, which every member must then learn. So both change only for a lasting reason.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use rialto_primitives::Backoff;

use crate::pair::{OUTDATED, Pair, within};
use crate::{Action, Id, MS, Micros, Paths, Published, RELAYS, SECOND};

/// The number of public candidates, and of private ones, that one survey tries.
const SURVEY: usize = 8;
/// A survey keeps its sessions for this time. Surveys are at least this far apart, unless the candidates change.
const SURVEY_TIME: Micros = 5 * SECOND;
/// The interval between surveys while a relay is missing, and while none is.
const SHORT_INTERVAL: Backoff = Backoff::from_ms(SURVEY_TIME / MS, 60_000);
const FULL_INTERVAL: Micros = 600 * SECOND;
/// A silent relay is replaced after the first time, or dropped without a replacement after the second.
const REPLACE_AFTER: Micros = 5 * SECOND;
const DROP_AFTER: Micros = 30 * SECOND;
/// For this time after the first choice, a nearer relay wins at once.
const SETTLING: Micros = 15 * SECOND;
/// Later, a working relay yields to a nearer one only if the relays have not changed for this time.
const TENURE: Micros = 300 * SECOND;
/// The observed addresses stay for the first time if only ports change, and otherwise for the second.
const PORT_TENURE: Micros = 600 * SECOND;
const ADDRESS_TENURE: Micros = 10 * SECOND;

#[derive(Debug, Default)]
pub(crate) struct Relays {
    pub published: Published,
    pub review_at: Option<Micros>,
    /// The public candidates and the private ones. Each machine has its own order, so that the load spreads.
    candidates: [Vec<Id>; 2],
    cursors: [usize; 2],
    surveyed: Option<Micros>,
    /// The surveys since the last change of the candidates, or the last loss of a relay.
    surveys: u32,
    /// The chosen relays that do not answer, and since when.
    down: BTreeMap<Id, Micros>,
    /// When the first relay was chosen, when the relays last changed, and when the observed addresses did.
    first: Option<Micros>,
    chosen: Option<Micros>,
    observed: Option<Micros>,
    /// Whether the relays were chosen by an earlier process.
    restored: bool,
}

impl Relays {
    fn settling(&self, now: Micros) -> bool {
        !self.restored && self.first.is_none_or(|first| now < first + SETTLING)
    }
}

impl Paths {
    pub(crate) fn list_candidates(&mut self, now: Micros) {
        let candidates = [true, false].map(|public| {
            let class = self.peers.values().filter(|peer| peer.candidate && peer.public == public);
            let mut ids: Vec<Id> = class.map(|peer| peer.id).collect();
            ids.sort_by_cached_key(|&id| mix(mix(self.id) ^ id));
            ids
        });
        if candidates != self.relays.candidates {
            (self.relays.candidates, self.relays.surveys) = (candidates, 0);
        }
        self.relays.review_at = Some(now);
    }

    pub(crate) fn restore_relays(&mut self, mut published: Published, now: Micros) {
        published.relays.truncate(RELAYS);
        published.observed = self.local.endpoints(&published.observed, RELAYS);
        let relays = &mut self.relays;
        (relays.published, relays.restored) = (published, true);
        (relays.chosen, relays.observed, relays.review_at) = (Some(now), Some(now), Some(now));
        self.actions.push_back(Action::Publish);
    }

    /// Has the sessions with the chosen relays looked at, or opened.
    pub(crate) fn touch_relays(&mut self, now: Micros) {
        for relay in self.published().relays.clone() {
            self.change(relay, now, |_| ());
        }
    }

    /// Reacts when a peer's direct route starts or stops working.
    pub(crate) fn relay_changed(&mut self, id: Id, usable: bool, now: Micros) {
        if self.peers.get(&id).is_some_and(|peer| peer.candidate) {
            self.relays.review_at = Some(now);
        }
        if usable && self.pairs.get(&id).is_some_and(|pair| self.serves(id, pair, now)) {
            let own = self.published().relays.contains(&id);
            let lists = |other: &Id| own || self.peers.get(other).is_some_and(|peer| peer.relays.contains(&id));
            let waiting = self.pairs.iter().filter(|(other, pair)| pair.troubled(now) && lists(other));
            for other in waiting.map(|(&other, _)| other).collect::<Vec<_>>() {
                self.change(other, now, Pair::hurry);
            }
        }
    }

    /// Notes the address that a peer has seen on the current route.
    pub(crate) fn observe(&mut self, id: Id, pair: &mut Pair, seen: Option<SocketAddr>, now: Micros) {
        let seen = seen.filter(|&address| self.local.admits(address));
        let before = std::mem::replace(&mut pair.seen, seen);
        if before != seen && self.published().relays.contains(&id) {
            self.relays.review_at = Some(now);
            if before.is_some() && seen.is_some() {
                self.note_move(now);
            }
        }
    }

    /// What the relays see now. Calls carry it, so punching does not wait for the record.
    pub(crate) fn own_observed(&self) -> Vec<SocketAddr> {
        let pairs = self.published().relays.iter().filter_map(|relay| self.pairs.get(relay));
        let mut seen: Vec<SocketAddr> = pairs.filter_map(|pair| pair.seen).collect();
        seen.dedup();
        seen
    }

    pub(crate) fn own_addresses(&self) -> Vec<SocketAddr> {
        [self.local.addresses.clone(), self.own_observed()].concat()
    }

    pub(crate) fn review_relays(&mut self, now: Micros) {
        let before = self.published().clone();
        self.choose(now);
        if before.relays != self.published().relays {
            self.relays.chosen = Some(now);
        }
        self.touch_relays(now);
        let pending = (!self.relays.down.is_empty()).then_some(now + SECOND);
        self.relays.review_at = [pending, self.publish_observed(now), self.survey(now)].into_iter().flatten().min();
        if before != *self.published() {
            self.actions.push_back(Action::Publish);
        }
    }

    /// Whether a candidate that answered after `since` is private, and its distance. Less is better.
    fn cost(&self, id: Id, since: Micros, now: Micros) -> Option<(bool, Micros)> {
        let peer = self.peers.get(&id).filter(|peer| peer.candidate)?;
        let route = self.pairs.get(&id).filter(|pair| pair.usable)?.current()?;
        let fresh = route.confirmed >= Some(since) && within(route.confirmed, OUTDATED, now);
        fresh.then_some((!peer.public, route.least.min(route.round_trip)))
    }

    fn choose(&mut self, now: Micros) {
        let mut chosen = self.published().relays.clone();
        chosen.retain(|id| self.peers.get(id).is_some_and(|peer| peer.candidate));
        let silent = chosen.iter().filter(|&&id| self.cost(id, 0, now).is_none());
        let down: BTreeMap<Id, Micros> = silent.map(|id| (*id, *self.relays.down.get(id).unwrap_or(&now))).collect();
        if down.len() > self.relays.down.len() {
            self.relays.surveys = 0;
        }
        chosen.retain(|id| down.get(id).is_none_or(|&since| now < since + DROP_AFTER));

        // If this machine's own link is down, the other candidates are silent too. They only have not shown it yet.
        let since = down.values().max().copied().unwrap_or(0);
        let others = self.pairs.keys().filter(|id| !chosen.contains(id));
        let mut challengers: Vec<_> = others.filter_map(|&id| Some((self.cost(id, since, now)?, id))).collect();
        challengers.sort_unstable();
        let open = self.relays.settling(now) || !within(self.relays.chosen, TENURE, now);
        for ((private, distance), id) in challengers.into_iter().take(RELAYS) {
            let beaten = |relay: Id| match self.cost(relay, 0, now) {
                None => !within(down.get(&relay).copied(), REPLACE_AFTER, now),
                Some((other, _)) if other != private => other,
                Some((_, other)) => open && distance * 3 / 2 + 10 * MS < other,
            };
            let cost = |&place: &usize| self.cost(chosen[place], 0, now).unwrap_or((true, Micros::MAX));
            if chosen.len() < RELAYS {
                chosen.push(id);
            } else if let Some(worst) = (0..RELAYS).max_by_key(cost).filter(|&place| beaten(chosen[place])) {
                chosen[worst] = id;
            }
            self.relays.first.get_or_insert(now);
        }
        self.relays.down = down.into_iter().filter(|(id, _)| chosen.contains(id)).collect();
        self.relays.published.relays = chosen;
    }

    /// Returns the time of a change that has to wait.
    fn publish_observed(&mut self, now: Micros) -> Option<Micros> {
        let (seen, relays) = (self.own_observed(), &mut self.relays);
        let published = &mut relays.published.observed;
        if seen.iter().all(|address| published.contains(address)) {
            return None;
        }
        let ports_only = seen.iter().all(|new| published.iter().any(|old| old.ip() == new.ip()));
        let at = relays.observed.map_or(now, |last| last + if ports_only { PORT_TENURE } else { ADDRESS_TENURE });
        if at <= now {
            (*published, relays.observed) = (seen, Some(now));
        }
        Some(at).filter(|&at| at > now)
    }

    /// Tries the next few candidates if that is due. Returns the time of the next survey.
    fn survey(&mut self, now: Micros) -> Option<Micros> {
        let Relays { published, down, candidates, .. } = &self.relays;
        if candidates[0].len() + candidates[1].len() <= published.relays.len() {
            return None;
        }
        let working: Vec<&Id> = published.relays.iter().filter(|id| !down.contains_key(id)).collect();
        let public = working.iter().filter(|id| self.peers.get(id).is_some_and(|peer| peer.public)).count();
        let (short, none) = (working.len() < RELAYS || public < candidates[0].len().min(RELAYS), working.is_empty());
        let settling = self.relays.settling(now);
        let interval = |surveys: u32| match surveys {
            0 if short || settling => SECOND,
            _ if !short => FULL_INTERVAL,
            _ if none => SURVEY_TIME,
            _ => SHORT_INTERVAL.delay_ms(surveys - 1) * MS,
        };
        if let Some(at) = self.relays.surveyed.map(|last| last + interval(self.relays.surveys)).filter(|&at| at > now) {
            return Some(at);
        }
        for class in 0..if public < RELAYS { 2 } else { 1 } {
            let count = self.relays.candidates[class].len();
            for _ in 0..count.min(SURVEY) {
                let cursor = self.relays.cursors[class] % count;
                self.relays.cursors[class] = cursor + 1;
                self.change(self.relays.candidates[class][cursor], now, |pair| {
                    (pair.serving, pair.check) = (pair.serving.max(now + SURVEY_TIME + SECOND), true);
                });
            }
        }
        (self.relays.surveyed, self.relays.surveys) = (Some(now), self.relays.surveys.saturating_add(1));
        Some(now + interval(self.relays.surveys))
    }
}

/// The finaliser of SplitMix64.
fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
