//! Plans preemptions between namespaces, and describes the quota that holds a task back.

use super::budgets::is_protected;
use super::min_runtime::is_within_min_runtime;
use crate::base::ids::AppId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::format::{dimension, quota_amount};
use crate::model::{Claim, ClaimState, Resources};
use crate::placement::reclaim::{self, Host, Request, Step};
use crate::placement::shares::Headroom;

/// A quota that can keep a task from being placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hold {
    /// The limit of its namespace.
    Limit,
    /// The guarantees of other namespaces, because the task could not be preempted.
    Guarantees,
}

/// The claims that determine a namespace's share.
pub(in crate::brain) fn active_claims<'a>(env: &'a Env, namespace: &str) -> Vec<&'a Claim> {
    let first = AppId { namespace: namespace.into(), ..AppId::default() };
    let apps = env.state.index().claims.range(first..).take_while(|(app, _)| app.namespace == namespace);
    let entries = apps.flat_map(|(_, services)| services.values()).flat_map(|slots| slots.values()).flatten();
    let is_up = |entry: &ClaimEntry| env.peers.members().state(&entry.owner) <= State::Suspect;
    let active = entries.filter(|entry| entry.claim.state < ClaimState::Stopping && is_up(entry));
    active.map(|entry| &*entry.claim).collect()
}

/// Applies [`reclaim::plan`] to the accounts and the ledger. Tasks give way only to those of their own tier.
pub(in crate::brain) fn plan_preemption<'a>(
    env: &'a Env,
    request: &Request<'_>,
    hosts: impl FnOnce() -> Vec<Host<'a>>,
    preference: impl Fn(&Claim) -> Option<u8>,
) -> Vec<Step<'a>> {
    plan_sparing(env, request, hosts, preference, |claim| is_within_min_runtime(env, claim))
}

/// The plan that will be possible once all tasks have had their minimum run time.
pub(in crate::brain) fn plan_preemption_later<'a>(
    env: &'a Env,
    request: &Request<'_>,
    hosts: impl FnOnce() -> Vec<Host<'a>>,
) -> Vec<Step<'a>> {
    plan_sparing(env, request, hosts, |_| Some(0), |_| false)
}

fn plan_sparing<'a>(
    env: &'a Env,
    request: &Request<'_>,
    hosts: impl FnOnce() -> Vec<Host<'a>>,
    preference: impl Fn(&Claim) -> Option<u8>,
    is_spared: impl Fn(&Claim) -> bool,
) -> Vec<Step<'a>> {
    let is_spare = request.need.is_spare();
    let Some(shares) = env.shares().map(|shares| shares.tier(is_spare)) else { return Vec::new() };
    let has_waited = request.has_waited && !env.cx.has(InjectedBug::IgnoreShares);
    let claims_in = |namespace: &str| {
        let mut claims = active_claims(env, namespace);
        claims.retain(|claim| claim.need.is_spare() == is_spare);
        claims
    };
    let preference =
        |claim: &Claim| preference(claim).filter(|_| claim.need.is_spare() == is_spare && !is_protected(env, claim));
    reclaim::plan_sparing(shares, &Request { has_waited, ..request.clone() }, claims_in, hosts, preference, is_spared)
}

/// Describes why `amounts` do not fit into the `bound` of a hold. `None` if they do.
pub(in crate::brain) fn describe_hold(
    env: &Env,
    hold: Hold,
    namespace: &str,
    bound: &Headroom,
    amounts: &Resources,
    subject: &str,
) -> Option<String> {
    let (name, _) = bound.scarcest(amounts).filter(|(_, copies)| *copies == 0)?;
    let (account, left) = (env.shares()?.account(namespace), bound.left(name)?);
    let show = |amount| quota_amount(name, amount);
    let (resource, need) = (dimension(name), show(amounts.get(name)));
    Some(match hold {
        Hold::Limit => {
            let (limit, held) = (account.quota.limit.get(name), account.held.get(name));
            let promised = match limit.saturating_sub(held).saturating_sub(left) {
                0 => String::new(),
                amount => format!(" and {} reserved for other tasks", show(amount)),
            };
            let (limit, held) = (show(limit), show(held));
            format!(
                "quota: namespace {namespace} has a {resource} limit of {limit}, with {held} allocated{promised}; \
                 {subject} needs {need}"
            )
        }
        Hold::Guarantees => format!(
            "quota: a task that cannot be preempted may not borrow guaranteed {resource}; {subject} needs {need}, \
             and namespace {namespace} can get {} without borrowing; allow retries or raise the guarantee",
            show(left)
        ),
    })
}
