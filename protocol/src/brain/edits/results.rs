//! Adds to a change what it asks for, and writes the notes that record results.

use std::collections::BTreeMap;

use super::{Purpose, with_incarnation};
use crate::base::ids::{AppId, ChangeId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::change::ClassifiedChange;
use crate::ledger::document::EditorId;
use crate::ledger::record::{Kind, RecordKey};
use crate::ledger::results::{Fields, Note, Release, Request, Target, fingerprint};
use crate::ledger::{ChangeValue, Document, Edit};
use crate::model::AppSpec;
use crate::model::app::STEWARD;
use crate::model::change::{ChangeClass, ChangeKind};
use crate::wire::PROTOCOL_V6;

/// A change needs an operation. That of a note advances the cursor of this name, which no service has. Peers of every
/// version apply a cursor without loading the document, and it conflicts with nothing.
const NOTE_CURSOR: &str = "";

/// What results call a change of this kind. `None` if it has no result.
pub(crate) fn result_kind(kind: ChangeKind) -> Option<&'static str> {
    match kind {
        ChangeKind::Deploy => Some("deploy"),
        ChangeKind::Rollback | ChangeKind::ServiceRollback => Some("rollback"),
        ChangeKind::Restart => Some("restart"),
        ChangeKind::Scale => Some("scale"),
        _ => None,
    }
}

/// The targets of the services that differ between two specs.
pub(crate) fn changed_targets(before: &AppSpec, after: &AppSpec) -> BTreeMap<String, Target> {
    let mut targets = BTreeMap::new();
    for (name, service) in &after.services {
        let was = before.services.get(name);
        if was == Some(service) {
            continue;
        }

        let revision = service.revision();
        let target = Target {
            revision: Some(revision),
            replicas: service.replicas,
            is_revised: was.is_none_or(|was| was.revision() != revision),
            is_scaled: was.is_none_or(|was| was.replicas != service.replicas),
        };
        targets.insert(name.clone(), target);
    }

    for name in before.services.keys().filter(|name| !after.services.contains_key(*name)) {
        targets.insert(name.clone(), Target { is_revised: true, ..Target::default() });
    }
    targets
}

/// The target of a service that a change leaves as it is.
pub(crate) fn present_target(document: &Document, name: &str) -> Option<Target> {
    let replicas = document.spec.services.get(name)?.replicas;
    Some(Target { revision: document.revisions.get(name).copied(), replicas, ..Target::default() })
}

/// What a change that this peer has just applied asks for. `None` if it has no result.
pub(super) fn request_of(
    env: &Env,
    change: &ClassifiedChange,
    before: &AppSpec,
    (edit, purpose): (&Edit, Purpose),
) -> Option<Request> {
    let ClassifiedChange { value, class } = change;
    if value.app.is_drawn() {
        return None;
    }
    let kind = result_kind(class.kind)?;
    let document = env.state.documents().get(&value.app)?;
    if document.spec.has_system_mark() || document.spec.drill_mark().is_some() {
        return None;
    }

    // A deploy also answers for the services that an earlier change has left broken, unless it selects others.
    let is_release = matches!(edit, Edit::Spec(_) | Edit::Again(_)) && purpose == Purpose::Plain;
    let is_selected = |name: &str| matches!(purpose, Purpose::Selected(names) if names.iter().any(|one| one == name));
    let mut targets = changed_targets(before, &document.spec);
    // Nobody wants to return to a stop.
    let mut is_whole = purpose != Purpose::Stop;
    for name in document.results().unproven(&document.revisions) {
        let Some(target) = present_target(document, name) else { continue };
        if target.replicas == 0 {
            // Scaling a bad version to 0 does not make it good. A release may define a service so on purpose.
            is_whole &= is_release || !document.results().was_tried(name, target.revision);
        } else if is_release || is_selected(name) {
            targets.entry(name.to_string()).or_insert(target);
        } else {
            is_whole &= targets.contains_key(name);
        }
    }

    let number = document.results().releases().saturating_add(1);
    let is_older = |steward| !env.state.supports(&steward, PROTOCOL_V6);
    Some(Request {
        place: Document::place(&value.bytes)?,
        at: env.majority_now().wall,
        kind: kind.to_string(),
        author: value.author.clone(),
        by_steward: class.by_steward,
        targets,
        is_recorded: !env.steward_of(&value.app).is_some_and(is_older),
        is_whole,
        release: is_release.then(|| Release { number, fingerprint: fingerprint(&document.revisions) }),
    })
}

/// Ends the warnings about a partition's results and releases, because a user has deployed. That deploy may have changed
/// nothing, so the note is a change of its own.
pub(super) fn settle_conflicts(env: &mut Env, app: &AppId) {
    let Some(log) = env.state.documents().get(app).map(|document| document.results()) else { return };
    let settles: Vec<String> = log.disputes().cloned().collect();
    if !settles.is_empty() || log.has_concurrent_releases() {
        let note = Note { settles, releases: log.releases(), ..Note::default() };
        write_note(env, app, note);
    }
}

/// Writes a change that holds only a note.
pub(in crate::brain) fn write_note(env: &mut Env, app: &AppId, note: Note) {
    let last = env.state.documents().get(app).and_then(|document| document.cursors.get(NOTE_CURSOR).copied());
    let id = ChangeId(env.cx.draw16()).hex();
    let edit = Edit::Outcomes {
        batch: id.clone(),
        by: env.cx.me().hex()[..16].to_string(),
        outcomes: BTreeMap::new(),
        cursors: BTreeMap::from([(NOTE_CURSOR.to_string(), last.unwrap_or(0).wrapping_add(1))]),
    };
    let editor = EditorId::new(&env.cx.me(), env.cx.config().seed);
    let Some(bytes) = env.state.edit_document(app, editor, &edit) else { return };

    let value = ChangeValue { app: app.clone(), bytes, author: STEWARD.into(), summary: "results recorded".into() };
    let change = ClassifiedChange { value, class: ChangeClass { kind: ChangeKind::Progress, by_steward: true } };
    let value = with_incarnation(env, app, change.encode());
    let value = Fields { request: None, results: Some(note) }.add_to(value);

    env.state.record_change(app, env.cx.me(), RecordKey { kind: Kind::CHANGE, id: id.as_str().into() });
    env.state.read_own_results(&change.value, &id, &value);
    env.write_for_app(app, Kind::CHANGE, &id, value, Urgency::Now);
    env.announce_change(env.state.document_change(app.clone(), false));
}
