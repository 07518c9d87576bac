//! A model of the tunnel's process. Its sessions follow WireGuard's rules, without the cryptography.

use std::collections::{BTreeMap, BTreeSet};

use rialto_paths::{Action, Hop, Id, Link, Micros, Packet, Paths, Peer};

use crate::world::World;
use crate::{Bug, SECOND};

const SESSION_LIFE: Micros = 180 * SECOND;

#[derive(Clone, Debug)]
pub enum Payload {
    Keepalive,
    Probe(Vec<u8>),
    /// Task packets, with the time at which the first one left.
    Ping(Micros),
    Pong(Micros),
    OneWay(Micros),
}

/// The number of an initiation serves as its timestamp, and then names the session.
#[derive(Clone, Debug)]
pub enum Body {
    Initiation(u64),
    Response(u64),
    Data { session: u64, counter: u64, length: usize, payload: Payload },
}

#[derive(Clone, Debug)]
pub struct Wire {
    pub from: usize,
    pub to: usize,
    pub keys: ([u8; 32], [u8; 32]),
    pub relayed: bool,
    pub body: Body,
}

impl Wire {
    /// The bytes of its datagram over IPv6.
    pub fn length(&self) -> usize {
        let message = if let Body::Data { length, .. } = self.body { 32 + length } else { 148 };
        48 + 12 * usize::from(self.relayed) + message
    }
}

#[derive(Default)]
pub struct Tunnel {
    /// Only the last two handshakes can be answered, and a received initiation counts as one.
    pending: [Option<u64>; 2],
    newest_initiation: u64,
    /// Each session's start, and the counters that it has accepted.
    sessions: BTreeMap<u64, (Micros, BTreeSet<u64>)>,
    current: Option<u64>,
    waiting: Vec<Payload>,
}

#[derive(Default)]
pub struct Host {
    pub paths: Paths,
    pub up: bool,
    pub key: [u8; 32],
    /// The records that have reached this machine.
    pub records: BTreeMap<usize, Peer>,
    pub tunnels: BTreeMap<usize, Tunnel>,
    /// The packets that it has sent, its timer's calls, and the changes of its record.
    pub packets: u64,
    pub ticks: u64,
    pub publications: u64,
}

impl World {
    pub fn send(&mut self, from: usize, to: usize, payload: Payload) {
        let (host, now) = (&mut self.hosts[from], self.now);
        let hop = host.paths.hop(to as Id).filter(|_| self.bug == Some(Bug::HidesSending));
        match hop.or_else(|| host.paths.send(to as Id, now)) {
            Some(hop) => self.encrypt(from, to, hop, payload),
            None if host.records.contains_key(&to) => host.tunnels.entry(to).or_default().waiting.push(payload),
            None => {}
        }
        self.act(from);
    }

    fn encrypt(&mut self, from: usize, to: usize, hop: Hop, payload: Payload) {
        let Some(tunnel) = self.hosts[from].tunnels.get_mut(&to) else { return };
        tunnel.sessions.retain(|_, (start, _)| self.now < *start + SESSION_LIFE);
        if let Some(session) = tunnel.current.filter(|session| tunnel.sessions.contains_key(session)) {
            let counter = self.number();
            let length = match &payload {
                Payload::Keepalive => 0,
                Payload::Probe(bytes) => bytes.len(),
                _ if self.bug == Some(Bug::IgnoresSize) => self.task_bytes,
                _ => self.hosts[from].paths.fit(to as Id, self.task_bytes, self.now),
            };
            self.emit(from, to, hop, Body::Data { session, counter, length, payload });
        }
    }

    fn emit(&mut self, from: usize, to: usize, hop: Hop, body: Body) {
        let Some(peer) = self.hosts[from].records.get(&to) else {
            return self.violate(format!("{from} sends to the removed machine {to}"));
        };
        let keys = (self.hosts[from].key, peer.key);
        self.transmit(from, hop.link, Wire { from, to, keys, relayed: hop.relayed, body });
    }

    pub fn receive(&mut self, at: usize, link: Link, wire: Wire) {
        let (host, from, now) = (&mut self.hosts[at], wire.from, self.now);
        if wire.relayed && wire.to != at {
            let Some(next) = host.paths.forward(link, from as Id, wire.to as Id) else { return };
            if !host.records.contains_key(&from) || !host.records.contains_key(&wire.to) {
                self.violate(format!("{at} relays for a removed machine"));
            }
            return self.transmit(at, next, wire);
        }
        if wire.to != at || host.records.get(&from).map(|peer| (peer.key, host.key)) != Some(wire.keys) {
            return;
        }
        let hop = Hop { link, relayed: wire.relayed && self.bug != Some(Bug::TakesRelayForPeer) };
        let tunnel = host.tunnels.entry(from).or_default();
        match wire.body {
            Body::Initiation(number) if number > tunnel.newest_initiation => {
                (tunnel.newest_initiation, tunnel.pending) = (number, [None, tunnel.pending[0]]);
                tunnel.sessions.insert(number, (now, BTreeSet::new()));
                host.paths.received(from as Id, hop, Packet::Initiation, now);
                self.emit(at, from, hop, Body::Response(number));
            }
            Body::Response(number) => {
                let Some(pending) = tunnel.pending.iter_mut().find(|pending| **pending == Some(number)) else { return };
                (*pending, tunnel.current) = (None, Some(number));
                tunnel.sessions.insert(number, (now, BTreeSet::new()));
                host.paths.received(from as Id, hop, Packet::Response, now);
                self.encrypt(at, from, hop, Payload::Keepalive);
            }
            Body::Data { session, counter, payload, .. } => {
                let Some((start, seen)) = tunnel.sessions.get_mut(&session) else { return };
                if now >= *start + SESSION_LIFE || !(seen.insert(counter) || self.bug == Some(Bug::AcceptsReplays)) {
                    return;
                }
                tunnel.current = tunnel.current.max(Some(session));
                let packet = match &payload {
                    Payload::Probe(bytes) => Packet::Probe(bytes),
                    Payload::Keepalive => Packet::Keepalive,
                    _ if self.bug == Some(Bug::HidesReceiving) => Packet::Keepalive,
                    _ => Packet::Data,
                };
                assert!(host.paths.received(from as Id, hop, packet, now));
                match payload {
                    Payload::Ping(sent) => self.send(at, from, Payload::Pong(sent)),
                    Payload::Pong(sent) => self.arrivals.entry((at, from)).or_default().push((sent, now)),
                    Payload::OneWay(sent) => self.arrivals.entry((from, at)).or_default().push((sent, now)),
                    Payload::Keepalive | Payload::Probe(_) => {}
                }
            }
            Body::Initiation(_) => {}
        }
        self.act(at);
    }

    pub fn act(&mut self, at: usize) {
        while let Some(action) = self.hosts[at].paths.action() {
            match action {
                Action::Initiate { peer, hops } => {
                    let number = self.number();
                    let tunnel = self.hosts[at].tunnels.entry(peer as usize).or_default();
                    tunnel.pending = [Some(number), tunnel.pending[0]];
                    hops.into_iter().for_each(|hop| self.emit(at, peer as usize, hop, Body::Initiation(number)));
                }
                Action::Probe { peer, hop, payload } => self.encrypt(at, peer as usize, hop, Payload::Probe(payload)),
                Action::Ready(peer) => {
                    let tunnel = self.hosts[at].tunnels.entry(peer as usize).or_default();
                    std::mem::take(&mut tunnel.waiting).into_iter().for_each(|one| self.send(at, peer as usize, one));
                }
                Action::Close(peer) => drop(self.hosts[at].tunnels.remove(&(peer as usize))),
                Action::Dial { .. } if self.bug == Some(Bug::NeverDials) => {}
                Action::Dial { connection, address } => self.dial(at, connection, address),
                Action::HangUp(connection) => self.hang_up(at, connection),
                Action::Publish => {
                    self.hosts[at].publications += 1;
                    self.gossip(at);
                }
            }
        }
    }
}
