//! The deterministic core of a peer: one input in, a list of outputs out.
//!
//! [`Brain::step`] routes an input to a component and then runs one tick, in which each component does the work that
//! is due. The brain performs no I/O, reads no clock and has one seeded source of randomness.
//!
//! A component's method takes its own state, the shared `Env`, and the components that it calls. A module may use only
//! the modules above it in this table, and `tests/layers` enforces that. Everything else reaches a component as a
//! typed change, which the brain delivers.
//!
//! | Module | Owns |
//! |---|---|
//! | `context` | identity, time, random numbers, pending effects and this peer's pending writes |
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
//! `dispatch` routes inputs and changes, and `inspect` gives read-only access. `sim_support` and `later` serve the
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
//! - `step` never panics or fails. Invalid input is counted and reported.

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
use crate::base::ids::{ClusterId, PeerId};
use crate::base::time::Now;
use crate::effect::{Effect, Output};
use crate::event::{ClientRequest, Event, Input};
use crate::ledger::record::Stored;
use crate::membership::{Membership, Tuning};
use crate::model::traffic::Traffic;
use crate::wire::{PROTOCOL, PROTOCOL_SAFETY, PeerMessage};
pub use cluster::tls::TlsRoots;
pub use repair::{LedgerRepair, RepairError};
pub use retention::FORGET_AFTER_MS;
pub(crate) use rules::revision_of;
pub(crate) use steward::{AutoscaleHold, PlacementAttempts};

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
            env: Env::new(cx, members),
            repaired: Repaired::restore(&local),

            gossip,
            cluster: Cluster::default(),
            identity: Identity::default(),
            journals: Journals::default(),
            agent: Agent::default(),
            steward: Steward::new(now),
            frameworks: Frameworks::new(now.ms, last > 0),
            resources: ResourceState::default(),
            moves: Moves::default(),
            copies: Copies::default(),
            requests: Requests::default(),
            retention: Retention::default(),
            confined: Confined::default(),
        };
        read(&mut brain);
        brain.env.state.restore_own(me, last);
        if last > 0 && brain.env.has_other_members() {
            let doubt_ms = brain.env.wait_for_all_ms(gossip::DOUBT_MS, 20);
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
        let first = brain.env.cx.take_outputs();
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
        self.env.cx.set_deferring(true);
        let outputs = self.step(now, input);
        self.env.cx.set_deferring(false);
        outputs
    }

    /// Handles one input. The caller must perform the returned outputs in order.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Output> {
        self.env.cx.advance(now);
        if self.env.cx.is_retired() {
            return Vec::new();
        }
        let event = match input {
            Input::Event(event) => event,
            Input::DiskMeasured { namespace, measured } => {
                self.agent.disk_measured(&mut self.env, &namespace, &measured);
                Event::Woke
            }
            Input::Copy { volume, report } => {
                self.copies.reported(volume, *report);
                Event::Woke
            }
            Input::RequestsEnded(claim) => {
                self.agent.requests_ended(&self.env, claim);
                Event::Woke
            }
            Input::CopySupport(support) => {
                copies::set_support(&mut self.env, support);
                Event::Woke
            }
            Input::SoleVoter(voter) => {
                self.env.sole_voter = voter;
                Event::Woke
            }
            Input::IgnoreHostOwners => {
                self.env.state.ignore_host_owners();
                Event::Woke
            }
            Input::Inject(bug) => {
                self.env.cx.inject_copy_bug(bug);
                Event::Woke
            }
            Input::Request { id, request: ClientRequest::PromoteCopy { scope, name, accept_data_loss } } => {
                copies::promote(&mut self.env, id, &scope, &name, accept_data_loss);
                Event::Woke
            }
            Input::Request { id, request: ClientRequest::Retire { peer } } => {
                cluster::retire(&mut self.env, &mut self.retention, id, peer);
                Event::Woke
            }
            Input::Request { id, request: ClientRequest::ScrubVolume { scope, name } } => {
                copies::scrub(&mut self.env, id, &scope, &name);
                Event::Woke
            }
            Input::Request { id, request: ClientRequest::Floating { address, change } } => {
                resources::change_floating(&mut self.env, id, address, change);
                Event::Woke
            }
            Input::Request { id, request: ClientRequest::Pool { name, change } } => {
                resources::change_pool(&mut self.env, id, &name, change);
                Event::Woke
            }
            Input::Request { id, request: ClientRequest::Setting(change) } => {
                resources::change_setting(&mut self.env, id, &change);
                Event::Woke
            }
            Input::Snapshots { volume, record } => {
                volumes::publish_snapshots(&mut self.env, volume, &record);
                Event::Woke
            }
            Input::Place(fact) => {
                self.cluster.places.learn(&self.env, *fact);
                Event::Woke
            }
            Input::Sample(sample) => {
                self.agent.sampled(&mut self.env, &sample);
                Event::Woke
            }
            Input::InjectSpareBug(bug) => {
                self.agent.inject_spare_bug(bug);
                Event::Woke
            }
            Input::KilledForShortage(claim) => {
                self.agent.killed_for_shortage(&mut self.env, claim);
                Event::Woke
            }
            Input::DiskFree(bytes) => {
                self.agent.free_space_measured(&mut self.env, bytes);
                Event::Woke
            }
            #[deny(clippy::wildcard_enum_match_arm)]
            Input::Peer { from, message, verified } => match message {
                PeerMessage::Message(message) => Event::Received { from, message, verified },
                PeerMessage::Traffic(message) => {
                    dispatch::traffic_received(&mut self.env, &self.agent, &mut self.steward, from, message);
                    Event::Woke
                }
                PeerMessage::Run(message) => {
                    self.confined.receive(&mut self.env, &mut self.agent, from, message);
                    Event::Woke
                }
                PeerMessage::Failover(message) => {
                    dispatch::failover_received(&mut self.env, &mut self.agent, from, message);
                    Event::Woke
                }
                _ => unreachable!(),
            },
            Input::Request { id, request: ClientRequest::FetchRuns { namespace, name } } => {
                self.confined.fetch(&mut self.env, id, (namespace, name));
                Event::Woke
            }
            Input::ConfineRuns(bug) => {
                (self.env.confinement.is_forced, self.env.confinement.bug) = (true, bug);
                Event::Woke
            }
            Input::LinkProbed { peer, is_unacknowledged } => {
                self.env.peers.link_probed(self.env.cx.now(), &peer, is_unacknowledged);
                Event::Woke
            }
            Input::Traffic(samples) => {
                self.agent.proxy_sampled(&mut self.env, samples);
                self.steward.resize_by_traffic(&mut self.env);
                Event::Woke
            }
            Input::InjectGangBug(bug) => {
                self.env.cx.gang_bug = Some(bug);
                Event::Woke
            }
            Input::Demand { app, service } => {
                self.agent.report_traffic(&mut self.env, vec![Traffic::of(app, service)]);
                Event::Woke
            }
            Input::InjectSummaryBug(bug) => {
                self.env.cx.summary_bug = Some(bug);
                Event::Woke
            }
            Input::InjectHoldBug(bug) => {
                self.env.cx.hold_bug = Some(bug);
                Event::Woke
            }
            Input::InjectOutageBug(bug) => {
                self.env.cx.outage_bug = Some(bug);
                Event::Woke
            }
            Input::InjectResizeBug(bug) => {
                self.env.cx.resize_bug = Some(bug);
                Event::Woke
            }
            Input::InjectSleepBug(bug) => {
                self.env.cx.sleep_bug = Some(bug);
                Event::Woke
            }
            Input::Request { id, request: ClientRequest::Request(request) } => Event::Request { id, request },
            Input::Volumes(scan) => {
                self.resources.volumes_scanned(&mut self.env, *scan);
                Event::Woke
            }
            Input::Request { id: request, request: ClientRequest::VolumeRestored { scope, name, id } } => {
                resources::volume_restored(&mut self.env, &mut self.agent, request, &scope, &name, id);
                Event::Woke
            }
            Input::Request { id: request, request: ClientRequest::VolumeBackup { name, event } } => {
                resources::note_backup(&mut self.env, request, &name, event);
                Event::Woke
            }
            Input::Request { id, request: ClientRequest::Certificates(change) } => {
                resources::change_certificates(&mut self.env, id, change);
                Event::Woke
            }
            Input::Request { id, request: ClientRequest::ClusterBackup { at, change } } => {
                resources::change_backups(&mut self.env, id, at, change);
                Event::Woke
            }
            Input::Request { id, request: ClientRequest::RouteSettings { user, change } } => {
                resources::change_route_settings(&mut self.env, id, &user, change);
                Event::Woke
            }
            Input::Request { id: request, request: ClientRequest::Services { scope, change, app, action } } => {
                let origin = requests::Origin { request, change, by: scope };
                self.requests.change_services(&mut self.env, &origin, &app, action);
                Event::Woke
            }
        };
        if let Event::Received { from, message, .. } = &event
            && !self.is_news(message)
        {
            self.gossip.received_duplicate(&mut self.env.cx, *from, message);
            return self.env.cx.take_outputs();
        }
        let needs_tick = !matches!(event, Event::Silent { .. });
        self.route(event);
        if needs_tick {
            self.tick();
            self.deliver_loopback();
        }
        self.env.cx.take_outputs()
    }

    /// The monotonic time in ms at which [`Event::Woke`] is due, or `None` if nothing is scheduled.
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
        self.env.standing = self.identity.standing();
        self.deliver_changes();
        self.cluster.admissions_tick(&mut self.env);
        self.deliver_changes();
        self.cluster.members_tick(&mut self.env, &mut self.agent);
        self.deliver_changes();
        self.cluster.place_tick(&mut self.env, &mut self.agent);
        self.deliver_changes();
        self.env.accounts_tick();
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
        self.gossip.tick(&mut self.env, &self.agent);
        self.resources.subnets_tick(&mut self.env, &mut self.agent);
        self.deliver_changes();
        self.moves.tick(&mut self.env, &mut self.agent, &self.steward);
        self.deliver_changes();
        self.copies.tick(&mut self.env, &mut self.agent);
        self.deliver_changes();
        self.resources.record_unknown_volumes(&mut self.env);
        resources::volumes_tick(&mut self.env, &mut self.agent);
        resources::secrets_tick(&mut self.env);
        self.deliver_changes();
        self.agent.tick(&mut self.env);
        self.retention.tick(&mut self.env);
        self.deliver_changes();
        self.frameworks.tick(&mut self.env, &self.gossip, &mut self.journals, &mut self.steward);
        self.deliver_changes();
        self.steward.tick(&mut self.env, &mut self.retention, &mut self.journals);
        self.deliver_changes();
        self.confined.tick(&mut self.env, &mut self.agent, &mut self.retention);
        self.deliver_changes();
        self.requests.tick(&mut self.env.cx);
        if self.env.cx.is_flush_due() {
            self.agent.write_bundles(&mut self.env);
            self.journals.write_journals(&mut self.env);
            self.confined.write_runs(&mut self.env);
        }
        self.env.cx.flush(self.env.peers.members().live_count());
        self.env.first_contact_tick();
        self.env.tolerance_tick();
        self.env.cx.emit_all(self.env.dirty.take_notification());
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use crate::model::app::NAMESPACE;
#[doc(hidden)]
pub use crate::wire::Stamp;
