//! Gives this machine's running tasks the size that their service has now, without a restart.
//!
//! A task always shrinks. It grows only as a new task would be accepted: into free capacity, within its namespace's
//! limit, and with rights under a hard limit. The steward replaces a task that stays too small.
//!
//! # Invariants
//!
//! - A running claim's need changes only on its own machine, and grows only within capacity, limits and rights. A
//!   service's size is a note in its document, which no deploy writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Agent;
use super::live_changes::service_run_by;
use super::tasks::spec_key;
use crate::action::Action;
use crate::base::codec::encode;
use crate::base::ids::{AppId, ClaimId};
use crate::base::injected_bug::ResizeBug;
use crate::base::order::OrderBy;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::rules;
use crate::brain::rules::holds::Holds;
use crate::ledger::store_op::Local;
use crate::model::auto_resources::SIZED;
use crate::model::resources::{CPU_MILLIS, MEMORY_BYTES, RESERVED_MEMORY_BYTES, RESERVED_MEMORY_PERMILLE};
use crate::model::{Claim, ClaimState, Resources, ServiceSpec, TaskSpec};
use crate::placement::shares::Headroom;

/// The interval at which a task that could not be resized is tried again, in ms.
const RETRY_MS: u64 = 3_000;

/// The claims of a namespace, each with a dimension, whose growth the namespace's quota allows. `None` without a quota.
type Allowed = Option<BTreeSet<(ClaimId, &'static str)>>;

/// The schedule on which this machine compares its tasks with the sizes of their services.
#[derive(Debug, Default)]
pub(super) struct Resizes {
    /// The monotonic time of the next comparison, in ms.
    pub due_ms: Option<u64>,
    /// The live claims that the next comparison reads. No other claim is sized automatically or lacks its size.
    pub candidates: BTreeSet<ClaimId>,
    /// Whether the executor has been told the sizes since this peer started. An earlier run may have stopped first.
    has_repeated: bool,
}

impl Agent {
    /// Schedules the resize of a task that has just started, if its service's size changed after the auction began.
    pub(super) fn check_size(&mut self, env: &Env, claim: &Claim) {
        let Some(service) = resizable(env, claim) else { return };
        self.resizes.candidates.insert(claim.id);
        if !has_size(claim, service) {
            self.resizes.due_ms = Some(env.cx.now().ms);
        }
    }

    /// Adds a claim's memory reservation to its limits, so that the kernel can protect it.
    pub(super) fn with_reservation(&self, mut limits: Resources, claim: &Claim) -> Resources {
        let bytes = claim.need.get(MEMORY_BYTES);
        if bytes > 0 {
            let capacity = self.bidder.capacity.get(MEMORY_BYTES).max(1);
            limits.set(RESERVED_MEMORY_BYTES, bytes);
            limits.set(RESERVED_MEMORY_PERMILLE, bytes.saturating_mul(1_000).div_ceil(capacity));
        }
        limits
    }

    /// Whether a task is smaller than its service's size.
    pub(super) fn is_undersized(&self, env: &Env, id: &ClaimId) -> bool {
        self.claim(id).is_some_and(|claim| resizable(env, claim).is_some_and(|service| service.outgrows(claim)))
    }

    pub(super) fn resize_tick(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        if self.resizes.due_ms.take_if(|due_ms| *due_ms <= now).is_none() || !self.found {
            return;
        }
        let repeats = !std::mem::replace(&mut self.resizes.has_repeated, true);
        if repeats {
            self.resizes.candidates.extend(self.bidder.live().map(|mine| mine.claim.id));
        }

        let is_concerned = |claim: &Claim| {
            resizable(env, claim).is_some_and(|service| service.auto_resources().is_some() || !has_size(claim, service))
        };
        self.resizes.candidates.retain(|id| self.bidder.live_claim(id).is_some_and(|mine| is_concerned(&mine.claim)));

        let mut allowed = BTreeMap::new();
        for id in self.resizes.candidates.clone() {
            if !self.resize(env, id, repeats, &mut allowed) {
                self.resizes.due_ms = Some(now + RETRY_MS);
            }
        }
    }

    /// Brings a task as close to its service's size as possible. Returns whether it has that size now.
    fn resize(&mut self, env: &mut Env, id: ClaimId, repeats: bool, allowed: &mut BTreeMap<String, Allowed>) -> bool {
        let Some(mine) = self.bidder.claims.get(&id) else { return true };
        let (Some(service), Some(spec)) = (resizable(env, &mine.claim), mine.spec.clone()) else { return true };
        let mut claim = mine.claim.clone();
        // A task that is about to be preempted keeps the size on which its successor counts.
        let is_free = !self.bidder.is_victim(&id);
        let mut is_changed = false;
        for name in SIZED.into_iter().filter(|_| is_free) {
            let (before, after) = (claim.need.get(name), service.reserved(name));
            if after < before || after > before && self.may_grow(env, &claim, (name, after - before), allowed) {
                self.bidder.resize(&id, name, after);
                claim.need.set(name, after);
                // The kills so far say nothing about the new size.
                claim.oom_killed &= name != MEMORY_BYTES;
                self.bidder.claims.entry(id).and_modify(|mine| mine.claim.oom_killed = claim.oom_killed);
                self.capacity_freed |= after < before;
                is_changed = true;
            }
        }
        let (is_done, mut limits) = (has_size(&claim, service), rules::limits_of(env, &claim.task.app, service));
        if claim.need.get(MEMORY_BYTES) < service.reserved(MEMORY_BYTES) && spec.limits.get(MEMORY_BYTES) > 0 {
            limits.set(MEMORY_BYTES, spec.limits.get(MEMORY_BYTES));
        }
        let limits = self.with_reservation(limits, &claim);
        if is_changed {
            self.write_claim(env, &claim, Urgency::Now);
            self.rights_freed(env, &claim.task.app.namespace);
        }
        let cpu_millis = claim.need.get(CPU_MILLIS);
        let is_new = (spec.reserved_cpu_millis, &spec.limits) != (cpu_millis, &limits);
        if is_new {
            let spec = TaskSpec { reserved_cpu_millis: cpu_millis, limits: limits.clone(), ..TaskSpec::clone(&spec) };
            env.cx.write_local(Local { key: spec_key(&id), value: Some(encode(&spec)) }, Urgency::Now);
            self.bidder.set_spec(&id, Arc::new(spec));
        }
        if is_new || repeats {
            env.cx.emit(Action::Resize { claim: id, cpu_millis, limits });
        }
        is_done
    }

    fn may_grow(
        &mut self,
        env: &Env,
        claim: &Claim,
        (name, amount): (&'static str, u64),
        allowed: &mut BTreeMap<String, Allowed>,
    ) -> bool {
        let (namespace, growth) = (&claim.task.app.namespace, Resources([(name.to_string(), amount)].into()));
        if env.cx.resize_bug == Some(ResizeBug::GrowUnchecked) {
            return true;
        }
        let mut needed = self.kept_from(env, &claim.task.app, "");
        needed.0.retain(|kept, _| kept == name);
        needed.add(&growth);
        if self.bidder.closed.is_some() || !self.bidder.has_room_to_grow(&needed) {
            return false;
        }
        let allowed = allowed.entry(namespace.clone()).or_insert_with(|| self.allowed_growth(env, &claim.task.app));
        allowed.as_ref().is_none_or(|allowed| allowed.contains(&(claim.id, name)))
            && self.has_rights_to_grow(env, namespace, &growth)
    }

    /// Divides the room under the quota of an app's namespace among its tasks that are too small. All machines learn of
    /// a new size at once, so each goes through the same tasks in the same order. Together they stay within the limit.
    fn allowed_growth(&self, env: &Env, app: &AppId) -> Allowed {
        let (shares, namespace) = (env.shares()?, &app.namespace);
        let account = shares.account(namespace);
        let (mut limit, mut pinned) =
            (Headroom::under(&account.quota.limit, &account.held), shares.pinned_headroom(account));
        if limit.is_unlimited() && pinned.is_unlimited() {
            return None;
        }
        limit.take(&self.bidder.bid_for(namespace), 1);
        limit.take(&self.bidder.earmarked_for(namespace), 1);
        // No service has an empty name, so all holds come first.
        limit.take(&Holds::of(env).amounts_before(env, app, ""), 1);
        limit.take(&env.amounts_kept_from(app, ""), 1);
        let (mut claims, mut allowed) = (rules::active_claims(env, namespace), BTreeSet::new());
        claims.order_by_key(|claim| claim.id);
        for (claim, service) in claims.into_iter().filter_map(|claim| Some((claim, resizable(env, claim)?))) {
            for name in SIZED.into_iter().filter(|name| claim.need.get(name) < service.reserved(name)) {
                let growth = Resources([(name.to_string(), service.reserved(name) - claim.need.get(name))].into());
                if limit.copies(&growth) > 0 && (!claim.pinned || pinned.copies(&growth) > 0) {
                    limit.take(&growth, 1);
                    pinned.take(&growth, u32::from(claim.pinned));
                    allowed.insert((claim.id, name));
                }
            }
        }
        Some(allowed)
    }
}

/// The service whose size a claim follows. That includes a service that has lost `resources: auto`.
fn resizable<'a>(env: &'a Env, claim: &Claim) -> Option<&'a ServiceSpec> {
    let may_differ = claim.state == ClaimState::Running && !claim.task.app.is_drawn() && !claim.task.app.is_framework();
    may_differ.then(|| service_run_by(env, claim)).flatten().filter(|service| !service.is_spare())
}

fn has_size(claim: &Claim, service: &ServiceSpec) -> bool {
    SIZED.into_iter().all(|name| claim.need.get(name) == service.reserved(name))
}
