//! A Rialto cluster: the real [`Membership`], driven as the brain drives it.
//!
//! At 1,000 peers the whole brain spends most of its time on work unrelated to failure detection, so this module models
//! its surroundings. A record is written to disk and pushed once over each persistent connection. Anti-entropy with one
//! random member every 10 s, and over each new link, repairs missed records.

mod connections;
mod records;

use std::collections::BTreeSet;
use std::sync::Arc;

use rialto_protocol::Now;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::membership::{Member, Membership, Order, Probe, State, Tuning};

use crate::detector::{Detector, Down};
use crate::ledger::{Log, Record, Replica};
use crate::network::Network;
use crate::queue::Queue;
use crate::streams::{Links, pair};

/// The minimum commit latency in µs. The maximum is twice as long.
const COMMIT_US: u64 = 2_000;
/// The minimum anti-entropy interval in µs. The maximum is half as long again.
const COMPARE_US: u64 = 8_000_000;

/// A message between machines.
#[derive(Clone)]
enum Message {
    Heartbeat {
        life: u64,
    },
    /// An observer's report to the other observers.
    Unreachable {
        subject: PeerId,
        life: u64,
    },
    /// A pushed record, identified by owner and sequence number.
    Frame {
        owner: usize,
        seq: u32,
    },
    /// A forwarded record that the sender did not receive by push.
    Forwarded {
        owner: usize,
        seq: u32,
    },
    Compare {
        sum: u64,
    },
    Digest(Arc<Vec<u32>>),
    /// A request for these owners' records after these sequence numbers.
    Pull(Vec<(usize, u32)>),
    /// Ranges of records as (owner, after, through).
    Records(Vec<(usize, u32, u32)>),
}

/// An input to a machine's process.
enum Event {
    Received { from: usize, send: Message },
    Link { with: usize, up: bool },
    Durable { seq: u32 },
    Probe { peer: PeerId },
}

enum Action {
    Begin {
        machine: usize,
    },
    Wake {
        machine: usize,
        due_ms: u64,
    },
    Arrive {
        machine: usize,
        event: Event,
    },
    Resume {
        machine: usize,
    },
    Compare {
        machine: usize,
    },
    Dial {
        link: (usize, usize),
    },
    Dialed {
        link: (usize, usize),
        epoch: u32,
        made: bool,
    },
    /// This side's kernel times the connection out.
    Broken {
        link: (usize, usize),
        epoch: u32,
        side: usize,
        sent_us: u64,
    },
    /// A message from this side may have arrived.
    Poll {
        link: (usize, usize),
        epoch: u32,
        side: usize,
    },
}

struct Node {
    members: Membership,
    dead: bool,
    paused: bool,
    waiting: Vec<Event>,
    armed_ms: Option<u64>,
    wants: BTreeSet<usize>,
    /// The links that were reported as up.
    links: BTreeSet<usize>,
    replica: Replica,
    asked_us: Vec<(usize, u64)>,
    life: u64,
}

/// A cluster that runs Rialto's failure detector.
pub struct Cluster {
    queue: Queue<Action>,
    network: Network,
    ids: Vec<PeerId>,
    nodes: Vec<Node>,
    links: Links<Message>,
    log: Log,
    downs: Vec<Down>,
    messages: u64,
    accusations: u64,
    given_up: u64,
}

impl Cluster {
    pub fn new(machines: usize, seed: u64) -> Self {
        let mut network = Network::new(machines, seed, "streams");
        let mut ids: Vec<PeerId> = (0..machines).map(|_| PeerId(network.rng.bytes())).collect();
        ids.sort();
        let queue = Queue::new();
        let node = |machine: usize| Node {
            members: Membership::new(ids[machine], Tuning::default(), None, now(queue.now_us())),
            dead: false,
            paused: false,
            waiting: Vec::new(),
            armed_ms: None,
            wants: BTreeSet::new(),
            links: BTreeSet::new(),
            replica: Replica::new(machines),
            asked_us: Vec::new(),
            life: 1,
        };
        let nodes = (0..machines).map(node).collect();
        let log = Log::new(machines);
        let (links, downs) = (Links::new(), Vec::new());
        let mut cluster =
            Self { queue, network, ids, nodes, links, log, downs, messages: 0, accusations: 0, given_up: 0 };
        for machine in 0..machines {
            // The heartbeats of real machines are not synchronised.
            let at_us = cluster.queue.now_us() + cluster.network.rng.below(1_000_000);
            cluster.queue.schedule(at_us, Action::Begin { machine });
            let compare_us = at_us + cluster.network.rng.below(COMPARE_US);
            cluster.queue.schedule(compare_us, Action::Compare { machine });
        }
        cluster
    }

    fn begin(&mut self, machine: usize) {
        let now = self.now();
        self.nodes[machine].members.set_probing(true);
        for id in &self.ids {
            let member = Member { id: *id, rack: None, life: 1, restarting_until: None, wall: 0, draining: false };
            self.nodes[machine].members.upsert(now, member);
        }
        self.tick(machine);
    }

    fn now(&self) -> Now {
        now(self.queue.now_us())
    }

    fn at(&self, id: &PeerId) -> usize {
        self.ids.binary_search(id).expect("a member")
    }

    fn perform(&mut self, what: Action) {
        match what {
            Action::Begin { machine } => self.begin(machine),
            Action::Wake { machine, due_ms } => self.wake(machine, due_ms),
            Action::Arrive { machine, event } => self.arrive(machine, event),
            Action::Resume { machine } => self.resume(machine),
            Action::Compare { machine } => self.compare(machine),
            Action::Dial { link } => self.dial(link),
            Action::Dialed { link, epoch, made } => self.dialed(link, epoch, made),
            Action::Broken { link, epoch, side, sent_us } => self.broken(link, epoch, side, sent_us),
            Action::Poll { link, epoch, side } => self.poll(link, epoch, side),
        }
    }

    fn arrive(&mut self, machine: usize, event: Event) {
        let node = &mut self.nodes[machine];
        if node.dead {
            return;
        }
        if node.paused {
            node.waiting.push(event);
            return;
        }
        if self.is_new(machine, &event) {
            self.take(machine, event);
            self.tick(machine);
        }
    }

    fn take(&mut self, machine: usize, event: Event) {
        let now = self.now();
        match event {
            Event::Received { from, send } => self.receive(machine, from, send),
            Event::Link { with, up } => {
                let id = self.ids[with];
                let node = &mut self.nodes[machine];
                node.members.link(now, &id, up);
                if up {
                    node.links.insert(with);
                    let sum = node.replica.sum();
                    self.send(machine, with, Message::Compare { sum });
                } else {
                    node.links.remove(&with);
                }
            }
            Event::Probe { peer } => {
                let (name, side) = pair(machine, self.at(&peer));
                let has_failed =
                    self.links.get(&name).is_some_and(|link| link.is_unacknowledged(side, self.queue.now_us()));
                self.nodes[machine].members.probed(now, &peer, has_failed);
            }
            Event::Durable { seq } => {
                self.nodes[machine].replica.take(machine, seq);
                self.push(machine, machine, machine, seq);
            }
        }
    }

    fn tick(&mut self, machine: usize) {
        let now = self.now();
        for order in self.nodes[machine].members.tick(now) {
            match order {
                Order::Heartbeat { to, life } => {
                    let to = self.at(&to);
                    self.send(machine, to, Message::Heartbeat { life });
                }
                Order::Accuse { subject, life } => {
                    self.accusations += 1;
                    let unreachable_us =
                        self.nodes[machine].members.is_unreachable(&subject).then(|| self.queue.now_us());
                    let subject = self.at(&subject);
                    self.write(machine, Record::Verdict { subject, life, unreachable_us });
                }
                Order::Withdraw { subject } => {
                    let subject = self.at(&subject);
                    self.write(machine, Record::Withdrawn { subject });
                }
                Order::Refute { life } => {
                    let id = self.ids[machine];
                    let node = &mut self.nodes[machine];
                    node.life = node.life.max(life);
                    let member =
                        Member { id, rack: None, life: node.life, restarting_until: None, wall: 0, draining: false };
                    node.members.upsert(now, member);
                    self.write(machine, Record::Machine { life });
                }
                Order::Links(peers) => {
                    let wants = peers.iter().map(|id| self.at(id)).collect();
                    self.want(machine, wants);
                }
                Order::Changed { peer, state: State::Down } => {
                    let of = self.at(&peer);
                    self.downs.push(Down { at_us: self.queue.now_us(), by: machine, of });
                }
                Order::Changed { .. } | Order::Slept | Order::Held(_) | Order::Remember(_) => {}
            }
        }
        for probe in self.nodes[machine].members.take_probes() {
            match probe {
                Probe::Link { peer } => {
                    self.queue.schedule(self.queue.now_us(), Action::Arrive { machine, event: Event::Probe { peer } });
                }
                Probe::Report { to, subject, life } => {
                    self.send(machine, self.at(&to), Message::Unreachable { subject, life })
                }
                other => unreachable!("the model performs every probe, but not {other:?}"),
            }
        }
        let due_ms = self.nodes[machine].members.next_deadline();
        if self.nodes[machine].armed_ms.is_none_or(|armed| due_ms < armed) {
            self.nodes[machine].armed_ms = Some(due_ms);
            self.queue.schedule(due_ms * 1000, Action::Wake { machine, due_ms });
        }
    }

    fn wake(&mut self, machine: usize, due_ms: u64) {
        let node = &mut self.nodes[machine];
        if !node.dead && !node.paused && node.armed_ms == Some(due_ms) {
            node.armed_ms = None;
            self.tick(machine);
        }
    }

    fn resume(&mut self, machine: usize) {
        if self.nodes[machine].dead {
            return;
        }
        self.nodes[machine].paused = false;
        self.nodes[machine].armed_ms = None;
        // In a real process too, either the timer or the socket may be handled first.
        if self.network.rng.chance(0.5) {
            self.tick(machine);
        }
        for event in std::mem::take(&mut self.nodes[machine].waiting) {
            self.arrive(machine, event);
        }
        self.tick(machine);
    }
}

/// Both clocks show the virtual time.
fn now(us: u64) -> Now {
    Now { ms: us / 1000, wall: us / 1000 }
}

impl Detector for Cluster {
    fn now_us(&self) -> u64 {
        self.queue.now_us()
    }

    fn run_until(&mut self, until_us: u64) {
        while let Some(what) = self.queue.next(until_us) {
            self.perform(what);
        }
    }

    fn network(&mut self) -> &mut Network {
        &mut self.network
    }

    fn kill(&mut self, machine: usize) {
        self.nodes[machine].dead = true;
    }

    fn pause(&mut self, machine: usize, ms: u64) {
        if !std::mem::replace(&mut self.nodes[machine].paused, true) {
            let at_us = self.queue.now_us() + ms * 1000;
            self.queue.schedule(at_us, Action::Resume { machine });
        }
    }

    fn holds_down(&self, by: usize, of: usize) -> bool {
        self.nodes[by].members.state(&self.ids[of]) == State::Down
    }

    fn downs(&mut self) -> Vec<Down> {
        std::mem::take(&mut self.downs)
    }

    fn links(&self) -> Option<(usize, f64, usize)> {
        let counts = || self.nodes.iter().filter(|node| !node.dead).map(|node| node.links.len());
        Some((counts().min()?, counts().sum::<usize>() as f64 / counts().count() as f64, counts().max()?))
    }

    fn costs(&self) -> Vec<(&'static str, u64)> {
        vec![("messages", self.messages), ("accusations", self.accusations), ("connections lost", self.given_up)]
    }
}
