//! A large cluster on a reliable local network. Each message arrives once and in order, after a fixed delay per pair of
//! 100 to 300 µs.
//!
//! No peer can affect another in less than 100 µs. Each block of peers therefore runs independently for a window of
//! that length, on any free core. The messages are then exchanged in block order, so the result does not depend on the
//! number of cores. This is conservative windowed simulation (Lubachevsky, *Efficient distributed event-driven
//! simulations of multiple-loop networks*, 1989).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::{Request, TaskReport};
use rialto_protocol::model::Health;
use rialto_protocol::wire::Message;
use rialto_protocol::{Brain, Config, Effect, Event, FORGET_AFTER_MS, Input, Now};

pub use super::block::WALL_MS;
use super::block::{BEGIN_MS, Block, DIAL_US, HOP_US, Outgoing, Peer, Watch, now_at};
use super::connections::Connections;
use super::driver::{Driver, Plain};
use super::initial_state::{InitialState, description};
use super::tally::Tally;
use crate::SimRng;
use crate::queue::Queue;

/// The number of peers per block. A smaller block has too little work per window to justify waking a core.
const BLOCK: usize = 1_000;
/// The interval at which brains deduplicate their identical state.
const SHARE_US: u64 = 250_000;
/// The delay until one end notices that a connection was closed.
const NOTICE_US: u64 = 500;
/// The range of the timeout for a connection across a partition.
const LINK_TIMEOUT_US: (u64, u64) = (5_000_000, 10_000_000);
/// The range of the delay before a failed dial is retried, as in the mesh.
const DIAL_AGAIN_US: (u64, u64) = (2_500_000, 7_500_000);

/// An event that involves several peers and so belongs to no block.
#[derive(Debug)]
enum QueuedEvent {
    Dialed { pair: (u32, u32) },
    GivenUp { pair: (u32, u32) },
    Share,
}

/// All peers and their pending events.
#[derive(Debug)]
pub struct LargeCluster {
    now_us: u64,
    queue: Queue<QueuedEvent>,
    blocks: Vec<Block>,
    /// The number of peers in each block except the last.
    width: usize,
    rng: SimRng,
    connections: Connections,
    pub tally: Tally,
    requests: u64,
    /// The peers that retired because others hold more of their records than they wrote.
    pub retired: BTreeSet<usize>,
    /// During a partition, the first peer index of the second side.
    split_at: Option<u32>,
}

impl LargeCluster {
    /// Starts all peers from the same ledger. Calls `each` after each peer has started.
    pub fn new(seed: u64, initial: &InitialState, each: impl FnMut(usize)) -> Self {
        Self::in_blocks(BLOCK, seed, initial, each)
    }

    /// Like [`LargeCluster::new`], with `width` peers per block.
    pub fn in_blocks(width: usize, seed: u64, initial: &InitialState, each: impl FnMut(usize)) -> Self {
        Self::start(width, seed, initial, |_| Box::new(Plain), each)
    }

    /// Like [`LargeCluster::new`], with the driver that `driver_of` returns for each peer.
    pub fn with_drivers(seed: u64, initial: &InitialState, driver_of: impl FnMut(usize) -> Box<dyn Driver>) -> Self {
        Self::start(BLOCK, seed, initial, driver_of, |_| {})
    }

    fn start(
        width: usize,
        seed: u64,
        initial: &InitialState,
        mut driver_of: impl FnMut(usize) -> Box<dyn Driver>,
        mut each: impl FnMut(usize),
    ) -> Self {
        let mut rng = SimRng::new(seed, "crowd");
        let numbers: Arc<HashMap<PeerId, u32>> = Arc::new(initial.peers.iter().copied().zip(0..).collect());
        let block = |first| Block::new(seed, first as u32, numbers.clone(), initial.vitals_every_ms);
        let mut cluster = Self {
            now_us: BEGIN_MS * 1000,
            queue: Queue::default(),
            blocks: (0..initial.peers.len()).step_by(width).map(block).collect(),
            width,
            rng: SimRng::new(seed, "events"),
            connections: Connections::default(),
            tally: Tally::default(),
            requests: 0,
            retired: BTreeSet::new(),
            split_at: None,
        };
        cluster.queue.push(cluster.now_us + SHARE_US, QueuedEvent::Share);
        let now = cluster.now();
        for (at, id) in initial.peers.iter().enumerate() {
            let config = Config {
                me: *id,
                cluster: initial.cluster,
                founding: (at == 0).then_some(initial.nonce),
                chain: Vec::new(),
                seed: rng.number(),
                minority_hold_ms: Some(60_000),
                forget_after_ms: FORGET_AFTER_MS,
            };
            let mut driver = driver_of(at);
            assert!(at > 0 || !driver.is_isolated(), "the other peers share the state of the first");
            // All other peers share one parsed copy of the ledger.
            let (brain, outputs) = match cluster.peers().next() {
                _ if driver.is_isolated() => driver.open(config, initial.restored(at), now),
                None => Brain::open(config, initial.restored(at), now),
                Some(Peer { brain, .. }) => brain.open_beside(config, initial.local(at).to_vec(), now),
            };
            let (wants, linked) = (BTreeSet::new(), BTreeSet::new());
            let live = initial.running(at).iter().map(|run| (run.claim, run.task.clone())).collect();
            cluster.block(at as u32).peers.push(Peer {
                id: *id,
                brain,
                driver,
                armed: None,
                wants,
                linked,
                live,
                sent_bytes: 0,
            });
            cluster.block(at as u32).perform(at as u32, outputs);
            cluster.begin(at as u32, initial);
            each(at);
        }
        cluster
    }

    /// Sends a brain the events that a driver sends at startup.
    fn begin(&mut self, peer: u32, initial: &InitialState) {
        let at = peer as usize;
        self.ask(at, Request::Describe(description(at)));
        for run in initial.running(at) {
            let report = TaskReport::Running {
                image_digest: None,
                started_at: run.started_at,
                health: Health::None,
                ailment: None,
            };
            self.block(peer).feed(peer, Event::Task { claim: run.claim, report });
        }
        // Stagger the starts of the daemons.
        let after_us = self.rng.below(2_000_000);
        self.block(peer).tell(peer, after_us, Event::TasksFound);
    }

    /// Returns a peer's block, with its clock set to the present.
    fn block(&mut self, peer: u32) -> &mut Block {
        let block = &mut self.blocks[peer as usize / self.width];
        block.now_us = self.now_us;
        block
    }

    fn peer(&self, peer: u32) -> &Peer {
        &self.blocks[peer as usize / self.width].peers[peer as usize % self.width]
    }

    fn peer_mut(&mut self, peer: u32) -> &mut Peer {
        self.block(peer).peer_mut(peer)
    }

    fn peers(&self) -> impl Iterator<Item = &Peer> + Clone {
        self.blocks.iter().flat_map(|block| &block.peers)
    }

    /// The time since the start, in ms.
    pub fn now_ms(&self) -> u64 {
        self.now_us / 1000 - BEGIN_MS
    }

    pub fn len(&self) -> usize {
        self.peers().count()
    }

    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    pub fn brain(&self, peer: usize) -> &Brain {
        &self.peer(peer as u32).brain
    }

    /// The mean and the maximum number of links per peer.
    pub fn links(&self) -> (f64, usize) {
        let counts = self.peers().map(|peer| peer.linked.len());
        (counts.clone().sum::<usize>() as f64 / self.len() as f64, counts.max().unwrap_or(0))
    }

    /// The median and the maximum number of connections per peer, with or without a link.
    pub fn connections(&self) -> (usize, usize) {
        let links: Vec<&BTreeSet<u32>> = self.peers().map(|peer| &peer.linked).collect();
        let mut counts = self.connections.counts(&links);
        counts.sort_unstable();
        (counts[counts.len() / 2], counts[counts.len() - 1])
    }

    /// The mean number of eager push links per peer.
    pub fn eager(&self) -> f64 {
        self.peers().map(|peer| peer.brain.eager_and_lazy().0).sum::<usize>() as f64 / self.len() as f64
    }

    /// The current time, as a brain reads it.
    pub fn now(&self) -> Now {
        now_at(self.now_us)
    }

    /// Advances the simulation by `ms`.
    pub fn run_for(&mut self, ms: u64) {
        let until_us = self.now_us + ms * 1000;
        match self.blocks.len() {
            1 => self.run_until(until_us),
            // Run on a worker thread. A thread outside the pool would sleep and be woken in every window.
            _ => rayon_core::scope(|_| self.run_until(until_us)),
        }
        self.blocks.iter_mut().for_each(|block| self.tally.add(std::mem::take(&mut block.tally)));
    }

    fn run_until(&mut self, until_us: u64) {
        self.hand_over();
        while self.now_us < until_us {
            let windows = self.blocks.iter().filter_map(Block::next_us).map(|first_us| first_us + HOP_US - 1);
            let end_us = windows.chain(self.queue.next_us()).fold(until_us, u64::min);
            for_each_parallel(&mut self.blocks, &|block| block.run_until(end_us));
            self.now_us = end_us;
            self.hand_over();
            while let Some((_, what)) = self.queue.pop(end_us) {
                self.dispatch(what);
                self.hand_over();
            }
        }
    }

    /// Handles the output of all blocks: packets, link changes and retirements.
    fn hand_over(&mut self) {
        for at in 0..self.blocks.len() {
            let Outgoing { mut packets, wants, retired } = std::mem::take(&mut self.blocks[at].outgoing);
            packets.retain(|packet| !self.is_cut(packet.from, packet.to));
            for packet in packets {
                if !packet.is_linked {
                    self.connections.touch(packet.from, packet.to, self.now_us);
                }
                self.block(packet.to).expect(packet);
            }
            wants.into_iter().for_each(|(peer, wanted)| self.wants(peer, wanted));
            self.retired.extend(retired);
        }
    }

    /// Deduplicates the identical state that each brain has parsed separately.
    fn share(&mut self) {
        let mut blocks: Vec<&mut [Peer]> = self.blocks.iter_mut().map(|block| &mut block.peers[..]).collect();
        let Some(first) = blocks.first_mut().and_then(|peers| peers.split_off_first_mut()) else { return };
        for_each_parallel(&mut blocks, &|peers| {
            peers.iter_mut().filter(|peer| !peer.driver.is_isolated()).for_each(|peer| peer.brain.share(&first.brain));
        });
    }

    /// Sends a request to a peer.
    pub fn ask(&mut self, peer: usize, request: Request) {
        self.requests += 1;
        let id = self.requests;
        self.block(peer as u32).feed(peer as u32, Event::Request { id, request });
    }

    /// Gives a peer any input after a delay.
    pub fn tell(&mut self, peer: usize, after_ms: u64, input: Input) {
        self.block(peer as u32).tell(peer as u32, after_ms * 1000, input);
    }

    /// Has a peer write a record and waits for all peers to receive it. Returns the latency to each peer in µs, and the
    /// number of peers that did not receive it within `within_ms`.
    pub fn spread_one(&mut self, peer: usize, within_ms: u64) -> (Vec<u64>, usize) {
        let seq = self.watch_next_record(peer);
        let name = format!("image{seq}");
        self.ask(
            peer,
            Request::Image {
                name,
                digest: "sha256:00".into(),
                bytes: 1,
                layers: Vec::new(),
                present: true,
                brought: true,
            },
        );
        let until = self.now_ms() + within_ms;
        let lacks = |block: &Block| block.watch.as_ref().is_some_and(|watch| watch.held.len() < block.peers.len());
        while self.now_ms() < until && self.blocks.iter().any(lacks) {
            self.run_for(10);
        }
        self.end_watch()
    }

    /// Starts to time the dissemination of a peer's next record, and returns its sequence number.
    pub fn watch_next_record(&mut self, peer: usize) -> u64 {
        let owner = self.id(peer);
        let (seq, since_us) = (self.brain(peer).complete(&owner) + 1, self.now_us);
        for block in &mut self.blocks {
            block.watch = Some(Watch { owner, seq, since_us, held: BTreeMap::new() });
        }
        seq
    }

    /// Returns the latency of the watched record to each other peer in µs, and the number of peers that lack it.
    pub fn end_watch(&mut self) -> (Vec<u64>, usize) {
        let watches: Vec<Watch> = self.blocks.iter_mut().filter_map(|block| block.watch.take()).collect();
        let mut took = Vec::new();
        for Watch { owner, since_us, held, .. } in watches {
            took.extend(held.into_iter().filter(|(at, _)| self.peer(*at).id != owner).map(|(_, us)| us - since_us));
        }
        let lacking = self.len() - 1 - took.len();
        (took, lacking)
    }

    /// The size of the IP packets that each peer has sent since the last call.
    pub fn take_sent_bytes(&mut self) -> Vec<u64> {
        let peers = self.blocks.iter_mut().flat_map(|block| &mut block.peers);
        peers.map(|peer| std::mem::take(&mut peer.sent_bytes)).collect()
    }

    /// The identity of a peer.
    pub fn id(&self, peer: usize) -> PeerId {
        self.peer(peer as u32).id
    }

    /// Sends a message from `from` that its brain did not produce.
    pub fn inject(&mut self, from: usize, to: usize, message: Message) {
        let to = self.id(to);
        self.block(from as u32).perform(from as u32, vec![Effect::Send { to, message }.into()]);
    }

    /// Partitions the peers below index `at` from the others.
    pub fn split(&mut self, at: usize) {
        self.split_at = Some(at as u32);
        for one in 0..at as u32 {
            let cut: Vec<u32> = self.peer(one).linked.range(at as u32..).copied().collect();
            for other in cut {
                let at_us = self.now_us + self.rng.between(LINK_TIMEOUT_US.0, LINK_TIMEOUT_US.1);
                self.queue.push(at_us, QueuedEvent::GivenUp { pair: (one, other) });
            }
        }
    }

    /// Heals the partition.
    pub fn heal(&mut self) {
        self.split_at = None;
    }

    fn is_cut(&self, a: u32, b: u32) -> bool {
        self.split_at.is_some_and(|at| (a < at) != (b < at))
    }

    /// Counts the peers whose ledger differs from the first peer's.
    pub fn differing(&self) -> usize {
        let first = self.peer(0).brain.sums();
        self.peers().filter(|peer| peer.brain.sums() != first).count()
    }

    /// Counts the desired tasks that are not running, and the containers that are undesired or duplicates. The first
    /// peer's view defines the desired state.
    pub fn unsettled(&self) -> (usize, usize) {
        let view = self.peer(0).brain.view(self.now());
        let mut wanted = BTreeSet::new();
        for app in view.apps() {
            for (name, service) in &app.spec.services {
                for slot in 1..=service.replicas {
                    wanted.insert(format!("{}.{name}.{slot}", app.app));
                }
            }
        }
        let mut extra = 0;
        for task in self.peers().flat_map(|peer| peer.live.values()) {
            extra += usize::from(!wanted.remove(&task.to_string()));
        }
        (wanted.len(), extra)
    }

    fn dispatch(&mut self, what: QueuedEvent) {
        match what {
            QueuedEvent::Share => {
                self.share();
                self.connections.close_idle(self.now_us);
                self.queue.push(self.now_us + SHARE_US, QueuedEvent::Share);
            }
            QueuedEvent::Dialed { pair: (a, b) } => {
                let wanted = self.peer(a).wants.contains(&b) || self.peer(b).wants.contains(&a);
                if wanted && self.is_cut(a, b) {
                    let at_us = self.now_us + self.rng.between(DIAL_AGAIN_US.0, DIAL_AGAIN_US.1);
                    self.queue.push(at_us, QueuedEvent::Dialed { pair: (a, b) });
                } else if wanted && self.peer_mut(a).linked.insert(b) {
                    self.peer_mut(b).linked.insert(a);
                    self.notify_link(a, b, true);
                    self.notify_link(b, a, true);
                }
            }
            QueuedEvent::GivenUp { pair: (a, b) } => {
                if self.is_cut(a, b) && self.peer_mut(a).linked.remove(&b) {
                    self.peer_mut(b).linked.remove(&a);
                    self.notify_link(a, b, false);
                    self.notify_link(b, a, false);
                    self.queue.push(self.now_us + DIAL_US, QueuedEvent::Dialed { pair: (a, b) });
                }
            }
        }
    }

    fn notify_link(&mut self, peer: u32, other: u32, up: bool) {
        let event = Event::Link { peer: self.peer(other).id, up };
        self.block(peer).feed(peer, event);
    }

    fn wants(&mut self, peer: u32, wanted: BTreeSet<u32>) {
        let before = std::mem::replace(&mut self.peer_mut(peer).wants, wanted.clone());
        for other in wanted.difference(&before) {
            if !self.peer(peer).linked.contains(other) {
                self.queue.push(self.now_us + DIAL_US, QueuedEvent::Dialed { pair: (peer, *other) });
            }
        }
        for other in before.difference(&wanted) {
            let gone = !self.peer(*other).wants.contains(&peer);
            if gone && self.peer_mut(peer).linked.remove(other) {
                self.peer_mut(*other).linked.remove(&peer);
                // The connection stays open after its link ends, until it is idle.
                self.connections.touch(peer, *other, self.now_us);
                for (one, two) in [(peer, *other), (*other, peer)] {
                    let id = self.peer(two).id;
                    self.block(one).tell(one, NOTICE_US, Event::Link { peer: id, up: false });
                }
            }
        }
    }
}

/// Applies `work` to each element, in parallel.
fn for_each_parallel<T: Send>(all: &mut [T], work: &(impl Fn(&mut T) + Sync)) {
    if all.len() < 2 {
        return all.iter_mut().for_each(work);
    }
    let (some, others) = all.split_at_mut(all.len() / 2);
    rayon_core::join(|| for_each_parallel(some, work), || for_each_parallel(others, work));
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use LargeCluster as Crowd;
