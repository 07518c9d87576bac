//! The steward: reconciles the apps that are assigned to this peer and places their tasks.
//!
//! - `assignment`: computes which peer stewards each app.
//! - `plan`: computes the plan for one service, and tracks rollouts and schedules.
//! - `auctions`: solicits bids and sends awards.
//! - `migration`: moves a running task to another machine.
//! - `status`: records outcomes and pending services in the ledger.
//! - `explain`: reports the reasons for placement decisions.
//! - `timers`: the time at which each app is reconciled next.

mod assignment;
mod auctions;
mod explain;
mod migration;
mod plan;
mod status;
mod timers;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use self::assignment::{DOUBT_MS, Electorate};
use self::migration::Order;
use self::plan::Mind;
use crate::base::codec::encode;
use crate::base::ids::{AppId, BidId, ClaimId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::base::time::Now;
use crate::brain::Brain;
use crate::brain::context::{Context, Urgency};
use crate::brain::state::State;
use crate::effect::Effect;
use crate::ledger::index::{Slots, Stewardship};
use crate::ledger::record::{Kind, RecordKey};
use crate::market::auction::{Auction, Outstanding};
use crate::market::reasons::AuctionResponses;
use crate::membership::Loss;
use crate::model::rank::Rank;
use crate::model::{AppSpec, Claim};
use crate::steward::reconcile::{ClusterState, Plan};
use crate::wire::market::Release;
use crate::wire::{Message, StopReason};
pub(super) use assignment::{CLOCKS_MS, maturity_ms};
pub(crate) use explain::Efforts;
pub(crate) use plan::revision_of;
pub(super) use timers::Agenda;

/// The settling period: how long a new steward waits if another may have placed the app, in ms. It is longer than a
/// reservation lasts.
pub(super) const SETTLE_MS: u64 = 4_000;
/// Interval at which every app is reconciled regardless of changes, in ms.
const SWEEP_MS: u64 = 30_000;
/// Delay before a stop or start command is repeated, in ms.
const TELL_AGAIN_MS: u64 = 2_000;
/// Maximum number of slots in one auction.
const SLOTS_MAX: usize = 2_048;
/// An app with more claims and services than this is reconciled at most every [`LOOK_MS`]. Each task reports several
/// times, and each reconciliation examines all of them.
const LARGE: usize = 20;
const LOOK_MS: u64 = 25;

/// This peer's state as a steward.
#[derive(Debug)]
pub(super) struct Steward {
    tended: BTreeMap<AppId, Tended>,
    agenda: Agenda,
    auctions: BTreeMap<u64, Auction>,
    next_auction: u64,
    outstanding: BTreeMap<BidId, Outstanding>,
    electorate: Electorate,
    sweep_ms: u64,
    room_free: bool,
    task_ended: bool,
    /// Apps with pending services. It may still contain apps that no longer have any.
    waits: BTreeSet<AppId>,
    /// Apps that arrived by anti-entropy in this tick. Their claims may still be in transit.
    old: BTreeSet<AppId>,
    /// Apps with a gang that is complete except that this machine's own claims are not durable yet.
    unkept: BTreeSet<AppId>,
}

/// The state of one app that this peer stewards.
#[derive(Debug, Default)]
struct Tended {
    settle_until: Option<u64>,
    looked_ms: u64,
    /// The wall-clock time since which each service was pending under previous stewards, in ms.
    waited: BTreeMap<String, u64>,
    /// The tasks that did not fit, by service.
    waiting: BTreeMap<String, Waiting>,
    /// By service, the responses in the last auction that left tasks pending.
    answers: BTreeMap<String, AuctionResponses>,
    /// Queued migrations, in order.
    orders: VecDeque<Order>,
    /// Recent commands, each with the monotonic time at which it may be repeated, in ms. `true` is a start command and
    /// `false` a stop command.
    told: BTreeMap<(ClaimId, bool), u64>,
    outcomes_ms: u64,
    record: Option<Stewardship>,
    record_ms: u64,
    overlaps: u32,
    /// The rollout and schedule state of each service.
    minds: BTreeMap<String, Mind>,
    /// The monotonic time at which a single run was first seen finished, in ms.
    finished_ms: Option<u64>,
}

/// The tasks of one service that fit nowhere.
#[derive(Clone, Debug)]
pub(crate) struct Waiting {
    pub(crate) count: u32,
    pub(crate) tries: u32,
    pub(crate) again_ms: u64,
    /// The position in the queue of pending services.
    pub(crate) rank: Rank,
    pub(crate) reasons: Vec<String>,
}

impl Waiting {
    /// The time of a retry after some capacity was freed. The delay grows with the number of failed attempts.
    fn soon(&self, now_ms: u64) -> u64 {
        self.again_ms.min(now_ms + (100 << self.tries.min(6))).max(now_ms)
    }
}

impl Steward {
    pub(super) fn new(now: Now) -> Self {
        Self {
            tended: BTreeMap::new(),
            agenda: Agenda::default(),
            auctions: BTreeMap::new(),
            next_auction: 0,
            outstanding: BTreeMap::new(),
            electorate: Electorate::new(now),
            sweep_ms: now.ms + SWEEP_MS,
            room_free: false,
            task_ended: false,
            waits: BTreeSet::new(),
            old: BTreeSet::new(),
            unkept: BTreeSet::new(),
        }
    }

    /// Starts with the steward assignment of another brain in this process.
    pub(super) fn beside(&mut self, other: &Self) {
        self.electorate = other.electorate.clone();
    }

    pub(super) fn share(&mut self, other: &Self) {
        self.electorate.share(&other.electorate);
    }

    /// Records that machines joined, left or changed.
    pub(super) fn members_changed(&mut self) {
        self.electorate.members_changed();
    }

    /// Records that an app arrived by anti-entropy, so another steward may have placed it long ago.
    pub(super) fn not_new(&mut self, app: &AppId) {
        self.old.insert(app.clone());
    }

    /// Records that an app has pending tasks.
    fn waits(&mut self, app: &AppId) {
        if !self.waits.contains(app) {
            self.waits.insert(app.clone());
        }
    }

    /// Records that machines, images or volumes changed, so pending tasks may fit now.
    pub(super) fn room_may_be_free(&mut self) {
        self.room_free = true;
    }

    /// Records that a task has ended on some machine.
    pub(super) fn task_ended(&mut self) {
        self.task_ended = true;
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        let auctions = self.auctions.values().map(|auction| auction.deadline_ms);
        let awards = self.outstanding.values().filter(|out| out.claims.is_none()).map(|out| out.again_ms);
        let fixed = [self.sweep_ms, self.electorate.deadline()];
        auctions.chain(awards).chain(self.agenda.next()).chain(fixed).min()
    }

    /// Schedules all apps to be reconciled no later than `ms`.
    fn look_at_all_by(&mut self, ms: u64) {
        self.tended.keys().for_each(|app| self.agenda.look_by(app, ms));
    }

    /// Whether this peer is the acting steward of an app.
    pub(super) fn has_app(&self, app: &AppId) -> bool {
        self.tended.contains_key(app)
    }

    /// The app and service of every open auction and every outstanding award.
    pub(super) fn placing(&self) -> impl Iterator<Item = (&AppId, &String)> {
        let auctions = self.auctions.values().map(|auction| (&auction.app, &auction.service));
        auctions.chain(self.outstanding.values().map(|out| (&out.app, &out.service)))
    }

    /// Schedules an app to be reconciled no later than the monotonic time `ms`.
    pub(super) fn reconcile_by(&mut self, app: &AppId, ms: u64) {
        self.agenda.look_by(app, ms);
    }

    /// Moves up the retries of the first pending apps, because capacity may be free. Tasks end all the time, so that
    /// alone still respects the backoff. `is_hopeful` marks a larger change, such as a new machine, and skips the
    /// backoff.
    fn try_again_soon(&mut self, cx: &Context, is_hopeful: bool) {
        let now = cx.now().ms;
        let Steward { waits, tended, agenda, .. } = self;
        let mut first: Vec<(Rank, AppId)> = Vec::new();
        waits.retain(|app| {
            let waiting = tended.get(app).into_iter().flat_map(|tended| tended.waiting.values());
            let rank = waiting.map(|waiting| waiting.rank).min();
            first.extend(rank.map(|rank| (rank, app.clone())));
            rank.is_some()
        });
        first.sort_unstable();
        for (_, app) in first.into_iter().take(16) {
            let waiting = tended.get_mut(&app).into_iter().flat_map(|tended| tended.waiting.values_mut());
            waiting.for_each(|waiting| {
                waiting.again_ms =
                    if is_hopeful { waiting.again_ms.min(now + 100).max(now) } else { waiting.soon(now) };
            });
            agenda.look_by(&app, now);
        }
    }

    /// Sends the start command to the claims of a complete gang. This machine's own claims are visible before they are
    /// durable, and could still be lost, so the command waits for them.
    fn let_gang_go(&mut self, cx: &mut Context, state: &State, app: &AppId, gang: &[(PeerId, ClaimId)]) {
        let mut own = gang.iter().filter(|(owner, _)| *owner == cx.me());
        let is_kept = |id: &ClaimId| {
            state.ledger().get(&cx.me(), &RecordKey { kind: Kind::CLAIM, id: id.hex().into() }).is_some()
        };
        if !own.all(|(_, id)| is_kept(id)) {
            self.unkept.insert(app.clone());
            return;
        }
        for (owner, claim) in gang {
            self.tell(cx, app, *owner, *claim, Message::Go { claim: *claim, app: app.clone() });
        }
    }

    /// Reconciles the gangs that waited for this machine's claims to become durable.
    pub(super) fn look_at_gangs(&mut self, cx: &Context) {
        for app in std::mem::take(&mut self.unkept) {
            self.agenda.look_by(&app, cx.now().ms);
        }
    }

    /// Sends a command about a claim to its machine, and repeats it while it has no visible effect.
    fn tell(&mut self, cx: &mut Context, app: &AppId, owner: PeerId, claim: ClaimId, message: Message) {
        let now = cx.now().ms;
        let Some(tended) = self.tended.get_mut(app) else { return };
        let again = now + TELL_AGAIN_MS;
        self.agenda.look_by(app, again);
        let key = (claim, matches!(message, Message::Go { .. }));
        if tended.told.get(&key).is_some_and(|again| *again > now) {
            return;
        }
        tended.told.insert(key, again);
        // This machine's own claims, on which the command may be based, may not be durable yet.
        cx.hold(Effect::Send { to: owner, message });
    }
}

impl Brain {
    pub(super) fn steward_turn(&mut self) {
        if self.steward.electorate.is_stale(self.cx.now().ms) {
            if self.find_eligible() {
                let is_due = |app: &&AppId| !self.dirty.touched().contains(*app) && self.has_work(app);
                let apps: Vec<AppId> = self.state.documents().keys().filter(is_due).cloned().collect();
                for app in apps {
                    self.settle_rank(&app, true);
                }
            }
            // A machine that joined, left or was lost affects every plan.
            self.steward.look_at_all_by(self.cx.now().ms);
        }
        let old = std::mem::take(&mut self.steward.old);
        for app in self.dirty.take_touched() {
            if self.settle_rank(&app, old.contains(&app)) {
                self.steward.agenda.look_by(&app, self.cx.now().ms);
            }
        }
        self.decide_auctions();
        self.award_again();
        let (room_free, task_ended) =
            (std::mem::take(&mut self.steward.room_free), std::mem::take(&mut self.steward.task_ended));
        if room_free || task_ended {
            self.steward.try_again_soon(&self.cx, room_free);
        }
        if self.steward.sweep_ms <= self.cx.now().ms {
            self.steward.sweep_ms = self.cx.now().ms + SWEEP_MS;
            self.steward.look_at_all_by(self.cx.now().ms);
            self.remove_old_runs();
            self.tidy_journal();
        }
        let mut due = self.steward.agenda.take_due(self.cx.now().ms);
        // Apps with a higher priority solicit first.
        due.sort_by_key(|app| Reverse(self.highest_priority(app)));
        due.iter().for_each(|app| self.look(app));
    }

    fn highest_priority(&self, app: &AppId) -> Option<i32> {
        self.state.documents().get(app)?.spec.services.values().map(|service| service.priority).max()
    }

    /// Whether an app needs a steward. A removed app needs one only while any of its tasks may run.
    fn has_work(&self, app: &AppId) -> bool {
        self.state.documents().get(app).is_some_and(|document| !document.deleted || self.state.may_run(app))
    }

    /// Takes over or releases an app according to the current assignment. Returns whether this peer is its steward.
    /// `old` means that another steward may have placed the app, and its claims may still be in transit.
    fn settle_rank(&mut self, app: &AppId, old: bool) -> bool {
        if !self.has_work(app) || !self.steward.is_steward_of(&self.cx, app) {
            if let Some(tended) = self.steward.tended.remove(app) {
                self.let_go(app, tended);
            }
            return false;
        }
        if self.steward.tended.contains_key(app) {
            return true;
        }
        let now = self.cx.now().ms;
        let minds = self.take_over_minds(app);
        let mut tended = Tended::default();
        if self.state.documents()[app].deleted {
            // Nothing has to be placed, so no settling period is needed.
        } else if old || self.state.index().claims.contains_key(app) {
            tended.settle_until = Some(now + SETTLE_MS);
            self.compare_with_some();
        } else if self.steward.is_in_doubt(&self.cx, app) {
            tended.settle_until = Some(now + DOUBT_MS);
        }
        let records = self.state.index().stewardships.get(app);
        tended.minds = minds;
        tended.record = records.and_then(|all| all.get(&self.cx.me())).cloned();
        for pending in records.into_iter().flat_map(|all| all.values()).flat_map(|record| &record.pending) {
            let since = tended.waited.entry(pending.service.clone()).or_insert(pending.rank.since);
            *since = pending.rank.since.min(*since);
        }
        self.steward.tended.insert(app.clone(), tended);
        self.steward.agenda.look_by(app, now);
        true
    }

    /// Restarts the settling period after this process was paused. Another steward may have acted in the meantime, and
    /// its records are still in transit. With stale state, this steward would treat an ended task as running and its
    /// replacement as a duplicate.
    pub(super) fn settle_again(&mut self) {
        let until = self.cx.now().ms + SETTLE_MS;
        for (app, tended) in &mut self.steward.tended {
            if self.state.documents().get(app).is_some_and(|document| !document.deleted) {
                tended.settle_until = Some(until);
            }
        }
        self.steward.look_at_all_by(until);
        self.compare_with_some();
    }

    /// Starts anti-entropy with two random peers.
    fn compare_with_some(&mut self) {
        let mut others: Vec<PeerId> = self.cluster.members().live().filter(|peer| *peer != self.cx.me()).collect();
        while others.len() > 2 {
            let at = (self.cx.draw() % others.len() as u64) as usize;
            others.swap_remove(at);
        }
        others.into_iter().for_each(|peer| self.gossip.request_sync(peer));
    }

    /// Releases an app that was removed or has a new steward. Cancels its auctions and releases their reservations.
    fn let_go(&mut self, app: &AppId, tended: Tended) {
        self.steward.agenda.strike(app);
        if self.state.documents().get(app).is_none_or(|document| document.deleted) {
            self.forget_care(app);
        } else if let Some(record) = tended.record.filter(|record| !record.pending.is_empty()) {
            // Withdraw the pending services that this peer recorded.
            let nothing = Stewardship { pending: Vec::new(), ..record };
            self.state.record_stewardship(self.cx.me(), app.clone(), nothing.clone());
            let value = encode(&(app.clone(), nothing));
            self.cx.write(Kind::STEWARDSHIP, &app.to_string(), Some(value), Urgency::Ordinary);
        }
        let doomed: Vec<u64> =
            self.steward.auctions.iter().filter(|(_, auction)| auction.app == *app).map(|(id, _)| *id).collect();
        for id in doomed {
            let Some(auction) = self.steward.auctions.remove(&id) else { continue };
            for (peer, bid) in auction.bids {
                self.cx.send(peer, Message::Release(Release { auction: id, bid: bid.bid }));
            }
        }
        self.steward.outstanding.retain(|_, out| out.app != *app);
    }

    /// Reconciles one app: compares its desired state with its claims and acts on the difference.
    fn look(&mut self, app: &AppId) {
        let now = self.cx.now();
        if self.cx.has(InjectedBug::NeedMajority)
            && self.cluster.members().live_count() * 2 <= self.cluster.members().known_count()
        {
            return;
        }
        let Some(document) = self.state.documents().get(app) else { return };
        let Some(tended) = self.steward.tended.get_mut(app) else { return };
        if let Some(until) = tended.settle_until {
            if now.ms < until {
                self.steward.agenda.look_by(app, until);
                return;
            }
            tended.settle_until = None;
        }
        let claims: usize = self.state.index().claims.get(app).map_or(0, |held| held.values().map(Slots::len).sum());
        if claims + document.spec.services.len() > LARGE && now.ms < tended.looked_ms + LOOK_MS {
            self.steward.agenda.look_by(app, tended.looked_ms + LOOK_MS);
            return;
        }
        tended.looked_ms = now.ms;
        tended.told.retain(|_, again| *again > now.ms);
        let spec = if document.deleted { Arc::default() } else { document.spec.clone() };
        self.see_claims(app);
        let mut services: BTreeSet<String> = spec.services.keys().cloned().collect();
        services.extend(self.state.index().claims.get(app).into_iter().flat_map(|held| held.keys().cloned()));
        let mut overlaps = 0;
        let given = self.steward.given(app);
        let mut outcomes = BTreeMap::new();
        for name in services {
            self.heed_others(app, &name);
            let mut plan = self.plan_among(app, &spec, &name, given.get(&name).unwrap_or(&BTreeSet::new()));
            overlaps += plan.overlaps;
            self.keep_in_mind(app, &name, &mut plan);
            if let Some(revision) = plan.revert {
                self.revert(app, &name, revision);
                // The missing slots are placed in the next pass, with the reverted spec.
                plan.missing.clear();
                self.steward.agenda.look_by(app, self.cx.now().ms);
            }
            let finished = std::mem::take(&mut plan.outcomes);
            if !finished.is_empty() {
                outcomes.insert(name.clone(), finished);
            }
            self.carry_out(app, &spec, &name, plan, given.contains_key(&name));
        }
        self.settle(app, outcomes);
        self.move_on(app, &spec);
        self.tell_overlap(app, overlaps);
        if let Some(tended) = self.steward.tended.get_mut(app) {
            tended.answers.retain(|service, _| tended.waiting.contains_key(service));
        }
        self.write_stewardship(app, &spec);
    }

    fn carry_out(&mut self, app: &AppId, spec: &AppSpec, service: &str, plan: Plan, in_auction: bool) {
        let now = self.cx.now().ms;
        for (owner, claim, why) in plan.stop {
            if why == StopReason::Duplicate && self.cx.has(InjectedBug::KeepDuplicates) {
                continue;
            }
            self.steward.tell(&mut self.cx, app, owner, claim, Message::Stop { claim, app: app.clone(), why });
        }
        self.steward.let_gang_go(&mut self.cx, &self.state, app, &plan.go);
        let Some(tended) = self.steward.tended.get_mut(app) else { return };
        let agenda = &mut self.steward.agenda;
        plan.look_ms.into_iter().for_each(|ms| agenda.look_by(app, ms));
        let mut missing = plan.missing;
        let (revision, mut lost) = plan.former;
        match tended.waiting.get(service) {
            _ if missing.is_empty() && lost.is_empty() && !in_auction => {
                tended.waiting.remove(service);
                tended.waited.remove(service);
            }
            Some(waiting) if now < waiting.again_ms => {
                agenda.look_by(app, waiting.again_ms);
                missing.clear();
                lost.clear();
            }
            _ => {}
        }
        if !lost.is_empty() {
            lost.truncate(SLOTS_MAX);
            // The slots of a global service do not carry over to a replicated one, or the reverse.
            let mode = spec.services.get(service).map(|wanted| wanted.mode);
            match self.former(app, service, revision).filter(|former| Some(former.mode) == mode) {
                // Batch work of the previous revision is not replaced while the new revision waits.
                Some(former) if plan.gated && former.is_batch() => {}
                Some(former) => self.call_for_bids(app, service, &former, lost, false, false),
                // The previous spec is no longer known.
                None if plan.gated => {}
                None => missing.append(&mut lost),
            }
        }
        if let Some(wanted) = spec.services.get(service)
            && !missing.is_empty()
        {
            missing.truncate(SLOTS_MAX);
            self.with_volumes(app, spec, service, &mut missing);
            if missing.is_empty() {
                // The app is reconciled again when its volume has been created.
                return;
            }
            self.call_for_bids(app, service, wanted, missing, plan.together, spec.single_run);
        }
    }
}

impl ClusterState for Brain {
    fn loss(&self, machine: &PeerId, lost_after_ms: u64) -> Loss {
        self.cluster.members().loss(self.cx.now(), machine, lost_after_ms)
    }

    fn awaited(&self, machine: &PeerId) -> Option<u64> {
        self.awaited_until(self.cx.now().ms, machine)
    }

    fn gives_way(&self, claim: &Claim) -> bool {
        self.steward.is_moving(&claim.task.app, &claim.id)
    }

    fn astray(&self, machine: &PeerId, claim: &Claim) -> bool {
        self.is_astray(machine, claim)
    }

    fn draining(&self, machine: &PeerId) -> bool {
        self.state.index().machines.get(machine).is_some_and(|machine| machine.draining)
    }
}
