//! Sites behind routers, and the internet between them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use rialto_paths::Micros;

use crate::{MS, SECOND};

pub const PORT: u16 = 7400;
/// Linux forgets an unanswered UDP flow after this time, and some routers forget every flow as soon.
const MAPPING: Micros = 30 * SECOND;

pub struct Rng(pub u64);

impl Rng {
    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 ^ (self.0 >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9).rotate_left(32) % limit
    }

    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize]
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    Public,
    /// A private address with 1:1 NAT.
    Cloud,
    /// Keeps one port for each machine, and admits only replies.
    Cone,
    /// A cone whose port an unsolicited packet takes.
    Naive,
    /// Picks a port for each destination, and admits only replies.
    Symmetric,
    /// No router of its own: the machine joins the site of that earlier one.
    Beside(usize),
}

struct Mapping {
    /// None if an unsolicited packet holds the port.
    machine: Option<usize>,
    port: u16,
    remote: SocketAddr,
    used: Micros,
}

/// A machine's place in the network. The first machine of a site also stands for its router.
pub struct Place {
    pub site: usize,
    pub kind: Kind,
    pub ip: IpAddr,
    pub outside: IpAddr,
    pub blocks_udp: bool,
    /// The router drops larger datagrams and their fragments, and sends no ICMP.
    pub mtu: usize,
    mappings: Vec<Mapping>,
}

pub struct Net {
    pub rng: Rng,
    pub places: Vec<Place>,
    /// The delay from site to site.
    pub delays: Vec<Vec<Micros>>,
    pub lost_per_mille: u64,
    /// The directions between machines in which UDP is dropped.
    pub cuts: BTreeSet<(usize, usize)>,
}

impl Net {
    pub fn new(seed: u64, kinds: &[Kind], round_trip: Micros, lost_per_mille: u64) -> Net {
        let place = |(machine, &kind): (usize, &Kind)| {
            let site = if let Kind::Beside(site) = kind { site } else { machine };
            let (kind, outside) = (kinds[site], IpAddr::from([198, 51, 100, site as u8 + 1]));
            // All homes use one prefix, and every third machine has the same address in it.
            let home = IpAddr::from([192, 168, 1, 10 + if site == machine { machine % 3 } else { machine + 3 } as u8]);
            let ip = if kind == Kind::Public { outside } else { home };
            Place { site, kind, ip, outside, blocks_udp: false, mtu: 1_500, mappings: Vec::new() }
        };
        let (places, delays) = (kinds.iter().enumerate().map(place).collect(), vec![round_trip / 2; kinds.len()]);
        Net { rng: Rng(seed), places, delays: vec![delays; kinds.len()], lost_per_mille, cuts: BTreeSet::new() }
    }

    pub fn open(&self, machine: usize) -> bool {
        matches!(self.places[machine].kind, Kind::Public | Kind::Cloud)
    }

    pub fn neighbours(&self, a: usize, b: usize) -> bool {
        self.places[a].site == self.places[b].site
    }

    pub fn router(&mut self, machine: usize) -> &mut Place {
        let site = self.places[machine].site;
        &mut self.places[site]
    }

    pub fn delay(&self, a: usize, b: usize) -> Micros {
        if self.neighbours(a, b) { MS / 5 } else { self.delays[self.places[a].site][self.places[b].site] }
    }

    pub fn loses(&mut self, a: usize, b: usize) -> bool {
        !self.neighbours(a, b) && self.rng.below(1000) < self.lost_per_mille
    }

    /// The size of the largest packet that passes between two machines.
    pub fn mtu(&self, a: usize, b: usize) -> usize {
        let [first, second] = [a, b].map(|machine| self.places[self.places[machine].site].mtu);
        if self.neighbours(a, b) { 1_500 } else { first.min(second) }
    }

    /// Gives a site another public address. Its machines get no notice.
    pub fn roam(&mut self, machine: usize) {
        let outside = IpAddr::from([100, 64 + machine as u8, self.rng.below(256) as u8, self.rng.below(256) as u8]);
        let router = self.router(machine);
        (router.outside, router.mappings) = (outside, Vec::new());
    }

    /// Changes when a machine's TCP connections break.
    pub fn identity(&self, machine: usize) -> (IpAddr, IpAddr) {
        (self.places[machine].ip, self.places[self.places[machine].site].outside)
    }

    /// The neighbour or the router that has this address. No router sends a packet back into its own site.
    pub fn find(&self, from: usize, ip: IpAddr) -> Option<usize> {
        (0..self.places.len()).find(|&to| match &self.places[to] {
            place if self.neighbours(from, to) => place.ip == ip,
            place => place.site == to && place.outside == ip,
        })
    }

    /// Passes a datagram out through the sender's router, and returns its source address.
    pub fn leave(&mut self, from: usize, remote: SocketAddr, now: Micros) -> Option<SocketAddr> {
        if self.find(from, remote.ip()).is_some_and(|to| self.neighbours(from, to)) {
            return Some(SocketAddr::new(self.places[from].ip, PORT));
        }
        let (open, random) = (self.open(from), 10_000 + self.rng.below(50_000) as u16);
        let router = self.router(from);
        if router.blocks_udp || open {
            return (!router.blocks_udp).then_some(SocketAddr::new(router.outside, PORT));
        }
        router.mappings.retain(|mapping| now < mapping.used + MAPPING);
        let own = PORT + (from - router.site) as u16;
        let taken = router.mappings.iter().any(|mapping| (mapping.port, mapping.remote) == (own, remote));
        let mut port = if taken || router.kind == Kind::Symmetric { random } else { own };
        match router.mappings.iter_mut().find(|mapping| (mapping.machine, mapping.remote) == (Some(from), remote)) {
            Some(mapping) => (mapping.used, port) = (now, mapping.port),
            None => router.mappings.push(Mapping { machine: Some(from), port, remote, used: now }),
        }
        Some(SocketAddr::new(router.outside, port))
    }

    /// Passes a datagram in through the receiver's router, and returns the machine that gets it.
    pub fn enter(&mut self, from: usize, remote: SocketAddr, address: SocketAddr, now: Micros) -> Option<usize> {
        let (site, port) = (self.find(from, address.ip())?, address.port());
        let (near, open) = (self.neighbours(from, site), self.open(site));
        let router = self.router(site);
        router.mappings.retain(|mapping| now < mapping.used + MAPPING);
        let to = if router.blocks_udp && !near {
            None
        } else if near || open {
            (port == PORT).then_some(site)
        } else if let Some(mapping) = router.mappings.iter_mut().find(|one| (one.port, one.remote) == (port, remote)) {
            mapping.used = now;
            mapping.machine
        } else {
            router.mappings.extend((router.kind == Kind::Naive).then_some(Mapping {
                machine: None,
                port,
                remote,
                used: now,
            }));
            None
        };
        to.filter(|&to| !self.cuts.contains(&(from, to)))
    }

    /// Whether two machines must find a direct path over UDP.
    pub fn punchable(&self, a: usize, b: usize) -> bool {
        let [first, second] = [a, b].map(|machine| &self.places[self.places[machine].site]);
        let cones = matches!((first.kind, second.kind), (Kind::Cone, Kind::Cone));
        let passes = !first.blocks_udp && !second.blocks_udp && (cones || self.open(a) || self.open(b));
        (passes || self.neighbours(a, b)) && !self.cuts.contains(&(a, b)) && !self.cuts.contains(&(b, a))
    }
}
