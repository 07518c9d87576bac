//! The simulation's clock and events, the gossip of records, the faults, and the invariants that always hold.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use rialto_paths::{Id, Link, Local, Micros, Paths, Peer, Status};

use crate::host::{Body, Host, Payload, Wire};
use crate::net::{Net, PORT};
use crate::{Bug, MS, Outcome, SECOND};

const TASKS: Ipv4Addr = Ipv4Addr::new(10, 210, 0, 0);
const STRANGER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 66)), 666);

/// A machine, and its number for a TCP connection.
type End = (usize, u64);

struct Stream {
    other: End,
    /// The connection is a black hole once either machine has other addresses.
    identities: [(IpAddr, IpAddr); 2],
    /// When the last frame arrives. No frame overtakes it.
    busy: Micros,
}

enum Event {
    Datagram { from: usize, source: SocketAddr, to: SocketAddr, wire: Wire },
    Frame(End, Wire),
    Closed(End),
    Record { at: usize, version: u64, of: usize, record: Option<Peer> },
    Flow(usize, usize),
}

pub struct World {
    pub now: Micros,
    pub net: Net,
    pub hosts: Vec<Host>,
    pub bug: Option<Bug>,
    /// Machines that do not relay, and those that were removed.
    pub unwilling: BTreeSet<usize>,
    pub removed: BTreeSet<usize>,
    /// Members that never answer. With more than 32, sessions open on demand. If they are candidates, only the first
    /// machine knows them.
    pub absent: (u64, bool),
    /// The size of the packets of tasks.
    pub task_bytes: usize,
    /// Each flow's packet, ten times a second, and when those that left at some time arrived or were answered.
    flows: BTreeMap<(usize, usize), fn(Micros) -> Payload>,
    pub arrivals: BTreeMap<(usize, usize), Vec<(Micros, Micros)>>,
    /// The last initiation and the last data packet that each machine got over UDP.
    captured: BTreeMap<(usize, bool), Wire>,
    streams: BTreeMap<End, Stream>,
    versions: BTreeMap<(usize, usize), u64>,
    events: BTreeMap<(Micros, u64), Event>,
    serial: u64,
    violation: Option<String>,
}

impl World {
    pub fn new(net: Net, bug: Option<Bug>) -> World {
        let hosts = net.places.iter().map(|_| Host::default()).collect();
        let (unwilling, removed, flows, arrivals, captured, streams, versions, events) = Default::default();
        let (now, absent, serial, violation) = (0, (0, false), 0, None);
        World {
            now,
            net,
            hosts,
            bug,
            unwilling,
            removed,
            absent,
            task_bytes: 100,
            flows,
            arrivals,
            captured,
            streams,
            versions,
            events,
            serial,
            violation,
        }
    }

    pub fn number(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn schedule(&mut self, at: Micros, event: Event) {
        let number = self.number();
        self.events.insert((at, number), event);
    }

    pub fn violate(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    pub fn run(&mut self, span: Micros) -> Outcome {
        let end = self.now + span;
        while self.violation.is_none() {
            let up = self.hosts.iter().enumerate().filter(|(_, host)| host.up);
            let timer = up.filter_map(|(at, host)| Some((host.paths.deadline()?, at))).min();
            let next = self.events.first_key_value().map_or(Micros::MAX, |(&(at, _), _)| at);
            if let Some((time, at)) = timer.filter(|&(time, _)| time <= next.min(end)) {
                self.now = self.now.max(time);
                self.hosts[at].ticks += 1;
                self.hosts[at].paths.tick(self.now);
                self.act(at);
            } else if next <= end {
                let (_, event) = self.events.pop_first().unwrap();
                self.now = next;
                self.handle(event);
            } else {
                self.now = end;
                break;
            }
        }
        self.check(self.violation.is_none(), || self.violation.clone().unwrap())
    }

    pub fn check(&self, holds: bool, what: impl FnOnce() -> String) -> Outcome {
        if holds { Ok(()) } else { Err(format!("at {} ms, {}", self.now / MS, what())) }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Datagram { from, source, to, wire } => {
                let Some(at) = self.net.enter(from, source, to, self.now).filter(|&at| self.hosts[at].up) else {
                    return;
                };
                self.captured.insert((at, matches!(wire.body, Body::Initiation(_))), wire.clone());
                self.receive(at, Link::Udp(source), wire);
            }
            Event::Frame(end, wire) if self.hosts[end.0].up && self.streams.contains_key(&end) => {
                self.receive(end.0, Link::Tcp(end.1), wire)
            }
            Event::Closed(end) if self.streams.remove(&end).is_some() && self.hosts[end.0].up => {
                self.hosts[end.0].paths.closed(end.1, self.now);
                self.act(end.0);
            }
            Event::Record { at, version, of, record } if self.versions.get(&(at, of)) < Some(&version) => {
                self.versions.insert((at, of), version);
                let records = &mut self.hosts[at].records;
                let removal = record.is_none();
                match record {
                    Some(record) => records.insert(of, record),
                    None => records.remove(&of),
                };
                if !(removal && self.bug == Some(Bug::KeepsRemoved)) {
                    self.configure(at);
                }
            }
            Event::Flow(from, to) => {
                let Some(&payload) = self.flows.get(&(from, to)) else { return };
                if self.hosts[from].up {
                    self.send(from, to, payload(self.now));
                }
                self.schedule(self.now + 100 * MS, Event::Flow(from, to));
            }
            Event::Frame(..) | Event::Closed(_) | Event::Record { .. } => {}
        }
    }

    fn vet(&mut self, from: usize, address: SocketAddr) {
        if matches!(address.ip(), IpAddr::V4(ip) if ip.octets()[..2] == TASKS.octets()[..2]) {
            self.violate(format!("{from} sends to the task address {address}"));
        }
    }

    pub fn transmit(&mut self, from: usize, link: Link, wire: Wire) {
        self.hosts[from].packets += 1;
        match link {
            Link::Udp(to) => {
                self.vet(from, to);
                if to == STRANGER && !matches!(wire.body, Body::Response(_)) {
                    self.violate(format!("{from} follows a replayed packet"));
                }
                let (source, target) = (self.net.leave(from, to, self.now), self.net.find(from, to.ip()));
                let target = target.filter(|&target| wire.length() <= self.net.mtu(from, target));
                if let Some((source, target)) = source.zip(target).filter(|&(_, to)| !self.net.loses(from, to)) {
                    self.schedule(self.now + self.net.delay(from, target), Event::Datagram { from, source, to, wire });
                }
            }
            Link::Tcp(connection) => {
                let Some(stream) = self.streams.get_mut(&(from, connection)) else { return };
                let (other, delay) = (stream.other, self.net.delay(from, stream.other.0));
                let resent = if self.net.loses(from, other.0) { 200 * MS + 2 * delay } else { 0 };
                stream.busy = stream.busy.max(self.now + delay + resent);
                if stream.identities == [from, other.0].map(|machine| self.net.identity(machine)) {
                    let at = stream.busy;
                    self.schedule(at, Event::Frame(other, wire));
                }
            }
        }
    }

    pub fn dial(&mut self, from: usize, connection: u64, address: SocketAddr) {
        self.vet(from, address);
        self.hosts[from].packets += 1;
        let accepts = |&to: &usize| self.hosts[to].up && (self.net.open(to) || self.net.neighbours(from, to));
        let Some(to) = self.net.find(from, address.ip()).filter(accepts) else { return };
        let ends = [(from, connection), (to, self.hosts[to].paths.accepted())];
        for [end, other] in [ends, [ends[1], ends[0]]] {
            let identities = [end.0, other.0].map(|machine| self.net.identity(machine));
            self.streams.insert(end, Stream { other, identities, busy: self.now + 3 * self.net.delay(from, to) });
        }
        if self.connections(from) > 4 * self.hosts.len() {
            self.violate(format!("{from} piles up connections"));
        }
    }

    pub fn hang_up(&mut self, at: usize, connection: u64) {
        if let Some(Stream { other, busy, .. }) = self.streams.remove(&(at, connection)) {
            self.schedule(busy.max(self.now + self.net.delay(at, other.0)), Event::Closed(other));
        }
    }

    pub fn connections(&self, at: usize) -> usize {
        self.streams.range((at, 0)..(at + 1, 0)).count()
    }

    /// Every machine also lists its gateway's address, which the tunnel must ignore.
    fn addresses(&self, of: usize) -> Vec<SocketAddr> {
        let (local, outside) = self.net.identity(of);
        let ips = [IpAddr::from([10, 210, of as u8, 1]), if self.net.open(of) { outside } else { local }, local];
        ips.map(|ip| SocketAddr::new(ip, PORT)).to_vec()
    }

    pub fn relays(&self, machine: usize) -> bool {
        self.net.open(machine) && !self.unwilling.contains(&machine)
    }

    /// Sends a machine's record to the others, each after its own delay.
    pub fn gossip(&mut self, of: usize) {
        let (published, open) = (self.hosts[of].paths.published().clone(), self.net.open(of));
        let record = (!self.removed.contains(&of)).then(|| Peer {
            id: of as Id,
            key: self.hosts[of].key,
            addresses: self.addresses(of),
            observed: published.observed,
            relays: published.relays,
            encrypted: true,
            reachable: open,
            public: open,
            candidate: self.relays(of),
        });
        let version = self.number();
        for at in (0..self.hosts.len()).filter(|&at| at != of) {
            let time = self.now + 200 * MS + self.net.rng.below(3 * SECOND);
            self.schedule(time, Event::Record { at, version, of, record: record.clone() });
        }
    }

    pub fn configure(&mut self, at: usize) {
        if !self.hosts[at].up {
            return;
        }
        let task_networks = if self.bug == Some(Bug::OffersTaskAddresses) { vec![] } else { vec![(TASKS.into(), 16)] };
        let local = Local { addresses: self.addresses(at), task_networks, forwards: !self.unwilling.contains(&at) };
        let (count, candidate) = if at == 0 || !self.absent.1 { self.absent } else { (0, false) };
        let host = &mut self.hosts[at];
        for id in 1000..1000 + count {
            let addresses = vec![SocketAddr::from(([198, 18, (id >> 8) as u8, id as u8], PORT))];
            let absent = Peer { id, addresses, encrypted: true, reachable: candidate, candidate, ..Peer::default() };
            host.records.insert(id as usize, absent);
        }
        host.paths.configure(local, host.records.values().cloned().collect(), self.now);
        self.act(at);
    }

    /// Replaces a machine's process. After an upgrade the new one inherits the key, and otherwise it makes its own.
    pub fn start(&mut self, at: usize, upgrade: bool) {
        for (_, connection) in self.streams.keys().copied().filter(|end| end.0 == at).collect::<Vec<_>>() {
            self.hang_up(at, connection);
        }
        let number = self.number();
        let host = &mut self.hosts[at];
        let learned = std::mem::replace(&mut host.paths, Paths::new(at as Id)).learned();
        (host.up, host.tunnels) = (true, BTreeMap::new());
        if !upgrade {
            host.key[..8].copy_from_slice(&number.to_le_bytes());
        }
        self.configure(at);
        if upgrade {
            self.hosts[at].paths.restore(learned, self.now);
            self.act(at);
        } else {
            self.gossip(at);
        }
    }

    pub fn start_all(&mut self) -> Outcome {
        (0..self.hosts.len()).for_each(|at| self.start(at, false));
        self.run(20 * SECOND)
    }

    /// Repeats captured packets from an address of no member.
    pub fn replay(&mut self, at: usize) {
        // A replayed initiation makes new keys, which cannot decrypt old data. The model's sessions do not show that,
        // so the data comes first, and only once.
        let (data, initiation) = (self.captured.remove(&(at, false)), self.captured.get(&(at, true)).cloned());
        for wire in data.into_iter().chain(initiation) {
            self.receive(at, Link::Udp(STRANGER), wire);
        }
    }

    pub fn flow(&mut self, from: usize, to: usize, payload: fn(Micros) -> Payload) {
        if self.flows.insert((from, to), payload).is_none() {
            self.schedule(self.now, Event::Flow(from, to));
        }
    }

    pub fn end_flows(&mut self) {
        self.flows.clear();
    }

    /// Runs for `span`, and returns the longest time without an arrival for a flow.
    pub fn gap(&mut self, from: usize, to: usize, span: Micros) -> Outcome<Micros> {
        let start = self.now;
        self.run(span)?;
        let arrivals = self.arrivals.remove(&(from, to)).unwrap_or_default();
        let times = arrivals.into_iter().filter(|&(sent, _)| sent >= start).map(|(_, arrived)| arrived);
        let times: Vec<Micros> = [start].into_iter().chain(times).chain([self.now]).collect();
        Ok(times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap())
    }

    /// The path's state in a word.
    pub fn path(&self, from: usize, to: usize) -> &'static str {
        match self.hosts[from].paths.status(to as Id, self.now) {
            Status::Untried => "untried",
            Status::Silent => "silent",
            Status::Working { relay: None, tcp, .. } => ["direct", "direct over TCP"][usize::from(tcp)],
            Status::Working { tcp, .. } => ["relayed", "relayed over TCP"][usize::from(tcp)],
        }
    }

    pub fn expect(&self, from: usize, to: usize, path: &str) -> Outcome {
        self.check(self.path(from, to) == path, || format!("{from} to {to} is {}, not {path}", self.path(from, to)))
    }
}
