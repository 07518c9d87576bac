//! Finds the replica counts that a start restores.
//!
//! A stop is a change of the count to 0, so the earlier count is in the document's history, whichever client or peer
//! made the change. The record of a stop also has a mark, which tells it from a scale to 0.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::Purpose;
use crate::api::listed;
use crate::base::codec::decode;
use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::ledger::Document;
use crate::ledger::change::{ClassifiedChange, with_field};
use crate::model::AppSpec;
use crate::model::change::ChangeKind;

/// The field of a change record that marks a stop.
const FIELD: &str = "stop";

#[derive(Deserialize)]
struct Recorded {
    #[serde(default)]
    stop: bool,
}

/// A service whose replicas a start can restore.
pub(in crate::brain) struct Stopped {
    pub replicas: u32,
    /// Whether a user had scaled it to 0 before the latest stop. Undoing that stop leaves it alone.
    pub was_scaled_down: bool,
}

/// Marks the record of a stop.
pub(super) fn with_mark(value: Vec<u8>, purpose: Purpose) -> Vec<u8> {
    if purpose == Purpose::Stop { with_field(value, FIELD, &true) } else { value }
}

/// The history summary of a start.
pub(super) fn start_summary(before: &AppSpec, after: &AppSpec) -> String {
    let started = after.services.iter().filter(|(name, now)| {
        now.sidecar_of().is_none() && before.services.get(*name).is_some_and(|then| then.replicas != now.replicas)
    });
    format!("scale {}", listed(started.map(|(name, service)| format!("{name} to {}", service.replicas))))
}

/// The services of an app that have lost their replicas to another change than a deploy.
pub(in crate::brain) fn stopped_services(env: &mut Env, app: &AppId) -> BTreeMap<String, Stopped> {
    let emptied = env.state.emptied_services(app);
    if emptied.is_empty() {
        return BTreeMap::new();
    }
    let (mut causes, mut latest_stop) = (BTreeMap::new(), None);
    let records = env.state.index().changes_of(app).filter_map(|(owner, key)| env.applied_record(owner, key));
    for (_, value) in records {
        let Some(ClassifiedChange { value: change, class }) = ClassifiedChange::decode(value) else { continue };
        let is_stop = decode::<Recorded>(value).is_ok_and(|recorded| recorded.stop);
        if is_stop {
            latest_stop = latest_stop.max(Document::place(&change.bytes));
        }
        for one in emptied.iter().filter(|one| one.change == change.bytes) {
            causes.insert(&one.service, (class.kind, is_stop));
        }
    }
    let stopped = emptied.iter().filter_map(|one| {
        let (kind, is_stop) = *causes.get(&one.service).filter(|(kind, _)| *kind != ChangeKind::Deploy)?;
        let was_scaled_down = kind == ChangeKind::Scale && !is_stop && Document::place(&one.change) < latest_stop;
        Some((one.service.clone(), Stopped { replicas: one.replicas, was_scaled_down }))
    });
    stopped.collect()
}
