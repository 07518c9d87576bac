//! The findings about the restores of whole apps. They follow from the records, so they need no running task.

use super::{Finding, Reach, View};
use crate::base::ids::{AppId, ChangeId};
use crate::ledger::change::{ClassifiedChange, change_id};
use crate::model::change::ChangeKind;
use crate::model::namespace::cli_for;
use crate::model::restore::{Release, Restore, VolumeRestore};

impl View<'_> {
    /// The restores that hold their apps, and those that have left an app in doubt or stopped.
    pub(super) fn restore_findings(&self, reach: Reach) -> Vec<Finding> {
        let mut all = Vec::new();
        for (namespace, app, restore) in self.brain.index().last_restores() {
            if self.only(reach).is_none_or(|only| only == namespace) {
                let view = self.in_namespace(namespace);
                all.extend(view.hold_finding(app, restore));
                all.extend(view.doubt_finding(app, restore).or_else(|| view.unstarted_finding(app, restore)));
            }
        }
        all
    }

    fn of_restore(&self, kind: &'static str, app: &str, text: &str) -> Finding {
        Finding::new(kind, Some(self.namespace), app, format!("the restore of {app} {text}")).in_app(app)
    }

    fn hold_finding(&self, app: &str, restore: &Restore) -> Option<Finding> {
        let wait = restore.holds_app().then(|| self.restore_wait(app, restore))?;
        let cli = cli_for(self.namespace);
        let command = format!("{cli} app restore {app}");
        if !wait.is_stalled {
            let finding = self.of_restore(Finding::RESTORE_RUNNING, app, &wait.text);
            return Some(finding.cured_by(format!("`{command} --follow` waits for its end")));
        }

        Some(self.of_restore(Finding::RESTORE_STALLED, app, &wait.text).cured_by(format!(
            "`{command}` replaces it, and creates the volumes of machines that are down anew; `{cli} app cancel {app}` goes \
             back to the earlier data, or with --force leaves the volumes as they are"
        )))
    }

    /// A restore after which the volumes may hold the data of different moments.
    fn doubt_finding(&self, app: &str, restore: &Restore) -> Option<Finding> {
        let is_partial = !restore.is_complete() && restore.volumes.iter().any(VolumeRestore::is_touched);
        let text = match &restore.release {
            _ if restore.is_in_conflict() => {
                "took different courses on both sides of a partition, so its volumes may not agree".to_string()
            }
            Some(Release::Forced(user)) if is_partial => format!("was ended by force by {user}: {}", restore.data()),
            _ => return None,
        };

        // A deploy that changes nothing leaves no record, so a restart must count too.
        if !restore.holds_app() {
            let id = self.brain.state().app_named(self.namespace, app)?;
            if self.has_change_after(id, restore, &[ChangeKind::Deploy, ChangeKind::Rollback, ChangeKind::Restart]) {
                return None;
            }
        }

        let cli = cli_for(self.namespace);
        let cure = format!("run `{cli} app restore {app}` again, or deploy or restart the app if its data is right");
        Some(self.of_restore(Finding::RESTORE_FAILED, app, &text).cured_by(cure))
    }

    /// A restore that has replaced all volumes, and whose app nobody has started since.
    fn unstarted_finding(&self, app: &str, restore: &Restore) -> Option<Finding> {
        let Some(Release::NotStarted(error)) = &restore.release else { return None };
        let id = self.brain.state().app_named(self.namespace, app)?;
        if self.has_change_after(id, restore, &[ChangeKind::Deploy, ChangeKind::Rollback, ChangeKind::Scale]) {
            return None;
        }

        let text = format!("has replaced all volumes, but could not start the app: {error}");
        Some(self.of_restore(Finding::RESTORE_FAILED, app, &text).cured_by("remove the cause, and deploy the app"))
    }

    /// Whether a user or a source has made a change of one of these kinds since a restore's last step.
    fn has_change_after(&self, app: &AppId, restore: &Restore, kinds: &[ChangeKind]) -> bool {
        self.brain.index().changes_of(app).any(|(owner, key)| {
            let later = self.brain.env.applied_record(owner, key).filter(|(at, _)| *at >= restore.active_at);
            let Some(change) = later.and_then(|(_, value)| ClassifiedChange::decode(value)) else { return false };
            let is_own = ChangeId::from_hex(change_id(key)).is_some_and(|id| restore.owns(&id));
            !is_own && !change.class.by_steward && kinds.contains(&change.class.kind)
        })
    }
}
