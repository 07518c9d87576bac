//! Writes the edits of users and stewards as change records.
//!
//! - `secret_versions`: makes a deploy restart the services whose secrets have changed.
//! - `incarnation`: keeps a removed namespace's history from a later namespace of the same name.
//! - `releases`: finds the versions that a service has had, and the last good one.
//! - `results`: adds to a change what it asks for, and records results.
//! - `retries`: adds to a change the tasks that it runs again.
//! - `stops`: tells a stop from other changes of a replica count, and finds the count that a start restores.

mod incarnation;
mod releases;
mod results;
mod retries;
mod secret_versions;
mod stops;

use self::incarnation::with_incarnation;
use self::secret_versions::with_secret_versions;
use crate::api::plan;
use crate::base::ids::{AppId, ChangeId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::change::ClassifiedChange;
use crate::ledger::document::EditorId;
use crate::ledger::record::{Kind, RecordKey};
use crate::ledger::results::Fields;
use crate::ledger::{ChangeValue, Edit};
use crate::model::AppSpec;
use crate::model::app::STEWARD;
use crate::model::auto_resources::AppliedSize;
use crate::model::change::{ChangeClass, ChangeKind};
pub(crate) use incarnation::is_inherited;
pub(super) use releases::Releases;
pub(super) use results::write_note;
pub(crate) use results::{changed_targets, present_target, result_kind};
pub(super) use retries::{Retries, retry_edit};
pub(crate) use secret_versions::changed_secrets;
pub(super) use secret_versions::with_changed_secrets;
pub(super) use stops::stopped_services;

/// The maximum number of events about the data that one edit leaves behind.
const DATA_NOTES_MAX: usize = 20;

/// The command behind an edit, where the edit alone does not tell it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose<'a> {
    Plain,
    /// A deploy of only these services.
    Selected(&'a [String]),
    Stop,
    /// The edit changes only replica counts, even if it holds a whole spec.
    Start,
    /// The outcomes in the edit are cancellations.
    Cancel,
    /// A retry of these tasks. If the edit holds a spec, they join its change.
    Retry(&'a Retries),
}

/// Edits a document and writes the change as a record. Returns `false` if the edit changes nothing.
pub(super) fn edit_for(
    env: &mut Env,
    app: &AppId,
    edit: (&Edit, Purpose),
    author: &str,
    change: ChangeId,
    urgency: Urgency,
) -> bool {
    let is_changed = write_edit(env, app, edit, Some(author), change, urgency);
    if matches!(edit, (Edit::Spec(_) | Edit::Again(_), Purpose::Plain)) && !app.is_drawn() {
        results::settle_conflicts(env, app);
    }
    is_changed
}

#[cfg(test)]
pub(super) fn edit(env: &mut Env, app: &AppId, edit: &Edit, author: &str, change: ChangeId, urgency: Urgency) -> bool {
    edit_for(env, app, (edit, Purpose::Plain), author, change, urgency)
}

/// Like [`edit_for`], for a change that the steward makes without a request from a user.
pub(super) fn edit_as_steward(env: &mut Env, app: &AppId, edit: &Edit, change: ChangeId, urgency: Urgency) {
    write_edit(env, app, (edit, Purpose::Plain), None, change, urgency);
}

/// Writes the size of a service's tasks as a steward's change. Returns `false` if that changes nothing.
pub(super) fn resize_tasks(env: &mut Env, app: &AppId, service: &str, applied: &AppliedSize, summary: String) -> bool {
    let editor = EditorId::new(&env.cx.me(), env.cx.config().seed);
    let Some(bytes) = env.state.resize_tasks(app, editor, service, applied) else { return false };
    let value = ChangeValue { app: app.clone(), bytes, author: STEWARD.into(), summary };
    let class = ChangeClass { kind: ChangeKind::Resize, by_steward: true };
    let key = RecordKey { kind: Kind::CHANGE, id: ChangeId(env.cx.draw16()).hex().into() };
    env.state.record_change(app, env.cx.me(), key.clone());
    let value = with_incarnation(env, app, ClassifiedChange { value, class }.encode());
    env.write_for_app(app, Kind::CHANGE, &key.id, value, Urgency::Now);
    env.announce_change(env.state.document_change(app.clone(), false));
    true
}

fn write_edit(
    env: &mut Env,
    app: &AppId,
    (edit, purpose): (&Edit, Purpose),
    user: Option<&str>,
    change: ChangeId,
    urgency: Urgency,
) -> bool {
    let hand = EditorId::new(&env.cx.me(), env.cx.config().seed);
    let document = env.state.documents().get(app);
    let (before, revisions) = document.map(|one| (one.spec.clone(), one.revisions.clone())).unwrap_or_default();
    let size = |env: &Env| env.state.documents().get(app).map_or(0, |document| document.size());
    let size_before = size(env);
    let orders = match edit {
        Edit::Again(spec) => releases::rollback_orders(env, app, spec),
        _ => Vec::new(),
    };
    let note = retries::note_for(env, app, edit, purpose);
    let Some(bytes) = env.state.edit_with_orders(app, hand, edit, &orders, note.as_ref()) else { return false };
    // The record is charged when it is written. Every peer also holds what compression has removed from it.
    let removed = size(env).saturating_sub(size_before + bytes.len());
    env.cx.charge_payer(removed);
    // Release 0a461c7 classifies changes by these summaries, so their fixed words must not change.
    let summary = match edit {
        Edit::Spec(spec) if purpose == Purpose::Start => stops::start_summary(&before, spec),
        Edit::Spec(spec) => plan::summary("deploy", &before, spec),
        Edit::Again(spec) => plan::summary("roll back", &before, spec),
        Edit::Replicas { service: Some(service), replicas, .. } => format!("scale {service} to {replicas}"),
        Edit::Replicas { service: None, replicas, .. } => format!("scale to {replicas}"),
        Edit::Autoscale { service, detail, .. } => format!("autoscale {service} {detail}"),
        Edit::Restart { service: Some(service) } => format!("restart {service}"),
        Edit::Restart { service: None } => "restart".to_string(),
        Edit::Delete => "remove".to_string(),
        Edit::Outcomes { outcomes, .. } if purpose == Purpose::Cancel => {
            let of = |(service, some): (&String, &Vec<_>)| format!("{} of {service}", some.len());
            format!("cancel {}", outcomes.iter().map(of).collect::<Vec<_>>().join(", "))
        }
        Edit::Outcomes { outcomes, cursors, .. } if outcomes.is_empty() => {
            format!("{} up to date", cursors.keys().cloned().collect::<Vec<_>>().join(", "))
        }
        Edit::Outcomes { outcomes, .. } if outcomes.len() > 3 => {
            let tasks: usize = outcomes.values().map(Vec::len).sum();
            format!("{tasks} of {} services finished", outcomes.len())
        }
        Edit::Outcomes { outcomes, .. } => {
            let of = |(service, some): (&String, &Vec<_>)| format!("{} of {service}", some.len());
            format!("{} finished", outcomes.iter().map(of).collect::<Vec<_>>().join(", "))
        }
        Edit::Run { service, .. } => format!("run {service}"),
        Edit::Order { service, order } => format!("{} the rollout of {service}", order.word.name()),
        Edit::Back { service, .. } => format!("roll {service} back"),
    };
    let summary = if let Purpose::Retry(retried) = purpose { retries::summary(retried) } else { summary };
    if matches!(edit, Edit::Spec(_) | Edit::Again(_) | Edit::Back { .. }) {
        note_left_data(env, app, &before);
    }
    let value = ChangeValue { app: app.clone(), bytes, author: user.unwrap_or(STEWARD).into(), summary };
    let kind = match edit {
        _ if purpose == Purpose::Start => ChangeKind::Scale,
        Edit::Outcomes { .. } if matches!(purpose, Purpose::Retry(_)) => ChangeKind::Dispatch,
        Edit::Spec(_) if releases::is_only_restart(env, app, &before) => ChangeKind::Restart,
        _ => edit.kind(),
    };
    let class = ChangeClass { kind, by_steward: user.is_none() };
    let key = RecordKey { kind: Kind::CHANGE, id: change.hex().into() };
    env.state.record_change(app, env.cx.me(), key.clone());
    let classified = ClassifiedChange { value, class };
    let value = with_secret_versions(env, app, edit, &revisions, classified.encode());
    let mut value = with_incarnation(env, app, stops::with_mark(value, purpose));
    if let Some(request) = results::request_of(env, &classified, &before, (edit, purpose)) {
        value = Fields { request: Some(request), results: None }.add_to(value);
        env.state.read_own_results(&classified.value, &key.id, &value);
    }
    env.write_for_app(app, Kind::CHANGE, &key.id, value, urgency);
    env.announce_change(env.state.document_change(app.clone(), false));
    true
}

/// Logs what an edit has taken from the app's data. Nobody sees a plan of a source's deploy or a steward's rollback.
fn note_left_data(env: &mut Env, app: &AppId, before: &AppSpec) {
    let Some(document) = env.state.documents().get(app) else { return };
    for text in plan::data_notes(&app.name, before, &document.spec).into_iter().take(DATA_NOTES_MAX) {
        env.note_in(&app.namespace, "volume", app.name.clone(), text);
    }
}
