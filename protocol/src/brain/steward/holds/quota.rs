//! Decides for how many tasks a namespace's limit and fair share allow a hold.

use super::NoHold;
use super::machines::is_smaller;
use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::brain::rules;
use crate::brain::rules::holds::Held;
use crate::model::hold::HOLD_AFTER_MS;
use crate::model::namespace::quota_amounts;
use crate::model::{Claim, Resources, ServiceSpec};
use crate::placement::holds::is_fair;
use crate::placement::shares::{Headroom, Shares, times};

/// The number of entries in a namespace's queue that count as its demand.
const DEMANDS_MAX: usize = 1_024;

/// The hold that a quota allows.
#[derive(Clone, Copy, Debug)]
pub(super) enum Allowed {
    /// Machines may hold capacity for this many tasks.
    Now(u32),
    /// The namespace's own jobs fill its limit, so the hold must first gather room under that.
    Later,
}

/// Allows a hold for between `least` and `most` tasks. `older` are the holds before it. `is_at_limit` means that the
/// limit stopped the last auction.
pub(super) fn allowed_tasks(
    env: &Env,
    (app, name, spec): (&AppId, &str, &ServiceSpec),
    (least, mut most): (u32, u32),
    older: &[Held<'_>],
    is_at_limit: bool,
) -> Result<Allowed, NoHold> {
    let Some(shares) = env.shares() else { return Ok(Allowed::Now(most)) };
    let (account, need) = (shares.account(&app.namespace), spec.need());
    let amounts = quota_amounts(&need);
    let mut on_hold = Resources::default();
    older.iter().filter(|held| held.app.namespace == app.namespace).for_each(|held| on_hold.add(&held.amounts()));
    if spec.runs_once() {
        most = most.min(shares.pinned_headroom(account).copies(&amounts));
    }
    if most < least {
        return Err(NoHold::Quota);
    }
    let mut jobs = rules::active_claims(env, &app.namespace);
    jobs.retain(|Claim { task, need, .. }| {
        let is_own = task.app == *app && task.service == name;
        !is_own
            && !need.is_spare()
            && env.state.desired_service(&task.app, &task.service).is_some_and(ServiceSpec::is_batch)
    });

    // A job does not count for the share, because it ends or gives way. A long one that cannot be preempted does.
    let (mut lasting, wall) = (account.active.clone(), env.majority_now().wall);
    let passing = jobs.iter().filter(|job| !job.pinned || wall.saturating_sub(job.accepted_at) < HOLD_AFTER_MS);
    passing.for_each(|job| lasting.sub(&quota_amounts(&job.need)));
    lasting.add(&on_hold);
    let demands = demands_of_others(env, shares, &app.namespace);
    let is_due = |count: &u32| {
        let mut goal = times(&amounts, *count);
        goal.add(&lasting);
        account.guaranteed_copies(&lasting, &amounts) >= *count
            || is_fair(shares, &app.namespace, (&goal, &amounts), &demands)
    };
    most = [most, least].into_iter().find(is_due).ok_or(NoHold::FairShare)?;

    let mut limit = Headroom::under(&account.quota.limit, &account.held);
    limit.take(&on_hold, 1);
    if limit.copies(&amounts) >= least && !is_at_limit {
        return Ok(Allowed::Now(most.min(limit.copies(&amounts))));
    }
    if !on_hold.0.is_empty() {
        return Err(NoHold::Older);
    }
    // Spare tasks give way at the limit.
    let (mut held, spare) = (account.held.clone(), &shares.spare().account(&app.namespace).held);
    held.sub(spare);
    jobs.iter().for_each(|job| held.sub(&quota_amounts(&job.need)));
    if Headroom::under(&account.quota.limit, &held).copies(&amounts) < least {
        return Err(NoHold::Quota);
    }
    let is_large = least > 1 || !spare.0.is_empty() || jobs.iter().any(|job| is_smaller(&job.need, &need));
    if is_large { Ok(Allowed::Later) } else { Err(NoHold::NotLarge) }
}

/// What each other namespace has and waits for, within its limit.
fn demands_of_others<'a>(env: &Env, shares: &'a Shares, namespace: &str) -> Vec<(&'a str, Resources)> {
    let others = shares.accounts().filter(|(name, _)| *name != namespace);
    let demands = others.map(|(name, account)| {
        let mut demand = account.active.clone();
        for (_, pending) in env.pending_by_rank(name, DEMANDS_MAX).filter(|(_, pending)| !pending.need.is_spare()) {
            demand.add(&times(&quota_amounts(&pending.need), pending.count));
        }
        for (resource, amount) in &mut demand.0 {
            *amount = account.quota.limit.0.get(resource).map_or(*amount, |limit| (*limit).min(*amount));
        }
        (name, demand)
    });
    demands.collect()
}
