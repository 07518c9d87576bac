//! The deterministic core of a peer: one trigger in, a list of actions out.
//!
//! [`Brain::react`] routes a trigger to a component and then runs one tick, in which each component does the work that
//! is due. The brain performs no I/O, reads no clock and has one seeded source of randomness.
//!
//! A component's method takes its own state, the shared `Env`, and the components that it calls. A module may use only
//! the modules above it in this table, and `tests/layers` enforces that. Everything else reaches a component as a
//! typed change, which the brain delivers.
//!
//! | Module | Owns |
//! |---|---|
//! | `context` | identity, time, random numbers, pending actions and this peer's pending writes |
//! | `state` | the ledger, its index and the app documents |
//! | `dirty` | flags for derived state that is out of date |
//! | `env` | the three above, liveness, stewardship, shares, the event log and the queue of changes |
//! | `edits` | no state; writes changes to documents |
//! | `volumes` | no state; finds and records volumes and their moves |
//! | `rules` | no state; the placement rules of both stewards and bidders |
//! | `agent` | this machine's bids, claims and tasks |
//! | `resources` | requests for namespaces, volumes and secrets, and this machine's subnet |
//! | `retention` | evictions and garbage collection of removed apps |
//! | `confined` | the short single runs and claims that only a few peers hold |
//! | `gossip` | broadcast of records, anti-entropy and clock reports |
//! | `repair` | the sequence numbers that were skipped after a damaged ledger was fetched from other peers |
//! | `cluster` | heartbeats, admission, removal, tokens and this machine's record |
//! | `identity` | the hardware identity, and the choice between a machine and its clones |
//! | `journals` | the journals of the frameworks that this peer leads |
//! | `steward` | reconciliation and auctions for the apps that this peer stewards |
//! | `frameworks` | the calls of frameworks, and their leaders |
//! | `moves` | the moves of volumes from and to this machine |
//! | `copies` | this machine's copies of block volumes, their failover, and conversions |
//! | `requests` | changes to apps that clients request, and their replication |
//!
//! `dispatch` routes triggers and changes, and `inspect` gives read-only access. `sim_support` and `later` serve the
//! simulator.
//!
//! A change is an `Applied`, which `State::apply` returns for each record and every `observe` method receives, or a
//! `Signal`, which a component sends for something that no record describes. `dispatch/changes.rs` chooses its receiver.
//! `Env` follows a change at once, so a component reads its own writes. The other components see the change when the
//! current call returns. A received record is delivered before the next one is applied.
//!
//! # Invariants
//!
//! - The brain uses no clock, socket, file, thread or environment variable, and no randomness but its seed.
//!   `protocol/clippy.toml` bans those APIs, and hash maps because their order varies.
//! - `react` never panics or fails. Invalid input is counted and reported.

mod agent;
pub(crate) mod cluster;
mod confined;
mod context;
pub(crate) mod copies;
mod dirty;
mod dispatch;
pub(crate) mod edits;
mod env;
pub(crate) mod frameworks;
mod gossip;
mod identity;
mod inspect;
mod journals;
mod later;
pub(crate) mod moves;
mod repair;
pub(crate) mod requests;
pub(crate) mod resources;
mod retention;
pub(crate) mod rules;
mod sim_support;
mod state;
#[cfg(test)]
mod step_tests;
pub(crate) mod steward;
#[cfg(test)]
mod test_support;
mod timers;
pub(crate) mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::agent::Agent;
use self::cluster::Cluster;
use self::confined::Confined;
use self::context::Context;
use self::copies::Copies;
pub(crate) use self::env::Duty;
use self::env::Env;
use self::frameworks::Frameworks;
use self::gossip::Gossip;
use self::identity::Identity;
use self::journals::Journals;
use self::moves::Moves;
use self::repair::Repaired;
use self::requests::Requests;
use self::resources::ResourceState;
use self::retention::Retention;
use self::steward::Steward;
use crate::action::Action;
use crate::base::ids::{ClusterId, PeerId};
use crate::base::time::Now;
use crate::ledger::record::Stored;
use crate::membership::{Membership, Tuning};
use crate::trigger::Trigger;
use crate::wire::{PROTOCOL, PeerMessage};
pub use cluster::tls::TlsRoots;
pub use repair::{LedgerRepair, RepairError};
pub use retention::FORGET_AFTER_MS;
pub(crate) use rules::{pipeline_of, revision_of};
pub(crate) use steward::{AutoscaleHold, PlacementAttempts};

/// The round trips that a restarted peer allows another peer for confirming its last sequence number.
const DOUBT_ROUND_TRIPS: u64 = 20;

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
    pub(crate) env: Env,
    pub(crate) agent: Agent,
    resources: ResourceState,
    retention: Retention,
    confined: Confined,
    gossip: Gossip,
    repaired: Repaired,
    pub(crate) cluster: Cluster,
    identity: Identity,
    journals: Journals,
    pub(crate) steward: Steward,
    frameworks: Frameworks,
    pub(crate) moves: Moves,
    copies: Copies,
    requests: Requests,
}

/// The last sequence number that this identity used, according to its disk.
fn last_own_seq(me: &PeerId, restored: &Restored) -> u64 {
    let own_entries = restored.owners.iter().filter(|(owner, ..)| owner == me);
    let from_owners = own_entries.map(|(_, complete, floor)| *complete.max(floor));

    let own_records = restored.records.iter().filter(|stored| stored.record.owner == *me);
    let from_records = own_records.map(|stored| stored.record.seq);

    from_owners.chain(from_records).max().unwrap_or(0)
}

impl Brain {
    /// Creates a brain from the contents of its store, and returns the first actions to perform. The brain advertises
    /// [`PROTOCOL`].
    pub fn boot(config: Config, restored: Restored, now: Now) -> (Self, Vec<Action>) {
        Self::from_store(config, PROTOCOL, restored, now)
    }

    /// Like [`Brain::boot`], for a brain that advertises `protocol`.
    pub(crate) fn from_store(config: Config, protocol: u32, mut restored: Restored, now: Now) -> (Self, Vec<Action>) {
        let last_seq = last_own_seq(&config.me, &restored);
        let local = std::mem::take(&mut restored.local);
        Self::start(config, protocol, last_seq, local, now, Membership::new, |brain| brain.restore(restored))
    }

    /// Creates the components, restores their state, and runs the first tick.
    ///
    /// `new_membership` and `load_ledger` are parameters because a simulated brain can share both with another brain.
    fn start(
        config: Config,
        protocol: u32,
        last_seq: u64,
        local: Vec<(String, Vec<u8>)>,
        now: Now,
        new_membership: impl FnOnce(PeerId, Tuning, Option<&[u8]>, Now) -> Membership,
        load_ledger: impl FnOnce(&mut Self),
    ) -> (Self, Vec<Action>) {
        let me = config.me;
        let has_written_before = last_seq > 0;
        let local: BTreeMap<String, Vec<u8>> = local.into_iter().collect();

        let tuning = Tuning { minority_hold_ms: config.minority_hold_ms, ..Tuning::default() };
        let remembered = local.get(cluster::REMEMBERED).map(Vec::as_slice);
        let members = new_membership(me, tuning, remembered, now);

        let mut cx = Context::new(config, protocol, last_seq, now);
        let gossip = Gossip::new(now, cx.draw());
        let mut brain = Self {
            env: Env::new(cx, members),
            repaired: Repaired::restore(&local),
            gossip,
            cluster: Cluster::default(),
            identity: Identity::default(),
            journals: Journals::default(),
            agent: Agent::default(),
            steward: Steward::new(now),
            frameworks: Frameworks::new(now.ms, has_written_before),
            resources: ResourceState::default(),
            moves: Moves::default(),
            copies: Copies::default(),
            requests: Requests::default(),
            retention: Retention::default(),
            confined: Confined::default(),
        };

        load_ledger(&mut brain);
        brain.env.state.restore_own(me, last_seq);

        // The disk may be an old copy, whose next sequence numbers this identity has already used. Write nothing until
        // another peer confirms the last number, or the wait ends.
        if has_written_before && brain.env.has_other_members() {
            let doubt_ms = brain.env.wait_for_all_ms(gossip::DOUBT_MS, DOUBT_ROUND_TRIPS);
            brain.env.cx.suspend_writes(now.ms + doubt_ms);
        }

        brain.cluster.restore_invitations(&brain.env.cx, &local);
        brain.confined.restore(&mut brain.env, &local);
        brain.agent.restore_claims(&mut brain.env, &local);
        brain.resources.restore(&brain.env.cx, &brain.env.state);
        brain.cluster.restore_shutdown(&mut brain.env);
        brain.env.state.found(&mut brain.env.cx);

        brain.tick();
        brain.deliver_loopback();
        let first = brain.env.cx.take_actions();
        (brain, first)
    }

    /// Handles one trigger. The caller must perform the returned actions in order.
    pub fn react(&mut self, now: Now, trigger: Trigger) -> Vec<Action> {
        self.env.cx.advance(now);
        if self.env.cx.is_retired() {
            return Vec::new();
        }

        // A duplicate only shows gossip which link is redundant. The driver has not verified it, so nothing else reads it.
        if let Trigger::Received { from, message: PeerMessage::Message(message), .. } = &trigger
            && !self.is_news(message)
        {
            self.gossip.received_duplicate(&mut self.env.cx, *from, message);
            return self.env.cx.take_actions();
        }

        // The report of the task's exit follows `Silent`, and runs the tick for both.
        let needs_tick = !matches!(trigger, Trigger::Silent { .. });
        self.route(trigger);
        if needs_tick {
            self.tick();
            self.deliver_loopback();
        }

        self.env.cx.take_actions()
    }

    /// Like [`Brain::react`], but starts no flush and reconciles no app, so that the triggers queued behind this one can
    /// share that work. Work that is due shows in [`Brain::next_deadline`].
    pub fn react_queued(&mut self, now: Now, trigger: Trigger) -> Vec<Action> {
        self.env.cx.set_deferring(true);
        let actions = self.react(now, trigger);
        self.env.cx.set_deferring(false);
        actions
    }

    /// The monotonic time in ms at which [`Trigger::Woke`] is due, or `None` if nothing is scheduled.
    pub fn next_deadline(&self) -> Option<u64> {
        if self.env.cx.is_retired() {
            return None;
        }

        let deadlines = [
            self.env.cx.writer().deadline(),
            self.env.cx.writer().doubt_deadline(),
            Some(self.env.peers.members().next_deadline()),
            Some(self.gossip.deadline()),
            self.cluster.places.deadline(),
            self.identity.deadline(),
            self.agent.deadline(),
            self.agent.isolation_deadline(),
            Some(self.env.assignment.deadline()),
            self.env.kept_rooms.review_ms,
            self.env.tolerance_ends.deadline(),
            self.journals.deadline(),
            self.steward.deadline(),
            self.frameworks.deadline(),
            self.moves.deadline(),
            self.copies.deadline(),
            self.retention.deadline(),
            self.confined.deadline(&self.env),
            self.requests.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Lets each component do the work that is due. Each sees the changes of those before it.
    fn tick(&mut self) {
        // The changes that the trigger itself has caused.
        self.env.standing = self.identity.standing();
        self.deliver_changes();

        // The cluster: who is a member, who is alive, and where this machine is.
        self.cluster.admissions_tick(&mut self.env);
        self.deliver_changes();
        self.cluster.members_tick(&mut self.env, &mut self.agent);
        self.deliver_changes();
        self.cluster.place_tick(&mut self.env, &mut self.agent);
        self.deliver_changes();
        self.env.accounts_tick();
        if self.env.state.is_ageing_due(self.env.cx.now().ms) {
            let now = self.env.majority_now();
            self.env.state.age_queue(now.ms, self.env.cx.me(), now.wall);
        }

        // This daemon's identity. Its tasks are not resumed while it is unsure of that.
        self.identity.tick(
            &mut self.env,
            &mut self.agent,
            &mut self.retention,
            &mut self.gossip,
            &self.repaired,
            &self.cluster,
        );
        self.env.standing = self.identity.standing();
        self.deliver_changes();
        if self.identity.releases_tasks(&self.env.cx) {
            self.tasks_found();
            self.deliver_changes();
        }

        // The exchange of records, and this machine's subnet.
        self.gossip.tick(&mut self.env, &self.agent);
        self.resources.subnets_tick(&mut self.env, &mut self.agent);
        self.deliver_changes();

        // Volumes and secrets.
        self.moves.tick(&mut self.env, &mut self.agent, &self.steward);
        self.deliver_changes();
        self.copies.tick(&mut self.env, &mut self.agent);
        self.deliver_changes();
        self.resources.record_unknown_volumes(&mut self.env);
        resources::volumes_tick(&mut self.env, &mut self.agent);
        resources::secrets_tick(&mut self.env);
        self.deliver_changes();

        // This machine's tasks, and the collection of old records.
        self.agent.tick(&mut self.env);
        self.retention.tick(&mut self.env);
        self.deliver_changes();

        // Scheduling, and the requests that wait for copies of their changes.
        self.frameworks.tick(&mut self.env, &self.gossip, &mut self.journals, &mut self.steward);
        self.deliver_changes();
        self.steward.tick(&mut self.env, &mut self.retention, &mut self.journals);
        self.deliver_changes();
        self.confined.tick(&mut self.env, &mut self.agent, &mut self.retention);
        self.deliver_changes();
        self.requests.tick(&mut self.env.cx);

        // These components encode their records only when a flush is due.
        if self.env.cx.is_flush_due() {
            self.agent.write_bundles(&mut self.env);
            self.journals.write_journals(&mut self.env);
            self.confined.write_runs(&mut self.env);
        }
        self.env.cx.flush(self.env.peers.members().live_count());

        self.env.first_contact_tick();
        self.env.tolerance_tick();

        // Watchers get one notification for everything that the tick has changed.
        self.env.cx.emit_all(self.env.dirty.take_notification());
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use crate::model::app::NAMESPACE;
#[doc(hidden)]
pub use crate::wire::Stamp;
