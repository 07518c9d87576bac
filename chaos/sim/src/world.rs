//! The world: the machines, the network and the queue of events in simulated time.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use rialto_foresee::engine::copies::BlockVolumes;
use rialto_foresee::engine::leases::LockGroup;
use rialto_foresee::engine::{EngineEvent, Links, Runtime};
use rialto_protocol::base::ids::{ClusterId, MoveId, PeerId, VolumeId};
use rialto_protocol::base::injected_bug::{CopyBug, InjectedBug as BrainBug};
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::ledger::record::Stored;
use rialto_protocol::model::volume_move::Transfer;
use rialto_protocol::wire::{Message, PeerMessage};
use rialto_protocol::{Brain, Event, FORGET_AFTER_MS, Input, Trigger};

use crate::clones::Clones;
use crate::corruption::Corruption;
use crate::injected_bug::InjectedBug;
use crate::invariants::{Invariants, settles};
use crate::machine::{EPOCH_MS, Machine, Requester};
use crate::network::Network;
use crate::queue::Queue;
use crate::rng::SimRng;
use crate::signing::Signer;
use crate::slow_peers::SlowPeer;
use crate::trace::Trace;
use crate::volume_data::VolumeData;

/// A scheduled event of the simulation.
#[derive(Debug)]
pub(super) enum SimEvent {
    /// An event that the forecast has too.
    Engine(EngineEvent),
    /// The singletons whose keys were deleted must have ended.
    CheckLostKeys,
    /// A step of a volume move ends. `versions` are the contents that a pass has read.
    Transfer { machine: usize, process: u64, id: MoveId, transfer: Transfer, versions: Vec<Option<u64>> },
    /// The usage of tasks takes a step.
    Usage,
    /// A message arrives.
    Deliver { from: usize, to: usize, process: u64, message: Message },
    /// A message that is newer than [`Message`] arrives.
    DeliverNewer { from: usize, to: usize, process: u64, message: PeerMessage },
    /// A proof ends, or a machine is dialled.
    Place { machine: usize, process: u64, fact: Box<rialto_protocol::model::place::PlaceFact> },
    /// A slow peer has finished a step.
    Serve { machine: usize, process: u64 },
    /// A paused daemon resumes.
    Resume { machine: usize, process: u64 },
    /// A daemon exits because its identity is retired.
    Retired { machine: usize, process: u64 },
    /// A daemon polls the repair of its ledger.
    Repair { machine: usize, process: u64 },
    /// The invariant for a machine and its clone is checked.
    Twins { original: usize },
    /// A hostile machine attacks.
    Attack { machine: usize },
    /// A connection across a partition times out.
    Broken { pair: (usize, usize), epoch: u64 },
}

impl From<EngineEvent> for SimEvent {
    fn from(event: EngineEvent) -> Self {
        Self::Engine(event)
    }
}

/// A brain's response to an external client.
#[derive(Debug)]
pub struct Response {
    pub ticket: u64,
    pub machine: usize,
    pub reply: Result<Reply, RequestError>,
    /// The machines whose disks held the change at the time of the response.
    pub holders: Vec<usize>,
}

/// Counters for the summary of a run.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    pub happenings: u64,
    pub messages: u64,
    pub commits: u64,
    pub containers: u64,
    pub refused: BTreeMap<&'static str, u64>,
}

/// The whole state of a simulation.
#[derive(Debug)]
pub struct World {
    pub now_us: u64,
    queue: Queue<SimEvent>,
    pub machines: Vec<Machine>,
    pub(super) at: BTreeMap<PeerId, usize>,
    pub(super) clones: Clones,
    pub network: Network,
    pub(super) signer: Signer,
    pub(super) rng: SimRng,
    pub trace: Trace,
    pub cluster: ClusterId,
    pub minority_hold_ms: Option<u64>,
    /// How long the records of a removed app are kept, in ms.
    pub forget_after_ms: u64,
    /// The machines that run an older version until their daemon restarts.
    pub earlier: BTreeSet<usize>,
    /// The machines whose ledger is corrupted.
    pub(super) corrupted: BTreeMap<usize, Corruption>,
    /// The machines whose brains take time.
    pub(super) slow_peers: BTreeMap<usize, SlowPeer>,
    pub promises: Invariants,
    /// The model of the lock group.
    pub locks: LockGroup,
    pub(super) volume_data: VolumeData,
    pub(super) blocks: BlockVolumes,
    /// The superseded copies that machines have kept, each with the number of its snapshot.
    pub(super) set_aside: Vec<(usize, VolumeId, u32)>,
    pub(super) copy_bug: Option<CopyBug>,
    pub(super) usage: crate::usage::UsageModel,
    pub answers: VecDeque<Response>,
    /// The durable records of each change, by change ID. Several peers may have received and written the same change.
    pub(super) changes: HashMap<String, Vec<Arc<Stored>>>,
    /// The peers that each identity has asked for admission.
    pub(super) introducers: BTreeMap<PeerId, BTreeSet<PeerId>>,
    /// The news for the history of each machine that keeps one.
    pub news: BTreeMap<usize, rialto_protocol::model::facts::News>,
    pub counts: Counts,
    pub plant: Option<InjectedBug>,
}

impl World {
    /// Creates a world of `n` machines that have never run. Machine 0 will create the cluster.
    pub fn new(seed: u64, n: usize) -> Self {
        let mut rng = SimRng::new(seed, "world");
        let mut machines: Vec<Machine> = (0..n).map(|at| Machine::new(seed, at, &mut rng)).collect();
        let nonce = rng.bytes();
        machines[0].founding = Some(nonce);
        machines[0].joined = true;
        let cluster = ClusterId::of_founder(&machines[0].id, &nonce);
        Self::with(rng, seed, machines, cluster)
    }

    /// Creates a world of these machines, which are members of `cluster` or will join it.
    pub fn of(seed: u64, machines: Vec<Machine>, cluster: ClusterId) -> Self {
        Self::with(SimRng::new(seed, "world"), seed, machines, cluster)
    }

    fn with(mut rng: SimRng, seed: u64, machines: Vec<Machine>, cluster: ClusterId) -> Self {
        let at = machines.iter().enumerate().map(|(at, machine)| (machine.id, at)).collect();
        Self {
            now_us: 1_000_000,
            queue: Queue::default(),
            corrupted: BTreeMap::new(),
            slow_peers: BTreeMap::new(),
            promises: Invariants::new(machines.len()),
            locks: LockGroup::default(),
            volume_data: VolumeData::default(),
            blocks: BlockVolumes::default(),
            set_aside: Vec::new(),
            copy_bug: None,
            usage: Default::default(),
            machines,
            at,
            clones: Clones::default(),
            network: Network::new(seed),
            signer: Signer::new(rng.bytes()),
            rng,
            trace: Trace::default(),
            cluster,
            minority_hold_ms: Some(60_000),
            forget_after_ms: FORGET_AFTER_MS,
            earlier: BTreeSet::new(),
            answers: VecDeque::new(),
            changes: HashMap::new(),
            news: BTreeMap::new(),
            introducers: BTreeMap::new(),
            counts: Counts::default(),
            plant: None,
        }
    }

    /// The machine that has this identity now.
    pub(super) fn current(&self, peer: &PeerId) -> Option<usize> {
        self.machine_of(peer).filter(|at| self.machines[*at].id == *peer)
    }

    /// The machine that has or had this identity.
    pub fn machine_of(&self, peer: &PeerId) -> Option<usize> {
        self.at.get(peer).copied()
    }

    /// The simulated time, in ms.
    pub fn now_ms(&self) -> u64 {
        self.now_us / 1000
    }

    /// The true wall clock time, in Unix ms.
    pub fn wall_ms(&self) -> u64 {
        self.wall_at(self.now_ms())
    }

    /// Converts a simulated time in ms to the true wall clock time.
    pub fn wall_at(&self, ms: u64) -> u64 {
        EPOCH_MS.saturating_add_unsigned(ms).unsigned_abs()
    }

    /// Processes events up to and including `until_ms`. Stops early if an invariant is violated.
    pub fn run_until(&mut self, until_ms: u64) {
        let until_us = until_ms * 1000;
        while self.promises.is_kept()
            && let Some((at_us, what)) = self.queue.pop(until_us)
        {
            self.now_us = at_us;
            self.counts.happenings += 1;
            self.trace.mix(at_us);
            self.dispatch(what);
        }
        self.now_us = self.now_us.max(until_us);
    }

    pub(super) fn schedule(&mut self, at_us: u64, what: impl Into<SimEvent>) {
        self.queue.push(at_us.max(self.now_us), what.into());
    }

    fn dispatch(&mut self, what: SimEvent) {
        match what {
            SimEvent::Engine(event) => self.handle(event),
            SimEvent::CheckLostKeys => self.check_lost_keys(),
            SimEvent::Transfer { machine, process, id, transfer, versions } => {
                self.end_transfer((machine, process), id, transfer, &versions);
            }
            SimEvent::Usage => self.step_usage(),
            SimEvent::Deliver { from, to, process, message } => self.deliver(from, to, process, message),
            SimEvent::DeliverNewer { from, to, process, message } => self.deliver_newer(from, to, process, message),
            SimEvent::Place { machine, process, fact } => self.deliver_place(machine, process, fact),
            SimEvent::Serve { machine, process } => self.serve(machine, process),
            SimEvent::Resume { machine, process } => self.resume(machine, process),
            SimEvent::Retired { machine, process } => self.retire(machine, process),
            SimEvent::Repair { machine, process } => self.poll_repair(machine, process),
            SimEvent::Twins { original } => self.check_twins(original),
            SimEvent::Attack { machine } => self.attack_step(machine),
            SimEvent::Broken { pair, epoch } => self.broken(pair, epoch),
        }
    }

    /// Passes an event to a brain, or queues it while the daemon is paused.
    pub(super) fn feed(&mut self, machine: usize, mut event: Event) {
        let target = &mut self.machines[machine];
        if target.paused {
            target.waiting.push_back(event);
            return;
        }
        let Some(brain) = target.brain.as_mut() else { return };
        // Like the real driver, skip the signature check for a message that the brain already knows.
        if let Event::Received { message, verified, .. } = &mut event {
            *verified = brain.holds_all_of(message) || brain.is_news(message) && self.signer.verify(message);
        }
        self.trace.mix(machine as u64);
        if self.trace.print {
            crate::trace_format::event(&self.trace, self.now_us, &target.name, &event);
        }
        self.react(machine, event.into());
    }

    /// Sends a request to a brain. The response appears in [`World::answers`] with the same ticket.
    pub fn ask(&mut self, machine: usize, ticket: u64, request: Request) {
        let inner = if let Request::Scoped { request, .. } = &request { &**request } else { &request };
        let change = match inner {
            Request::Deploy { change, .. } | Request::Scale { change, .. } | Request::Remove { change, .. } => {
                Some(*change)
            }
            _ => None,
        };
        self.request(machine, Requester::Outside { ticket, change }, request);
    }

    /// Like [`World::ask`], for any request. A daemon that is down or paused does not get it.
    pub fn submit(&mut self, machine: usize, ticket: u64, request: ClientRequest) {
        let target = &mut self.machines[machine];
        if !target.is_up() || target.paused {
            return;
        }
        target.next_request += 1;
        target.asked.insert(target.next_request, Requester::Outside { ticket, change: None });
        let id = target.next_request;
        self.trace.mix(machine as u64);
        self.react(machine, Trigger::Request { id, request });
    }

    /// Sends a request to a brain and runs until it responds. Returns `None` if it does not within ten seconds.
    pub fn call(&mut self, machine: usize, request: Request) -> Option<Result<Reply, RequestError>> {
        const TICKET: u64 = u64::MAX - 1;
        self.ask(machine, TICKET, request);
        for _ in 0..self.stretched(2_000) {
            if let Some(at) = self.answers.iter().position(|answer| answer.ticket == TICKET) {
                return self.answers.remove(at).map(|answer| answer.reply);
            }
            self.run_until(self.now_ms() + 5);
        }
        None
    }

    /// Forms a cluster: machine 0 creates it, the others join, and all come to see each other.
    ///
    /// # Panics
    ///
    /// Panics if that takes more than a simulated minute or an invariant is violated.
    pub fn gather(&mut self) {
        self.gather_first(self.machines.len());
    }

    /// Like [`World::gather`], with only the first `all` machines.
    pub(super) fn gather_first(&mut self, all: usize) {
        self.start(0);
        (1..all).for_each(|at| self.join(at, 1_500 + 100 * at as u64));
        let until_ms = self.now_ms() + 60_000;
        while !(0..all).all(|at| settles::look(self, at).is_some_and(|view| view.members_seen() as usize == all)) {
            assert!(
                self.promises.is_kept() && self.now_ms() < until_ms,
                "the cluster did not form: {:?}",
                self.promises.violations()
            );
            self.run_until(self.now_ms() + 20);
        }
    }

    /// Starts the daemon of a machine that has joined.
    pub fn start(&mut self, machine: usize) {
        self.start_like(machine, None);
    }

    /// Like [`World::start`], but shares the ledger of `other`, whose daemon must have just started. This machine's
    /// disk then need not hold the ledger.
    pub fn start_like(&mut self, machine: usize, other: Option<usize>) {
        let target = &mut self.machines[machine];
        if target.is_up() || target.dead || !target.joined || target.hostile.is_some() {
            return;
        }
        if target.full && self.rng.chance(0.5) {
            // Opening the store needs a write.
            return self.schedule(self.now_us + 1_000_000, EngineEvent::Start { machine });
        }
        if self.start_repair(machine) {
            return;
        }
        let target = &mut self.machines[machine];
        target.process += 1;
        target.armed = None;
        target.commit = None;
        target.lock_traffic = true;
        target.asked.clear();
        let now = target.now(self.now_us);
        let config = target.config(self.cluster, self.minority_hold_ms, self.forget_after_ms);
        let restored = target.disk.restore();
        let (mut brain, actions) = match other.and_then(|other| self.machines[other].brain.as_ref()) {
            Some(other) => other.boot_beside(config, restored.local, now),
            None => Brain::boot(config, restored, now),
        };
        let target = &mut self.machines[machine];
        if let Some(InjectedBug::Brain(plant)) = self.plant {
            brain.plant(plant);
        }
        let is_earlier = self.earlier.remove(&machine);
        if is_earlier {
            self.trace.line(self.now_us, || format!("m{machine} runs an older version until it restarts"));
            brain.plant(BrainBug::EarlierVersion);
        } else if target.later {
            brain.plant(BrainBug::LaterVersion);
        }
        target.brain = Some(brain);
        let process = target.process;
        self.trace.line(self.now_us, || format!("m{machine} starts daemon run {process}"));
        self.perform(machine, actions);
        let mut description = self.machines[machine].description();
        if self.plant == Some(InjectedBug::BoastRoom) {
            description.capacity.add(&self.machines[machine].capacity.clone());
        }
        self.identify(machine, &description);
        self.configure_place(machine, is_earlier);
        if let Some(setting) = self.machines[machine].overflow {
            self.request(machine, Requester::Driver, Request::SetOverflow(setting));
        }
        self.request(machine, Requester::Driver, Request::Describe(description));
        if let Some(bug) = self.copy_bug {
            self.tell(machine, Input::Inject(bug));
        }
        self.finish_start(machine, process);
    }

    /// Deduplicates the identical state of all brains, which saves memory in large worlds.
    pub fn share(&mut self) {
        Runtime::share(self);
    }

    /// Kills a daemon, or with `power` its whole machine.
    pub fn crash(&mut self, machine: usize, power: bool) {
        let pending = self.machines[machine].disk.pending() as u64;
        let kept = self.rng.below(pending + 1) as usize;
        self.crash_keeping(machine, power, kept);
    }

    /// Like [`World::crash`], but exactly the first `kept` pending transactions reach the disk.
    pub(super) fn crash_keeping(&mut self, machine: usize, power: bool, kept: usize) {
        let target = &mut self.machines[machine];
        let was_up = target.is_up();
        target.kill_daemon();
        let arrived = target.disk.crash(kept);
        self.trace.line(self.now_us, || format!("m{machine} {}", if power { "loses power" } else { "is killed" }));
        self.arrived(machine, &arrived);
        if power {
            let target = &mut self.machines[machine];
            target.boot += 1;
            target.booted_us = self.now_us;
            for claim in target.executor.power_off() {
                self.promises.history.vanished(claim, self.now_us / 1000);
                self.promises.strict.gone(&claim);
            }
        }
        if was_up {
            self.hang_up(machine, power);
        }
    }

    /// Pauses a daemon for `ms`, as SIGSTOP does.
    pub fn pause(&mut self, machine: usize, ms: u64) {
        let target = &mut self.machines[machine];
        if !target.answers() {
            return;
        }
        target.paused = true;
        let process = target.process;
        self.trace.line(self.now_us, || format!("m{machine} pauses for {ms} ms"));
        self.schedule(self.now_us + ms * 1000, SimEvent::Resume { machine, process });
    }

    /// Resumes all paused daemons.
    pub fn resume_all(&mut self) {
        for machine in 0..self.machines.len() {
            self.resume(machine, self.machines[machine].process);
        }
    }

    fn resume(&mut self, machine: usize, process: u64) {
        let target = &mut self.machines[machine];
        if target.process != process || !target.paused {
            return;
        }
        target.paused = false;
        self.trace.line(self.now_us, || format!("m{machine} resumes"));
        // A real daemon may also handle either its timer or its socket first.
        if self.rng.chance(0.5) {
            self.feed(machine, Event::Woke);
        }
        let waiting = std::mem::take(&mut self.machines[machine].waiting);
        // Task reports arrive later, because the daemon must first inspect its containers. None passes `TasksFound`.
        let is_starting = waiting.iter().any(|one| matches!(one, Event::TasksFound));
        let (tasks, said): (Vec<_>, Vec<_>) =
            waiting.into_iter().partition(|one| !is_starting && matches!(one, Event::Task { .. }));
        let mut at_us = self.now_us;
        for event in tasks {
            at_us += self.rng.between(0, 10_000);
            self.schedule(at_us, EngineEvent::Feed { machine, process, event });
        }
        for event in said {
            self.feed(machine, event);
        }
        self.machines[machine].armed = None;
        self.arm(machine);
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use Response as Answer;
