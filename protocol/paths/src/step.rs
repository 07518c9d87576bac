//! Does what is due for one pair: handshakes, probes, searches, TCP connections and expiry.

use std::net::SocketAddr;

use crate::pair::{CHECK, OUTDATED, Pair, Reason, Route, Search, Via, retry_after, within};
use crate::probe::Probe;
use crate::{Action, Hop, Id, Link, MS, Micros, Paths, SECOND};

pub(crate) const KEEPALIVE: Micros = 15 * SECOND;
/// A machine gets no notice when its router's address changes, and nobody else can reach it afterwards. While it receives
/// traffic, and for `BUSY` longer, it therefore probes its relays at this interval.
const WATCH: Micros = SECOND;
pub(crate) const BUSY: Micros = 10 * SECOND;
/// A session that only the peer needs ends after this time without a packet.
const HOLD: Micros = 40 * SECOND;
/// The age at which a session is renewed. WireGuard's own timer starts at 120 s, and retries only every 5 s.
const REKEY: Micros = 105 * SECOND;
/// The rounds of a search that finds no direct route over UDP, while another route works.
const ROUNDS: u32 = 6;
/// Retries slow down to this interval while somebody waits, and for the first `EAGER_TRIES`. Then they follow `KEEPALIVE`.
const EAGER: Micros = 2 * SECOND;
const EAGER_TRIES: u32 = 16;
/// An overdue probe is repeated at this interval until its route fails. The rounds of a search alone would fit only three
/// probes into that time, and random loss often takes three.
const REPEAT: Micros = 250 * MS;
/// The limit on the addresses of a peer that are dialled.
const MAX_DIALS: usize = 4;
/// A TCP connection is closed after this time without an answer.
const TCP_LIMIT: Micros = 6 * SECOND;

/// Collects the earliest time that lies ahead.
struct Agenda {
    now: Micros,
    next: Option<Micros>,
}

impl Agenda {
    /// Whether the time has come. If it has not, the pair is looked at again by then.
    fn due(&mut self, at: Micros) -> bool {
        if at > self.now {
            self.next = Some(self.next.map_or(at, |next| next.min(at)));
        }
        at <= self.now
    }
}

/// The interval after `tries` attempts that have slowed down.
fn back_off(first: Micros, tries: u32, eager: bool) -> Micros {
    let limit = if eager || tries < EAGER_TRIES { EAGER } else { KEEPALIVE };
    (0..tries.min(12)).fold(first, |interval, _| interval * 3 / 2).min(limit).max(first)
}

impl Paths {
    /// Whether traffic or a request needs the session, or all sessions stay open.
    fn needs(&self, id: Id, pair: &Pair, now: Micros) -> bool {
        now < pair.needed || self.warm(id)
    }

    /// Whether the peer relays for this machine, or is being tried as a relay.
    pub(crate) fn serves(&self, id: Id, pair: &Pair, now: Micros) -> bool {
        now < pair.serving || self.published().relays.contains(&id)
    }

    /// A machine that does not want a session only reacts to its peer.
    pub(crate) fn wants(&self, id: Id, pair: &Pair, now: Micros) -> bool {
        self.needs(id, pair, now) || self.serves(id, pair, now)
    }

    fn eager(&self, id: Id, pair: &Pair, now: Micros) -> bool {
        within(pair.sent, BUSY, now) || self.published().relays.contains(&id)
    }

    pub(crate) fn step(&mut self, id: Id, now: Micros) {
        let Some(mut pair) = self.pairs.remove(&id) else { return };
        let agenda = &mut Agenda { now, next: None };
        let wanted = self.wants(id, &pair, now);
        if !wanted && pair.heard.is_none_or(|heard| agenda.due(heard + HOLD)) {
            return self.close(id, &mut pair, now);
        }
        self.expire_routes(id, &mut pair, now);
        pair.fail_over(now);
        self.keep_relays(id, &pair, now);
        self.search(id, &mut pair, wanted, agenda);
        self.check(id, &mut pair, wanted, agenda);
        self.repeat_probe(id, &mut pair, agenda);
        self.check_width(id, &mut pair, agenda);
        if wanted {
            self.shake_hands(id, &mut pair, agenda);
        }
        for at in [pair.overdue_at(), pair.fails_at()].into_iter().flatten() {
            agenda.due(at);
        }
        agenda.due(now + KEEPALIVE);
        self.wake(id, &mut pair, agenda.next);

        let proved = pair.current().is_some_and(|route| route.via.link().is_some() && route.confirmed.is_some());
        let usable = proved && !pair.failed(now);
        let changed = std::mem::replace(&mut pair.usable, usable) != usable;
        self.pairs.insert(id, pair);
        if changed {
            self.relay_changed(id, usable, now);
        }
    }

    fn expire_routes(&mut self, id: Id, pair: &mut Pair, now: Micros) {
        pair.routes.iter_mut().filter(|route| Some(route.via) == pair.current).for_each(|route| route.chosen = now);
        let expired = |route: &Route, current: Option<Via>| {
            let limit = TCP_LIMIT.max(4 * route.round_trip);
            let silent = route.asked.is_some() && !within(route.asked.max(route.heard), limit, now);
            (route.via.is_tcp() && silent) || (Some(route.via) != current && now >= route.active() + OUTDATED)
        };
        while let Some(via) = pair.routes.iter().find(|route| expired(route, pair.current)).map(|route| route.via) {
            self.drop_route(id, pair, via, now);
        }
    }

    /// Keeps sessions with the relays that a pair uses or may need next. A session with a relay asks for no further ones.
    fn keep_relays(&mut self, id: Id, pair: &Pair, now: Micros) {
        let relayed = pair.current.and_then(Via::relay);
        if !self.needs(id, pair, now) || (relayed.is_none() && !pair.troubled(now)) {
            return;
        }
        let listed = self.peers.get(&id).map(|peer| peer.relays.clone()).unwrap_or_default();
        for relay in listed.into_iter().chain(relayed).filter(|&relay| relay != id) {
            if self.pairs.get(&relay).is_none_or(|pair| pair.serving <= now + KEEPALIVE) {
                self.change(relay, now, |pair| pair.serving = now + 2 * KEEPALIVE);
            }
        }
    }

    /// Probes the current route: after traffic, for the watch on this machine's address, and as a keepalive.
    fn check(&mut self, id: Id, pair: &mut Pair, wanted: bool, agenda: &mut Agenda) {
        let now = agenda.now;
        let Some(&route) = pair.current().filter(|route| route.asked.is_none()) else { return };
        let watched = match &self.published().relays[..] {
            [] => within(pair.received.map(|(at, _)| at), BUSY, now),
            relays => relays.contains(&id) && within(self.busy, BUSY, now),
        };
        let interval = match () {
            _ if pair.check => 0,
            _ if pair.unchecked => CHECK,
            _ if watched => WATCH,
            _ if wanted => KEEPALIVE,
            _ => return,
        };
        if route.probed.is_none_or(|probed| agenda.due(probed + interval)) {
            self.send_probe(id, pair, route.via, false, now);
        }
    }

    /// Tells loss from a failure of the current route.
    fn repeat_probe(&mut self, id: Id, pair: &mut Pair, agenda: &mut Agenda) {
        let now = agenda.now;
        let Some(&Route { via, probed: Some(probed), .. }) = pair.current() else { return };
        if pair.troubled(now) && !pair.failed(now) && agenda.due(probed + REPEAT) {
            self.send_probe(id, pair, via, false, now);
            agenda.due(now + REPEAT);
        }
    }

    fn check_width(&mut self, id: Id, pair: &mut Pair, agenda: &mut Agenda) {
        if pair.current().and_then(|route| route.width.due_at(pair.retry())).is_some_and(|at| agenda.due(at)) {
            self.measure(id, pair, agenda.now);
            agenda.due(agenda.now + pair.retry());
        }
    }

    fn search(&mut self, id: Id, pair: &mut Pair, wanted: bool, agenda: &mut Agenda) {
        let now = agenda.now;
        if pair.search.is_none() {
            let asked = pair.current().and_then(|route| route.asked);
            if pair.troubled(now) && (wanted || asked > pair.searched) {
                pair.start_search(if pair.current.is_some() { Reason::Suspicion } else { Reason::Call }, now);
            } else if wanted && pair.current.is_some_and(|via| via.rank() > 0) && agenda.due(pair.punch_at) {
                pair.start_search(Reason::Call, now);
            }
        }
        let Some(Search { reason, rounds, last, dial_at }) = pair.search else { return };
        let (retry, eager, healthy) = (pair.retry(), self.eager(id, pair, now), pair.healthy(now));
        let interval = |rounds: u32| back_off(retry, rounds.saturating_sub(ROUNDS), eager);
        if last.is_some_and(|last| !agenda.due(last + interval(rounds))) {
            return;
        }
        let finished = match healthy {
            Some(_) if reason == Reason::Suspicion => true,
            Some(0) => rounds >= 2,
            Some(_) => rounds >= ROUNDS,
            None => rounds >= ROUNDS && !wanted,
        };
        if finished {
            (pair.search, pair.searched) = (None, Some(now));
            agenda.due(pair.punch_at);
            return;
        }
        pair.search = Some(Search { reason, rounds: rounds + 1, last: Some(now), dial_at });
        agenda.due(now + interval(rounds + 1));

        if wanted && now >= dial_at && healthy.is_none_or(|rank| rank > 1) {
            self.dial(id, pair, healthy.is_some(), now);
        }
        if pair.session {
            let cautious = reason == Reason::Suspicion && rounds == 0;
            let call = reason == Reason::Call || (rounds > 0 && pair.troubled(now));
            let troubled = pair.troubled(now);
            for via in self.routes_to_try(id, pair, !cautious, now) {
                self.send_probe(id, pair, via, call, now);
                // The fault may lie between this machine and the relay.
                if let Some(relay) = via.relay().filter(|_| troubled && eager) {
                    self.change(relay, now + MS, |pair| pair.unchecked = true);
                }
            }
        }
    }

    fn dial(&mut self, id: Id, pair: &mut Pair, relayed: bool, now: Micros) {
        let Some(peer) = self.peers.get(&id) else { return };
        // Where UDP works, TCP finds no further path to a machine behind NAT.
        if relayed && !peer.reachable && !self.own_observed().is_empty() {
            return;
        }
        // A connection that delivers packets only lacks an answer. The peer would adopt another one, and dial in turn.
        if pair.routes.iter().any(|route| route.via.is_tcp() && within(route.heard, pair.dial_delay(), now)) {
            return;
        }
        let pending = |address| pair.routes.iter().any(|route| route.dialled == Some(address) && route.heard.is_none());
        let foreign = peer.addresses.iter().copied().filter(|address| !self.local.addresses.contains(address));
        for address in foreign.take(MAX_DIALS).filter(|&address| !pending(address)).collect::<Vec<_>>() {
            let connection = self.next_number();
            let route = self.route(id, pair, Via::Direct(Link::Tcp(connection)), now);
            (route.dialled, route.asked) = (Some(address), Some(now));
            self.owners.insert(Link::Tcp(connection), id);
            self.actions.push_back(Action::Dial { connection, address });
            (pair.initiated, pair.attempts) = (None, pair.attempts.next_multiple_of(2));
        }
    }

    /// Initiates if there is no session, if it is old, or if the peer may have lost it.
    fn shake_hands(&mut self, id: Id, pair: &mut Pair, agenda: &mut Agenda) {
        let now = agenda.now;
        if !within(pair.heard, HOLD - KEEPALIVE, now) {
            pair.keyed = None;
        }
        let lost = pair.current.is_none() || pair.failed(now);
        // One end renews first, so that the other need not.
        let renew_at = pair.keyed.map_or(0, |keyed| keyed + REKEY + if self.id < id { 0 } else { 5 * SECOND });
        if !lost && !agenda.due(renew_at) {
            return (pair.initiated, pair.attempts) = (None, 0);
        }
        let eager = self.eager(id, pair, now);
        let routes = match pair.current {
            Some(current) if !lost && pair.attempts < 2 => vec![current],
            _ => self.routes_to_try(id, pair, true, now),
        };
        let estimate = routes.first().and_then(|&via| self.estimate(via));
        let retry = estimate.filter(|_| pair.current.is_none()).map_or(pair.retry(), retry_after);
        let interval = |attempts: u32| back_off(retry, attempts.saturating_sub(2), eager);
        if pair.initiated.is_some_and(|last| !agenda.due(last + interval(pair.attempts))) {
            return;
        }
        let mut hops: Vec<Hop> = routes.into_iter().filter_map(|via| self.resolve(via)).collect();
        // The peer answers only the first copy, whose route may work in one direction alone.
        if pair.attempts % 2 == 1 && !hops.is_empty() {
            hops = vec![hops[pair.attempts as usize / 2 % hops.len()]];
        }
        pair.attempts += 1;
        pair.initiated = Some(now);
        agenda.due(now + interval(pair.attempts));
        if !hops.is_empty() {
            self.actions.push_back(Action::Initiate { peer: id, hops });
        }
    }

    /// The open relays, the routes that showed life, and on request every address of the peer.
    fn routes_to_try(&self, id: Id, pair: &Pair, addresses: bool, now: Micros) -> Vec<Via> {
        // The peer's record may be outdated, and it probably has sessions with this machine's relays.
        let theirs = self.peers.get(&id).map_or(&[][..], |peer| &peer.relays);
        let relays = theirs.iter().chain(&self.published().relays).filter(|_| self.needs(id, pair, now));
        let known = pair.routes.iter().filter(|route| route.via.is_tcp() || within(route.heard, OUTDATED, now));
        let addresses = if addresses { self.addresses_of(id, pair) } else { Vec::new() };
        let mut routes = Vec::new();
        let all = relays.map(|&relay| Via::Relay(relay)).chain(pair.current).chain(known.map(|route| route.via));
        for via in all.chain(addresses.into_iter().map(|address| Via::Direct(Link::Udp(address)))) {
            if !routes.contains(&via) && (self.resolve(via).is_some() || Some(via) == pair.current) {
                routes.push(via);
            }
        }
        routes
    }

    /// The peer's addresses, except those that this machine has too, as in two homes with one prefix.
    pub(crate) fn addresses_of(&self, id: Id, pair: &Pair) -> Vec<SocketAddr> {
        let listed = self.peers.get(&id).into_iter().flat_map(|peer| peer.addresses.iter().chain(&peer.observed));
        let foreign = |address: &SocketAddr| !self.local.addresses.contains(address) && self.local.admits(*address);
        listed.chain(&pair.told).copied().filter(foreign).collect()
    }

    /// A probe through a relay without a session cannot leave, and so counts as lost.
    pub(crate) fn send_probe(&mut self, id: Id, pair: &mut Pair, via: Via, call: bool, now: Micros) {
        let current = pair.current == Some(via);
        if current {
            (pair.check, pair.unchecked) = (false, false);
        }
        let in_use = current && self.wants(id, pair, now);
        let route = self.route(id, pair, via, now);
        (route.probed, route.asked) = (Some(now), route.asked.or(Some(now)));
        let addresses = if call { self.own_addresses() } else { Vec::new() };
        let probe = Probe { answer: false, in_use, call, route: route.number, sent: now, seen: None, addresses };
        if let Some(hop) = self.resolve(via) {
            self.actions.push_back(Action::Probe { peer: id, hop, payload: probe.encode() });
        }
    }
}
