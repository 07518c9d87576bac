//! The baseline: SWIM with suspicion, from the crate `foca` with its LAN settings.
//!
//! This module only carries foca's datagrams and fires its timers. foca 2.0 does not implement Lifeguard: it does not
//! scale timeouts by local health, and confirmations do not shorten a suspicion.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::time::Duration;

use foca::{Config, Foca, Identity, Member, NoCustomBroadcast, Notification, PostcardCodec, Runtime, Timer};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};

use crate::detector::{Detector, Down};
use crate::network::Network;
use crate::queue::Queue;

/// The socket buffer of a paused process, about 200 KiB.
const DATAGRAMS_MAX: usize = 150;

/// A machine's index, and the number of times it has rejoined after being marked down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Name {
    machine: u32,
    generation: u32,
}

impl Identity for Name {
    type Addr = u32;

    fn renew(&self) -> Option<Self> {
        Some(Self { generation: self.generation + 1, ..*self })
    }

    fn addr(&self) -> u32 {
        self.machine
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.generation > adversary.generation
    }
}

fn name(machine: usize) -> Name {
    Name { machine: machine as u32, generation: 0 }
}

type Swim = Foca<Name, PostcardCodec, SmallRng, NoCustomBroadcast>;

struct Node {
    /// `None` once the machine has failed.
    swim: Option<Swim>,
    paused: bool,
    datagrams: Vec<Vec<u8>>,
    timers: Vec<Timer<Name>>,
    down: BTreeSet<usize>,
}

enum Action {
    Begin { machine: usize },
    Datagram { to: usize, bytes: Vec<u8> },
    Timer { machine: usize, timer: Timer<Name> },
    Resume { machine: usize },
}

/// The outputs of one call into foca.
#[derive(Default)]
struct Outputs {
    datagrams: Vec<(usize, Vec<u8>)>,
    timers: Vec<(Duration, Timer<Name>)>,
    /// Member updates as (index, is down).
    seen: Vec<(usize, bool)>,
}

impl Runtime<Name> for Outputs {
    fn notify(&mut self, notification: Notification<'_, Name>) {
        match notification {
            Notification::MemberUp(name) => self.seen.push((name.machine as usize, false)),
            Notification::MemberDown(name) => self.seen.push((name.machine as usize, true)),
            _ => {}
        }
    }

    fn send_to(&mut self, to: Name, data: &[u8]) {
        self.datagrams.push((to.machine as usize, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<Name>, after: Duration) {
        self.timers.push((after, event));
    }
}

/// A cluster that runs foca.
pub struct Cluster {
    queue: Queue<Action>,
    network: Network,
    nodes: Vec<Node>,
    downs: Vec<Down>,
    datagrams: u64,
}

impl Cluster {
    pub fn new(machines: usize, seed: u64) -> Self {
        let size = NonZeroU32::new(machines as u32).expect("a cluster has machines");
        let node = |machine: usize| {
            let rng = SmallRng::seed_from_u64(seed.wrapping_mul(1_000_003).wrapping_add(machine as u64));
            let swim = Some(Foca::new(name(machine), Config::new_lan(size), rng, PostcardCodec));
            Node { swim, paused: false, datagrams: Vec::new(), timers: Vec::new(), down: BTreeSet::new() }
        };
        let mut cluster = Self {
            queue: Queue::new(),
            network: Network::new(machines, seed, "datagrams"),
            nodes: (0..machines).map(node).collect(),
            downs: Vec::new(),
            datagrams: 0,
        };
        for machine in 0..machines {
            // Synchronised machines would load the network differently from real ones.
            let at_us = cluster.queue.now_us() + cluster.network.rng.below(1_000_000);
            cluster.queue.schedule(at_us, Action::Begin { machine });
        }
        cluster
    }

    /// Introduces all other members to a machine.
    fn begin(&mut self, machine: usize) {
        let all = 0..self.nodes.len();
        let others = all.filter(|other| *other != machine).map(|other| Member::alive(name(other)));
        self.call(machine, |swim, wanted| swim.apply_many(others, false, wanted));
    }

    /// Calls one machine's foca and performs its outputs.
    fn call(&mut self, machine: usize, call: impl FnOnce(&mut Swim, &mut Outputs) -> Result<(), foca::Error>) {
        let Some(swim) = self.nodes[machine].swim.as_mut() else { return };
        let mut wanted = Outputs::default();
        // foca returns an error for datagrams from members that it marks down, and notifies the sender itself.
        let _ = call(swim, &mut wanted);
        let now_us = self.queue.now_us();
        for (of, is_down) in wanted.seen {
            if !is_down {
                self.nodes[machine].down.remove(&of);
            } else if self.nodes[machine].down.insert(of) {
                self.downs.push(Down { at_us: now_us, by: machine, of });
            }
        }
        for (after, timer) in wanted.timers {
            self.queue.schedule(now_us + after.as_micros() as u64, Action::Timer { machine, timer });
        }
        for (to, bytes) in wanted.datagrams {
            self.datagrams += 1;
            if !self.network.loses(to) {
                let at_us = now_us + self.network.delay_us();
                self.queue.schedule(at_us, Action::Datagram { to, bytes });
            }
        }
    }

    fn perform(&mut self, what: Action) {
        match what {
            Action::Begin { machine } => self.begin(machine),
            Action::Datagram { to, bytes } if self.nodes[to].paused => {
                let kept = &mut self.nodes[to].datagrams;
                if kept.len() < DATAGRAMS_MAX {
                    kept.push(bytes);
                }
            }
            Action::Datagram { to, bytes } => self.call(to, |swim, wanted| swim.handle_data(&bytes, wanted)),
            Action::Timer { machine, timer } if self.nodes[machine].paused => self.nodes[machine].timers.push(timer),
            Action::Timer { machine, timer } => {
                self.call(machine, |swim, wanted| swim.handle_timer(timer, wanted));
            }
            Action::Resume { machine } => self.resume(machine),
        }
    }

    fn resume(&mut self, machine: usize) {
        let node = &mut self.nodes[machine];
        node.paused = false;
        let (datagrams, mut timers) = (std::mem::take(&mut node.datagrams), std::mem::take(&mut node.timers));
        // foca's documentation requires late timers to be sorted.
        timers.sort();
        let timers_first = self.network.rng.chance(0.5);
        for timers_turn in [timers_first, !timers_first] {
            if timers_turn {
                for timer in timers.drain(..) {
                    self.call(machine, |swim, wanted| swim.handle_timer(timer, wanted));
                }
            } else {
                for bytes in &datagrams {
                    self.call(machine, |swim, wanted| swim.handle_data(bytes, wanted));
                }
            }
        }
    }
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
        self.nodes[machine].swim = None;
    }

    fn pause(&mut self, machine: usize, ms: u64) {
        if !std::mem::replace(&mut self.nodes[machine].paused, true) {
            let at_us = self.queue.now_us() + ms * 1000;
            self.queue.schedule(at_us, Action::Resume { machine });
        }
    }

    fn holds_down(&self, by: usize, of: usize) -> bool {
        self.nodes[by].down.contains(&of)
    }

    fn downs(&mut self) -> Vec<Down> {
        std::mem::take(&mut self.downs)
    }

    fn links(&self) -> Option<(usize, f64, usize)> {
        None
    }

    fn costs(&self) -> Vec<(&'static str, u64)> {
        vec![("datagrams", self.datagrams)]
    }
}
