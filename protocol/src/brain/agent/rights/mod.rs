//! This machine's rights under hard limits: stores them, and schedules the requests that draw and return them.
//!
//! A machine that cannot get rights writes a `shortage` record. While a live machine has one, all machines return their
//! spare rights in that namespace. A machine returns rights only directly after a response from the lock group, so it
//! keeps them while there is no quorum.
//!
//! Stored rights are valid only in the same boot and data directory. A copy of the disk, or a machine that was declared
//! switched off, therefore starts without any.
//!
//! - `gate`: checks bids, awards and preparations.
//! - `hold`: draws the rights for held capacity.
//!
//! # Invariants
//!
//! - A machine accepts a task only with rights that the lock group has recorded, and returns rights only after their
//!   loss is durable on its own disk.

mod gate;
mod hold;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rialto_primitives::Backoff;
use serde::{Deserialize, Serialize};

use self::gate::Usage;
use super::Agent;
use super::machine::drains;
use crate::action::Action;
use crate::base::codec::{decode, encode};
use crate::base::ids::{BidId, ClaimId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::record::Kind;
use crate::ledger::store_op::Local;
use crate::membership::State;
use crate::model::Resources;
use crate::model::namespace::quota_amounts;
use crate::rights::{ACCOUNTS_MAX, Holder, Operation, RightsRequest, RightsResponse, Situation};
use crate::wire::market::Award;

/// The prefix of the local keys. The number is the version of [`Saved`].
const SAVED_PREFIX: &str = "rights/1/";
/// The minimum interval between requests that no award waits for, in ms.
const PAUSE_MS: u64 = 250;
/// The maximum delay before a failed request is repeated in a small cluster, in ms.
const RETRY_MS_MAX: u64 = 2_000;
/// How long a shortage lasts after rights were last refused, in ms. It exceeds the stewards' longest backoff.
const SHORTAGE_MS: u64 = 15_000;
/// The interval at which a machine confirms its account, in ms. That corrects the effects of a lost or late request.
const AUDIT_MS: u64 = 60_000;
/// The time per machine over which a large cluster spreads its audits, in ms.
const AUDIT_MS_PER_MACHINE: u64 = 500;
/// The time per machine over which requests with a common cause are spread, in ms.
const SPREAD_MS_PER_MACHINE: u64 = 4;
/// In a cluster of more machines than this, a machine returns its rights after [`IDLE_MS`] without tasks or bids.
const SMALL_CLUSTER_MAX: u64 = 32;
const IDLE_MS: u64 = 600_000;

/// The stored rights of one namespace.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Saved {
    /// Identifies the boot and the data directory.
    place: Option<u64>,
    rights: Resources,
}

/// This machine's rights in all namespaces.
#[derive(Debug, Default)]
pub(in crate::brain) struct Rights {
    namespaces: BTreeMap<String, NamespaceRights>,
    /// The stored rights, until the host is identified.
    saved: BTreeMap<String, Saved>,
    /// The claims from before a restart that may not start, because no rights are known to cover them.
    withheld: BTreeSet<ClaimId>,
    /// By namespace, the machines that have a `shortage` record.
    shortages: BTreeMap<String, BTreeSet<PeerId>>,
    wanted_hold: Option<hold::WantedHold>,
    /// No namespace has work before this monotonic time, in ms.
    due_ms: Option<u64>,
}

/// This machine's rights in one namespace, and its requests for them. Times are monotonic, in ms.
#[derive(Debug, Default)]
struct NamespaceRights {
    holder: Holder,
    /// The awards that wait for a draw, with their stewards. Each has a reservation, which bounds their number.
    awards: Vec<(PeerId, Arc<Award>)>,
    /// The total use for which this machine would have bid, if it had expected to get the rights.
    wanted: Option<Resources>,
    /// The removed machines whose accounts this machine closes.
    removed: Vec<PeerId>,
    in_flight: Option<InFlight>,
    due_ms: u64,
    sent_ms: u64,
    failures: u32,
    solicited_ms: u64,
    /// The end of this machine's shortage.
    short_until_ms: u64,
    /// The earliest time at which the accounts of all removed machines are closed again.
    sweep_ms: u64,
}

#[derive(Debug)]
enum InFlight {
    /// A settlement. It may draw rights for an award, which needs this total use.
    Settle { award: Option<(BidId, Resources)>, closes: bool },
    /// The forfeiture of this many machines from the start of `removed`.
    Forfeit(usize),
}

impl Rights {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.due_ms
    }

    pub(super) fn withholds(&self, claim: &ClaimId) -> bool {
        self.withheld.contains(claim)
    }

    fn of(&mut self, namespace: &str, now_ms: u64) -> &mut NamespaceRights {
        let new = || NamespaceRights { due_ms: u64::MAX, solicited_ms: now_ms, ..NamespaceRights::default() };
        self.namespaces.entry(namespace.into()).or_insert_with(new)
    }

    /// Makes a namespace's next request due no later than `at_ms`.
    fn schedule(&mut self, namespace: &str, at_ms: u64) {
        let state = self.of(namespace, at_ms);
        state.due_ms = state.due_ms.min(at_ms);
        self.due_ms = Some(self.due_ms.map_or(at_ms, |due_ms| due_ms.min(at_ms)));
    }

    /// Reads the stored rights at startup.
    fn restore(&mut self, local: &BTreeMap<String, Vec<u8>>) {
        let read =
            |(key, value): (&String, &Vec<u8>)| Some((key.strip_prefix(SAVED_PREFIX)?.into(), decode(value).ok()?));
        self.saved = local.iter().filter_map(read).collect();
    }
}

impl Agent {
    /// The facts about a namespace, or `None` if it has no hard limit.
    fn situation(&self, env: &Env, namespace: &str) -> Option<Situation> {
        let quota = &env.state.index().namespaces.get(namespace).filter(|found| found.quota.hard)?.quota;
        let (used, machines) = (Usage::of(&self.bidder, namespace).total, live_machines(env));
        debug_assert!(
            env.cx.has(InjectedBug::EndEarly)
                || env.cx.has(InjectedBug::FreeRoomEarly)
                || used == Usage::recount(&self.bidder, namespace),
            "a namespace's running total matches its claims"
        );

        let is_old = |state: &NamespaceRights| env.cx.now().ms > state.solicited_ms + IDLE_MS;
        let is_idle = machines > SMALL_CLUSTER_MAX
            && used.0.is_empty()
            && self.rights.namespaces.get(namespace).is_some_and(is_old);
        let is_recalled = is_idle || drains(env) || self.has_shortage(env, namespace);
        Some(Situation { limit: quota.limit.clone(), used, machines, is_recalled })
    }

    fn has_shortage(&self, env: &Env, namespace: &str) -> bool {
        let mut short = self.rights.shortages.get(namespace).into_iter().flatten();
        short.any(|machine| *machine == env.cx.me() || env.peers.members().state(machine) == State::Alive)
    }

    fn reports_shortage(&self, env: &Env, namespace: &str) -> bool {
        self.rights.shortages.get(namespace).is_some_and(|short| short.contains(&env.cx.me()))
    }

    /// Schedules a request for a cause that all machines see at the same time.
    fn settle_spread(&mut self, env: &mut Env, namespace: &str) {
        let delay_ms = env.cx.draw() % (1 + live_machines(env) * SPREAD_MS_PER_MACHINE);
        self.rights.schedule(namespace, env.cx.now().ms + delay_ms);
    }

    /// Schedules a request that no award waits for. After a failure, the retry is already scheduled.
    fn settle_soon(&mut self, env: &Env, namespace: &str) {
        let now = env.cx.now().ms;
        let state = self.rights.of(namespace, now);
        if state.failures == 0 {
            let at_ms = now.max(state.sent_ms + PAUSE_MS);
            self.rights.schedule(namespace, at_ms);
        }
    }

    /// Notes that a task of this size was solicited. `wanted` is set if the bid was reduced for lack of rights.
    fn note_demand(&mut self, env: &Env, namespace: &str, at: &Situation, need: &Resources, wanted: Option<Resources>) {
        let now = env.cx.now().ms;
        let state = self.rights.of(namespace, now);
        (state.holder.unit, state.solicited_ms) = (quota_amounts(need), now);
        let asks = wanted.is_some() || state.holder.wants_chunk(at);
        if let Some(wanted) = wanted {
            state.wanted = Some(state.wanted.take().unwrap_or_default().most(&wanted));
        }
        if asks {
            self.settle_soon(env, namespace);
        }
    }

    /// Reports this machine's use after a namespace's settings have changed.
    pub(super) fn limit_changed(&mut self, env: &mut Env, namespace: &str) {
        let is_hard = env.state.index().namespaces.get(namespace).is_some_and(|found| found.quota.hard);
        if is_hard || self.rights.namespaces.contains_key(namespace) {
            self.settle_spread(env, namespace);
        }
    }

    /// Applies a `shortage` record, whose key is the namespace.
    pub(super) fn shortage_changed(&mut self, env: &mut Env, owner: PeerId, namespace: &str, exists: bool) {
        let before = self.has_shortage(env, namespace);
        let short = self.rights.shortages.entry(namespace.into()).or_default();
        if exists {
            short.insert(owner);
        } else {
            short.remove(&owner);
        }
        if short.is_empty() {
            self.rights.shortages.remove(namespace);
        }
        let takes_part = |state: &NamespaceRights| !state.holder.rights.0.is_empty() || !state.holder.unit.0.is_empty();
        let is_affected = self.rights.namespaces.get(namespace).is_some_and(takes_part);
        if exists && owner == env.cx.me() || is_affected && before != self.has_shortage(env, namespace) {
            self.settle_spread(env, namespace);
        }
    }

    /// Closes the accounts of a removed machine, if this peer removed it or needs its rights.
    pub(super) fn forfeit_rights(&mut self, env: &Env, removed_by: PeerId, machine: PeerId) {
        let now = env.cx.now().ms;
        for namespace in self.rights.namespaces.keys().cloned().collect::<Vec<_>>() {
            if removed_by == env.cx.me() || self.reports_shortage(env, &namespace) {
                self.rights.of(&namespace, now).removed.push(machine);
                self.rights.schedule(&namespace, now);
            }
        }
    }

    /// Returns the rights of a task that has ended, if they are surplus.
    pub(super) fn rights_freed(&mut self, env: &Env, namespace: &str) {
        let Some(state) = self.rights.namespaces.get(namespace) else { return };
        if self.situation(env, namespace).is_some_and(|at| state.holder.has_surplus(&at)) {
            self.settle_soon(env, namespace);
        }
    }

    /// Returns all spare rights, because this machine drains.
    pub(super) fn return_spare_rights(&mut self, env: &Env) {
        for namespace in self.rights.namespaces.keys().cloned().collect::<Vec<_>>() {
            self.settle_soon(env, &namespace);
        }
    }

    /// Whether a request is in flight or about to be sent, in a namespace whose last request succeeded.
    pub(crate) fn is_settling_rights(&self, now_ms: u64) -> bool {
        let mut reachable = self.rights.namespaces.values().filter(|state| state.failures == 0);
        reachable.any(|state| state.in_flight.is_some() || state.due_ms <= now_ms + PAUSE_MS)
    }

    /// Reads the stored rights, and withholds the restored claims under hard limits until those rights are verified.
    pub(super) fn restore_rights(&mut self, env: &Env, local: &BTreeMap<String, Vec<u8>>) {
        self.rights.restore(local);
        let is_hard = |name: &str| env.state.index().namespaces.get(name).is_some_and(|found| found.quota.hard);
        let open = self.bidder.claims.values().map(|mine| &mine.claim).filter(|claim| !claim.state.has_ended());
        self.rights.withheld = open.filter(|claim| is_hard(&claim.task.app.namespace)).map(|claim| claim.id).collect();
    }

    /// Takes over the stored rights that belong to this boot and data directory.
    pub(super) fn resume_rights(&mut self, env: &mut Env) {
        let (now, place) = (env.cx.now().ms, env.standing.place);
        for (namespace, saved) in std::mem::take(&mut self.rights.saved) {
            if place.is_some() && saved.place == place {
                self.rights.of(&namespace, now).holder.rights = saved.rights;
            } else {
                self.save_rights(env, &namespace);
            }
            self.rights.schedule(&namespace, now);
        }
        let mut withheld = std::mem::take(&mut self.rights.withheld);
        withheld.retain(|claim| !self.has_rights_to_resume(env, claim));
        self.rights.withheld = withheld;
    }

    fn save_rights(&mut self, env: &mut Env, namespace: &str) {
        let rights = self.rights.of(namespace, env.cx.now().ms).holder.rights.clone();
        let value = (!rights.0.is_empty()).then(|| encode(&Saved { place: env.standing.place, rights }));
        env.cx.write_local(Local { key: format!("{SAVED_PREFIX}{namespace}"), value }, Urgency::Now);
    }

    /// Sends the requests that are due.
    pub(super) fn rights_tick(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        if self.rights.due_ms.is_none_or(|due_ms| due_ms > now) {
            return;
        }
        let due = self.rights.namespaces.iter().filter(|(_, state)| state.due_ms <= now && state.in_flight.is_none());
        for namespace in due.map(|(namespace, _)| namespace.clone()).collect::<Vec<_>>() {
            self.request_rights(env, &namespace);
        }
        let idle = self.rights.namespaces.values().filter(|state| state.in_flight.is_none());
        self.rights.due_ms = idle.map(|state| state.due_ms).min().filter(|due_ms| *due_ms < u64::MAX);
    }

    fn request_rights(&mut self, env: &mut Env, namespace: &str) {
        let (now, me) = (env.cx.now().ms, env.cx.me());
        if !self.found || !self.strays.is_empty() || env.standing.is_held {
            // The machine cannot state its use yet.
            self.rights.of(namespace, now).due_ms = now + PAUSE_MS;
            return;
        }
        if self.reports_shortage(env, namespace) && self.rights.of(namespace, now).short_until_ms <= now {
            self.write_and_observe(env, Kind::SHORTAGE, namespace, None, Urgency::Ordinary);
        }
        let situation = self.situation(env, namespace);
        let closes = situation.is_none();
        let state = self.rights.of(namespace, now);
        (state.due_ms, state.sent_ms) = (u64::MAX, now);
        if env.changed_hardware().is_some() || env.state.index().departed.contains_key(&me) {
            // The account belongs to the original machine, or has been closed.
            return self.rights_failed(env, namespace);
        }
        if closes && !std::mem::take(&mut self.rights.of(namespace, now).holder.rights).0.is_empty() {
            self.save_rights(env, namespace);
        }
        let (at, token, bidder) = (situation.unwrap_or_default(), env.cx.draw(), &self.bidder);
        let with_hold = self.rights.with_wanted_hold(namespace, &at.used);
        let state = self.rights.of(namespace, now);
        let operation = if state.removed.is_empty() {
            let award = state.awards.iter().find_map(|(_, award)| {
                Some((award.bid, Usage::of(bidder, namespace).with(bidder.reservation(&award.bid)?, award.slots.len())))
            });
            let settlement =
                state.holder.settlement(me, token, &at, award.as_ref().map_or(&with_hold, |(_, after)| after));
            state.in_flight = Some(InFlight::Settle { award, closes });
            Operation::Settle(Box::new(settlement))
        } else {
            let batch: Vec<PeerId> = state.removed.iter().copied().take(ACCOUNTS_MAX).collect();
            state.in_flight = Some(InFlight::Forfeit(batch.len()));
            Operation::Forfeit(batch)
        };
        // A return must be durable here before the lock group can grant the same rights to another machine.
        env.cx.hold(Action::Rights { request: RightsRequest::new(namespace, operation) });
    }

    /// Handles the result of [`Action::Rights`].
    pub(in crate::brain) fn handle_rights(
        &mut self,
        env: &mut Env,
        namespace: &str,
        result: Result<RightsResponse, String>,
    ) {
        let now = env.cx.now().ms;
        let Some(state) = self.rights.namespaces.get_mut(namespace) else { return };
        let Some(request) = state.in_flight.take() else { return };
        let Ok(response) = result else { return self.rights_failed(env, namespace) };
        let (award, closes) = match request {
            InFlight::Settle { award, closes } => (award, closes),
            InFlight::Forfeit(count) => {
                state.removed.drain(..count);
                return self.rights.schedule(namespace, now);
            }
        };
        let before = state.holder.rights.clone();
        if !state.holder.settled(response) {
            return self.rights.schedule(namespace, now);
        }
        // Bids that were withheld for lack of a quorum may be possible now.
        self.capacity_freed |= std::mem::take(&mut state.failures) > 0;
        let (awards, is_changed) = (std::mem::take(&mut state.awards), state.holder.rights != before);
        if is_changed {
            self.save_rights(env, namespace);
            self.follow_holds(env);
        }
        let at = self.situation(env, namespace);
        let state = self.rights.of(namespace, now);
        let lacks = |after: &Resources| at.as_ref().is_some_and(|at| !state.holder.deficit(at, after).0.is_empty());
        let refused = award.filter(|(_, after)| lacks(after));
        if let Some((_, after)) = &refused {
            state.wanted = Some(state.wanted.take().unwrap_or_default().most(after));
        }
        for (steward, award) in awards {
            match &refused {
                Some((bid, _)) if *bid == award.bid => self.reject_award(env, steward, &award),
                _ => self.awarded(env, steward, &award),
            }
        }
        match self.situation(env, namespace) {
            Some(at) => self.review_rights(env, namespace, at),
            None if closes && !self.reports_shortage(env, namespace) => drop(self.rights.namespaces.remove(namespace)),
            None => {
                self.rights.of(namespace, now).short_until_ms = 0;
                self.rights.schedule(namespace, now);
            }
        }
    }

    /// Acts on fresh totals: reports a shortage or offers capacity again, and returns surplus rights.
    fn review_rights(&mut self, env: &mut Env, namespace: &str, at: Situation) {
        let (now, audit_ms) = (env.cx.now().ms, audit_ms(env));
        let state = self.rights.of(namespace, now);
        let is_short = state.wanted.take().map(|wanted| state.holder.shortfall(&at, &wanted).is_some());
        self.capacity_freed |= is_short == Some(false);
        if is_short == Some(true) {
            state.short_until_ms = now + SHORTAGE_MS;
            if !self.has_shortage(env, namespace) {
                self.write_and_observe(env, Kind::SHORTAGE, namespace, Some(encode(&true)), Urgency::Now);
            }
        }
        let reports = self.reports_shortage(env, namespace);
        let state = self.rights.of(namespace, now);
        let mut next_ms = now + audit_ms;
        if reports {
            next_ms = state.short_until_ms.max(now);
            if state.sweep_ms <= now {
                // The peer that removed a machine may have stopped before it closed the account.
                (state.removed, state.sweep_ms) =
                    (env.state.index().departed.keys().copied().collect(), now + audit_ms);
            }
        }
        if !state.removed.is_empty() {
            next_ms = now;
        }
        // Rights for a waiting award are not surplus.
        if state.awards.is_empty() && state.holder.has_surplus(&at) {
            state.holder.release_surplus(&at);
            self.save_rights(env, namespace);
            next_ms = now;
        }
        let due_ms = self.rights.of(namespace, now).due_ms;
        self.rights.schedule(namespace, next_ms.min(due_ms));
    }

    /// Rejects the waiting awards, so that machines with spare rights get them, and schedules a retry.
    fn rights_failed(&mut self, env: &mut Env, namespace: &str) {
        let (now, most_ms) = (env.cx.now().ms, RETRY_MS_MAX.max(live_machines(env) * SPREAD_MS_PER_MACHINE));
        let state = self.rights.of(namespace, now);
        state.holder.failed();
        let delay_ms = Backoff::from_ms(PAUSE_MS, most_ms.min(64_000)).delay_ms(state.failures);
        (state.failures, state.due_ms) = (state.failures.saturating_add(1), u64::MAX);
        let awards = std::mem::take(&mut state.awards);
        // Stewards solicit only some machines, so one with spare rights makes offers.
        self.capacity_freed |= !state.holder.rights.0.is_empty();
        let delay_ms = delay_ms / 2 + env.cx.draw() % (delay_ms / 2);
        self.rights.schedule(namespace, now + delay_ms);
        awards.into_iter().for_each(|(steward, award)| self.reject_award(env, steward, &award));
    }
}

fn live_machines(env: &Env) -> u64 {
    env.peers.members().live_count() as u64
}

fn audit_ms(env: &Env) -> u64 {
    AUDIT_MS.max(live_machines(env) * AUDIT_MS_PER_MACHINE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_format_is_stable() {
        let bytes = b"\xa2\x65place\x07\x66rights\xa1\x63cpu\x05";
        let saved = Saved { place: Some(7), rights: Resources([("cpu".to_string(), 5)].into()) };
        assert_eq!(encode(&saved), bytes);
        let mut rights = Rights::default();
        rights.restore(&[("rights/1/team".to_string(), bytes.to_vec())].into());
        assert_eq!(rights.saved["team"], saved);
    }
}
