//! Removes finished single runs in batches.
//!
//! A removal change for each run would have to stay for as long as its other changes could return, and a busy cluster
//! would hold hundreds of thousands of them. One eviction record names many runs in a few bytes each. It replaces the
//! removal changes, so all changes of those runs are collected at once. The record itself stays as long as a removal
//! would, and keeps a retried request from starting its run again.
//!
//! # Invariants
//!
//! - An eviction record is durable before the changes of its runs are collected, and outlasts them.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Retention;
use super::gc::run_kept_ms;
use crate::base::codec::{decode, encode};
use crate::base::ids::{AppId, ChangeId};
use crate::brain::context::Urgency;
use crate::brain::edits;
use crate::brain::env::Env;
use crate::ledger::Edit;
use crate::ledger::index::evictions::Eviction;
use crate::ledger::record::{Kind, RecordKey};
use crate::wire::PROTOCOL_SAFETY;

/// The maximum number of runs in one record. With the longest names, it still fits into a frame.
const RUNS_PER_RECORD: usize = 100;

/// The state of this peer's eviction records.
#[derive(Debug, Default)]
pub(super) struct OwnEvictions {
    /// The record that was written last.
    latest: Option<RecordKey>,
    /// The records of whose runs nothing else is left, each with the monotonic time since when, in ms.
    bare: BTreeMap<Arc<str>, u64>,
}

impl Retention {
    /// Removes finished single runs. Older peers understand only removal changes. Only `is_busy`, which means that the
    /// runs exceed their limit, is a reason to keep such peers from joining.
    pub(in crate::brain) fn remove_runs(&mut self, env: &mut Env, runs: &[AppId], is_busy: bool) {
        let has_floor = env.state.floor().is_some_and(|floor| floor.protocol >= PROTOCOL_SAFETY);
        let may_evict = !runs.is_empty()
            && (is_busy || has_floor)
            && env.require_protocol(PROTOCOL_SAFETY, "evicting finished single runs").is_ok();

        // A deployed app that was turned into a single run keeps its removal, which counts its generations.
        let (evicted, removed): (Vec<AppId>, Vec<AppId>) =
            runs.iter().cloned().partition(|app| may_evict && app.is_drawn());

        for batch in evicted.chunks(RUNS_PER_RECORD) {
            self.write_eviction(env, encode(&Eviction::of(batch)));
        }

        for app in removed {
            let change = ChangeId(env.cx.draw16());
            edits::edit_as_steward(env, &app, &Edit::Delete, change, Urgency::Ordinary);
        }
    }

    /// Writes an eviction record under a new key.
    pub(in crate::brain) fn write_eviction(&mut self, env: &mut Env, value: Vec<u8>) {
        let key = RecordKey { kind: Kind::EVICTION, id: format!("{:016x}", env.cx.draw()).into() };
        env.write_and_apply(key.kind, &key.id, Some(value), Urgency::Urgent);
        self.evictions.latest = Some(key);
    }

    /// Whether one of this peer's eviction records is not durable yet.
    pub(super) fn is_evicting(&self, env: &Env) -> bool {
        self.evictions.latest.as_ref().is_some_and(|key| env.cx.writer().is_writing(key))
    }

    /// Deletes this peer's eviction records that are no longer needed. Peers learn of collections in any order, so a
    /// record outlasts the changes and the tasks of its runs by some time.
    pub(in crate::brain) fn expire_evictions(&mut self, env: &mut Env) {
        let now = env.majority_now();
        let kept_ms = run_kept_ms(env);
        let has_remains = |app: &AppId| env.state.index().changes_of(app).next().is_some() || env.state.may_run(app);
        let own = env.state.ledger().owner(&env.cx.me()).into_iter().flat_map(|own| own.of_kind(Kind::EVICTION));

        let mut bare = BTreeMap::new();
        let mut expired = Vec::new();
        for record in own.map(|stored| &stored.record) {
            // The record stays at least as long as a removal would, so that a retried request does not run again.
            if now.wall.abs_diff(record.stamp) < kept_ms {
                continue;
            }
            let Some(value) = &record.value else { continue };
            let id = &record.key.id;

            // A record that was found bare waits for other peers to learn of the collections.
            let bare_since_ms = self.evictions.bare.get(id).copied();
            if let Some(since_ms) = bare_since_ms
                && now.ms < since_ms + kept_ms
            {
                bare.insert(id.clone(), since_ms);
                continue;
            }

            // The record must outlast the changes and tasks of its runs. If any have returned, the wait starts over.
            let runs = decode(value).map(Eviction::into_runs).unwrap_or_default();
            if runs.iter().any(has_remains) {
                continue;
            }

            if bare_since_ms.is_some() {
                expired.push(id.clone());
            } else {
                bare.insert(id.clone(), now.ms);
            }
        }
        self.evictions.bare = bare;

        for id in expired {
            env.write_and_apply(Kind::EVICTION, &id, None, Urgency::Ordinary);
        }
    }
}
