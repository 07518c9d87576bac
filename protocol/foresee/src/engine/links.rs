//! The simulated mesh of persistent connections, called links.
//!
//! A link exists if either end wants it, both daemons run and accept each other as members, and traffic flows both
//! ways. The links of a killed daemon close at once, because its kernel resets them. A power loss or a partition is
//! silent, and takes seconds to detect.

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::{Event, Input};

use super::network::Network;
use super::{Driver, EngineEvent};

/// The range of the timeout for a silently broken connection, in µs.
pub const LINK_TIMEOUT_US: (u64, u64) = (5_000_000, 10_000_000);

/// Opens and closes the links that brains want.
pub trait Links: Driver {
    fn wants(&mut self, machine: usize, peers: impl Iterator<Item = PeerId>) {
        let wanted = peers.flat_map(|peer| self.holders_of(&peer)).filter(|at| *at != machine).collect();
        let before = std::mem::replace(&mut self.machines_mut()[machine].wants, wanted);
        for other in 0..self.machines().len() {
            let wants = self.machines()[machine].wants.contains(&other);
            if wants && !before.contains(&other) {
                self.consider(Network::pair(machine, other));
            } else if !wants && before.contains(&other) {
                self.maybe_unwanted(machine, other);
            }
        }
    }

    fn members(&mut self, machine: usize, peers: impl Iterator<Item = PeerId>) {
        let members = peers.flat_map(|peer| self.holders_of(&peer)).collect();
        let before = std::mem::replace(&mut self.machines_mut()[machine].members, members);
        for other in 0..self.machines().len() {
            if self.machines()[machine].members.contains(&other) && !before.contains(&other) {
                self.consider(Network::pair(machine, other));
            }
        }
    }

    fn consider_soon(&mut self, a: usize, b: usize) {
        if a != b {
            let at_us = self.now_us() + self.rng().between(1_000, 50_000);
            self.schedule(at_us, EngineEvent::Dial { pair: Network::pair(a, b) });
        }
    }

    /// Dials if the link is wanted and does not exist.
    fn consider(&mut self, pair: (usize, usize)) {
        if pair.0 == pair.1 || !self.is_wanted(pair) {
            return;
        }
        let link = self.network_mut().links.entry(pair).or_default();
        if link.standing || link.dialing {
            return;
        }
        link.dialing = true;
        link.epoch += 1;
        let epoch = link.epoch;
        let at_us = self.now_us() + 4 * self.network_mut().delay() + self.network_mut().dial_us(pair.0, pair.1) + 1_000;
        self.schedule(at_us, EngineEvent::Dialed { pair, epoch });
    }

    fn dialed(&mut self, pair: (usize, usize), epoch: u64) {
        let connects = self.is_wanted(pair) && self.could_link(pair);
        let link = self.network_mut().links.entry(pair).or_default();
        if !link.dialing || link.epoch != epoch {
            return;
        }
        link.dialing = false;
        if !connects {
            let failures = link.failures;
            link.failures = (failures + 1).min(5);
            let wait_us = (200_000u64 << failures).min(5_000_000);
            let at_us = self.now_us() + wait_us / 2 + self.rng().below(wait_us);
            if self.is_wanted(pair) {
                self.schedule(at_us, EngineEvent::Dial { pair });
            }
            return;
        }
        link.failures = 0;
        link.standing = true;
        for side in 0..2 {
            // An end that has not noticed the loss of the previous connection notices it now.
            self.notify_link(pair, side, false);
            self.notify_link(pair, side, true);
        }
    }

    fn noticed(&mut self, pair: (usize, usize), side: usize) {
        if self.network().links.get(&pair).is_some_and(|link| !link.standing) {
            self.notify_link(pair, side, false);
            self.consider(pair);
        }
    }

    fn unwanted(&mut self, pair: (usize, usize), epoch: u64) {
        let wanted = self.is_wanted(pair);
        let Some(link) = self.network().links.get(&pair) else { return };
        if link.epoch == epoch && link.standing && !wanted {
            self.end_link(pair);
        }
    }

    /// Closes the links of a daemon that has stopped.
    fn hang_up(&mut self, machine: usize, silently: bool) {
        for other in 0..self.machines().len() {
            let pair = Network::pair(machine, other);
            let Some(link) = self.network_mut().links.get_mut(&pair) else { continue };
            let side = usize::from(other == pair.1);
            link.told[1 - side] = false;
            link.dialing = false;
            if !link.standing {
                continue;
            }
            link.standing = false;
            let (low, high) = if silently { LINK_TIMEOUT_US } else { (1_000, 50_000) };
            let at_us = self.now_us() + self.rng().between(low, high);
            self.schedule(at_us, EngineEvent::Noticed { pair, side });
        }
    }

    /// Reports whether a link's segments go unacknowledged. The kernel of a paused daemon acknowledges them.
    fn probe_link(&mut self, machine: usize, peer: PeerId) {
        let Some(other) = self.current(&peer) else { return };
        let is_standing = self.network().links.get(&Network::pair(machine, other)).is_some_and(|link| link.standing);
        // A link that is gone without notice has lost its other end to a power failure.
        let is_off = !is_standing && !self.machines()[other].is_up();
        let loss = self.network().weather.loss;
        let is_dropped =
            !self.network().open_both(machine, other) || loss > 0.0 && self.network_mut().dice.chance(loss);
        let is_unacknowledged = self.is_told_of_link(machine, other) && (is_off || is_dropped);
        let (process, input) = (self.machines()[machine].process, Input::LinkProbed { peer, is_unacknowledged }.into());
        self.schedule(self.now_us() + 1, EngineEvent::Tell { machine, process, input });
    }

    fn maybe_unwanted(&mut self, a: usize, b: usize) {
        let pair = Network::pair(a, b);
        if let Some(link) = self.network().links.get(&pair)
            && link.standing
        {
            let epoch = link.epoch;
            self.schedule(self.now_us() + 500_000, EngineEvent::Unwanted { pair, epoch });
        }
    }

    fn end_link(&mut self, pair: (usize, usize)) {
        if let Some(link) = self.network_mut().links.get_mut(&pair) {
            link.standing = false;
        }
        self.notify_link(pair, 0, false);
        self.notify_link(pair, 1, false);
    }

    /// Notifies one end of the link's state, if it has changed.
    fn notify_link(&mut self, pair: (usize, usize), side: usize, up: bool) {
        let Some(link) = self.network_mut().links.get_mut(&pair) else { return };
        if std::mem::replace(&mut link.told[side], up) == up {
            return;
        }
        let (machine, other) = if side == 0 { pair } else { (pair.1, pair.0) };
        // The mesh has one link per identity, which is up while either twin is connected.
        if self.twin_of(other).is_some_and(|twin| self.is_told_of_link(machine, twin)) {
            return;
        }
        let peer = self.machines()[other].id;
        self.feed(machine, Event::Link { peer, up });
    }

    /// Whether `machine` was last told that its link to `other` is up.
    fn is_told_of_link(&self, machine: usize, other: usize) -> bool {
        let pair = Network::pair(machine, other);
        self.network().links.get(&pair).is_some_and(|link| link.told[usize::from(machine == pair.1)])
    }

    fn is_wanted(&self, (a, b): (usize, usize)) -> bool {
        let wants = |one: usize, other: usize| self.machines()[one].wants.contains(&other);
        wants(a, b) || wants(b, a)
    }

    fn could_link(&self, (a, b): (usize, usize)) -> bool {
        let admits =
            |one: usize, other: usize| self.machines()[one].answers() && self.machines()[one].members.contains(&other);
        admits(a, b) && admits(b, a) && self.network().open_both(a, b)
    }
}

impl<T: Driver> Links for T {}
