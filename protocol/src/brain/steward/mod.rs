//! The steward: reconciles the apps that are assigned to this peer and places their tasks.
//!
//! - `reconcile`: compares an app's desired state with its claims, and acts on the difference.
//! - `plan`: computes the plan for one service.
//! - `service_state`: tracks rollouts and schedules between plans, and rolls failed rollouts back.
//! - `pacing`, `round`: limit the time that reconciliation takes, overall and in one tick.
//! - `auctions`: solicits bids and decides auctions.
//! - `dormancy`: suspends the retries of services that fit nowhere, until something changes.
//! - `far_bids`: waits for the bids of far machines.
//! - `awards`: sends awards and tracks them until their claims arrive.
//! - `confinement`: selects the awards whose claims stay out of the ledger.
//! - `quota`: keeps a namespace within its limit, and plans preemptions for its guarantee and fair share.
//! - `holds`: has machines keep freed capacity for a large task or a gang that starves.
//! - `disk`: holds back the tasks that a disk quota forbids.
//! - `prepare`: has a machine prepare a replacement before the old task is stopped.
//! - `replicas`: places the replicas that have their own volumes.
//! - `penalties`: the machines that a slot prefers or avoids.
//! - `sites`: the site that an app's tasks prefer.
//! - `unhealthy`: replaces unhealthy tasks.
//! - `autoscale`: resizes services by their CPU use or their requests.
//! - `resize`, `undersized`: set the size of tasks, and replace those that cannot grow in place.
//! - `sleep`: puts idle services to sleep, and wakes them.
//! - `summaries`: records the peak use of services.
//! - `traffic`: handles the reports of proxies, and judges the responses of a new revision.
//! - `frameworks`: places the tasks of frameworks.
//! - `pipelines`: passes a requested run on to the later steps of a pipeline.
//! - `gangs`: starts the members of complete gangs.
//! - `sidecars`: places each sidecar next to its owner.
//! - `dependencies`: starts tasks in order after a reboot, a stop or a restart.
//! - `successors`: keeps the tasks of a renamed service until its port has a new one.
//! - `migration`: moves a running task to another machine.
//! - `status`: records outcomes and pending services in the ledger.
//! - `results`: judges the open changes of an app, and records their ends.
//! - `port_census`: collects the machines' reports on a published port.
//! - `runs`: selects the finished single runs to remove, and postpones their outcomes under load.
//! - `explain`: reports the reasons for placement decisions.
//! - `timings`: the durations of auctions and of waits for placement.
//! - `failovers`: places tasks without delay when their block volume has a new primary, or their machine is unreachable.
//! - `volumes`: holds back the tasks whose volumes are not available yet.

mod auctions;
mod autoscale;
mod awards;
mod batching;
mod confinement;
mod dependencies;
mod disk;
mod dormancy;
mod explain;
mod failovers;
mod far_bids;
mod frameworks;
mod gangs;
mod holds;
mod migration;
mod pacing;
mod penalties;
mod pipelines;
mod plan;
mod port_census;
mod prepare;
mod quota;
mod reconcile;
mod replicas;
mod resize;
mod results;
mod round;
mod runs;
mod service_state;
mod sidecars;
mod sites;
mod sleep;
mod stability;
mod status;
mod successors;
mod summaries;
mod timings;
mod traffic;
mod undersized;
mod unhealthy;
mod volumes;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use rialto_primitives::Backoff;

use self::dormancy::{Attempt, Dormancy, Retry};
use self::migration::Migration;
use self::pacing::{Lanes, Place, StopQuota};
use self::service_state::{ServiceState, inherit_service_states};
use crate::action::Action;
use crate::base::codec::encode;
use crate::base::ids::{AppId, BidId, ClaimId, PeerId};
use crate::base::order::OrderBy;
use crate::base::time::Now;
use crate::brain::context::{Context, Urgency};
use crate::brain::env::{Env, Signal};
use crate::brain::journals::Journals;
use crate::brain::retention::{self, Retention};
use crate::brain::rules::Hold;
use crate::brain::state::{Applied, ClaimChange};
use crate::brain::timers::Timers;
use crate::ledger::index::Stewardship;
use crate::ledger::record::Kind;
use crate::market::auction::{Auction, Outstanding};
use crate::market::reasons::AuctionResponses;
use crate::model::AppSpec;
use crate::model::rank::Rank;
use crate::wire::Message;
use crate::wire::market::Release;
pub(crate) use autoscale::Hold as AutoscaleHold;
pub(crate) use autoscale::autoscaling;
pub(crate) use explain::PlacementAttempts;
pub(super) use frameworks::is_new_steward;
pub(crate) use holds::NoHold;
pub(super) use migration::relocate;
pub(crate) use plan::{blocking_dependency, shown_slots};
pub(crate) use port_census::port_witnesses;
pub(crate) use resize::recommended_size;
pub(crate) use results::{judge_change, recorded_end};
pub(super) use service_state::{begin_schedule, service_for_rollback};
pub(crate) use undersized::{reason_to_stay, undersized_tasks};
pub(crate) use unhealthy::next_unhealthy;

/// Interval at which every app is reconciled regardless of changes, in ms.
const SWEEP_MS: u64 = 30_000;
/// Delay before a stop or start command is repeated, in ms.
const RESEND_MS: u64 = 2_000;
/// Delay before the stop commands that exceeded the quota are sent, in ms.
const STOP_MORE_MS: u64 = 250;
/// Maximum number of slots in one auction.
const SLOTS_MAX: usize = 2_048;

/// This peer's state as a steward.
#[derive(Debug)]
pub(crate) struct Steward {
    stewarded: BTreeMap<AppId, Box<StewardedApp>>,
    timers: Timers,
    timings: timings::Timings,
    lanes: Lanes,
    round: round::Round,
    auctions: BTreeMap<u64, Auction>,
    next_auction: u64,
    outstanding: BTreeMap<BidId, Outstanding>,
    sweep_ms: u64,
    runs: runs::FinishedRuns,
    task_ended: bool,
    /// Apps with pending services. It may still contain apps that no longer have any.
    waits: BTreeSet<AppId>,
    dormancy: Dormancy,
    /// Apps that arrived by anti-entropy in this tick. Their claims may still be in transit.
    synced: BTreeSet<AppId>,
    /// Apps with a gang that is complete except that this machine's own claims are not durable yet.
    undurable_gangs: BTreeSet<AppId>,
    /// Apps that wait for another app to create a shared volume, with the monotonic start of the wait in ms.
    awaiting_volume: BTreeMap<AppId, u64>,
}

/// The state of one app that this peer stewards.
#[derive(Debug, Default)]
struct StewardedApp {
    settle_until: Option<u64>,
    reconciled_ms: u64,
    /// For a framework, its recent load.
    batching: batching::Batching,
    /// For a framework, its templates at the last reconciliation.
    templates: Arc<AppSpec>,
    confinable: confinement::Confinable,
    /// The app's place in the queue for reconciliation.
    place: Option<Place>,
    /// The stop commands of the current reconciliation.
    stops: StopQuota,
    /// For a large app, the state of its dependencies at the last reconciliation.
    conditions: plan::Conditions,
    /// The wall-clock time since which each service was pending under previous stewards, in ms.
    waited: BTreeMap<String, u64>,
    /// The tasks that did not fit, by service.
    waiting: BTreeMap<String, Waiting>,
    holding: holds::Holding,
    /// By service, the responses in the last auction that left tasks pending.
    answers: BTreeMap<String, AuctionResponses>,
    /// By service and machine, the monotonic time until which plans to preempt avoid the machine, in ms.
    refusals: BTreeMap<(String, PeerId), u64>,
    /// By service, the replacements that are being prepared.
    preparations: BTreeMap<String, prepare::Preparations>,
    /// By service, since when its tasks have been ready. It covers only the services whose tasks are being exchanged.
    ready_since: BTreeMap<String, stability::ReadySince>,
    /// By service, the machine that prepares for the loss of a suspect one.
    standbys: BTreeMap<String, prepare::Standby>,
    /// By service, the unhealthy task that was stopped last.
    replaced: BTreeMap<String, unhealthy::LastReplaced>,
    /// By service, the recent CPU reports and recommendations.
    autoscalers: BTreeMap<String, autoscale::Autoscaler>,
    sleepers: BTreeMap<String, sleep::Sleeper>,
    peaks: summaries::Unwritten,
    sizers: BTreeMap<String, resize::Sizer>,
    /// By service, the responses of the revision that is being rolled out.
    responses: BTreeMap<String, traffic::Responses>,
    /// Queued migrations, in order.
    migrations: VecDeque<Migration>,
    /// Recent commands, each with the monotonic time at which it may be repeated, in ms. `true` is a start command and
    /// `false` a stop command.
    sent: BTreeMap<(ClaimId, bool), u64>,
    outcomes_ms: u64,
    /// The schedule cursors that this peer keeps in its stewardship record, by service.
    cursors: BTreeMap<String, u64>,
    record: Option<Stewardship>,
    record_ms: u64,
    overlaps: u32,
    /// The rollout and schedule state of each service.
    service_states: BTreeMap<String, ServiceState>,
    /// When the last task of a single run ended, according to the last reconciliation, in ms since the Unix epoch.
    ended_at: Option<u64>,
    /// The monotonic time at which a single run was first seen finished, in ms.
    finished_ms: Option<u64>,
    /// Whether that run is kept longer, for a retry.
    awaits_retry: bool,
    /// Set while the outcome of a single run is not recorded, because the run is about to be evicted.
    postponed: Option<runs::Postponed>,
    /// Set while the app has changes without a result.
    open_changes: Option<Box<results::OpenChanges>>,
}

/// The tasks of one service that fit nowhere.
#[derive(Clone, Debug)]
pub(crate) struct Waiting {
    pub(crate) count: u32,
    pub(crate) tries: u32,
    /// The monotonic end of the back-off, in ms.
    again_ms: u64,
    retry: Retry,
    /// What the last retry was for. A retry can have an auction for each slot, and `count` is only that of the last.
    attempt: Attempt,
    /// The position in the queue of pending services.
    pub(crate) rank: Rank,
    pub(crate) reasons: Vec<String>,
    /// The quota that the tasks wait for, if they do not wait for capacity.
    hold: Option<Hold>,
}

impl Waiting {
    /// The time of a retry after some capacity was freed. The delay grows with the number of failed attempts.
    fn soon(&self, now_ms: u64) -> u64 {
        self.again_ms.min(now_ms + Backoff::from_ms(100, 6_400).delay_ms(self.tries)).max(now_ms)
    }
}

impl Steward {
    pub(super) fn new(now: Now) -> Self {
        Self {
            stewarded: BTreeMap::new(),
            timers: Timers::default(),
            timings: timings::Timings::default(),
            lanes: Lanes::default(),
            round: round::Round::default(),
            auctions: BTreeMap::new(),
            next_auction: 0,
            outstanding: BTreeMap::new(),

            sweep_ms: now.ms + SWEEP_MS,
            runs: runs::FinishedRuns::default(),

            task_ended: false,
            waits: BTreeSet::new(),
            dormancy: Dormancy::default(),
            synced: BTreeSet::new(),
            undurable_gangs: BTreeSet::new(),
            awaiting_volume: BTreeMap::new(),
        }
    }

    /// Records that an app has pending tasks.
    fn waits(&mut self, app: &AppId) {
        if !self.waits.contains(app) {
            self.waits.insert(app.clone());
        }
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        let auctions = self.auctions.values().map(|auction| self.round.auction_deadline(auction.deadline_ms));
        let awards = self.outstanding.values().map(|out| out.again_ms);
        // Due timers wait for the end of the current round.
        let apps = self.round.deadline().or(self.timers.next());
        let timers = [apps, self.runs.deadline(), self.dormancy.deadline(), Some(self.sweep_ms)];

        auctions.chain(awards).chain(timers.into_iter().flatten()).min()
    }

    /// Schedules all apps to be reconciled no later than `ms`.
    fn schedule_all(&mut self, ms: u64) {
        self.stewarded.keys().for_each(|app| self.timers.schedule(app, ms));
    }

    /// How long the apps that are due have waited for their reconciliation, in ms.
    pub(crate) fn delay_ms(&self, now_ms: u64) -> u64 {
        self.round.delay_ms(now_ms, self.timers.next())
    }

    /// Whether this peer is the acting steward of an app.
    pub(crate) fn has_app(&self, app: &AppId) -> bool {
        self.stewarded.contains_key(app)
    }

    /// The app and service of every open auction and every outstanding award.
    fn placing(&self) -> impl Iterator<Item = (&AppId, &String)> {
        let auctions = self.auctions.values().map(|auction| (&auction.app, &auction.service));
        auctions.chain(self.outstanding.values().map(|out| (&out.app, &out.service)))
    }

    /// Moves up the retries of the first pending apps, because capacity may be free. Tasks end all the time, so that
    /// alone still respects the backoff. `is_hopeful` marks a larger change, such as a new machine, and skips the
    /// backoff. Only such a change wakes dormant services here, which also renews the reasons that users see.
    fn try_again_soon(&mut self, cx: &Context, is_hopeful: bool) {
        let now = cx.now().ms;
        let Steward { waits, stewarded, timers, .. } = self;
        let mut first: Vec<(Rank, AppId)> = Vec::new();
        waits.retain(|app| {
            let waiting = stewarded.get(app).into_iter().flat_map(|stewarded| stewarded.waiting.values());
            let eligible = waiting.clone().filter(|waiting| is_hopeful || !waiting.is_dormant());
            first.extend(eligible.map(|waiting| waiting.rank).min().map(|rank| (rank, app.clone())));
            waiting.count() > 0
        });
        first.sort_unstable();
        for (_, app) in first.into_iter().take(16) {
            let waiting = stewarded.get_mut(&app).into_iter().flat_map(|stewarded| stewarded.waiting.values_mut());
            for waiting in waiting {
                if is_hopeful {
                    waiting.wake();
                    waiting.again_ms = waiting.again_ms.min(now + 100).max(now);
                } else {
                    waiting.again_ms = waiting.soon(now);
                }
            }
            timers.schedule(&app, now);
        }
    }

    /// Sends a command about a claim to its machine, and repeats it while it has no visible effect.
    fn send_command(&mut self, cx: &mut Context, app: &AppId, owner: PeerId, claim: ClaimId, message: Message) {
        let now = cx.now().ms;
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let again = now + RESEND_MS;
        self.timers.schedule(app, again);
        let key = (claim, matches!(message, Message::Go { .. }));
        if stewarded.sent.get(&key).is_some_and(|again| *again > now) {
            return;
        }
        if !key.1 && !stewarded.stops.take(owner) {
            return self.timers.schedule(app, now + STOP_MORE_MS);
        }
        stewarded.sent.insert(key, again);
        // This machine's own claims, on which the command may be based, may not be durable yet.
        cx.hold(Action::Send { to: owner, message: message.into() });
    }

    pub(super) fn tick(&mut self, env: &mut Env, retention: &mut Retention, journals: &mut Journals) {
        if env.assignment.is_stale(env.cx.now().ms) {
            if env.find_eligible() {
                let is_due = |app: &&AppId| !env.dirty.touched().contains(*app) && has_work(env, app);
                let apps: Vec<AppId> = env.state.documents().keys().filter(is_due).cloned().collect();
                for app in apps {
                    self.update_assignment(env, &app, true);
                }
            }
            // A machine that joined, left or was lost affects every plan.
            self.dormancy.liveness_ms = env.cx.now().ms;
            self.review_dormancy_soon(env.cx.now().ms);
            self.schedule_all(env.cx.now().ms);
        }
        let synced = std::mem::take(&mut self.synced);
        for app in env.dirty.take_touched() {
            if self.update_assignment(env, &app, synced.contains(&app)) {
                self.timers.schedule(&app, env.cx.now().ms);
            }
        }
        if !env.cx.is_deferring() {
            self.decide_auctions(env, journals);
        }
        self.resend_awards(env);
        let (capacity_freed, task_ended) = (env.dirty.take_capacity(), std::mem::take(&mut self.task_ended));
        if capacity_freed {
            // This covers the sizes of this machine's own volumes, whose records the steward does not observe.
            self.wake_watchers(env.cx.now().ms);
        }
        if capacity_freed || task_ended {
            self.try_again_soon(&env.cx, capacity_freed);
        }
        if self.sweep_ms <= env.cx.now().ms {
            self.sweep_ms = env.cx.now().ms + SWEEP_MS;
            self.review_dormancy_soon(env.cx.now().ms);
            self.schedule_all(env.cx.now().ms);
            self.remove_old_runs(env, retention);
            retention.expire_evictions(env);
            env.expire_events();
            self.drop_former_holds(env);
            summaries::delete_obsolete(env);
        } else if self.runs.deadline().is_some_and(|ms| ms <= env.cx.now().ms) {
            self.remove_old_runs(env, retention);
        }
        if env.cx.is_deferring() {
            return;
        }
        self.review_dormancy(env);
        if self.round.is_complete() {
            let timer_ms = self.timers.next();
            let mut due = self.timers.take_due(env.cx.now().ms);
            // Apps with a higher priority solicit first.
            due.order_by_cached_key(|app| Reverse(highest_priority(env, app)));
            self.round.begin(env.cx.now().ms, timer_ms, due);
        }
        while let Some(app) = self.round.take(env.cx.now().ms) {
            self.reconcile_app(env, journals, &app);
        }
    }

    /// Takes over or releases an app according to the current assignment. Returns whether this peer is its steward.
    /// `synced` means that another steward may have placed the app, and its claims may still be in transit.
    fn update_assignment(&mut self, env: &mut Env, app: &AppId, synced: bool) -> bool {
        if app.is_framework() {
            return self.stewarded.contains_key(app);
        }
        if !has_work(env, app) || !env.assignment.is_steward_of(&env.cx, app) {
            if let Some(stewarded) = self.stewarded.remove(app) {
                self.release_app(env, app, *stewarded);
            }
            return false;
        }
        if self.stewarded.contains_key(app) {
            return true;
        }
        let now = env.cx.now().ms;
        let service_states = inherit_service_states(env, app);
        let mut stewarded = Box::<StewardedApp>::default();
        if env.state.documents()[app].deleted {
            // Nothing has to be placed, so no settling period is needed.
        } else if synced || env.state.index().services(app).is_some() {
            stewarded.settle_until = Some(env.settling_end(app));
            sync_with_random_peers(env);
        } else if env.assignment.is_in_doubt(&env.cx, app) {
            stewarded.settle_until = Some(now + env.doubt_ms());
        }
        let records = env.state.index().stewardships.get(app);
        stewarded.service_states = service_states;
        stewarded.record = records.and_then(|all| all.get(&env.cx.me())).cloned();
        stewarded.cursors = stewarded.record.as_ref().map(|record| record.cursors.clone()).unwrap_or_default();
        for pending in records.into_iter().flat_map(|all| all.values()).flat_map(|record| &record.pending) {
            let since = stewarded.waited.entry(pending.service.clone()).or_insert(pending.rank.since);
            *since = pending.rank.since.min(*since);
        }
        self.stewarded.insert(app.clone(), stewarded);
        self.timers.schedule(app, now);
        true
    }

    /// Restarts the settling period after this process was paused. Another steward may have acted in the meantime, and
    /// its records are still in transit. With stale state, this steward would treat an ended task as running and its
    /// replacement as a duplicate.
    pub(super) fn settle_again(&mut self, env: &mut Env) {
        let until = env.cx.now().ms + env.settle_ms();
        for (app, stewarded) in &mut self.stewarded {
            if env.state.documents().get(app).is_some_and(|document| !document.deleted) {
                stewarded.settle_until = Some(until);
            }
        }
        self.schedule_all(until);
        sync_with_random_peers(env);
    }

    /// Releases an app that was removed or has a new steward. Cancels its auctions and releases their reservations.
    fn release_app(&mut self, env: &mut Env, app: &AppId, stewarded: StewardedApp) {
        self.timers.cancel(app);
        self.dormancy.watchers.remove(app);
        self.drop_former_holds(env);
        if env.state.documents().get(app).is_none_or(|document| document.deleted) {
            retention::delete_stewardship(env, app);
        } else if let Some(record) = stewarded.record.filter(|record| !record.pending.is_empty()) {
            // Withdraw the pending services that this peer recorded.
            let nothing = Stewardship { pending: Vec::new(), ..record };
            env.state.record_stewardship(env.cx.me(), app.clone(), nothing.clone());
            let value = encode(&(app.clone(), nothing));
            env.cx.write(Kind::STEWARDSHIP, &app.to_string(), Some(value), Urgency::Ordinary);
        }
        let doomed: Vec<u64> =
            self.auctions.iter().filter(|(_, auction)| auction.app == *app).map(|(id, _)| *id).collect();
        for id in doomed {
            let Some(auction) = self.auctions.remove(&id) else { continue };
            for (peer, bid) in auction.bids {
                env.cx.send(peer, Message::Release(Release { auction: id, bid: bid.bid }));
            }
        }
        self.outstanding.retain(|_, out| out.app != *app);
    }

    pub(super) fn observe(&mut self, env: &mut Env, applied: &Applied) {
        self.task_ended |= applied.claims().iter().any(ClaimChange::frees_resources);
        applied.claims().iter().for_each(|change| self.note_duration(change));
        self.watch_for_room(env, applied);
        match applied {
            Applied::Document { app, is_old: true, .. } => drop(self.synced.insert(app.clone())),
            Applied::Secret => self.retry_failed_preparations(env.cx.now().ms),
            Applied::Copy { id, is_turn: true, .. } => {
                let volume = env.state.index().volumes.of_block(id);
                volume.into_iter().for_each(|(_, volume)| self.retry_with_volume(env, &volume.name));
            }
            Applied::Conversion { name } => self.retry_with_volume(env, name),
            Applied::Restore { volumes, .. } => volumes.iter().for_each(|name| self.retry_with_volume(env, name)),
            // Other apps may be waiting for this volume.
            Applied::Volume { is_shared: true } => {
                std::mem::take(&mut self.awaiting_volume).into_keys().for_each(|app| env.dirty.mark_app(app));
            }
            _ => {}
        }
    }
}

fn highest_priority(env: &Env, app: &AppId) -> Option<i32> {
    env.state.documents().get(app)?.spec.services.values().map(|service| service.priority).max()
}

/// Whether an app needs a steward. A removed app needs one only while any of its tasks may run.
fn has_work(env: &Env, app: &AppId) -> bool {
    env.state.documents().get(app).is_some_and(|document| !document.deleted || env.state.may_run(app))
        && !env.state.may_be_incomplete(app)
}

/// Starts anti-entropy with two random peers.
pub(super) fn sync_with_random_peers(env: &mut Env) {
    let mut others: Vec<PeerId> = env.peers.members().live().filter(|peer| *peer != env.cx.me()).collect();
    while others.len() > 2 {
        let at = (env.cx.draw() % others.len() as u64) as usize;
        others.swap_remove(at);
    }
    others.into_iter().for_each(|peer| env.signal(Signal::SyncWanted(peer)));
}
