//! Writes settings, and this machine's reports.
//!
//! # Invariants
//!
//! - The brain replicates settings and reports without reading their values. A setting ends with its namespace, and a
//!   removal outlasts the values that it replaces.

use crate::action::Action;
use crate::base::codec::encode;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::effect::{Reply, RequestError};
use crate::ledger::index::settings::{Owners, winner};
use crate::ledger::record::Kind;
use crate::model::setting::{CLUSTER, Entry, SettingChange, VALUE_BYTES_MAX, key, scope_and_name};
use crate::model::volume::name_fault;
use crate::wire::PROTOCOL_POOL;

/// How long a replaced record or a removal stays at least, in ms.
const KEPT_MS: u64 = 24 * 3_600_000;
/// The maximum number of removals that one topic remembers in one scope.
const REMOVALS_MAX: usize = 4_096;

pub(in crate::brain) fn change_setting(env: &mut Env, request: u64, change: &SettingChange) {
    let result = match &change.user {
        Some(user) => write_setting(env, user, change),
        None => write_report(env, change),
    };
    match result {
        // A full disk must not keep a machine from reporting.
        Ok(()) if change.user.is_some() => env.cx.reply_when_durable(request, Reply::Done),
        result => env.cx.emit(Action::Reply { request, reply: result.map(|()| Reply::Done) }),
    }
}

/// Checks a change, and returns an entry with its value.
pub(super) fn entry_of(env: &Env, change: &SettingChange) -> Result<Entry, RequestError> {
    let SettingChange { topic, scope, name, value, .. } = change;
    name_fault(name).map_or(Ok(()), |fault| Err(RequestError::Invalid(fault)))?;
    let incarnation = env.state.index().incarnation_of(scope);
    let incarnation = incarnation.ok_or_else(|| RequestError::NotFound(format!("namespace {scope}")))?;
    let entry = Entry { incarnation, value: value.clone(), ..Entry::default() };
    let too_large = || RequestError::Invalid(format!("{topic} {name} is larger than {} KiB", VALUE_BYTES_MAX >> 10));
    entry.is_valid().then_some(entry).ok_or_else(too_large)
}

fn write_setting(env: &mut Env, user: &str, change: &SettingChange) -> Result<(), RequestError> {
    let SettingChange { topic, scope, name, value, .. } = change;
    let (entry, id, now) = (entry_of(env, change)?, key(topic, scope, name), env.majority_now().wall);
    collect(env, now);
    let verb = match (env.state.index().setting(&id), value) {
        (None, None) => return Err(RequestError::NotFound(format!("{topic} {name}"))),
        (None, Some(_)) => check_room(env, change).map(|()| "added")?,
        (Some(_), None) => "removed",
        (Some(_), Some(_)) if change.must_be_new => {
            return Err(RequestError::Invalid(format!("{topic} {name} already exists; remove it first")));
        }
        (Some(old), Some(_)) if old.value == *value => return Ok(()),
        (Some(_), Some(_)) => "changed",
    };
    env.require_protocol(PROTOCOL_POOL, &format!("{topic} {name}"))?;
    write_entry(env, &id, user, entry);
    let text = format!("{user} {verb} {topic} {name}");
    match scope.as_str() {
        CLUSTER => env.cx.note_here("setting", name.clone(), text),
        namespace => env.note_here_in(namespace, "setting", name, text),
    }
    Ok(())
}

/// Writes a setting that wins over all that this peer knows.
pub(super) fn write_entry(env: &mut Env, id: &str, user: &str, entry: Entry) {
    let last = env.state.index().settings.get(id).and_then(winner).map_or(0, |(_, old)| old.version);
    let entry = Entry { version: last.saturating_add(1), user: user.into(), at: env.majority_now().wall, ..entry };
    env.write_and_apply(Kind::SETTING, id, Some(encode(&entry)), Urgency::Now);
}

fn check_room(env: &Env, SettingChange { topic, scope, max, .. }: &SettingChange) -> Result<(), RequestError> {
    let (index, prefix) = (env.state.index(), key(topic, scope, ""));
    let count = index.settings_below(&prefix).count();
    let refusal = if count >= *max {
        format!("cannot add another {topic}: the limit is {max}; remove one first")
    } else if index.settings.below(&prefix).count() >= count + REMOVALS_MAX {
        format!("cannot add another {topic}: {REMOVALS_MAX} were removed recently; try again tomorrow")
    } else {
        return Ok(());
    };
    Err(RequestError::Denied(refusal))
}

pub(in crate::brain) fn write_report(env: &mut Env, change: &SettingChange) -> Result<(), RequestError> {
    let SettingChange { topic, scope, name, max, .. } = change;
    let entry = change.value.as_ref().map(|_| entry_of(env, change)).transpose()?;
    let (id, me, reports) = (key(topic, scope, name), env.cx.me(), &env.state.index().reports);
    let before = reports.get(&id).and_then(|owners| owners.get(&me)).map(|before| &**before);
    if before == entry.as_ref() {
        return Ok(());
    }
    let is_new = before.is_none();
    collect(env, env.majority_now().wall);
    let own = env.state.index().reports.below(&key(topic, scope, "")).filter(|(_, owners)| owners.contains_key(&me));
    if own.count() >= *max && is_new {
        return Err(RequestError::Denied(format!("this machine has {max} reports of the topic {topic}, its limit")));
    }
    env.write_and_apply(Kind::REPORT, &id, entry.as_ref().map(encode), Urgency::Now);
    Ok(())
}

/// Deletes this peer's records that no longer matter. A removal goes last, so that no older value returns.
pub(super) fn collect(env: &mut Env, now: u64) {
    let (index, me) = (env.state.index(), env.cx.me());
    let has_ended = |key: &str, owners: &Owners| {
        let record = scope_and_name(key).and_then(|(scope, _)| index.namespaces.record(scope));
        let incarnation = record.map_or(0, |record| record.namespace.incarnation);
        owners.get(&me).is_some_and(|own| own.incarnation < incarnation)
    };
    let is_outdated = |owners: &Owners| {
        let old = winner(owners).filter(|(_, last)| last.at.saturating_add(KEPT_MS) < now && owners.contains_key(&me));
        old.is_some_and(|(owner, last)| owner != me || (last.value.is_none() && owners.len() == 1))
    };
    // The records of a restore count together, so it needs them all until it is forgotten.
    let is_merged = |key: &str| index.restores.last_number(key).is_some() && index.setting(key).is_some();
    let settings = index.settings.below("");
    let settings = settings.filter(|(key, owners)| has_ended(key, owners) || is_outdated(owners) && !is_merged(key));
    let reports = index.reports.below("").filter(|(key, owners)| has_ended(key, owners));
    let unwanted: Vec<(Kind, String)> = settings
        .map(|(key, _)| (Kind::SETTING, key.into()))
        .chain(reports.map(|(key, _)| (Kind::REPORT, key.into())))
        .collect();
    for (kind, key) in unwanted {
        env.write_and_apply(kind, &key, None, Urgency::Ordinary);
    }
}
