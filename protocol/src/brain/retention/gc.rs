//! Garbage collection of removed apps. Without it, the ledger would grow with everything that ever ran.
//!
//! Collection needs no agreement. Each peer drops its own changes to a removed app and lists them in a replicated
//! record (see [`PurgeMarker`]). A peer that returns after an outage of any length reads that record, so collected
//! changes never come back.
//!
//! The change that removed an app outlives the others: while any of them can still be read, it shows that the app is
//! gone. For a deployed app it is kept forever, at a few hundred bytes, because the next app of that name needs the
//! next generation number. A single run has a generation that is never reused, so it is collected completely.
//! An evicted run has no such change, and its changes are collected without delay.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Retention;
use crate::base::codec::{decode, encode};
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::timers::Timers;
use crate::ledger::index::Slots;
use crate::ledger::purge::PurgeMarker;
use crate::ledger::record::{Kind, Stored};
use crate::ledger::{ChangeValue, Document};
use crate::wire::{PROTOCOL_FORGETS, StopReason};

/// How long the records of a removed app are kept, in ms.
pub const FORGET_AFTER_MS: u64 = 30 * 86_400_000;
/// How long the records of a removed single run are kept, in ms.
const RUN_MS: u64 = 600_000;
/// A machine that has been down this long is not needed as a witness, in ms.
const LONG_DOWN_MS: u64 = 86_400_000;
/// Minimum interval between collections, in ms. Apps that become due within it are collected together.
const GATHER_MS: u64 = 60_000;
/// How long evicted runs are gathered before their changes are collected, in ms. Each marker makes every peer scan
/// thousands of records.
const EVICTED_GATHER_MS: u64 = 500;

/// The state of garbage collection on this peer.
#[derive(Debug, Default)]
pub(super) struct Collector {
    /// Removed apps for which this peer has records, with the time at which each is due.
    timers: Timers,
    /// The earliest monotonic time of the next collection, in ms.
    again_ms: u64,
    /// Evicted runs for which this peer has records.
    evicted: BTreeSet<AppId>,
    /// The monotonic time at which those are collected, in ms.
    evicted_ms: Option<u64>,
    /// Single runs of which only the removal is left, with the monotonic time since when, in ms.
    bare: BTreeMap<AppId, u64>,
    /// Own changes that are dropped as soon as their collection record is durable.
    going: BTreeSet<u64>,
    /// Peers that have confirmed, since this peer started, that they hold no record of it that it lacks.
    witnesses: BTreeSet<PeerId>,
}

impl Collector {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.removed_ms().into_iter().chain(self.evicted_ms).min()
    }

    /// The monotonic time at which removed apps are collected next, in ms.
    fn removed_ms(&self) -> Option<u64> {
        self.timers.next().map(|ms| ms.max(self.again_ms))
    }
}

impl Retention {
    pub(in crate::brain) fn tick(&mut self, env: &mut Env) {
        let gone: Vec<AppId> = env.dirty.touched().iter().filter(|app| env.state.is_gone(app)).cloned().collect();
        let now = env.cx.now().ms;
        for app in gone {
            let Some(at_ms) = collect_at(env, &app) else { continue };
            if env.state.is_evicted(&app) {
                self.gc.evicted.insert(app);
                self.gc.evicted_ms.get_or_insert(now + EVICTED_GATHER_MS);
            } else {
                self.gc.timers.schedule(&app, at_ms);
            }
        }
        if self.gc.removed_ms().is_some_and(|ms| ms <= now) {
            self.gc.again_ms = now + GATHER_MS.min(env.cx.config().forget_after_ms / 4);
            if self.may_collect(env) {
                let due = self.gc.timers.take_due(now);
                self.collect(env, due);
            }
        }
        if self.gc.evicted_ms.take_if(|ms| *ms <= now).is_some() {
            // No peer may learn of a collection while the eviction that justifies it can still be lost.
            if self.may_collect(env) && !self.is_evicting(env) {
                let due = std::mem::take(&mut self.gc.evicted);
                self.collect(env, due.into_iter().collect());
            } else {
                self.gc.evicted_ms = Some(now + EVICTED_GATHER_MS);
            }
        }
    }

    fn may_collect(&self, env: &Env) -> bool {
        // A peer on an older protocol would keep the records and restore them repeatedly.
        let is_old =
            |peer: PeerId| env.state.index().machines.get(&peer).is_some_and(|one| one.protocol < PROTOCOL_FORGETS);
        // A clone's marker would also cover the changes that its original wrote under the same numbers.
        self.has_enough_witnesses(env) && env.changed_hardware().is_none() && !env.peers.members().live().any(is_old)
    }

    /// Writes the markers that collect this peer's changes to removed apps.
    fn collect(&mut self, env: &mut Env, due: Vec<AppId>) {
        let forgotten: BTreeSet<u64> = due.iter().flat_map(|app| self.forget(env, app)).collect();
        self.gc.going.extend(&forgotten);
        let words =
            env.state.ledger().owner(&env.cx.me()).map(|own| PurgeMarker::words(own, &forgotten, &self.gc.going));
        for (key, word) in words.into_iter().flatten() {
            env.cx.write(key.kind, &key.id, Some(encode(&word)), Urgency::Ordinary);
        }
    }

    /// Records that another peer holds no record of this peer that this peer lacks.
    pub(in crate::brain) fn witnessed(&mut self, env: &Env, by: PeerId) {
        if !self.has_enough_witnesses(env) {
            self.gc.witnesses.insert(by);
        }
    }

    /// Whether half of the other peers have confirmed that this disk is not an old copy.
    ///
    /// Collection identifies changes by sequence number. An old copy reuses numbers, and would make all peers drop
    /// changes of live apps. One witness is not enough, because it may have been away too. Machines that have been down
    /// for a long time are not counted.
    fn has_enough_witnesses(&self, env: &Env) -> bool {
        self.gc.witnesses.len() * 2 + 1 >= env.peers.members().expected_count(env.cx.now().ms, LONG_DOWN_MS)
    }

    /// Returns the sequence numbers of this peer's changes to a removed app that can be collected now.
    fn forget(&mut self, env: &mut Env, app: &AppId) -> Vec<u64> {
        if !env.state.is_gone(app) {
            return Vec::new();
        }
        delete_stewardship(env, app);
        let is_evicted = env.state.is_evicted(app);
        let is_end = |stored: &Arc<Stored>| {
            !is_evicted && change_of(stored).is_some_and(|change| Document::is_deletion(&change.bytes))
        };
        let held = env.state.index().changes_of(app).filter_map(|(owner, key)| env.state.ledger().get(owner, key));
        let (ends, rest): (Vec<_>, Vec<_>) = held.cloned().partition(is_end);
        if ends.is_empty() && !app.is_drawn() {
            // An earlier version removed the app, and its removal change is not recognized. Keep everything, or the
            // name's generations would restart.
            return Vec::new();
        }
        let is_bare = rest.is_empty() && !env.state.may_run(app);
        let own = |some: Vec<Arc<Stored>>| -> Vec<u64> {
            some.iter().filter(|one| one.record.owner == env.cx.me()).map(|one| one.record.seq).collect()
        };
        let (ends, rest) = (own(ends), own(rest));
        if env.cx.has(InjectedBug::ForgetRemovals) {
            return [ends, rest].concat();
        }
        if !app.is_drawn() || ends.is_empty() {
            return rest;
        }
        // Peers learn of collections in any order, so the removal is collected only some time after the rest.
        let (now, kept_ms) = (env.cx.now().ms, kept_ms(env, app));
        let since = self.gc.bare.remove(app).filter(|_| is_bare).unwrap_or(now);
        if is_bare && since + kept_ms <= now {
            return ends;
        }
        if is_bare {
            self.gc.bare.insert(app.clone(), since);
        }
        self.gc.timers.schedule(app, since + kept_ms);
        rest
    }

    /// Drops changes that their owner has collected.
    pub(in crate::brain) fn drop_collected(&mut self, env: &mut Env, agent: &mut Agent, changes: &[Arc<Stored>]) {
        let mut apps = BTreeSet::new();
        for one in changes {
            let record = &one.record;
            if record.owner == env.cx.me() {
                self.gc.going.remove(&record.seq);
            }
            env.cx.store(one.deletion());
            if let Some(change) = change_of(one) {
                env.state.remove_change(&change.app, record.owner, &record.key);
                apps.insert(change.app);
            }
        }
        apps.into_iter().for_each(|app| self.document_collected(env, agent, app));
    }

    /// Handles the collection of part of a document. That implies that the app was deleted, even if this peer has not
    /// seen the deletion.
    fn document_collected(&mut self, env: &mut Env, agent: &mut Agent, app: AppId) {
        if env.state.index().changes_of(&app).next().is_some() {
            env.state.truncate_document(&app);
            if !env.state.is_evicted(&app) && collect_at(env, &app).is_some() {
                // A peer that was away may have changed the app since. Collect those changes too.
                self.gc.timers.schedule(&app, env.cx.now().ms);
            }
        } else {
            env.state.remove_document(&app);
            self.gc.bare.remove(&app);
            delete_stewardship(env, &app);
            // An unknown app has no steward, so a machine that was away must stop its leftover tasks itself.
            let own =
                env.state.index().claims.get(&app).into_iter().flat_map(|held| held.values().flat_map(Slots::values));
            let own: Vec<ClaimId> =
                own.flatten().filter(|entry| entry.owner == env.cx.me()).map(|entry| entry.claim.id).collect();
            own.into_iter().for_each(|claim| agent.stop_claim(env, claim, StopReason::Unwanted));
        }
        env.dirty.mark_app(app);
    }
}

/// How long the records of a removed app are kept, in ms.
fn kept_ms(env: &Env, app: &AppId) -> u64 {
    if app.is_drawn() { run_kept_ms(env) } else { env.cx.config().forget_after_ms }
}

/// How long the records of a removed single run are kept, in ms.
pub(super) fn run_kept_ms(env: &Env) -> u64 {
    RUN_MS.min(env.cx.config().forget_after_ms)
}

/// The monotonic time at which this peer collects its records of a removed app, in ms. `None` if it has none.
///
/// The age comes from the timestamp of the last change, so a restart does not reset it. A wrong clock affects only
/// how long users can inspect the app.
fn collect_at(env: &Env, app: &AppId) -> Option<u64> {
    let changes = || env.state.index().changes_of(app);
    let has_own = has_stewardship(env, app) || changes().any(|(owner, _)| *owner == env.cx.me());
    if !has_own || env.state.is_confined(app) {
        return None;
    }
    let stamps = changes().filter_map(|(owner, key)| Some(env.state.ledger().get(owner, key)?.record.stamp));
    let age_ms = stamps.max().map_or(0, |last| env.majority_now().wall.saturating_sub(last));
    Some(env.cx.now().ms + kept_ms(env, app).saturating_sub(age_ms))
}

/// Whether this peer has a stewardship record for an app.
fn has_stewardship(env: &Env, app: &AppId) -> bool {
    env.state.index().stewardships.get(app).is_some_and(|all| all.contains_key(&env.cx.me()))
}

/// Deletes the records that this peer wrote as an app's steward.
pub(in crate::brain) fn delete_stewardship(env: &mut Env, app: &AppId) {
    if env.state.index().sleep.get(app, &env.cx.me()).is_some() {
        env.write_and_apply(Kind::SLEEP, &app.to_string(), None, Urgency::Ordinary);
    }
    if has_stewardship(env, app) {
        env.write_and_apply(Kind::STEWARDSHIP, &app.to_string(), None, Urgency::Ordinary);
    }
}

fn change_of(stored: &Arc<Stored>) -> Option<ChangeValue> {
    decode(stored.record.value.as_deref()?).ok()
}
