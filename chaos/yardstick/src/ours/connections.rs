//! Models the mesh: persistent connections that break, time out and are redialled.

use std::collections::BTreeSet;

use super::{Action, Cluster, Event, Message};
use crate::streams::{HANDSHAKE_US, UNACKNOWLEDGED_US, UNDELIVERED, backoff_us, delivery, handshake_us, pair};

impl Cluster {
    /// Sends over the persistent connection, or over a temporary one.
    pub(super) fn send(&mut self, from: usize, to: usize, send: Message) {
        self.messages += 1;
        let (name, side) = pair(from, to);
        let now_us = self.queue.now_us();
        let stands = self.links.get(&name).is_some_and(|link| link.up);
        let mut setup_us = 0;
        if !stands {
            // A paused process completes no handshake.
            let answers = !self.nodes[to].dead && !self.nodes[to].paused;
            let Some(us) = answers.then(|| handshake_us(&mut self.network, from, to)).flatten() else { return };
            setup_us = us;
        }
        let delivery = if self.nodes[to].dead { UNDELIVERED } else { delivery(&mut self.network, from, to) };
        if let Some(link) = self.links.get_mut(&name).filter(|_| stands) {
            let epoch = link.epoch;
            if !delivery.acknowledged {
                let broken = Action::Broken { link: name, epoch, side, sent_us: now_us };
                self.queue.schedule(now_us + UNACKNOWLEDGED_US, broken);
            }
            if let Some(at_us) = link.send(&mut self.network, side, now_us, delivery, send) {
                self.queue.schedule(at_us, Action::Poll { link: name, epoch, side });
            }
        } else if let Some(us) = delivery.takes_us {
            let event = Event::Received { from, send };
            self.queue.schedule(now_us + setup_us + us, Action::Arrive { machine: to, event });
        }
    }

    /// Delivers the messages from one side that have arrived.
    pub(super) fn poll(&mut self, name: (usize, usize), epoch: u32, side: usize) {
        let (from, to) = if side == 0 { name } else { (name.1, name.0) };
        let now_us = self.queue.now_us();
        loop {
            let link = self.links.get_mut(&name).filter(|link| link.epoch == epoch && link.up);
            let Some(send) = link.and_then(|link| link.arrived(side, now_us)) else { return };
            self.arrive(to, Event::Received { from, send });
        }
    }

    pub(super) fn want(&mut self, machine: usize, wants: BTreeSet<usize>) {
        let before = std::mem::replace(&mut self.nodes[machine].wants, wants.clone());
        for other in before.symmetric_difference(&wants).copied() {
            let (name, _) = pair(machine, other);
            if self.links.get(&name).is_some_and(|link| link.up) {
                self.report_link(name);
            } else if wants.contains(&other) {
                self.queue.schedule(self.queue.now_us() + 1_000, Action::Dial { link: name });
            }
        }
    }

    /// Reports the link state to both ends. An end that does not want the link sees it as down.
    pub(super) fn report_link(&mut self, name: (usize, usize)) {
        let Some(link) = self.links.get_mut(&name) else { return };
        for (side, machine, with) in [(0, name.0, name.1), (1, name.1, name.0)] {
            let up = link.up && self.nodes[machine].wants.contains(&with);
            if std::mem::replace(&mut link.reported[side], up) != up {
                let event = Event::Link { with, up };
                self.queue.schedule(self.queue.now_us(), Action::Arrive { machine, event });
            }
        }
    }

    pub(super) fn wanted(&self, (one, other): (usize, usize)) -> bool {
        let wants = |by: usize, of: usize| !self.nodes[by].dead && self.nodes[by].wants.contains(&of);
        wants(one, other) || wants(other, one)
    }

    pub(super) fn dial(&mut self, name: (usize, usize)) {
        let wanted = self.wanted(name);
        let link = self.links.entry(name).or_default();
        if link.up || link.dialing || !wanted {
            return;
        }
        link.dialing = true;
        link.epoch += 1;
        let epoch = link.epoch;
        let answers = |at: usize| !self.nodes[at].dead && !self.nodes[at].paused;
        let made =
            (answers(name.0) && answers(name.1)).then(|| handshake_us(&mut self.network, name.0, name.1)).flatten();
        let at_us = self.queue.now_us() + made.unwrap_or(HANDSHAKE_US);
        self.queue.schedule(at_us, Action::Dialed { link: name, epoch, made: made.is_some() });
    }

    pub(super) fn dialed(&mut self, name: (usize, usize), epoch: u32, made: bool) {
        let made = made && !self.nodes[name.0].dead && !self.nodes[name.1].dead;
        let Some(link) = self.links.get_mut(&name).filter(|link| link.epoch == epoch) else { return };
        if made {
            link.connect();
            self.report_link(name);
            return;
        }
        link.dialing = false;
        link.failures += 1;
        let at_us = self.queue.now_us() + backoff_us(&mut self.network, link.failures - 1);
        self.queue.schedule(at_us, Action::Dial { link: name });
    }

    pub(super) fn broken(&mut self, name: (usize, usize), epoch: u32, side: usize, sent_us: u64) {
        let Some(link) = self.links.get_mut(&name).filter(|link| link.epoch == epoch && link.up) else { return };
        if link.is_acknowledged(side, sent_us) {
            return;
        }
        link.lose();
        self.given_up += 1;
        self.report_link(name);
        let at_us = self.queue.now_us() + backoff_us(&mut self.network, 0);
        self.queue.schedule(at_us, Action::Dial { link: name });
    }
}
