//! Writes the records of machine pools.

use crate::action::Action;
use crate::base::codec::encode;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::model::machine_pool::{FEATURE, POOLS_MAX, Pool, PoolChange, PoolReport, PoolSpec, Stage};
use crate::wire::PROTOCOL_POOL;

pub(in crate::brain) fn change_pool(env: &mut Env, request: u64, name: &str, change: PoolChange) {
    let pool = env.state.index().pools.get(name).cloned();
    let missing = || RequestError::NotFound(format!("pool {name}"));
    #[deny(clippy::wildcard_enum_match_arm)]
    let result = match change {
        PoolChange::Set { must_be_new: true, .. } if pool.is_some() => {
            Err(RequestError::Invalid(format!("pool {name} exists; change it with `rialto pool update {name}`")))
        }
        PoolChange::Set { user, spec, .. } => set(env, &user, build!(PoolSpec { name: name.into(), ..*spec }), pool),
        PoolChange::Remove { user, force } => pool.ok_or_else(missing).and_then(|pool| remove(env, &user, pool, force)),
        PoolChange::End { version } => pool.ok_or_else(missing).map(|pool| {
            // The version stays, so that a concurrent new definition wins.
            if pool.version <= version {
                write(
                    env,
                    &build!(Pool { version, stage: Stage::Removed, ..pool }),
                    "has no machines left and has ended",
                );
            }
        }),
        PoolChange::Report(report) => pool.ok_or_else(missing).and_then(|_| write_report(env, name, &report)),
        _ => unreachable!(),
    };
    match result {
        Ok(()) => env.cx.reply_when_durable(request, Reply::Done),
        Err(refusal) => env.cx.emit(Action::Reply { request, reply: Err(refusal) }),
    }
}

fn set(env: &mut Env, user: &str, spec: PoolSpec, before: Option<Pool>) -> Result<(), RequestError> {
    spec.fault().map_or(Ok(()), |(_, message)| Err(RequestError::Invalid(message)))?;
    let index = env.state.index();
    if index.namespaces.get(&spec.provider.namespace).is_none() {
        return Err(RequestError::NotFound(format!("namespace {}", spec.provider.namespace)));
    }
    if before.is_none() && index.pools.iter().count() >= POOLS_MAX {
        return Err(RequestError::Denied(format!("the cluster has {POOLS_MAX} pools, its limit; remove one first")));
    }
    env.require_protocol(PROTOCOL_POOL, FEATURE)?;
    let verb = if before.is_some() { "changed" } else { "created" };
    let same_shape = before.filter(|before| before.spec.shape == spec.shape);
    let shaped_at = same_shape.map_or(env.majority_now().wall, |before| before.shaped_at);
    let pool = build!(Pool { version: next_version(env, &spec.name), shaped_at, stage: Stage::Defined, spec });
    write(env, &pool, &format!("was {verb} by {user}"));
    Ok(())
}

fn remove(env: &mut Env, user: &str, pool: Pool, force: bool) -> Result<(), RequestError> {
    let name = &pool.spec.name;
    if pool.spec.paused && !force {
        return Err(RequestError::Denied(format!(
            "pool {name} is paused and cannot delete its machines; resume it first, or keep the machines with --force"
        )));
    }
    let (stage, verb) = if force { (Stage::Removed, "was removed") } else { (Stage::Removing, "is being removed") };
    let version = next_version(env, name);
    write(env, &build!(Pool { version, stage, ..pool }), &format!("{verb} by {user}"));
    Ok(())
}

/// A version follows the clock, so that it also exceeds one that was recorded in the lock group and lost from the ledger.
fn next_version(env: &Env, name: &str) -> u64 {
    let last = env.state.index().pools.record(name).map_or(0, |pool| pool.version);
    last.saturating_add(1).max(env.majority_now().wall)
}

fn write(env: &mut Env, pool: &Pool, happened: &str) {
    let name = &pool.spec.name;
    env.write_and_apply(Kind::POOL, name, Some(encode(pool)), Urgency::Now);
    if pool.stage == Stage::Removed && env.state.index().pools.report(name, &env.cx.me()).is_some() {
        env.write_and_apply(Kind::POOL_REPORT, name, None, Urgency::Now);
    }
    env.cx.note_here("pool", name.clone(), format!("pool {name} {happened}"));
}

fn write_report(env: &mut Env, name: &str, report: &PoolReport) -> Result<(), RequestError> {
    if !report.is_valid() {
        return Err(RequestError::Invalid(format!("the report of pool {name} is too large")));
    }
    if env.state.index().pools.report(name, &env.cx.me()) != Some(report) {
        env.write_and_apply(Kind::POOL_REPORT, name, Some(encode(report)), Urgency::Ordinary);
    }
    Ok(())
}
