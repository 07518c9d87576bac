//! Shows what a rollback does before it happens, and asks if that may not be what the user means.

use rialto_client::Client;
use rialto_protocol::api::plan::{Change, FieldChange, ServicePlan};
use rialto_protocol::api::{ChangeState, TypedHistory, TypedRevision, listed};
use rialto_protocol::model::change::ChangeKind;

use crate::args::Rollback;
use crate::commands::deploy::origin;
use crate::commands::history::short;
use crate::commands::plan;
use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};
use crate::prompt;

/// The fields of a service that select its data, or say how that is protected.
const DATA_FIELDS: [&str; 3] = ["container.mounts.volumes", "container.mounts.binds", "metadata.options.volumes"];

/// Prints the plan of a rollback to `revision`. A terminal is asked if it stops a service, concerns data, undoes
/// another rollback, or passes over the deploy of a secret.
///
/// # Errors
///
/// The user declined, or the fault lies with a secret, which no rollback restores.
pub async fn confirm(
    client: &Client,
    options: &Rollback,
    history: &TypedHistory,
    revision: &str,
) -> Result<(), Failure> {
    let app = &options.app;
    if options.to.is_none() && is_broken_by_secret(history) {
        let message =
            format!("the last deploy of {app} only delivered a secret, and a rollback cannot restore a secret");
        return Err(Failure::new(Exit::Refused, message).hint(format!(
            "to repair {app}, deploy the secret's earlier value; if you mean to undo the release before it and keep the \
             new secret, run `rialto rollback {app} --revision {} --wait`",
            short(revision)
        )));
    }

    let mut needs_consent = false;
    match client.rollback_plan(app, revision).await {
        Ok(found) => {
            report(plan::format(&found, false, false).trim_end());
            let stopped = found.services.iter().filter(|one| stops(one));
            let stopped = listed(stopped.map(|one| format!("{app}.{}", one.service)));
            if !stopped.is_empty() {
                report(format!("warning: the rollback stops {}", one_line(&stopped)));
            }
            needs_consent = !stopped.is_empty() || found.services.iter().any(concerns_data);
        }
        // The first release lacks the route. A fault of the revision fails the rollback itself.
        Err(error) => {
            report(format!("warning: cannot show what the rollback changes: {}", one_line(&error.to_string())))
        }
    }
    // A retried change may be listed twice.
    let mut undone: Vec<&str> = super::changes(history).map(|change| change.row.revision.as_str()).collect();
    undone.truncate(undone.iter().position(|other| *other == revision).unwrap_or(0));
    undone.dedup();
    if options.to.is_none() && undone.len() > 1 {
        report(format!("note: revision {} is the last that is known to have worked", short(revision)));
    } else if options.to.is_none() {
        let last = super::changes(history).next().map(|change| change.kind);
        if matches!(last, Some(ChangeKind::Rollback | ChangeKind::ServiceRollback)) {
            report("warning: the last change was a rollback, and this undoes it; --revision selects a fixed revision");
            needs_consent = true;
        }
        if let Some(earlier) = before_the_last_deploy(history).filter(|_| last == Some(ChangeKind::Scale)) {
            report(format!(
                "note: this undoes only the last stop, start or scale; `rialto rollback {app} --revision {}` undoes the last \
                 deploy",
                short(earlier)
            ));
        }
    }
    if last_secret_deploy(history).is_some() {
        let effect = if options.to.is_none() { ", so this undoes an earlier change" } else { "" };
        report(format!(
            "warning: the last deploy only delivered a secret, which keeps its new value{effect}; to go back, deploy the \
             secret's earlier value"
        ));
        needs_consent |= options.to.is_none();
    }
    prompt::confirm(&format!("roll {app} back to revision {}?", short(revision)), options.yes || !needs_consent)
}

/// The newest deploy that changed no definition, if it followed a user's last change. A rollback skips it like any restart,
/// but the user probably means to undo that deploy. Only the ID of a CLI's deploy tells it from `rialto restart`.
fn last_secret_deploy(history: &TypedHistory) -> Option<&TypedRevision> {
    let of_users = history.revisions.iter().rev().filter(|change| !change.by_steward);
    let mut skipped = of_users.take_while(|change| !change.kind.alters_spec());
    skipped.find(|change| change.kind == ChangeKind::Restart && origin::fingerprint_of(&change.row.revision).is_some())
}

/// Whether the definition has worked, and the deploy of a secret then has not. A rollback would undo the wrong change.
fn is_broken_by_secret(history: &TypedHistory) -> bool {
    let state = |change: &TypedRevision| change.result.as_ref().map(|result| result.state);
    let Some(secret) = last_secret_deploy(history) else { return false };
    if state(secret).is_none_or(|state| state == ChangeState::Succeeded) {
        return false;
    }

    // A scaling says nothing about the release, and a later restart shows that the user has repaired the fault.
    let release = super::changes(history).find(|change| change.kind != ChangeKind::Scale);
    let mut later = history.revisions.iter().rev().take_while(|change| change.row.revision != secret.row.revision);
    let has_succeeded = |change: &TypedRevision| state(change) == Some(ChangeState::Succeeded);
    release.is_some_and(has_succeeded)
        && !later.any(|change| change.kind == ChangeKind::Restart && has_succeeded(change))
}

/// Whether a service is left without tasks.
fn stops(service: &ServicePlan) -> bool {
    let empties = |field: &FieldChange| field.field == "replicas" && field.after.as_deref() == Some("0");
    service.change == Change::Removed || service.change == Change::Changed && service.fields.iter().any(empties)
}

fn concerns_data(service: &ServicePlan) -> bool {
    let is_data = |field: &FieldChange| DATA_FIELDS.iter().any(|start| field.field.starts_with(start));
    service.change == Change::Changed && service.fields.iter().any(is_data)
}

/// The revision before the app's last deploy, unless a rollback has undone that deploy already.
fn before_the_last_deploy(history: &TypedHistory) -> Option<&str> {
    let mut changes = super::changes(history).skip_while(|change| change.kind == ChangeKind::Scale);
    let deploy = changes.next().filter(|change| change.kind == ChangeKind::Deploy)?;
    // A retried change may be listed twice.
    changes.map(|change| change.row.revision.as_str()).find(|revision| *revision != deploy.row.revision)
}

#[cfg(test)]
mod tests {
    use rialto_client::new_change;
    use serde_json::json;

    use super::*;

    /// Parses changes of the form `KIND` or `KIND:STATE`.
    fn history(changes: &str) -> TypedHistory {
        let row = |change: &str| {
            let (change, state) = change.split_once(':').unwrap_or((change, "succeeded"));
            let (kind, id) = match change {
                "deploy" => ("deploy", origin::Origin::default().new_change()),
                "secret" => ("restart", origin::Origin::default().new_change()),
                "undone" => ("service_rollback", new_change()),
                kind => (kind, new_change()),
            };
            json!({
                "revision": id.hex(), "at": "2026-01-01T00:00:00.000Z", "machine": "m1", "generation": 1,
                "author": "ada", "summary": "", "kind": kind, "by_steward": change == "undone",
                "result": { "state": state },
            })
        };
        let revisions: Vec<_> = changes.split(' ').map(row).collect();
        let history = json!({ "app": "shop", "generation": 1, "revisions": revisions, "conflicts": [] });
        serde_json::from_value(history).unwrap()
    }

    #[test]
    fn the_deploy_of_a_secret_is_told_from_a_restart() {
        for (changes, expected) in [
            ("deploy deploy secret", true),
            ("deploy deploy secret undone restart", true),
            ("deploy deploy restart", false),
            ("deploy secret deploy", false),
        ] {
            assert_eq!(last_secret_deploy(&history(changes)).is_some(), expected, "{changes}");
        }
    }

    #[test]
    fn a_working_release_is_not_undone_for_a_wrong_secret() {
        for (changes, expected) in [
            ("deploy deploy secret:failed", true),
            ("deploy deploy secret:open", true),
            ("deploy deploy secret:rolled_back undone restart:failed", true),
            ("deploy deploy secret:failed secret", false),
            ("deploy deploy secret:failed restart", false),
            ("deploy deploy scale secret:failed", true),
            ("deploy deploy:failed secret:failed", false),
            ("deploy deploy:failed scale secret:failed", false),
            ("deploy deploy restart:failed", false),
        ] {
            assert_eq!(is_broken_by_secret(&history(changes)), expected, "{changes}");
        }
    }
}
