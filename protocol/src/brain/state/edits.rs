//! Writes the edits of users and stewards as change records.

use crate::api::plan;
use crate::base::ids::{AppId, ChangeId};
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::ledger::change::ClassifiedChange;
use crate::ledger::document::EditorId;
use crate::ledger::record::{Kind, RecordKey};
use crate::ledger::{ChangeValue, Edit};
use crate::model::app::STEWARD;
use crate::model::change::ChangeClass;

impl Brain {
    /// Edits a document and writes the change as a record. Returns `false` if the edit changes nothing.
    pub(in crate::brain) fn edit(
        &mut self,
        app: &AppId,
        edit: &Edit,
        author: &str,
        change: ChangeId,
        urgency: Urgency,
    ) -> bool {
        self.write_edit(app, edit, Some(author), change, urgency)
    }

    /// Like [`Brain::edit`], for a change that the steward makes without a request from a user.
    pub(in crate::brain) fn edit_as_steward(&mut self, app: &AppId, edit: &Edit, change: ChangeId, urgency: Urgency) {
        self.write_edit(app, edit, None, change, urgency);
    }

    fn write_edit(&mut self, app: &AppId, edit: &Edit, user: Option<&str>, change: ChangeId, urgency: Urgency) -> bool {
        let hand = EditorId::new(&self.cx.me(), self.cx.config().seed);
        let document = self.state.documents.get(app);
        let (before, revisions) = document.map(|one| (one.spec.clone(), one.revisions.clone())).unwrap_or_default();
        let Some(bytes) = self.state.edit_document(app, hand, edit) else { return false };
        // Release 0.1.0 classifies changes by these summaries, so their fixed words must not change.
        let summary = match edit {
            Edit::Spec(spec) => plan::summary("deploy", &before, spec),
            Edit::Again(spec) => plan::summary("roll back", &before, spec),
            Edit::Replicas { service: Some(service), replicas, .. } => format!("scale {service} to {replicas}"),
            Edit::Replicas { service: None, replicas, .. } => format!("scale to {replicas}"),
            Edit::Autoscale { service, detail, .. } => format!("autoscale {service} {detail}"),
            Edit::Restart { service: Some(service) } => format!("restart {service}"),
            Edit::Restart { service: None } => "restart".to_string(),
            Edit::Delete => "remove".to_string(),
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
        let value = ChangeValue { app: app.clone(), bytes, author: user.unwrap_or(STEWARD).into(), summary };
        let class = ChangeClass { kind: edit.kind(), by_steward: user.is_none() };
        let key = RecordKey { kind: Kind::CHANGE, id: change.hex().into() };
        self.state.record_change(app, self.cx.me(), key.clone());
        let value = self.with_secret_versions(app, edit, &revisions, ClassifiedChange { value, class }.encode());
        let value = self.with_incarnation(app, value);
        self.cx.write(Kind::CHANGE, &key.id, Some(value), urgency);
        self.document_changed(app.clone());
        true
    }

    pub(super) fn document_changed(&mut self, app: AppId) {
        // A single run usually changes before its tasks start and after they have ended. No claim has to follow that.
        if !app.is_drawn() || self.state.may_run(&app) {
            self.dirty.mark_specs();
        }
        self.dirty.mark_app(app);
    }
}
