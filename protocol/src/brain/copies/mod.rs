//! This machine's copies of block volumes. [`crate::model::copies`] describes the orders that a copy gets.
//!
//! The primary's brain decides a volume's settings and machines, and publishes them as a layout. Every other machine
//! follows the newest layout, and takes over when the primary fails. All of that is derived from the ledger in each
//! review, so a restart loses only timers.
//!
//! - `own`: creates, describes and deletes this machine's copy, and builds its order.
//! - `reports`: publishes a copy's reports, and logs what they say.
//! - `layout`, `members`: the primary's choice of the settings and of the machines.
//! - `failover`: a secondary's decision to take over.
//! - `switchover`: the primary's decision to hand over.
//! - `conversion`: turns a plain volume into a block volume, or back.
//! - `users`: stops the tasks of a volume for those two.
//! - `leftovers`: deletes the plain volume that a mirror has replaced.
//! - `standby`: obtains the images of the tasks that may fail over to this machine.
//! - `requests`: new volumes, promotions, scrubs, and the check of a deploy's sizes.
//!
//! # Invariants
//!
//! - A block volume's holder is its primary, which mounts it where a plain volume's directory would be. Nothing writes
//!   to the bare mount point.
//! - A brain deletes a surplus copy only after the register has dropped it. A copy's files are created only while it
//!   has no mark in `copy-marks/`.
//! - A copy with writes that a forced promotion has discarded gets no resync. Its machine sets it aside.

mod conversion;
mod failover;
mod layout;
mod leftovers;
mod members;
mod own;
mod reports;
mod requests;
mod standby;
mod switchover;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::base::codec::encode;
use crate::base::ids::{AppId, PeerId, VolumeId};
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::state::Applied;
use crate::brain::volumes::{self, Ties};
use crate::ledger::index::copies::BlockVolume;
use crate::ledger::record::Kind;
use crate::model::copies::{CopyOrder, CopyReport};
use crate::model::namespace::unqualify;
use crate::model::options::DeclaredVolume;
use crate::model::volume_move::bounded_reason;
pub(crate) use leftovers::{Blocker, deletion_blocker};
pub(super) use requests::{check_sizes, make_block, promote, scrub};
pub(crate) use requests::{is_newly_promoted, plan_promotion};

/// The interval of reviews while nothing changes, in ms.
const IDLE_MS: u64 = 30_000;
/// The delay of a review after a change elsewhere in the cluster, in ms. Such changes can be frequent.
const SOON_MS: u64 = 500;
/// The interval of reviews while tasks stop or data is converted, in ms.
const BUSY_MS: u64 = 100;

/// This peer's memory of its copies and conversions.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    /// Whether the executor has reported its tasks, and the adopted copies their states.
    is_started: bool,
    /// The volumes of which this machine has or should have a copy.
    own: BTreeMap<VolumeId, OwnCopy>,
    /// The machines of those volumes.
    related: BTreeSet<PeerId>,
    /// The deployed apps that ask for copies.
    declaring: BTreeSet<AppId>,
    /// By stored name. Finding one reads every app.
    demands: BTreeMap<String, Arc<Demand>>,
    /// By the ID of the old volume.
    attempts: BTreeMap<VolumeId, conversion::Attempt>,
    /// The plain volumes whose deletion nothing blocks, each with the monotonic start of that state, in ms.
    unblocked_leftovers: BTreeMap<VolumeId, u64>,
    standby: standby::Jobs,
    review: Review,
}

/// What the deployed apps want of one volume.
#[derive(Debug)]
struct Demand {
    ties: Ties,
    /// The part of the ties that mounts the volume.
    mounting: Ties,
    declared: Option<DeclaredVolume>,
}

/// The state of one copy that is in no record. Times are monotonic, in ms.
#[derive(Debug, Default)]
struct OwnCopy {
    /// The copy's latest report to this run of the peer.
    report: Option<CopyReport>,
    /// When that was last published.
    published_ms: u64,
    /// The current order, and whether the driver has it.
    order: Option<(CopyOrder, bool)>,
    /// Since when a user's promotion has been on record.
    requested_ms: Option<u64>,
    members: members::Timers,
    failover: failover::Timers,
    switchover: switchover::Timers,
}

/// The monotonic time of the next review, in ms.
#[derive(Debug, Default)]
struct Review(Option<u64>);

impl Review {
    fn by(&mut self, ms: u64) {
        self.0 = Some(self.0.map_or(ms, |earlier| earlier.min(ms)));
    }

    /// Whether `due_ms` has come. If not, a review is scheduled for then.
    fn is_due(&mut self, env: &Env, due_ms: u64) -> bool {
        let is_due = due_ms <= env.cx.now().ms;
        if !is_due {
            self.by(due_ms);
        }
        is_due
    }
}

impl Copies {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.review.0
    }

    fn is_idle(&self) -> bool {
        self.own.is_empty() && self.declaring.is_empty() && self.attempts.is_empty()
    }

    /// Orders this machine's copies after a start of the peer. Call it before any task starts.
    pub(super) fn start(&mut self, env: &mut Env, agent: &mut Agent) {
        self.is_started = true;
        let (me, copies) = (env.cx.me(), &env.state.index().volumes.copies);
        for (id, _) in copies.iter().filter(|(_, block)| concerns(block, &me)) {
            self.own.entry(*id).or_default();
        }
        self.declaring = env.state.documents().keys().filter(|app| declares_copies(env, app)).cloned().collect();
        if !self.is_idle() || copies.conversions(me).next().is_some() || copies.leftovers(me).next().is_some() {
            self.review.by(0);
            self.tick(env, agent);
        }
    }

    pub(super) fn observe(&mut self, env: &Env, applied: &Applied) {
        if !self.is_started {
            return;
        }
        let (me, now) = (env.cx.me(), env.cx.now().ms);
        match applied {
            Applied::Copy { id, .. } => {
                if env.state.index().volumes.copies.get(id).is_some_and(|block| concerns(block, &me)) {
                    self.own.entry(*id).or_default();
                }
                if self.own.contains_key(id) {
                    self.review.by(0);
                }
            }
            Applied::Document { app, .. } if !app.is_drawn() => {
                if declares_copies(env, app) {
                    self.declaring.insert(app.clone());
                } else {
                    self.declaring.remove(app);
                }
                self.demands.retain(|_, demand| !demand.ties.volumes.iter().any(|name| may_declare(app, name)));
                if !self.is_idle() {
                    self.review.by(0);
                }
            }
            _ if self.is_idle() => {}
            Applied::Machine { owner, .. } => self.machine_changed(now, owner),
            // The steward may report that the tasks fit no longer.
            Applied::Status { app } if self.declaring.contains(app) => self.review.by(now + SOON_MS),
            Applied::Volume { .. }
            | Applied::Conversion { .. }
            | Applied::AwaitedVolume { .. }
            | Applied::Restore { .. }
            | Applied::VolumeMove { .. }
            | Applied::Departure { .. } => {
                self.review.by(0);
            }
            Applied::VolumeSize { .. }
            | Applied::Namespace { .. }
            | Applied::Fitness
            | Applied::Hardware
            | Applied::Place
            | Applied::CopySupport => {
                self.review.by(now + SOON_MS);
            }
            _ => {}
        }
    }

    /// Follows a change of a machine's record or liveness.
    pub(super) fn machine_changed(&mut self, now_ms: u64, peer: &PeerId) {
        if self.is_started && !self.own.is_empty() {
            self.review.by(if self.related.contains(peer) { 0 } else { now_ms + SOON_MS });
        }
    }

    /// Handles the report of one of this machine's copies.
    pub(super) fn reported(&mut self, id: VolumeId, report: CopyReport) {
        self.own.entry(id).or_default().report = Some(report);
        if self.is_started {
            self.review.by(0);
        }
    }

    pub(super) fn tick(&mut self, env: &mut Env, agent: &mut Agent) {
        let (me, now) = (env.cx.me(), env.cx.now().ms);
        if self.review.0.take_if(|review_ms| *review_ms <= now).is_none()
            || env.state.index().departed.contains_key(&me)
        {
            return;
        }
        if env.standing.is_held {
            return self.review.by(now + SOON_MS);
        }
        let mut standby = BTreeSet::new();
        agent.forget_switches(env);
        for id in self.own.keys().copied().collect::<Vec<_>>() {
            self.review_copy(env, agent, id, &mut standby);
        }
        self.review_leftovers(env, agent);
        self.review_conversions(env, agent);
        self.standby.follow(env, agent, &standby);
        self.send_orders(env, agent);
        let index = &env.state.index().volumes;
        let blocks = self.own.keys().filter_map(|id| index.copies.get(id));
        self.related = blocks.flat_map(|block| block.copies().map(|(peer, _)| peer)).collect();
        let names: BTreeSet<&String> = index.of(&me).map(|volume| &volume.name).collect();
        self.demands.retain(|name, _| names.contains(name));
        if !self.own.is_empty() || !self.attempts.is_empty() || index.copies.leftovers(me).next().is_some() {
            self.review.by(now + IDLE_MS);
        }
    }

    /// What the apps want of the volume with this stored name.
    fn demand(&mut self, env: &Env, name: &str) -> Arc<Demand> {
        let find = || {
            let ties = volumes::ties_of(env, name);
            let mounting = volumes::mounting_ties(env, name, &ties);
            Arc::new(Demand { ties, mounting, declared: env.state.declared_volume(name) })
        };
        self.demands.entry(name.into()).or_insert_with(find).clone()
    }
}

/// Records why this machine cannot store copies, or deletes that record.
pub(super) fn set_support(env: &mut Env, support: Result<(), String>) {
    let reason = support.err().map(|reason| bounded_reason(&reason));
    if env.state.index().volumes.copies.unsupported(&env.cx.me()) != reason.as_deref() {
        env.write_and_apply(Kind::NO_COPIES, "", reason.as_ref().map(encode), Urgency::Now);
    }
}

/// Whether a machine has a record of a volume, or should have a copy.
fn concerns(block: &BlockVolume, machine: &PeerId) -> bool {
    block.record(machine).is_some() || !block.is_removed() && block.layout().members.contains(machine)
}

fn declares_copies(env: &Env, app: &AppId) -> bool {
    let document = env.state.documents().get(app).filter(|document| !document.deleted && !app.is_drawn());
    let mut services = document.into_iter().flat_map(|document| document.spec.services.values());
    services.any(|service| volumes::declared_blocks(service).next().is_some())
}

/// Whether an app can mount the volume with this stored name.
fn may_declare(app: &AppId, volume: &str) -> bool {
    let (namespace, name) = unqualify(volume);
    app.namespace == namespace && name.split_once('/').is_none_or(|(owner, _)| owner == app.name)
}

/// Logs that the volume with this stored name `happened`. The event belongs to one of its services, if it has any.
fn log(env: &mut Env, ties: &Ties, volume: &str, happened: &str) {
    let (namespace, name) = unqualify(volume);
    let subject = ties.tasks.first().map_or_else(|| name.into(), |task| format!("{}.{}", task.app.name, task.service));
    env.note_in(namespace, "volume", subject, format!("volume {name} {happened}"));
}
