//! Learns from authenticated packets: answers probes, follows a peer to a new address, and joins its punching.

use crate::machine::IDLE;
use crate::pair::{CHECK, OUTDATED, Pair, Reason, Via, within};
use crate::probe::Probe;
use crate::step::{BUSY, KEEPALIVE};
use crate::{Action, Hop, Id, Link, MAX_ADDRESSES, MS, Micros, Packet, Paths, RELAYS, SECOND};

/// Task packets on an unchanged hop are looked at this often.
const SAMPLE: Micros = 250 * MS;

impl Paths {
    /// Reports a packet that the peer's session has accepted. The result is false for a malformed probe.
    pub fn received(&mut self, peer: Id, hop: Hop, packet: Packet<'_>, now: Micros) -> bool {
        let sampled = |pair: &Pair| pair.received.is_some_and(|(at, last)| last == hop && now < at + SAMPLE);
        let probe = match packet {
            Packet::Data if self.pairs.get(&peer).is_some_and(|pair| sampled(pair)) => return true,
            Packet::Probe(payload) => match Probe::parse(payload) {
                Some(probe) if !probe.answer || probe.sent <= now => Some(probe),
                _ => return false,
            },
            _ => None,
        };
        let via = match hop {
            Hop { link: Link::Udp(address), .. } if !self.local.admits(address) => None,
            Hop { link, relayed: true } => self.owner(link).filter(|&relay| relay != peer).map(Via::Relay),
            Hop { link, relayed: false } => Some(Via::Direct(link)),
        };
        let Some(mut pair) = self.take_pair(peer, now) else { return true };
        let lacking = pair.current.is_none();
        pair.heard = Some(now);
        match packet {
            // A new session accepts a replayed initiation, so an initiation proves nothing about its hop.
            Packet::Initiation => pair.keyed = Some(now),
            Packet::Response => (pair.keyed, pair.initiated, pair.attempts) = (Some(now), None, 0),
            Packet::Data => self.note_traffic(&mut pair, hop, now),
            Packet::Keepalive | Packet::Probe(_) => {}
        }
        if let Some(via) = via.filter(|_| !matches!(packet, Packet::Initiation)) {
            let in_use = matches!(packet, Packet::Data) || probe.as_ref().is_some_and(|probe| probe.in_use);
            let response = matches!(packet, Packet::Response);
            if let Some(probe) = probe.as_ref().filter(|probe| !probe.answer) {
                self.answer(peer, hop, via, probe);
            }
            self.arrived(peer, &mut pair, via, in_use, response, now);
            if let Some(probe) = probe {
                self.learn(peer, &mut pair, via, probe, now);
            }
            if lacking || response {
                self.actions.push_back(Action::Ready(peer));
            }
        }
        self.wake(peer, &mut pair, Some(now));
        self.pairs.insert(peer, pair);
        self.tick(now);
        true
    }

    fn note_traffic(&mut self, pair: &mut Pair, hop: Hop, now: Micros) {
        (pair.received, pair.needed) = (Some((now, hop)), now + IDLE);
        if !within(self.busy.replace(now), BUSY, now) {
            self.touch_relays(now);
        }
    }

    fn answer(&mut self, peer: Id, hop: Hop, via: Via, probe: &Probe) {
        let addresses = if probe.call { self.own_addresses() } else { Vec::new() };
        let answer = Probe { answer: true, in_use: false, seen: via.endpoint(), addresses, ..*probe };
        self.actions.push_back(Action::Probe { peer, hop, payload: answer.encode() });
    }

    /// Draws the conclusions from the route of a packet. `in_use` says that the peer has chosen that route.
    fn arrived(&mut self, peer: Id, pair: &mut Pair, via: Via, in_use: bool, response: bool, now: Micros) {
        let route = self.route(peer, pair, via, now);
        let new = !within(route.heard.replace(now), OUTDATED, now);
        let probed = route.probed;
        if in_use {
            route.chosen = now;
        }
        self.owners.extend(via.link().map(|link| (link, peer)));
        pair.session = true;

        let Some(&current) = pair.current().filter(|_| !(response && pair.failed(now))) else {
            pair.adopt(via);
            return pair.start_search(if response { Reason::Call } else { Reason::Reply }, now);
        };
        if via == current.via {
            // A machine that does not need the session sends no keepalives of its own accord.
            pair.check |= in_use && !within(current.probed, KEEPALIVE - SECOND, now);
        } else if in_use && new && via.link().is_some() && via.rank() <= current.via.rank() {
            pair.adopt(via);
        } else if via.rank() < current.via.rank() || pair.troubled(now) {
            if !within(probed, pair.retry(), now) {
                self.send_probe(peer, pair, via, false, now);
            }
        } else if in_use && (via.link().is_some() || current.via.link().is_some()) {
            // The peer has left this machine's route. The gap keeps two checks from triggering each other.
            pair.doubted = Some(now);
            pair.check |= !within(current.probed, CHECK + 2 * current.round_trip, now);
        }
    }

    fn learn(&mut self, peer: Id, pair: &mut Pair, via: Via, probe: Probe, now: Micros) {
        if probe.answer {
            pair.measured(probe.route);
        }
        let answered = pair.routes.iter_mut().find(|route| probe.answer && route.number == probe.route);
        if let Some(route) = answered {
            route.answered(probe.sent, now);
            let route = *route;
            pair.prefer(route);
            if pair.current == Some(route.via) {
                self.observe(peer, pair, probe.seen, now);
            }
        }
        if !probe.call {
            return;
        }
        let told = self.local.endpoints(&probe.addresses, MAX_ADDRESSES + RELAYS);
        let known = self.addresses_of(peer, pair);
        let news = told.iter().any(|address| !known.contains(address) && !self.local.addresses.contains(address));
        pair.told = told;
        if news || (!probe.answer && pair.search.is_none_or(|search| search.reason == Reason::Suspicion)) {
            pair.start_search(Reason::Reply, now);
        }
        if news && via.relay().is_some() {
            pair.doubted = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::{Local, Peer};

    fn udp(port: u16, relayed: bool) -> Hop {
        Hop { link: Link::Udp(SocketAddr::from(([192, 0, 2, 1], port))), relayed }
    }

    /// Machine 0, to which the machines 1 and 2 have sent from the ports 1 and 2.
    fn machine(forwards: bool) -> Paths {
        let mut paths = Paths::new(0);
        let local = Local { forwards, task_networks: vec![([10, 210, 0, 0].into(), 16)], ..Local::default() };
        paths.configure(local, [1, 2].map(|id| Peer { id, ..Peer::default() }).into(), 0);
        for id in [1, 2] {
            paths.received(id, udp(id as u16, false), Packet::Data, 0);
        }
        paths
    }

    #[test]
    fn only_direct_data_from_a_new_address_moves_an_endpoint() {
        let mut paths = machine(true);
        let task = Hop { link: Link::Udp("[::ffff:10.210.3.1]:7400".parse().unwrap()), relayed: false };
        for (hop, packet) in [(udp(2, true), Packet::Data), (udp(9, false), Packet::Initiation), (task, Packet::Data)] {
            paths.received(1, hop, packet, MS);
            assert_eq!(paths.hop(1), Some(udp(1, false)), "{hop:?}");
        }
        paths.received(1, udp(9, false), Packet::Data, MS);
        assert_eq!(paths.hop(1), Some(udp(9, false)));
    }

    #[test]
    fn a_relay_forwards_only_from_the_source_to_a_member() {
        let (paths, [first, second, other]) = (machine(true), [1, 2, 9].map(|port| udp(port, false).link));
        assert_eq!(paths.forward(first, 1, 2), Some(second));
        for (from, source, destination) in [(other, 1, 2), (second, 1, 2), (first, 1, 1), (first, 1, 3)] {
            assert_eq!(paths.forward(from, source, destination), None);
        }
        assert_eq!(machine(false).forward(first, 1, 2), None);
    }

    #[test]
    fn damaged_probes_from_many_addresses_take_bounded_memory() {
        let mut paths = machine(true);
        let addresses = vec!["192.0.2.7:7".parse().unwrap(); 3];
        let whole = Probe { call: true, in_use: true, route: 1, addresses, ..Probe::default() }.encode();
        let mut refused = 0;
        for round in 1..3000_usize {
            let mut bytes = whole.clone();
            bytes[round % whole.len()] = (round / 7) as u8;
            let now = round as Micros * MS;
            refused += usize::from(!paths.received(1, udp(round as u16, false), Packet::Probe(&bytes), now));
            paths.tick(now);
            while paths.action().is_some() {}
            assert!(paths.deadline() > Some(now));
        }
        assert!(refused > 0 && paths.owners.len() < 50 && paths.pairs[&1].routes.len() < 50);
    }
}
