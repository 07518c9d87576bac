//! A simulated network for membership tests.
//!
//! Links take a moment to come up. Records are flooded over links and exchanged when a link comes up. Lost messages are
//! not retransmitted.

use std::collections::{BTreeMap, BTreeSet};

use super::super::{Action, Loss, Member, Membership, State, Tuning};
use crate::base::ids::{PeerId, rendezvous};
use crate::base::time::Now;

/// The length of a simulation step, in ms.
const STEP: u64 = 10;
/// The time after which a silent link is dropped, in ms.
const LINK_TIMEOUT: u64 = 3000;
const WALL: u64 = 1_700_000_000_000;

#[derive(Clone, Debug)]
enum Message {
    Heartbeat(u64),
    Machine(u64, Member),
    Verdict(PeerId, PeerId, u64),
}

pub struct Node {
    pub brain: Membership,
    pub machines: BTreeMap<PeerId, (u64, Member)>,
    verdicts: BTreeMap<(PeerId, PeerId), u64>,
    wanted: BTreeSet<usize>,
    remembered: Option<Vec<u8>>,
    paused_until: u64,
    inbox: Vec<(usize, Message)>,
    /// When which peer was marked down.
    pub downs: Vec<(u64, usize)>,
    pub suspicions: usize,
    pub life_asked: u64,
}

pub struct World {
    pub now: u64,
    pub ids: Vec<PeerId>,
    pub nodes: Vec<Option<Node>>,
    disks: Vec<Option<Node>>,
    pub tuning: Tuning,
    cut: BTreeSet<(usize, usize)>,
    /// The links that are up, with the time at which each last worked.
    up: BTreeMap<(usize, usize), u64>,
    /// The (peer, remote) pairs that were notified that their link is up. Only peers that want a link are notified.
    notified: BTreeSet<(usize, usize)>,
    flying: BTreeMap<u64, Vec<(usize, usize, Message)>>,
    rng: u64,
}

impl World {
    /// Peer IDs sort in the order of the peer numbers.
    pub fn new(count: usize, seed: u64, tuning: Tuning) -> Self {
        let mut world = Self {
            now: 1000,
            ids: Vec::new(),
            nodes: Vec::new(),
            disks: Vec::new(),
            tuning,
            cut: BTreeSet::new(),
            up: BTreeMap::new(),
            notified: BTreeSet::new(),
            flying: BTreeMap::new(),
            rng: seed,
        };
        let mut ids: Vec<PeerId> =
            (0..count).map(|_| PeerId(std::array::from_fn(|_| world.random_below(256) as u8))).collect();
        ids.sort();
        world.ids = ids;
        for n in 0..count {
            let machine = |id: &PeerId| {
                (*id, (1, Member { id: *id, rack: None, life: 1, restarting_until: None, wall: 0, draining: false }))
            };
            let node = Node {
                brain: Membership::new(world.ids[n], tuning, None, world.time()),
                machines: world.ids.iter().map(machine).collect(),
                verdicts: BTreeMap::new(),
                wanted: BTreeSet::new(),
                remembered: None,
                paused_until: 0,
                inbox: Vec::new(),
                downs: Vec::new(),
                suspicions: 0,
                life_asked: 0,
            };
            world.nodes.push(None);
            world.disks.push(Some(node));
            world.start(n);
        }
        world
    }

    pub fn random_below(&mut self, sides: u64) -> u64 {
        self.rng = rendezvous(self.rng, 0xd1ce);
        self.rng % sides
    }

    pub fn time(&self) -> Now {
        Now { ms: self.now, wall: WALL + self.now }
    }

    pub fn kill(&mut self, n: usize) {
        self.disks[n] = self.nodes[n].take();
    }

    /// Starts a peer from its stored state.
    pub fn start(&mut self, n: usize) {
        let mut node = self.disks[n].take().expect("it is not running");
        let now = self.time();
        let mut brain = Membership::new(self.ids[n], self.tuning, node.remembered.as_deref(), now);
        for (_, member) in node.machines.values() {
            brain.upsert(now, member.clone());
        }
        for ((observer, subject), life) in &node.verdicts {
            brain.verdict(now, observer, subject, *life);
        }
        (node.brain, node.inbox, node.wanted) = (brain, Vec::new(), BTreeSet::new());
        self.nodes[n] = Some(node);
        self.tick(n);
        let stale: Vec<(usize, usize)> = self.up.keys().copied().filter(|(a, b)| *a == n || *b == n).collect();
        for pair in stale {
            self.drop_link(pair);
        }
    }

    pub fn pause(&mut self, n: usize, ms: u64) {
        self.nodes[n].as_mut().unwrap().paused_until = self.now + ms;
    }

    pub fn cut(&mut self, one: usize, other: usize) {
        self.cut.insert((one.min(other), one.max(other)));
    }

    pub fn split(&mut self, side: &[usize]) {
        for one in side {
            for other in (0..self.ids.len()).filter(|n| !side.contains(n)) {
                self.cut(*one, other);
            }
        }
    }

    pub fn heal(&mut self) {
        for pair in std::mem::take(&mut self.cut) {
            self.drop_link(pair);
        }
    }

    /// A peer rewrites its own machine record.
    pub fn announce(&mut self, n: usize, change: impl FnOnce(&mut Member)) {
        let id = self.ids[n];
        let (version, mut member) = self.nodes[n].as_ref().unwrap().machines[&id].clone();
        change(&mut member);
        self.learn(n, n, Message::Machine(version + 1, member));
        self.tick(n);
    }

    pub fn run(&mut self, ms: u64) {
        let end = self.now + ms;
        while self.now < end {
            self.step();
        }
    }

    /// Runs until the condition holds, for at most `ms`. Returns the elapsed time.
    pub fn run_until(&mut self, ms: u64, holds: impl Fn(&World) -> bool) -> u64 {
        let begin = self.now;
        while !holds(self) {
            assert!(self.now < begin + ms, "not within {ms} ms: {}", self.picture());
            self.step();
        }
        self.now - begin
    }

    pub fn state(&self, by: usize, of: usize) -> State {
        self.brain(by).state(&self.ids[of])
    }

    pub fn brain(&self, n: usize) -> &Membership {
        &self.nodes[n].as_ref().expect("it runs").brain
    }

    pub fn loss(&self, by: usize, of: usize) -> Loss {
        self.brain(by).loss(self.time(), &self.ids[of], 2000)
    }

    pub fn running(&self) -> Vec<usize> {
        (0..self.ids.len()).filter(|n| self.nodes[*n].is_some()).collect()
    }

    /// Whether every running peer sees exactly the running peers as live.
    pub fn agreed(&self) -> bool {
        let live: Vec<PeerId> = self.running().into_iter().map(|n| self.ids[n]).collect();
        self.running().into_iter().all(|n| self.brain(n).live().eq(live.iter().copied()))
    }

    pub fn all_alive(&self) -> bool {
        self.running().into_iter().all(|n| (0..self.ids.len()).all(|of| self.state(n, of) == State::Alive))
    }

    fn picture(&self) -> String {
        let row = |n: usize| (0..self.ids.len()).map(move |of| format!("{:?}", self.state(n, of))).collect::<Vec<_>>();
        self.running().into_iter().take(9).map(|n| format!("\n{n}: {:?}", row(n))).collect()
    }

    fn step(&mut self) {
        self.now += STEP;
        if self.now.is_multiple_of(100) {
            self.manage_links();
        }
        if self.now.is_multiple_of(10_000) {
            let links: Vec<(usize, usize)> = self.up.keys().copied().collect();
            let turn = self.now as usize / 10_000;
            for (one, other) in links.into_iter().filter(|pair| (pair.0 + pair.1 + turn).is_multiple_of(3)) {
                self.exchange(one, other);
            }
        }
        while let Some(entry) = self.flying.first_entry().filter(|entry| *entry.key() <= self.now) {
            for (from, to, message) in entry.remove() {
                if let Some(node) = self.nodes[to].as_mut() {
                    node.inbox.push((from, message));
                }
            }
        }
        for n in 0..self.ids.len() {
            let Some(node) = self.nodes[n].as_mut().filter(|node| node.paused_until <= self.now) else { continue };
            let inbox = std::mem::take(&mut node.inbox);
            if inbox.is_empty() && node.brain.next_deadline() > self.now {
                continue;
            }
            // Fire the timer before delivering messages, which is the worst order for a paused peer.
            self.tick(n);
            for (from, message) in inbox {
                self.learn(n, from, message);
                self.tick(n);
            }
            let next = self.brain(n).next_deadline();
            assert!(next > self.now, "a deadline in the past would cause a busy loop");
        }
    }

    fn manage_links(&mut self) {
        let count = self.ids.len();
        let wants = |world: &Self, n: usize, of: usize| world.nodes[n].as_ref().is_some_and(|x| x.wanted.contains(&of));
        for one in 0..count {
            for other in one + 1..count {
                let pair = (one, other);
                let whole = self.nodes[one].is_some() && self.nodes[other].is_some() && !self.cut.contains(&pair);
                let wanted = wants(self, one, other) || wants(self, other, one);
                if let Some(last_whole) = self.up.get_mut(&pair) {
                    if whole {
                        *last_whole = self.now;
                    }
                    if !wanted || *last_whole + LINK_TIMEOUT < self.now {
                        self.drop_link(pair);
                    }
                } else if whole && wanted && self.random_below(3) == 0 {
                    self.up.insert(pair, self.now);
                }
                for (n, of) in [pair, (other, one)] {
                    if self.up.contains_key(&pair) {
                        let wants = wants(self, n, of);
                        self.notify(n, of, wants);
                    }
                }
            }
        }
    }

    fn drop_link(&mut self, pair: (usize, usize)) {
        if self.up.remove(&pair).is_some() {
            self.notify(pair.0, pair.1, false);
            self.notify(pair.1, pair.0, false);
        }
    }

    fn notify(&mut self, n: usize, of: usize, up: bool) {
        let changed = if up { self.notified.insert((n, of)) } else { self.notified.remove(&(n, of)) };
        let (now, id) = (self.time(), self.ids[of]);
        if changed && let Some(node) = self.nodes[n].as_mut() {
            node.brain.link(now, &id, up);
            self.tick(n);
            if up {
                self.exchange(n, of);
            }
        }
    }

    /// Each peer sends all its records to the other.
    fn exchange(&mut self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            let Some(node) = self.nodes[from].as_ref() else { continue };
            let machines = node.machines.values().map(|(version, member)| Message::Machine(*version, member.clone()));
            let verdicts = node.verdicts.iter().map(|((o, s), life)| Message::Verdict(*o, *s, *life));
            let all: Vec<Message> = machines.chain(verdicts).collect();
            for message in all {
                self.send(from, to, message);
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let pair = (from.min(to), from.max(to));
        if self.up.contains_key(&pair) && !self.cut.contains(&pair) && self.nodes[to].is_some() {
            let at = self.now + 2 + self.random_below(40);
            self.flying.entry(at).or_default().push((from, to, message));
        }
    }

    fn flood(&mut self, n: usize, except: usize, message: &Message) {
        let links: Vec<usize> = self.notified.range((n, 0)..(n + 1, 0)).map(|(_, to)| *to).collect();
        for to in links.into_iter().filter(|to| *to != except) {
            self.send(n, to, message.clone());
        }
    }

    fn learn(&mut self, n: usize, from: usize, message: Message) {
        let (now, from_id) = (self.time(), self.ids[from]);
        let node = self.nodes[n].as_mut().unwrap();
        match &message {
            Message::Heartbeat(life) => return node.brain.heard(now, &from_id, *life),
            Message::Machine(version, member) => {
                if node.machines.get(&member.id).is_some_and(|(held, _)| held >= version) {
                    return;
                }
                node.machines.insert(member.id, (*version, member.clone()));
                node.brain.upsert(now, member.clone());
            }
            Message::Verdict(observer, subject, life) => {
                if node.verdicts.get(&(*observer, *subject)).is_some_and(|held| held >= life) {
                    return;
                }
                node.verdicts.insert((*observer, *subject), *life);
                node.brain.verdict(now, observer, subject, *life);
            }
        }
        self.flood(n, from, &message);
    }

    fn tick(&mut self, n: usize) {
        let now = self.time();
        let at = |world: &Self, id: &PeerId| world.ids.binary_search(id).expect("a member");
        let node = self.nodes[n].as_mut().unwrap();
        if node.paused_until > self.now {
            return;
        }
        for order in node.brain.tick(now) {
            match order {
                Action::Heartbeat { to, life } => self.send(n, at(self, &to), Message::Heartbeat(life)),
                Action::Accuse { subject, life } => {
                    self.nodes[n].as_mut().unwrap().suspicions += 1;
                    self.learn(n, n, Message::Verdict(self.ids[n], subject, life));
                }
                Action::Withdraw { subject } => {
                    let id = self.ids[n];
                    assert!(
                        self.nodes[n].as_mut().unwrap().verdicts.remove(&(id, subject)).is_some(),
                        "the suspicion exists"
                    );
                }
                Action::Refute { life } => {
                    self.nodes[n].as_mut().unwrap().life_asked = life;
                    self.announce(n, |member| member.life = member.life.max(life));
                }
                Action::Links(peers) => {
                    let wanted = peers.iter().map(|id| at(self, id)).collect();
                    self.nodes[n].as_mut().unwrap().wanted = wanted;
                }
                Action::Changed { peer, state } => {
                    let subject = at(self, &peer);
                    if state == State::Down {
                        self.nodes[n].as_mut().unwrap().downs.push((self.now, subject));
                    }
                }
                Action::Held(_) | Action::Slept => {}
                Action::Remember(bytes) => self.nodes[n].as_mut().unwrap().remembered = Some(bytes),
            }
        }
    }
}
