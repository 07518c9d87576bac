//! The steward's side of a hold: notices that a service starves, keeps the app's `hold` record up to date, and gives up
//! machines that do not come free.
//!
//! An app has at most one hold. It is reviewed when the app is reconciled, which each retry of a pending service causes.
//! A dormant service has no retries, so it is reviewed when it begins to starve, and after changes.
//!
//! - `machines`: chooses the machines.
//! - `quota`: applies the namespace's limit and fair share.

mod machines;
mod quota;

use std::collections::BTreeMap;
use std::sync::Arc;

use rialto_primitives::Backoff;

use self::machines::Choice;
use super::{Steward, StewardedApp, Waiting};
use crate::base::codec::encode;
use crate::base::ids::{AppId, PeerId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::record::Kind;
use crate::model::format::count;
use crate::model::hold::{HOLD_AFTER_MS, HoldRecord};
use crate::model::resources::GPU_PREFIX;
use crate::model::{AppSpec, Resources};
use crate::wire::market::{DeclineReason, full};

/// The minimum interval between reviews, in ms.
const REVIEW_MS: u64 = 5_000;
/// A review reads every claim. Repeated reviews of dormant services that have no use for a hold together read this many
/// in each ms, so that their cost does not grow with the product of waiting and running work.
const REREAD_CLAIMS_PER_MS: u64 = 5;
/// How long a review waits for the result of the service's auctions and awards, in ms.
const PLACING_MS: u64 = 30_000;
/// The failed attempts that a steward must have seen itself. The wait that it inherits may have had placements.
const TRIES_MIN: u32 = 5;
/// The maximum number of an app's starving services that one review considers.
const CONSIDERED_MAX: usize = 8;
/// How long a hold may make no progress. This doubles each time, so that jobs of any length are outwaited.
const PATIENCE: Backoff = Backoff::from_ms(900_000, 64 * 3_600_000);

/// Why a starving service has no hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoHold {
    /// Older holds have taken their part of the cluster, or of the limit.
    Older,
    /// Too few machines would have room after their jobs have ended.
    NoRoom,
    /// No smaller job is in the way, so the service gets its turn in the queue.
    NotLarge,
    Quota,
    FairShare,
    /// The last hold made no progress.
    Stalled,
}

/// The state of one app's hold.
#[derive(Debug, Default)]
pub(super) struct Holding {
    /// The monotonic time of the next review, in ms.
    review_ms: u64,
    /// The pending services that have had a placement or have starved.
    services: BTreeMap<String, Starvation>,
}

impl Holding {
    /// The time of the next review, if a service was refused a hold before the change at `changed_ms`.
    pub(super) fn next_review_ms(&self, service: &str, changed_ms: u64) -> Option<u64> {
        let state = self.services.get(service)?;
        (state.refusal.is_some() && !state.is_still_refused(changed_ms))
            .then_some(self.review_ms.max(state.rests_until_ms))
    }
}

/// The recent history of a pending service. Times are monotonic and in ms, unless stated otherwise.
#[derive(Debug, Default)]
struct Starvation {
    /// The wall-clock time of its last award, and whether it was due to a hold.
    placed: Option<(u64, bool)>,
    /// The fewest jobs that have been in the way of its hold, and when that number was reached.
    progress: Option<(usize, u64)>,
    stalls: u32,
    /// The machines that are not held for it, each until some time.
    avoided: BTreeMap<PeerId, u64>,
    /// No room under the limit is gathered for it before this time.
    paused_ms: u64,
    refusal: Option<NoHold>,
    reviewed_ms: u64,
    /// While the service is dormant, changes cause no review before this time.
    rests_until_ms: u64,
}

impl Starvation {
    /// Whether the last review refused a hold after the change at `changed_ms`, for a reason that time does not remove.
    fn is_still_refused(&self, changed_ms: u64) -> bool {
        self.refusal.is_some_and(|refusal| refusal != NoHold::Stalled) && changed_ms < self.reviewed_ms
    }

    /// Notes the state of the hold. Returns whether it has stalled, and then avoids the machines that are to blame.
    fn has_stalled(&mut self, env: &Env, choice: &Choice, current: Option<&HoldRecord>) -> bool {
        let (now, machines) = (env.cx.now().ms, &choice.record.machines);
        let is_same = current.is_some_and(|current| current.machines.keys().eq(machines.keys()));
        let jobs = choice.busy.values().sum();
        let (_, since_ms) = *match &mut self.progress {
            Some(progress) if is_same && progress.0 <= jobs => progress,
            other => other.insert((jobs, now)),
        };
        let patience_ms = PATIENCE.delay_ms(self.stalls);
        let is_expected = machines.values().any(|held| held.starts_at > env.majority_now().wall);
        if now < since_ms + patience_ms || is_expected {
            return false;
        }
        let blamed = machines.keys().filter(|peer| choice.busy.is_empty() || choice.busy.contains_key(*peer));
        self.avoided.extend(blamed.map(|peer| (*peer, now + patience_ms)));
        (self.stalls, self.progress, self.paused_ms) = (self.stalls + 1, None, now + patience_ms);
        true
    }
}

impl StewardedApp {
    /// The starving services, oldest first, each with the wall-clock time since which it has had no placement. A service
    /// that only its hold has served keeps starving, but queues behind the others.
    fn starving(&self, wall: u64, current: Option<&HoldRecord>) -> Vec<(u64, String)> {
        let mut starving = Vec::new();
        for (name, waiting) in &self.waiting {
            let own = current.filter(|record| record.service == *name);
            let began = own.map_or(waiting.rank.since, |record| record.since);
            let placed = self.holding.services.get(name).and_then(|state| state.placed);
            let (since, goes_on) = placed.filter(|(at, _)| *at >= began).unwrap_or((began, own.is_some()));
            let has_tried = waiting.tries >= TRIES_MIN || waiting.is_dormant();
            if goes_on || wall.saturating_sub(since) >= HOLD_AFTER_MS && has_tried {
                starving.push((since, name.clone()));
            }
        }
        starving.sort();
        starving
    }

    /// Avoids the machines that declined a service although they may have had the capacity.
    fn avoid_unfit(&mut self, now_ms: u64, name: &str, need: &Resources) {
        let avoided = &mut self.holding.services.entry(name.into()).or_default().avoided;
        avoided.retain(|_, until_ms| *until_ms > now_ms);
        let declines = self.answers.get(name).into_iter().flat_map(|answers| &answers.declines);
        for (peer, _) in declines.filter(|(_, reason)| !passes_with_time(reason, need)) {
            avoided.entry(*peer).or_insert(now_ms + HOLD_AFTER_MS);
        }
    }
}

/// Whether the end of other tasks removes the reason for a decline.
fn passes_with_time(reason: &DeclineReason, need: &Resources) -> bool {
    match reason {
        DeclineReason::Full(what) => {
            need.get(what) > 0 || what.starts_with(GPU_PREFIX) || matches!(&**what, full::RESERVED | full::START_RATE)
        }
        DeclineReason::Queued | DeclineReason::Quota(_) | DeclineReason::Rights(_) | DeclineReason::Crowded(_) => true,
        _ => false,
    }
}

impl Steward {
    /// Notes an award for a service, which ends its starvation unless a hold brought it about.
    pub(super) fn note_placement(&mut self, env: &Env, app: &AppId, service: &str, machine: &PeerId) {
        let Some(stewarded) = self.stewarded.get_mut(app).filter(|one| one.waiting.contains_key(service)) else {
            return;
        };
        let own = own_hold(env, app).filter(|record| record.service == service);
        if own.is_some() {
            stewarded.holding.review_ms = stewarded.holding.review_ms.min(env.cx.now().ms);
        }
        let by_hold = own.is_some_and(|record| record.machines.is_empty() || record.machines.contains_key(machine));
        let state = stewarded.holding.services.entry(service.into()).or_default();
        (state.placed, state.progress) = (Some((env.majority_now().wall, by_hold)), None);
    }

    /// Creates, changes or ends an app's hold.
    pub(super) fn review_hold(&mut self, env: &mut Env, app: &AppId, spec: &AppSpec) {
        let (now, current) = (env.cx.now().ms, own_hold(env, app));
        let current = current.as_deref();
        let is_placing = current.is_some_and(|own| self.placing().any(|(of, name)| of == app && *name == own.service));
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let StewardedApp { holding, waiting, .. } = &mut **stewarded;
        if waiting.is_empty() && current.is_none() {
            *holding = Holding::default();
            return;
        }
        if holding.review_ms == 0 {
            // After a restart, the first auction must show whether the recorded hold is still needed.
            holding.review_ms = now;
        }
        if is_placing && now < holding.review_ms + PLACING_MS {
            return;
        }
        holding.services.retain(|name, _| waiting.contains_key(name));

        // No retry marks the moment at which a dormant service begins to starve.
        for (name, waiting) in waiting.iter().filter(|(_, waiting)| waiting.is_dormant()) {
            let placed_at = holding.services.get(name).and_then(|state| state.placed).map_or(0, |(at, _)| at);
            let starves_at = waiting.rank.since.max(placed_at).saturating_add(HOLD_AFTER_MS);
            let left_ms = starves_at.saturating_sub(env.majority_now().wall);
            if left_ms > 0 {
                holding.review_ms = holding.review_ms.min(now + left_ms);
                self.timers.schedule(app, now + left_ms);
            }
        }

        // A review reads every claim, so it is not repeated while nothing changes.
        let is_settled = |(name, waiting): (&String, &Waiting)| {
            let is_refused =
                |state: &Starvation| now < state.rests_until_ms || state.is_still_refused(self.dormancy.changed_ms);
            waiting.is_dormant() && holding.services.get(name).is_some_and(is_refused)
        };
        if current.is_none() && waiting.iter().all(is_settled) {
            return;
        }

        if now < holding.review_ms && current.is_none_or(|own| waiting.contains_key(&own.service)) {
            return;
        }
        holding.review_ms = now + REVIEW_MS;
        let mut next = None;
        for (since, name) in stewarded.starving(env.majority_now().wall, current).into_iter().take(CONSIDERED_MAX) {
            let Some(service) = spec.services.get(&name).filter(|one| !one.is_spare() && one.sidecar_of().is_none())
            else {
                continue;
            };
            let own = current.filter(|record| record.service == name);
            self.stewarded.get_mut(app).into_iter().for_each(|one| one.avoid_unfit(now, &name, &service.need()));
            let choice = self.choose_hold(env, (app, &name, service), since, own);
            let Some(state) = self.stewarded.get_mut(app).and_then(|one| one.holding.services.get_mut(&name)) else {
                continue;
            };
            let choice = choice.and_then(|choice| match state.has_stalled(env, &choice, own) {
                true => Err(NoHold::Stalled),
                false => Ok(choice.record),
            });
            state.reviewed_ms = now;
            state.refusal = choice.as_ref().err().copied();
            state.rests_until_ms = now + rest_ms(state.refusal, self.waits.len(), claim_count(env));
            next = choice.ok();
            if next.is_some() {
                break;
            }
        }
        write_hold(env, app, current, next.as_ref());
    }

    /// Why a starving service has no hold, according to the last review.
    pub(crate) fn hold_refusal(&self, app: &AppId, service: &str) -> Option<NoHold> {
        let state = self.stewarded.get(app)?.holding.services.get(service)?;
        state.refusal
    }

    /// Deletes the holds that this peer has written for apps that it no longer stewards.
    pub(super) fn drop_former_holds(&self, env: &mut Env) {
        let own = env.state.index().holds.keys().filter(|(owner, app)| *owner == env.cx.me() && !self.has_app(app));
        for app in own.map(|(_, app)| app.clone()).collect::<Vec<_>>() {
            env.write_and_apply(Kind::HOLD, &app.to_string(), None, Urgency::Ordinary);
        }
    }
}

/// How long a dormant service rests after a review, among `waiting` apps of this steward and `claims` in the cluster.
fn rest_ms(refusal: Option<NoHold>, waiting: usize, claims: usize) -> u64 {
    // The other refusals end with an older hold or with a namespace's use, and the next service should follow at once.
    match refusal {
        Some(NoHold::NoRoom | NoHold::NotLarge) => waiting as u64 * claims as u64 / REREAD_CLAIMS_PER_MS,
        _ => 0,
    }
}

fn claim_count(env: &Env) -> usize {
    env.peers.members().live().map(|peer| env.state.index().claims_of(&peer).count()).sum()
}

fn own_hold(env: &Env, app: &AppId) -> Option<Arc<HoldRecord>> {
    let holds = &env.state.index().holds;
    if holds.is_empty() { None } else { holds.get(&(env.cx.me(), app.clone())).cloned() }
}

fn write_hold(env: &mut Env, app: &AppId, current: Option<&HoldRecord>, next: Option<&HoldRecord>) {
    if current == next {
        return;
    }
    if let Some(next) = next.filter(|next| current.is_none_or(|current| current.service != next.service)) {
        let text = match next.machines.len() {
            0 => "room under the namespace's limit is held for it".into(),
            machines => format!("capacity is held for it on {}", count(machines as u64, "machine")),
        };
        env.note_in(&app.namespace, "held", format!("{}.{}", app.name, next.service), text);
    }
    env.write_and_apply(Kind::HOLD, &app.to_string(), next.map(encode), Urgency::Ordinary);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_queue_in_a_large_cluster_delays_a_review() {
        assert!(rest_ms(Some(NoHold::NotLarge), 50, 400) < REVIEW_MS);
        assert!(rest_ms(Some(NoHold::NoRoom), 700, 2_400) > 60 * REVIEW_MS);
        assert_eq!(rest_ms(Some(NoHold::Older), 700, 2_400), 0);
        assert_eq!(rest_ms(None, 700, 2_400), 0);
    }
}
