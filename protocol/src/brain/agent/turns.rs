//! Divides this machine's free capacity among namespaces: those below their guarantee first, then by weighted dominant
//! share, and within a namespace in queue order.
//!
//! Only services that could use the capacity take part, so a namespace that cannot use it keeps it from no other.
//! Each tier is divided separately.

use super::Agent;
use super::offers::{CANDIDATES_MAX, OFFERS_MAX};
use crate::base::injected_bug::InjectedBug;
use crate::base::order::OrderBy;
use crate::brain::env::Env;
use crate::brain::rules;
use crate::ledger::index::{Pending, Queued};
use crate::membership::State;
use crate::model::Resources;
use crate::model::namespace::quota_amounts;
use crate::model::resources::{SPARE_CPU_MILLIS, SPARE_MEMORY_BYTES};
use crate::placement::shares::{Contender, Headroom, Shares, Turn};
use crate::wire::market::Solicit;

/// The minimum number of entries that are examined in a namespace's queue.
const ENTRIES_MIN: usize = 4;
/// With more waiting namespaces than this, their order is reused for [`ORDER_MS`].
const SORTED_MAX: usize = 16;
const ORDER_MS: u64 = 50;
/// The delay before capacity from a released offer goes to the next service, in ms. The steward that released it may
/// be about to solicit it.
const RELEASED_MS: u64 = 100;
/// How long after a task's exit this machine expects that others divide freed capacity too, in ms.
const EXITED_MS: u64 = 2_000;

/// The order of the namespaces that have pending services.
#[derive(Debug, Default)]
pub(super) struct Turns {
    order: Vec<String>,
    spare_order: Vec<String>,
    sorted_ms: u64,
    /// The monotonic time at which free capacity is offered again, in ms.
    pub(super) again_ms: Option<u64>,
    /// The monotonic time at which a task last exited by itself, in ms.
    pub(super) exited_ms: Option<u64>,
}

impl Agent {
    /// Offers free capacity to the pending services whose turn it is. Returns the number of tasks that are left for the
    /// solicitation, if one is given and others compete with it.
    pub(super) fn offer_in_turn(&mut self, env: &mut Env, before: Option<&Solicit>, is_spare: bool) -> Option<u32> {
        if before.is_some_and(|solicit| !solicit.victims.is_empty() || self.is_prepared(solicit)) {
            return None;
        }
        let taken = self.bidder.unavailable(&Resources::default());
        let wanted = before.map(|solicit| self.bidder.copies_beside(&taken, &solicit.need, solicit.count));
        if wanted == Some(0) {
            // The solicitation takes no free capacity.
            return None;
        }
        self.sort_namespaces(env);
        let shares = env.shares()?;
        let (mut entries, mut contenders): (Vec<Option<&Queued>>, Vec<Contender<'_>>) = self
            .contenders(env, shares, &taken, before, is_spare)
            .into_iter()
            .map(|(entry, one)| (Some(entry), one))
            .unzip();
        if contenders.is_empty() {
            return None;
        }
        let (capacity, left) = (&self.bidder.capacity, |name| self.bidder.capacity.free(&taken, name));
        let free = match is_spare {
            true => {
                Headroom::under(&Resources::of(left(SPARE_CPU_MILLIS), left(SPARE_MEMORY_BYTES)), &Resources::default())
            }
            false => Headroom::under(&quota_amounts(capacity), &quota_amounts(&taken.without_spare())),
        };
        if let (Some(solicit), Some(count)) = (before, wanted) {
            let namespace = solicit.app.namespace.as_str();
            let own_rank = env.rank_in_turn(&solicit.app, &solicit.service, solicit.rank);
            let is_behind = |(rank, app, ..): &Queued| app.namespace == namespace && *rank >= own_rank;
            let at = entries.iter().flatten().position(|entry| is_behind(entry)).unwrap_or(entries.len());
            entries.insert(at, None);
            contenders.insert(at, Contender { namespace, amounts: quota_amounts(&solicit.need), count });
        }
        // Jobs that start together end together. The ledger does not show the spare capacity of other machines.
        let has_exit = self.turns.exited_ms.is_some_and(|exited_ms| env.cx.now().ms < exited_ms + EXITED_MS);
        let machines = if has_exit && !is_spare { shares.machines_dividing(&free, &contenders) } else { 1 };
        let counts = shares.tier(is_spare).divide(free, &contenders, machines);
        let left = entries.iter().position(Option::is_none).map(|at| counts[at]);
        if left.is_some() && left == wanted {
            return None;
        }
        let offers = entries.into_iter().zip(counts).filter(|(_, count)| *count > 0);
        let offers: Vec<(Queued, u32)> = offers.filter_map(|(entry, count)| Some((entry?.clone(), count))).collect();
        if offers.is_empty() {
            return None;
        }
        for (entry, count) in offers {
            if self.has_open_bid(&entry) {
                continue;
            }
            self.pause_offers(env, entry.1.clone(), entry.2.clone());
            if !self.make_offer(env, entry, count) {
                // This machine declines the service for a reason of its own, so the others go ahead.
                self.offer_again_soon(env);
            }
        }
        left
    }

    /// Offers the free capacity again shortly, if namespaces compete for it.
    pub(super) fn offer_again_soon(&mut self, env: &Env) {
        if env.shares().is_some() {
            self.turns.again_ms.get_or_insert(env.cx.now().ms + env.wait_for_all_ms(RELEASED_MS, 2));
        }
    }

    fn sort_namespaces(&mut self, env: &mut Env) {
        let (now, turns, waiting) = (env.cx.now().ms, &self.turns, env.state.index().queues.namespaces());
        let is_recent = waiting.len() > SORTED_MAX && now < turns.sorted_ms + ORDER_MS;
        let Some(shares) = env.shares().filter(|_| !is_recent) else { return };
        let mut order: Vec<String> = waiting.cloned().collect();
        let entries = order.iter().flat_map(|namespace| env.state.index().queues.of(namespace).take(ENTRIES_MIN));
        let is_left_behind = |(.., steward): &&Queued| env.peers.members().state(steward) > State::Suspect;
        let left_behind: Vec<Queued> = entries.filter(is_left_behind).cloned().collect();
        let has_spare =
            |name: &&String| env.state.index().queues.last_of(name).is_some_and(|(rank, ..)| rank.is_spare());
        let mut spare_order: Vec<String> = order.iter().filter(has_spare).cloned().collect();
        spare_order.order_by_cached_key(|namespace| {
            let account = shares.spare().account(namespace);
            shares.spare().level(account, &account.active)
        });
        order.retain(|name| env.state.index().queues.of(name).next().is_some_and(|(rank, ..)| !rank.is_spare()));
        order.order_by_cached_key(|namespace| {
            let first = env.pending_in(namespace, ENTRIES_MIN).next();
            let amounts = first.map(|(_, pending)| quota_amounts(&pending.need)).unwrap_or_default();
            let account = shares.account(namespace);
            shares.turn(account, &account.active, &amounts)
        });
        (self.turns.order, self.turns.spare_order, self.turns.sorted_ms) = (order, spare_order, now);
        env.state.park_pending(left_behind);
    }

    /// The first pending services that could use this machine's free capacity, except that of the solicitation.
    fn contenders<'a>(
        &'a self,
        env: &'a Env,
        shares: &Shares,
        taken: &Resources,
        before: Option<&Solicit>,
        is_spare: bool,
    ) -> Vec<(&'a Queued, Contender<'a>)> {
        let order = if is_spare { &self.turns.spare_order } else { &self.turns.order };
        let each = ENTRIES_MIN.max(CANDIDATES_MAX / order.len().max(1));
        let per_namespace = (OFFERS_MAX / order.len().max(1)).max(1);
        let contender = |(entry, pending): (&'a Queued, &'a Pending)| {
            let (_, app, service, _) = entry;
            let is_own = before.is_some_and(|solicit| solicit.app == *app && solicit.service == *service);
            let count = if is_own { 0 } else { self.usable_copies(env, shares, taken, entry, pending) };
            (count > 0)
                .then(|| (entry, Contender { namespace: &app.namespace, amounts: quota_amounts(&pending.need), count }))
        };
        let namespaces = order.iter().take(CANDIDATES_MAX / ENTRIES_MIN);
        let pending = |name: &String| {
            // Spare tasks are at the end of the queue.
            let entries = env.pending_in(name, if is_spare { CANDIDATES_MAX } else { each });
            entries.filter(move |(_, pending)| pending.need.is_spare() == is_spare).take(each)
        };
        let all = namespaces.flat_map(|name| pending(name).filter_map(&contender).take(per_namespace));
        all.take(OFFERS_MAX).collect()
    }

    /// The number of a pending service's tasks that this machine could start now.
    fn usable_copies(&self, env: &Env, shares: &Shares, taken: &Resources, entry: &Queued, pending: &Pending) -> u32 {
        let (_, app, service, _) = entry;
        let (account, amounts) = (shares.account(&app.namespace), quota_amounts(&pending.need));
        let limit = Headroom::under(&account.quota.limit, &account.held).copies(&amounts);
        let mut count = self.bidder.copies_beside(taken, &pending.need, pending.count.min(limit));
        if let Some(mut held) = self.withheld_from(env, app, service, pending.rank) {
            held.add(taken);
            count = self.bidder.capacity.copies(&held, &pending.need, count);
        }
        if count == 0 || self.offered.contains_key(&(app.clone(), service.clone())) && !self.has_open_bid(entry) {
            return 0;
        }
        let spec = env.state.documents().get(app).and_then(|document| document.spec.services.get(service));
        let (Some(spec), Some(machine)) = (spec, env.state.index().machines.get(&env.cx.me())) else { return 0 };
        if rules::passed_over(env, app, &env.cx.me(), machine, spec, 0).is_some()
            || rules::disk_hold(env, (app, service, spec), None, 0).is_some()
            || env.cx.has(InjectedBug::IgnoreShares)
        {
            return 0;
        }
        if spec.runs_once() { count.min(shares.pinned_headroom(account).copies(&amounts)) } else { count }
    }

    /// Whether this machine has bid for a service and awaits the steward's decision.
    fn has_open_bid(&self, (_, app, service, _): &Queued) -> bool {
        self.bidder.reservations().any(|bid| bid.app == *app && bid.service == *service)
    }
}

/// The turn of a solicitation's namespace.
pub(super) fn turn_of(env: &Env, solicit: &Solicit) -> Option<Turn> {
    let shares = env.shares()?.tier(solicit.need.is_spare());
    let account = shares.account(&solicit.app.namespace);
    Some(shares.turn(account, &account.active, &quota_amounts(&solicit.need)))
}
