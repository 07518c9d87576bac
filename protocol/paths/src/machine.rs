//! The state of all paths, and the calls that need no decision about a single route.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::pair::{Pair, Reason, Route, Via, within};
use crate::relays::Relays;
use crate::width::LEVEL_SHIFT;
use crate::{
    Action, Hop, Id, Learned, Link, Local, MAX_ADDRESSES, MS, Micros, Peer, Published, RELAYS, SECOND, Status,
};

/// With at most this many encrypted peers, all their sessions stay open.
const WARM_PEERS: usize = 32;
/// A session stays open for this time after its last task packet.
pub(crate) const IDLE: Micros = 120 * SECOND;
/// A session stays open for this time after [`Paths::probe`].
const TRIAL: Micros = 30 * SECOND;
/// The gap between two peers when many are probed.
const PACE: Micros = 2 * MS;
/// Changes of the local network start searches at most this often.
const MOVE_GAP: Micros = SECOND;
/// The limit on the routes of a pair. It exceeds the number that one search tries.
const MAX_ROUTES: usize = 40;

/// The paths from one machine to all others. The [crate's documentation](crate) says how to drive it.
#[derive(Debug, Default)]
pub struct Paths {
    pub(crate) id: Id,
    pub(crate) local: Local,
    pub(crate) peers: BTreeMap<Id, Peer>,
    /// Whether there are at most `WARM_PEERS` encrypted peers.
    few: bool,
    /// Only peers that have a session, or need one. A pair is absent while it is being changed.
    pub(crate) pairs: BTreeMap<Id, Box<Pair>>,
    pub(crate) owners: BTreeMap<Link, Id>,
    pub(crate) relays: Relays,
    pub(crate) actions: VecDeque<Action>,
    timers: BTreeSet<(Micros, Id)>,
    /// When a task packet last arrived.
    pub(crate) busy: Option<Micros>,
    /// When the last change of this machine's addresses was handled, and when the next one will be.
    moved: Option<Micros>,
    move_at: Option<Micros>,
    /// The last number of a connection or a route.
    serial: u64,
    pub(crate) packet_limit: Option<usize>,
}

impl Paths {
    pub fn new(id: Id) -> Paths {
        Paths { id, ..Paths::default() }
    }

    /// Replaces the whole table. A removed peer and a changed key yield [`Action::Close`].
    pub fn configure(&mut self, mut local: Local, peers: Vec<Peer>, now: Micros) {
        local.addresses = local.endpoints(&local.addresses, MAX_ADDRESSES);
        if !self.pairs.is_empty() && local.addresses != self.local.addresses {
            self.note_move(now);
        }
        let tidy = |mut peer: Peer| {
            peer.addresses = local.endpoints(&peer.addresses, MAX_ADDRESSES);
            peer.observed = local.endpoints(&peer.observed, RELAYS);
            peer.relays.truncate(RELAYS);
            (peer.id, peer)
        };
        let peers = peers.into_iter().filter(|peer| peer.id != self.id).map(tidy).collect();
        let before = std::mem::replace(&mut self.peers, peers);
        self.local = local;
        self.few = self.peers.values().filter(|peer| peer.encrypted).count() <= WARM_PEERS;

        for id in self.pairs.keys().copied().collect::<Vec<_>>() {
            let Some(mut pair) = self.pairs.remove(&id) else { continue };
            let (old, new) = (before.get(&id), self.peers.get(&id));
            if old.map(|peer| peer.key) != new.map(|peer| peer.key) {
                let (known, needed) = (new.is_some(), pair.needed);
                self.close(id, &mut pair, now);
                if known && now < needed {
                    self.change(id, now, |pair| pair.needed = needed);
                }
                continue;
            }
            if old != new && pair.healthy(now) != Some(0) {
                pair.start_search(Reason::Call, now);
                pair.hurry();
            }
            let changed = old != new;
            let banned = |route: &Route| match route.via {
                Via::Relay(relay) => !self.peers.contains_key(&relay),
                Via::Direct(_) => route.via.endpoint().or(route.dialled).is_some_and(|to| !self.local.admits(to)),
            };
            let banned: Vec<Via> = pair.routes.iter().filter(|route| banned(route)).map(|route| route.via).collect();
            if changed || !banned.is_empty() {
                self.wake(id, &mut pair, Some(now));
            }
            banned.into_iter().for_each(|via| self.drop_route(id, &mut pair, via, now));
            self.pairs.insert(id, pair);
        }
        for id in self.peers.keys().copied().filter(|&id| self.warm(id)).collect::<Vec<_>>() {
            self.change(id, now, |_| ());
        }
        self.list_candidates(now);
        self.tick(now);
    }

    /// Starts probes, because this machine's addresses or routes have changed.
    pub fn network_changed(&mut self, now: Micros) {
        self.note_move(now);
        self.tick(now);
    }

    /// The hop for a batch of task packets. Without one, they wait for [`Action::Ready`] or [`Action::Close`].
    pub fn send(&mut self, peer: Id, now: Micros) -> Option<Hop> {
        let note = |pair: &mut Pair| (pair.sent, pair.needed, pair.unchecked) = (Some(now), now + IDLE, true);
        match self.pairs.get_mut(&peer) {
            Some(pair) if pair.unchecked && within(pair.sent, SECOND, now) => note(pair),
            _ => {
                self.change(peer, now, note);
                self.tick(now);
            }
        }
        self.hop(peer)
    }

    /// The hop of [`Paths::send`], for a packet that does not count as traffic.
    pub fn hop(&self, peer: Id) -> Option<Hop> {
        self.resolve(self.pairs.get(&peer)?.current?)
    }

    /// The link on which this machine relays a packet. Without one, the packet is dropped.
    ///
    /// The relay header is not authenticated, so the packet must come from a link that belongs to its source.
    pub fn forward(&self, from: Link, source: Id, destination: Id) -> Option<Link> {
        let heard = || self.pairs.get(&source).and_then(|pair| pair.route(Via::Direct(from))?.heard).is_some();
        // A dialled connection has its owner before anybody has answered on it.
        let owned = self.owner(from) == Some(source) && (matches!(from, Link::Udp(_)) || heard());
        let allowed = self.local.forwards && source != destination && owned;
        self.pairs.get(&destination).filter(|_| allowed)?.current?.link()
    }

    /// The peer that last authenticated itself on a link, or for which it was dialled. The caller closes an accepted
    /// connection that finds no owner.
    pub fn owner(&self, link: Link) -> Option<Id> {
        self.owners.get(&link).copied()
    }

    /// Numbers an accepted TCP connection.
    pub fn accepted(&mut self) -> u64 {
        self.next_number()
    }

    /// Reports that a TCP connection has failed or ended.
    pub fn closed(&mut self, connection: u64, now: Micros) {
        let link = Link::Tcp(connection);
        let Some(id) = self.owners.remove(&link) else { return };
        let Some(mut pair) = self.pairs.remove(&id) else { return };
        self.drop_route(id, &mut pair, Via::Direct(link), now);
        self.wake(id, &mut pair, Some(now));
        self.pairs.insert(id, pair);
        self.tick(now);
    }

    /// When [`Paths::tick`] next has work.
    pub fn deadline(&self) -> Option<Micros> {
        [self.timers.first().map(|&(at, _)| at), self.relays.review_at, self.move_at].into_iter().flatten().min()
    }

    pub fn tick(&mut self, now: Micros) {
        while self.deadline().is_some_and(|at| at <= now) {
            if self.move_at.take_if(|at| *at <= now).is_some() {
                self.search_after_move(now);
            } else if let Some(&(_, id)) = self.timers.first().filter(|&&(at, _)| at <= now) {
                self.timers.pop_first();
                self.step(id, now);
            } else {
                self.review_relays(now);
            }
        }
    }

    pub fn action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    pub fn published(&self) -> &Published {
        &self.relays.published
    }

    pub fn status(&self, peer: Id, now: Micros) -> Status {
        let tcp = self.hop(peer).is_some_and(|hop| matches!(hop.link, Link::Tcp(_)));
        match self.pairs.get(&peer).map(|pair| (pair.status(tcp, now), self.wants(peer, pair, now))) {
            // The peer may just have closed a session that this machine does not need.
            None | Some((Status::Silent, false)) => Status::Untried,
            Some((status, _)) => status,
        }
    }

    /// Tests the paths to these peers, one shortly after the other, and opens sessions if necessary. On a fast link,
    /// [`Paths::status`] has each result within three seconds.
    pub fn probe(&mut self, peers: impl IntoIterator<Item = Id>, now: Micros) {
        for (id, place) in peers.into_iter().zip(0..) {
            self.change(id, now + place * PACE, |pair| {
                (pair.needed, pair.check) = (pair.needed.max(now + TRIAL), true)
            });
        }
        self.tick(now);
    }

    /// The state for the process that takes over.
    pub fn learned(&self) -> Learned {
        let sessions = self.pairs.iter().filter_map(|(&id, pair)| Some((id, pair.current?.endpoint())));
        Learned { published: self.published().clone(), sessions: sessions.collect() }
    }

    /// Reopens the sessions of the previous process. It follows the first [`Paths::configure`].
    pub fn restore(&mut self, learned: Learned, now: Micros) {
        self.restore_relays(learned.published, now);
        for ((id, endpoint), place) in learned.sessions.into_iter().zip(0..) {
            let told = self.local.endpoints(endpoint.as_slice(), 1);
            self.change(id, now + place * PACE, |pair| {
                (pair.needed, pair.told) = (now + TRIAL, told);
                pair.hurry();
            });
        }
        self.tick(now);
    }

    pub(crate) fn warm(&self, id: Id) -> bool {
        self.few && self.peers.get(&id).is_some_and(|peer| peer.encrypted)
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub(crate) fn resolve(&self, via: Via) -> Option<Hop> {
        match via {
            Via::Direct(link) => Some(Hop { link, relayed: false }),
            Via::Relay(relay) => Some(Hop { link: self.pairs.get(&relay)?.current?.link()?, relayed: true }),
        }
    }

    /// Takes a known peer's pair out of the table, or creates it.
    pub(crate) fn take_pair(&mut self, id: Id, now: Micros) -> Option<Box<Pair>> {
        let new = || Box::new(Pair { lacking: now, ..Pair::default() });
        self.pairs.remove(&id).or_else(|| self.peers.contains_key(&id).then(new))
    }

    /// Changes a pair, and has it looked at by the given time.
    pub(crate) fn change(&mut self, id: Id, at: Micros, change: impl FnOnce(&mut Pair)) {
        let Some(mut pair) = self.take_pair(id, at) else { return };
        change(&mut pair);
        let at = pair.wake.map_or(at, |wake| wake.min(at));
        self.wake(id, &mut pair, Some(at));
        self.pairs.insert(id, pair);
    }

    pub(crate) fn wake(&mut self, id: Id, pair: &mut Pair, at: Option<Micros>) {
        if let Some(old) = std::mem::replace(&mut pair.wake, at) {
            self.timers.remove(&(old, id));
        }
        self.timers.extend(at.map(|at| (at, id)));
    }

    /// Finds or adds a route.
    pub(crate) fn route<'a>(&mut self, id: Id, pair: &'a mut Pair, via: Via, now: Micros) -> &'a mut Route {
        if let Some(index) = pair.routes.iter().position(|route| route.via == via) {
            return &mut pair.routes[index];
        }
        if pair.routes.len() >= MAX_ROUTES {
            let spare = pair.routes.iter().filter(|route| Some(route.via) != pair.current);
            if let Some(oldest) = spare.min_by_key(|route| route.active()).map(|route| route.via) {
                self.drop_route(id, pair, oldest, now);
            }
        }
        let index = pair.routes.len();
        pair.routes.push(Route::new(via, self.next_number() as u32 % (1 << LEVEL_SHIFT), self.estimate(via), now));
        &mut pair.routes[index]
    }

    /// Guesses the round trip through a relay: the peer is about as far from it as this machine.
    pub(crate) fn estimate(&self, via: Via) -> Option<Micros> {
        Some(2 * self.pairs.get(&via.relay()?)?.current()?.round_trip)
    }

    pub(crate) fn drop_route(&mut self, id: Id, pair: &mut Pair, via: Via, now: Micros) {
        pair.routes.retain(|route| route.via != via);
        if let Some(link) = via.link().filter(|&link| self.owner(link) == Some(id)) {
            self.owners.remove(&link);
            if let Link::Tcp(connection) = link {
                self.actions.push_back(Action::HangUp(connection));
            }
        }
        if pair.current.take_if(|current| *current == via).is_some() {
            pair.lacking = now;
            pair.start_search(Reason::Call, now);
            if let Some(search) = pair.search.as_mut().filter(|_| via.is_tcp()) {
                search.dial_at = now;
            }
        }
    }

    /// Ends a pair that has been taken out of the table.
    pub(crate) fn close(&mut self, id: Id, pair: &mut Pair, now: Micros) {
        while let Some(via) = pair.routes.last().map(|route| route.via) {
            self.drop_route(id, pair, via, now);
        }
        self.wake(id, pair, None);
        self.actions.push_back(Action::Close(id));
    }

    pub(crate) fn note_move(&mut self, now: Micros) {
        self.move_at = Some(self.moved.map_or(now, |last| now.max(last + MOVE_GAP)));
    }

    /// Every route may have broken. Relays come first, because they must know the new address to carry the calls.
    fn search_after_move(&mut self, now: Micros) {
        self.moved = Some(now);
        let mut order: Vec<_> =
            self.pairs.iter().map(|(&id, pair)| (!self.serves(id, pair, now), pair.sent, id)).collect();
        order.sort_by_key(|&(later, sent, _)| (later, std::cmp::Reverse(sent)));
        for ((_, _, id), place) in order.into_iter().zip(0..) {
            self.change(id, now + place * PACE, |pair| {
                pair.doubted = Some(now + place * PACE);
                pair.routes.iter_mut().for_each(|route| route.least = Micros::MAX);
                pair.start_search(Reason::Call, now);
                pair.hurry();
            });
        }
    }
}
