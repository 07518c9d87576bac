//! The deterministic core of a peer: one input in, a list of outputs out.
//!
//! [`Brain::step`] routes an input to a component and then runs one tick, in which each component does the work that
//! is due. The brain performs no I/O, reads no clock and has one seeded source of randomness.
//!
//! Each component's fields are private to its module. Other modules read them through accessors and change them through
//! named methods. A method that needs only its own component is defined on that component. A flow that spans several
//! components is an `impl Brain` method in the module of the component that leads it.
//!
//! | Module | Owns |
//! |---|---|
//! | `context` | identity, time, random numbers, pending effects and this peer's pending writes |
//! | `state` | the ledger, its index and the app documents |
//! | `repair` | the sequence numbers that were skipped after a damaged ledger was fetched from other peers |
//! | `dirty` | flags for derived state that is out of date |
//! | `gossip` | broadcast of records, anti-entropy and clock reports |
//! | `cluster` | membership, clock offsets, admission and removal |
//! | `identity` | the hardware identity, and the choice between a machine and its clones |
//! | `shares` | each namespace's allocation and share of the cluster |
//! | `agent` | this machine's bids, claims and tasks |
//! | `steward` | reconciliation and auctions for the apps that this peer stewards |
//! | `frameworks` | the calls of frameworks, and the journals of those that this peer leads |
//! | `resources` | volumes, secrets and subnets |
//! | `moves` | the moves of volumes from and to this machine |
//! | `requests` | client requests and the replication of their changes |
//! | `retention` | the event log and garbage collection of removed apps |
//!
//! `dispatch` routes peer messages, and `inspect` gives read-only access. `sim_support` and `later` serve the
//! simulator.

mod agent;
mod cluster;
mod context;
mod dirty;
mod dispatch;
mod frameworks;
mod gossip;
mod identity;
mod inspect;
mod later;
mod moves;
mod repair;
mod requests;
mod resources;
mod retention;
mod shares;
mod sim_support;
mod state;
#[cfg(test)]
mod step_tests;
mod steward;
#[cfg(test)]
mod test_support;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::agent::Agent;
use self::cluster::Cluster;
use self::context::Context;
use self::dirty::Dirty;
use self::frameworks::Frameworks;
use self::gossip::Gossip;
use self::identity::Identity;
use self::moves::Moves;
use self::repair::Repaired;
use self::requests::Requests;
use self::resources::ResourceState;
use self::retention::Retention;
use self::shares::Accounts;
use self::state::State;
use self::steward::Steward;
use crate::base::ids::{ClusterId, PeerId};
use crate::base::time::Now;
use crate::effect::{Effect, Output};
use crate::event::{ClientRequest, Event, Input};
use crate::ledger::record::Stored;
use crate::membership::{Membership, Tuning};
use crate::wire::{PROTOCOL, PROTOCOL_SAFETY, PeerMessage};
pub use cluster::tls::TlsRoots;
pub use repair::{LedgerRepair, RepairError};
pub use retention::FORGET_AFTER_MS;
pub(crate) use steward::{AutoscaleHold, PlacementAttempts, revision_of};

/// The identity and settings of a brain, including the seed for all its randomness.
#[derive(Clone, Debug)]
pub struct Config {
    pub me: PeerId,
    pub cluster: ClusterId,
    /// Set on the founder only: the nonce from which [`ClusterId::of_founder`] derives this cluster's id.
    pub founding: Option<[u8; 16]>,
    /// Set on a joining machine: the chain of admissions from the founder's to its own, received in the `hello`
    /// handshake.
    pub chain: Vec<Arc<Stored>>,
    pub seed: u64,
    /// How long a minority partition holds back replacements, in ms. `None` means indefinitely.
    pub minority_hold_ms: Option<u64>,
    /// How long the records of a removed app are kept, in ms. The default is [`FORGET_AFTER_MS`].
    pub forget_after_ms: u64,
}

/// The contents of the store when a peer starts.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    pub records: Vec<Arc<Stored>>,
    /// For each owner: its id, the sequence number through which its records are complete, and its floor.
    pub owners: Vec<(PeerId, u64, u64)>,
    pub local: Vec<(String, Vec<u8>)>,
}

/// The state machine of one peer. It holds the peer's view of the cluster and makes all its decisions.
#[derive(Debug)]
pub struct Brain {
    cx: Context,
    state: State,
    repaired: Repaired,
    dirty: Dirty,
    gossip: Gossip,
    cluster: Cluster,
    identity: Identity,
    accounts: Option<Accounts>,
    agent: Agent,
    steward: Steward,
    frameworks: Frameworks,
    resources: ResourceState,
    moves: Moves,
    requests: Requests,
    retention: Retention,
}

/// The last sequence number that this identity used, according to its disk.
fn last_own(me: &PeerId, restored: &Restored) -> u64 {
    let numbers =
        restored.owners.iter().filter(|(owner, ..)| owner == me).map(|(_, complete, floor)| *complete.max(floor));
    let records = restored.records.iter().filter(|one| one.record.owner == *me).map(|one| one.record.seq);
    numbers.chain(records).max().unwrap_or(0)
}

impl Brain {
    /// Creates a brain from the contents of its store, for a driver that calls [`Brain::step`]. Also returns the first
    /// outputs to perform. The brain advertises [`PROTOCOL`].
    pub fn open(config: Config, restored: Restored, now: Now) -> (Self, Vec<Output>) {
        Self::from_store(config, PROTOCOL, restored, now)
    }

    /// Like [`Brain::open`], for a driver that calls [`Brain::handle`]. Such a driver never sees the outputs of later
    /// protocol versions, so the brain advertises protocol 3.
    pub fn new(config: Config, restored: Restored, now: Now) -> (Self, Vec<Effect>) {
        let (brain, first) = Self::from_store(config, PROTOCOL_SAFETY, restored, now);
        (brain, Output::effects(first))
    }

    fn from_store(config: Config, protocol: u32, mut restored: Restored, now: Now) -> (Self, Vec<Output>) {
        let last = last_own(&config.me, &restored);
        let local = std::mem::take(&mut restored.local);
        Self::start(config, protocol, last, local, now, Membership::new, |brain| brain.restore(restored))
    }

    fn start(
        config: Config,
        protocol: u32,
        last: u64,
        local: Vec<(String, Vec<u8>)>,
        now: Now,
        members: impl FnOnce(PeerId, Tuning, Option<&[u8]>, Now) -> Membership,
        read: impl FnOnce(&mut Self),
    ) -> (Self, Vec<Output>) {
        let me = config.me;
        let local: BTreeMap<String, Vec<u8>> = local.into_iter().collect();
        let tuning = Tuning { minority_hold_ms: config.minority_hold_ms, ..Tuning::default() };
        let members = members(me, tuning, local.get(cluster::REMEMBERED).map(Vec::as_slice), now);
        let mut cx = Context::new(config, protocol, last, now);
        let gossip = Gossip::new(now, cx.draw());
        let mut brain = Self {
            cx,
            state: State::new(),
            repaired: Repaired::restore(&local),
            dirty: Dirty::new(),
            gossip,
            cluster: Cluster::new(members),
            identity: Identity::default(),
            accounts: None,
            agent: Agent::default(),
            steward: Steward::new(now),
            frameworks: Frameworks::new(now.ms, last > 0),
            resources: ResourceState::default(),
            moves: Moves::default(),
            requests: Requests::default(),
            retention: Retention::default(),
        };
        read(&mut brain);
        brain.state.restore_own(me, last);
        if last > 0 && brain.has_other_members() {
            brain.cx.suspend_writes(now.ms + gossip::DOUBT_MS);
        }
        brain.cluster.restore_invitations(&brain.cx, &local);
        brain.restore_claims(&local);
        brain.resources.restore_range(&brain.cx, &brain.state);
        brain.cluster.restore_awaited(&brain.cx, &brain.state);
        brain.state.found(&mut brain.cx);
        brain.tick();
        brain.deliver_loopback();
        let first = brain.cx.take_outputs();
        (brain, first)
    }

    /// Like [`Brain::step_queued`], but drops the outputs that are newer than [`Effect`].
    pub fn handle_queued(&mut self, now: Now, event: Event) -> Vec<Effect> {
        Output::effects(self.step_queued(now, event.into()))
    }

    /// Like [`Brain::step`], but drops the outputs that are newer than [`Effect`].
    pub fn handle(&mut self, now: Now, event: Event) -> Vec<Effect> {
        Output::effects(self.step(now, event.into()))
    }

    /// Like [`Brain::step`], but starts no flush and reconciles no app, so that the inputs queued behind this one can
    /// share that work. Work that is due shows in [`Brain::next_deadline`].
    pub fn step_queued(&mut self, now: Now, input: Input) -> Vec<Output> {
        self.cx.set_deferring(true);
        let outputs = self.step(now, input);
        self.cx.set_deferring(false);
        outputs
    }

    /// Handles one input. The caller must perform the returned outputs in order.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Output> {
        self.cx.advance(now);
        if self.cx.is_retired() {
            return Vec::new();
        }
        let event = match input {
            Input::Event(event) => event,
            Input::Peer { from, message: PeerMessage::Message(message), verified } => {
                Event::Received { from, message, verified }
            }
            Input::Request { id, request: ClientRequest::Request(request) } => Event::Request { id, request },
        };
        if let Event::Received { from, message, .. } = &event
            && !self.is_news(message)
        {
            self.gossip.received_duplicate(&mut self.cx, *from, message);
            return self.cx.take_outputs();
        }
        match event {
            Event::Woke => {}
            Event::Link { peer, up } => self.linked(peer, up),
            Event::Received { from, message, verified } => self.received(from, message, verified),
            Event::Committed { commit, signatures } => self.committed(commit, &signatures),
            Event::Stored { token } => self.gossip.stored(&mut self.cx, token),
            Event::VitalsSigned { counter, signature } => self.report_signed(counter, signature),
            Event::Task { claim, report } => self.reported(claim, report),
            Event::Silent { claim } => {
                self.agent.mark_silent(&claim);
                return self.cx.take_outputs();
            }
            Event::Prepared { job, result } => self.job_finished(job, result),
            Event::TasksFound => self.tasks_found(),
            Event::Lease { claim, word } => self.handle_lease(claim, word),
            Event::Rights { namespace, result } => self.handle_rights(&namespace, result),
            Event::Permits { name, result } => self.handle_permits(&name, result),
            Event::Transfer { id, report } => self.handle_transfer(id, report),
            Event::Measured { load_millis, images, disk_full } => self.measured(load_millis, images, disk_full),
            Event::CpuMeasured { tasks } => self.report_cpu(tasks),
            Event::Request { id, request } => self.requested(id, request),
        }
        self.tick();
        self.deliver_loopback();
        self.cx.take_outputs()
    }

    /// The monotonic time in ms at which [`Event::Woke`] is due, or `None` if nothing is scheduled.
    pub fn next_deadline(&self) -> Option<u64> {
        if self.cx.is_retired() {
            return None;
        }
        let deadlines = [
            self.cx.writer().deadline(),
            Some(self.cluster.members().next_deadline()),
            Some(self.gossip.deadline()),
            self.identity.deadline(),
            self.agent.deadline(),
            self.agent.isolation_deadline(),
            self.steward.deadline(),
            self.frameworks.deadline(),
            self.moves.deadline(),
            self.retention.deadline(),
            self.requests.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn tick(&mut self) {
        self.admissions_tick();
        self.members_tick();
        self.accounts_tick();
        self.identity_tick();
        self.gossip_tick();
        self.subnets_tick();
        self.moves_tick();
        self.volumes_tick();
        self.secrets_tick();
        self.agent_tick();
        self.gc_tick();
        self.frameworks_tick();
        self.steward_tick();
        self.requests.tick(&mut self.cx);
        if self.cx.is_flush_due() {
            self.write_bundles();
            self.write_journals();
        }
        self.cx.flush(self.cluster.members().live_count());
        self.cx.emit_all(self.dirty.take_notification());
    }
}

// Names of release 0.1.0.
#[doc(hidden)]
pub use crate::model::app::NAMESPACE;
#[doc(hidden)]
pub use crate::wire::Stamp;
