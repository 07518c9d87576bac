//! The steward's side of quotas: awards no more tasks than a namespace may have, and plans the preemptions to which a
//! namespace is entitled.
//!
//! Machines check the same rules, but each sees only its own bids. The steward knows the total for a service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Steward;
use super::auctions::new_auction;
use super::plan::former_of;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::brain::env::Env;
use crate::brain::rules::holds::Holds;
use crate::brain::rules::{self, Hold};
use crate::ledger::index::ClaimEntry;
use crate::market::auction::{ASKED_MAX, Auction, Candidate};
use crate::model::namespace::quota_amounts;
use crate::model::rank::Rank;
use crate::model::resources::{SPARE_CPU_MILLIS, SPARE_MEMORY_BYTES};
use crate::model::{Claim, Machine, Resources, ServiceSpec};
use crate::placement::reclaim::{Host, Request};
use crate::placement::shares::{Headroom, times};
use crate::wire::Message;
use crate::wire::market::{DeclineReason, Slot, Solicit};

/// How long tasks wait before they preempt for fair share, in ms. Short tasks end in that time by themselves.
pub(super) const SHARE_AFTER_MS: u64 = 5_000;
/// The maximum number of tasks in one plan, except for a gang.
const PLANNED_MAX: u32 = 256;
/// The number of entries in a namespace's queue for which room under the limit is kept.
const AHEAD_MAX: usize = 64;
/// The maximum back-off of the first [`EAGER_TRIES`] attempts, in ms.
const EAGER_MS: u64 = 1_000;
const EAGER_TRIES: u32 = 10;
/// The maximum back-off of a service that is within its guarantee or among the first [`NEXT_MAX`] at a limit, in ms.
const ENTITLED_MS: u64 = 2_000;
const NEXT_MAX: usize = 8;
/// How long plans avoid a machine that declined for lack of capacity, and for any other reason, in ms.
const FULL_MS: u64 = 3_000;
const UNFIT_MS: u64 = 30_000;

/// By machine, the number of tasks and their victims.
pub(super) type Preemptions = BTreeMap<PeerId, (u32, Vec<ClaimId>)>;

/// The moment for which preemptions are planned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moment {
    Now,
    /// The tasks have waited long enough for their fair share.
    Soon,
    /// All running tasks have also had their minimum run time.
    AfterMinRuntimes,
}

/// The tightest quota on a service's new tasks.
#[derive(Clone, Debug)]
pub(super) struct Allowance {
    pub copies: u32,
    pub hold: Hold,
    bound: Headroom,
}

impl Steward {
    /// The quota on new tasks of a service, if there is one. With a `rank`, the services ahead of it in the namespace's
    /// queue get their room under the limit first.
    pub(super) fn allowance(
        &self,
        env: &Env,
        app: &AppId,
        name: &str,
        spec: &ServiceSpec,
        rank: Option<Rank>,
    ) -> Option<Allowance> {
        let bounds = self.bounds(env, app, name, spec, rank).into_iter();
        let allowance = |(hold, bound): (Hold, Headroom)| Allowance {
            copies: bound.copies(&quota_amounts(&spec.need())),
            hold,
            bound,
        };
        bounds.map(allowance).min_by_key(|allowance| allowance.copies)
    }

    fn bounds(
        &self,
        env: &Env,
        app: &AppId,
        name: &str,
        spec: &ServiceSpec,
        rank: Option<Rank>,
    ) -> Vec<(Hold, Headroom)> {
        let Some(shares) = env.shares() else { return Vec::new() };
        let account = shares.account(&app.namespace);
        let mut limit = Headroom::under(&account.quota.limit, &account.held);
        if spec.is_spare() {
            limit = rules::spare_limit(env, &app.namespace).0;
            limit.take(&shares.spare().account(&app.namespace).held, 1);
        }
        let mut bounds = vec![(Hold::Limit, limit)];
        bounds.extend(spec.runs_once().then(|| (Hold::Guarantees, shares.pinned_headroom(account))));
        bounds.retain(|(_, bound)| !bound.is_unlimited());
        for (hold, bound) in &mut bounds {
            bound.take(&self.in_flight(env, &app.namespace, *hold == Hold::Guarantees), 1);
            if *hold != Hold::Limit {
                continue;
            }
            bound.take(&env.amounts_kept_from(app, name), 1);
            if env.keeps_room(app, name) {
                continue;
            }
            let holds = Holds::of(env);
            bound.take(&holds.amounts_before(env, app, name), 1);
            // A service with a hold has its room already.
            let Some(rank) = rank.filter(|_| holds.of_service(app, name).is_none()) else { continue };
            let ahead = env.pending_before(app, name, rank, AHEAD_MAX).into_iter();
            for ((_, of, service, _), pending) in
                ahead.filter(|(_, one)| one.at_limit && one.need.is_spare() == spec.is_spare())
            {
                let amounts = quota_amounts(&pending.need);
                let fits = bound.copies(&amounts).min(pending.count);
                let is_gang = service_spec(env, of, service).is_some_and(|spec| spec.gang);
                if (of, service.as_str()) != (app, name) && (fits == pending.count || !is_gang) {
                    bound.take(&amounts, fits);
                }
            }
        }
        bounds
    }

    /// The amounts that this steward has awarded or set aside in a namespace, and that are not in the ledger yet.
    fn in_flight(&self, env: &Env, namespace: &str, only_pinned: bool) -> Resources {
        let awards = self.outstanding.values().filter(|out| out.app.namespace == namespace).map(|out| {
            let claims = env.state.index().slots(&out.app, &out.service);
            let is_claimed = |slot: &&Slot| {
                let mut entries = claims.and_then(|claims| claims.get(&slot.slot)).into_iter().flatten();
                entries.any(|entry| entry.claim.bid == out.award.bid)
            };
            (&out.app, &out.service, out.award.slots.iter().filter(|slot| !is_claimed(slot)).count() as u32)
        });
        let auctions = self.auctions.values().filter(|auction| auction.app.namespace == namespace);
        let promised = auctions.filter(|auction| !auction.solicit.victims.is_empty() || self.is_for_prepared(auction));
        let promised = promised.map(|auction| (&auction.app, &auction.service, auction.solicit.count));
        let mut all = Resources::default();
        for (app, name, count) in awards.chain(promised) {
            let spec = service_spec(env, app, name).filter(|spec| spec.runs_once() || !only_pinned);
            spec.into_iter().for_each(|spec| all.add(&times(&quota_amounts(&spec.need()), count)));
        }
        all
    }

    /// Whether an auction places a prepared replacement, which inherits the room of its old task.
    fn is_for_prepared(&self, auction: &Auction) -> bool {
        let is_prepared = |slot: &Slot| self.prepared_on(&auction.app, &auction.service, auction.revision, &slot.slot);
        auction.slots.first().and_then(is_prepared).is_some()
    }

    /// The number of an auction's slots that the quota allows.
    pub(super) fn awardable(&self, env: &Env, auction: &Auction) -> usize {
        let spec = auction.former.as_deref().or_else(|| service_spec(env, &auction.app, &auction.service));
        let Some(spec) = spec.filter(|_| env.shares().is_some()) else { return auction.slots.len() };
        let rank = (!self.is_for_prepared(auction)).then_some(auction.solicit.rank);
        let allowance = self.allowance(env, &auction.app, &auction.service, spec, rank);
        // The plan has checked the limit for the tasks that have victims.
        let planned = auction.bids.values().filter(|bid| bid.cost.is_some() && !auction.solicit.victims.is_empty());
        let planned = planned.fold(0, |sum: u32, bid| sum.saturating_add(bid.count));
        allowance.map_or(usize::MAX, |allowance| allowance.copies.max(planned) as usize).min(auction.slots.len())
    }

    /// The quota that keeps `count` tasks of a service from starting together, with a message for users.
    pub(super) fn quota_hold(
        &self,
        env: &Env,
        (app, name, spec): (&AppId, &str, &ServiceSpec),
        rank: Option<Rank>,
        count: u32,
    ) -> Option<(Hold, String)> {
        let Allowance { hold, bound, .. } = self.allowance(env, app, name, spec, rank)?;
        let (amounts, subject) = (quota_amounts(&spec.need()), if count > 1 { "the gang" } else { "the task" });
        Some((hold, rules::describe_hold(env, hold, &app.namespace, &bound, &times(&amounts, count), subject)?))
    }

    /// Describes the quota that a task's replacement would exceed, given that `others` are being prepared too.
    pub(super) fn replacement_hold(
        &self,
        env: &Env,
        (app, name, spec): (&AppId, &str, &ServiceSpec),
        old: Option<&ClaimEntry>,
        others: u32,
    ) -> Option<String> {
        if let Some(hold) = rules::disk_hold(env, (app, name, spec), old.map(|old| old.claim.task.slot.as_str()), 0) {
            return Some(hold);
        }
        self.bounds(env, app, name, spec, None).into_iter().find_map(|(hold, mut bound)| {
            let mut growth = quota_amounts(&spec.need());
            let returned = old.filter(|old| hold == Hold::Limit || old.claim.pinned);
            returned.into_iter().for_each(|old| growth.sub(&quota_amounts(&old.claim.need)));
            if let Some(shares) = env.shares().filter(|_| hold == Hold::Limit && !spec.is_spare()) {
                // Spare tasks give way once the replacement is pending.
                bound.give(&shares.spare().account(&app.namespace).held);
            }
            bound.take(&growth, others);
            rules::describe_hold(env, hold, &app.namespace, &bound, &growth, "the growth of the task")
        })
    }

    /// Records tasks as pending because of a quota.
    pub(super) fn mark_held(
        &mut self,
        env: &mut Env,
        app: &AppId,
        name: &str,
        count: usize,
        rank: Rank,
        (hold, text): (Hold, String),
    ) {
        self.mark_pending(env, (app, name), count as u32, rank, vec![text], false);
        self.set_hold(app, name, hold);
    }

    pub(super) fn set_hold(&mut self, app: &AppId, name: &str, hold: Hold) {
        let waiting = self.stewarded.get_mut(app).and_then(|stewarded| stewarded.waiting.get_mut(name));
        waiting.into_iter().for_each(|waiting| waiting.hold = Some(hold));
    }

    /// Remembers the machines that did not bid although the ledger gave no reason, so that plans avoid them.
    pub(super) fn note_refusals(&mut self, env: &Env, auction: &Auction) {
        let (now, is_shared) = (env.cx.now().ms, env.shares().is_some());
        let Some(stewarded) = self.stewarded.get_mut(&auction.app).filter(|_| is_shared) else { return };
        let is_repeated = stewarded.waiting.get(&auction.service).is_some_and(|waiting| waiting.tries >= 2);
        let (index, need) = (env.state.index(), &auction.solicit.need);
        stewarded.refusals.retain(|_, until_ms| *until_ms > now);
        for peer in auction.asked.iter().filter(|peer| !auction.bids.contains_key(peer)) {
            let fits = |machine: &Arc<Machine>| machine.capacity.lacks(index.used(peer), need).is_none();
            let for_ms = match auction.declines.get(peer) {
                Some(DeclineReason::Quota(_) | DeclineReason::Rights(_)) => continue,
                Some(DeclineReason::Full(_) | DeclineReason::Queued) | None => {
                    let was_expected = !auction.solicit.victims.is_empty()
                        || !need.is_spare() && index.machines.get(peer).is_some_and(fits);
                    if !is_repeated || !was_expected {
                        continue;
                    }
                    FULL_MS
                }
                Some(_) => UNFIT_MS,
            };
            stewarded.refusals.insert((auction.service.clone(), *peer), now + for_ms);
        }
    }

    /// Whether a machine recently refused a service.
    fn avoids(&self, env: &Env, app: &AppId, name: &str, peer: &PeerId) -> bool {
        let refusals = self.stewarded.get(app).map(|stewarded| &stewarded.refusals);
        refusals.and_then(|all| all.get(&(name.to_string(), *peer))).is_some_and(|until_ms| *until_ms > env.cx.now().ms)
    }

    /// Plans the preemptions for up to `count` tasks. `machines` lists the eligible machines, each with the number of
    /// tasks that it may get. A replacement names the claim that it `replaces`, and need not wait.
    pub(super) fn preemptions(
        &self,
        env: &Env,
        service: (&AppId, &str, &ServiceSpec),
        tasks: (u32, bool),
        machines: &[(PeerId, u32)],
        replaces: Option<&Claim>,
    ) -> Preemptions {
        self.preemptions_at(env, service, tasks, machines, replaces, Moment::Now)
    }

    /// Like [`Steward::preemptions`], as they would be at some moment.
    pub(super) fn preemptions_at(
        &self,
        env: &Env,
        (app, name, spec): (&AppId, &str, &ServiceSpec),
        (count, gang): (u32, bool),
        machines: &[(PeerId, u32)],
        replaces: Option<&Claim>,
        moment: Moment,
    ) -> Preemptions {
        let mut preemptions = Preemptions::new();
        let Some(shares) = env.shares() else { return preemptions };
        let need = spec.need();
        let replaced = replaces.filter(|old| !old.state.has_ended());
        let loses = replaced.map(|old| quota_amounts(&old.need)).unwrap_or_default();

        let mut pinned = Headroom::default();
        if spec.runs_once() {
            let only_pinned = true;
            pinned = shares.pinned_headroom(shares.account(&app.namespace));
            pinned.give(&loses);
            pinned.take(&self.in_flight(env, &app.namespace, only_pinned), 1);
        }
        let mut most = pinned.copies(&quota_amounts(&need));
        if spec.is_spare() {
            // The accounts of the spare tier have no limit that the plan could check.
            most = self.allowance(env, app, name, spec, None).map_or(most, |allowance| allowance.copies);
        }
        if most == 0 || (gang && most < count) {
            return preemptions;
        }

        let holds = Holds::of(env);
        let only_pinned = false;
        let mut gains = self.in_flight(env, &app.namespace, only_pinned);
        gains.add(&holds.amounts_before(env, app, name));

        let waiting = self.stewarded.get(app).and_then(|stewarded| stewarded.waiting.get(name));
        let rank = waiting.map(|waiting| waiting.rank);
        let waited_ms = rank.map_or(0, |rank| env.majority_now().wall.saturating_sub(rank.since));
        let request = Request {
            namespace: &app.namespace,
            need: &need,
            priority: spec.priority,
            count: if gang { count } else { count.min(most).min(PLANNED_MAX) },
            gang,
            has_waited: moment != Moment::Now || replaces.is_some() || waited_ms >= SHARE_AFTER_MS,
            gains,
            loses,
        };

        let hosts = || preemption_hosts(env, (app, name, spec), &need, machines, replaced, &holds, rank);
        let steps = match moment {
            Moment::Now | Moment::Soon => rules::plan_preemption(env, &request, hosts, |_| Some(0)),
            Moment::AfterMinRuntimes => rules::plan_preemption_later(env, &request, hosts),
        };
        for step in steps {
            if preemptions.len() == ASKED_MAX && !gang && !preemptions.contains_key(&step.machine) {
                break;
            }

            let (count, victims) = preemptions.entry(step.machine).or_default();
            *count += 1;
            victims.extend(step.victims.iter().map(|victim| victim.claim.id));
        }
        preemptions
    }

    /// Like [`Steward::preemptions`], for one task on each of these machines that the ledger shows as full.
    pub(super) fn preemptions_on(
        &self,
        env: &Env,
        service: (&AppId, &str, &ServiceSpec),
        machines: impl Iterator<Item = PeerId>,
        replaces: Option<&Claim>,
    ) -> Preemptions {
        if env.shares().is_none() {
            return Preemptions::new();
        }
        let ((app, name, spec), index) = (service, env.state.index());
        let (need, is_held) = (spec.need(), self.quota_hold(env, service, None, 1).is_some());
        let is_full = |peer: &PeerId| {
            index.machines.get(peer).is_some_and(|machine| machine.capacity.lacks(index.used(peer), &need).is_some())
        };
        let full = machines.filter(|peer| (is_held || is_full(peer)) && !self.avoids(env, app, name, peer));
        let full: Vec<(PeerId, u32)> = full.map(|peer| (peer, 1)).collect();
        if full.is_empty() {
            Preemptions::new()
        } else {
            self.preemptions(env, service, (full.len() as u32, false), &full, replaces)
        }
    }

    /// Handles the slots that free capacity cannot take, or that a quota holds back: opens an auction that names
    /// victims, or records them as pending. Returns `false` if an ordinary auction must follow.
    pub(super) fn place_by_quota(
        &mut self,
        env: &mut Env,
        service: (&AppId, &str, &ServiceSpec),
        (slots, gang): (&[Slot], bool),
        candidates: &[Candidate],
        rank: Rank,
    ) -> bool {
        let (app, name, spec) = service;
        if env.shares().is_none() {
            return false;
        }
        let least = if gang { slots.len() as u32 } else { 1 };
        let hold = self.quota_hold(env, service, Some(rank), least);
        let usable = || candidates.iter().filter(|candidate| !self.avoids(env, app, name, &candidate.peer));
        // The ledger does not show spare capacity. Every second attempt after a failed one assumes that there is none.
        let waiting = self.stewarded.get(app).and_then(|stewarded| stewarded.waiting.get(name));
        let is_full = spec.is_spare() && waiting.is_some_and(|waiting| waiting.tries % 2 == 1);
        let fits = || usable().map(|candidate| u64::from(candidate.fits)).sum::<u64>() >= u64::from(least);
        if hold.is_none() && !is_full && fits() {
            return false;
        }
        // Until the claims of an award arrive, its victims still appear to be available.
        let is_settled = !self.outstanding.values().any(|out| out.app == *app && out.service == name);
        let has = self.tasks_by_machine(env, app, name);
        let most = |peer: &PeerId| match spec.placement.max_per_machine {
            0 => u32::MAX,
            most => most.saturating_sub(has.get(peer).copied().unwrap_or(0)),
        };
        let machines: Vec<(PeerId, u32)> = usable().map(|candidate| (candidate.peer, most(&candidate.peer))).collect();
        let mut plan = Preemptions::new();
        if is_settled {
            plan = self.preemptions(env, service, (slots.len() as u32, gang), &machines, None);
        }
        let victims: Vec<ClaimId> = plan.values().flat_map(|(_, victims)| victims).copied().collect();
        if victims.is_empty() {
            let is_held = hold.is_some();
            hold.into_iter().for_each(|hold| self.mark_held(env, app, name, slots.len(), rank, hold));
            return is_held;
        }
        let id = self.next_auction(&mut env.cx);
        let count = plan.values().map(|(count, _)| count).sum();
        let whole = Solicit { rank, gang, ..rules::solicit_for(env, id, app, name, spec, count) };
        let asked: BTreeSet<PeerId> = plan.keys().copied().collect();
        for (peer, (count, victims)) in plan {
            env.cx.send(peer, Message::Solicit(Arc::new(Solicit { count, victims, ..whole.clone() })));
        }
        let revision = spec.revision();
        let auction =
            new_auction(env.cx.now().ms, Arc::new(Solicit { victims, ..whole }), revision, slots.to_vec(), asked);
        let former = former_of(env, app, name, spec, revision);
        self.auctions.insert(id, Auction { former, over_others: true, ..auction });
        true
    }
}

/// Describes `machines` to the planner of preemptions. It leaves out those that are too small for `need`, and those
/// that run a task from which the service must stay apart.
fn preemption_hosts<'a>(
    env: &'a Env,
    (app, name, spec): (&AppId, &str, &ServiceSpec),
    need: &Resources,
    machines: &[(PeerId, u32)],
    replaced: Option<&Claim>,
    holds: &Holds<'_>,
    rank: Option<Rank>,
) -> Vec<Host<'a>> {
    let index = env.state.index();
    let apart = rules::apart_from(env, app, name, spec);
    let is_apart = |claim: &Arc<Claim>| {
        let task = &claim.task;
        let is_named = apart.iter().any(|other| other.app == task.app.name && other.service == task.service);
        is_named && task.app.namespace == app.namespace && !claim.state.has_ended()
    };

    let mut hosts = Vec::new();
    for (peer, most) in machines {
        let Some(machine) = index.machines.get(peer) else { continue };
        let capacity = &machine.capacity;
        if capacity.lacks(&Resources::default(), need).is_some() || index.claims_of(peer).any(is_apart) {
            continue;
        }

        let mut host = Host::new(*peer, capacity, index.claims_of(peer).map(Arc::as_ref), *most);
        if spec.is_spare() {
            // The machines have declined, so they have no more spare capacity than their tasks hold.
            let free = |name| capacity.free(index.used(peer), name);
            let unlent = Resources::of(free(SPARE_CPU_MILLIS), free(SPARE_MEMORY_BYTES)).into_spare();
            host.reserve(&unlent, std::iter::empty());
        }
        if let Some(old) = replaced {
            host.release(&old.id);
        }
        if let Some(held) = holds.withheld(env, peer, index.used(peer), (app, name, spec), rank) {
            host.reserve(&held, std::iter::empty());
        }
        hosts.push(host);
    }
    hosts
}

pub(super) fn service_spec<'a>(env: &'a Env, app: &AppId, name: &str) -> Option<&'a ServiceSpec> {
    env.state.documents().get(app)?.spec.services.get(name)
}

/// The maximum back-off after `tries` attempts, in ms. It applies while the service is not dormant.
pub(super) fn backoff_cap_ms(env: &Env, app: &AppId, name: &str, tries: u32) -> u64 {
    let (Some(shares), Some(spec)) = (env.shares(), service_spec(env, app, name)) else { return u64::MAX };
    let account = shares.tier(spec.is_spare()).account(&app.namespace);
    let is_next = || env.pending_in(&app.namespace, NEXT_MAX).any(|((_, of, ..), one)| of == app && one.at_limit);
    if tries < EAGER_TRIES {
        EAGER_MS
    } else if account.guaranteed_copies(&account.active, &quota_amounts(&spec.need())) > 0 || is_next() {
        ENTITLED_MS
    } else {
        u64::MAX
    }
}
