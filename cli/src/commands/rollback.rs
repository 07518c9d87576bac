//! `rialto rollback`: selects an earlier revision of an app and restores it. `preview` shows its plan first.

mod last_good;
mod preview;

use std::collections::BTreeSet;

use rialto_client::{Client, new_change};
use rialto_protocol::api::{Changed, TypedHistory, TypedRevision};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::images::digest_of;

use super::change::{Before, Submitted, unconfirmed};
use super::deadline::Deadline;
use super::history::short;
use super::wait::warn_if_stuck;
use crate::args::Rollback;
use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::{Output, one_line, report};
use crate::peer;

pub async fn rollback(client: &Client, out: Output, rollback: Rollback) -> Result<(), Failure> {
    let name = Name::of(&rollback.app);
    if name.service.is_some() && rollback.to.is_some() {
        let failure = Failure::usage("--revision applies to a whole app");
        let Name { app, whole, .. } = name;
        return Err(failure.hint(format!(
            "name the app {app}, or undo the latest rollout of one service with `rialto rollback {whole}`"
        )));
    }

    peer::skip_removed(client).await;
    let revision = if name.service.is_none() { Some(choose(client, &rollback).await?) } else { None };
    let limit = rollback.waiting.limit();
    let before = if limit.is_some() { Before::read(client, name.app).await } else { Before::default() };

    // A rollback that changes nothing has asked for the definition that it has found.
    let found = if limit.is_some() { super::deploy::deployed_spec(client, name.app).await? } else { None };
    let id = new_change();
    let changed = match &revision {
        Some(revision) => restore(client, &rollback.app, revision, id).await?,
        None => super::rollout::order(client, name.whole, "rollback", "rolled back", id).await?,
    };

    let mut submitted = Submitted::announce(changed, id);
    match limit {
        Some(limit) => {
            let names = [name.whole.to_string()];
            Deadline::enforce(limit, async |deadline| submitted.wait(client, &names, &before, deadline).await).await?;
            submitted.require_unreplaced(client, &names, &found.unwrap_or_default()).await?;
        }
        None => warn_if_stuck(client, name.whole).await,
    }
    out.data(&submitted, String::new)
}

/// Selects the revision for the rollback of a whole app, and shows its plan.
async fn choose(client: &Client, rollback: &Rollback) -> Result<String, Failure> {
    let Rollback { app, to, .. } = rollback;
    // `--revision` may name a revision of an earlier generation.
    let history = client.typed_history(app, to.is_some()).await?.data;
    let revision = match to {
        Some(to) => named(&history, to)?,
        None => before_the_last(&history, has_stopped_service(client, app).await?)?,
    };
    preview::confirm(client, rollback, &history, revision).await?;
    Ok(revision.to_string())
}

async fn restore(client: &Client, app: &str, revision: &str, id: ChangeId) -> Result<Changed, Failure> {
    let changed = client.rollback(app, revision, id).await.map_err(|error| unconfirmed(error, id))?.data;
    match changed.changed {
        true => report(format!("rolled {app} back to revision {}", short(revision))),
        false => report(format!("{app} already matches revision {}", short(revision))),
    }
    if let Ok(current) = client.app(app).await {
        unpinned_steps(&current.data.spec).iter().for_each(|note| report(format!("note: {}", one_line(note))));
    }
    Ok(changed)
}

/// Whether a service of the app has no replicas. A removed app has no services.
async fn has_stopped_service(client: &Client, app: &str) -> Result<bool, Failure> {
    let spec = super::deploy::deployed_spec(client, app).await?;
    Ok(spec.is_some_and(|spec| spec.services.values().any(|service| service.replicas == 0)))
}

/// Notes on the images of `pre_start` steps. A revision has only their names, so a rollback restores no earlier build.
fn unpinned_steps(spec: &AppSpec) -> BTreeSet<String> {
    let mut notes = BTreeSet::new();
    for (name, service) in &spec.services {
        let images = service.container.pre_start.iter().filter_map(|step| step.image.as_deref());
        for image in images.filter(|image| *image != service.image && *image != "host" && digest_of(image).is_none()) {
            notes.insert(format!(
                "the pre_start steps of {name} run the newest build of {image}; to roll them back too, give each build \
                 its own tag"
            ));
        }
    }
    notes
}

/// Finds the revision whose ID is, or ends with, `to`.
fn named<'a>(history: &'a TypedHistory, to: &str) -> Result<&'a str, Failure> {
    let app = &history.app;
    let revisions = history.revisions.iter().map(|revision| revision.row.revision.as_str());
    // A retried change may be listed twice.
    let meant: BTreeSet<&str> = revisions.filter(|name| !to.is_empty() && name.ends_with(to)).collect();
    match (meant.first(), meant.len()) {
        (Some(revision), 1) => Ok(revision),
        (None, _) => {
            let failure = Failure::new(Exit::NotFound, format!("{app} has no revision {to}"));
            Err(failure.hint(format!("list the revisions with `rialto history --all {app}`")))
        }
        _ => {
            let all = rialto_protocol::api::listed(meant.iter().map(ToString::to_string));
            Err(Failure::new(Exit::Refused, format!("{to} matches several revisions of {app}: {all}"))
                .hint("give more digits"))
        }
    }
}

/// The changes that a rollback can undo, newest first.
fn changes(history: &TypedHistory) -> impl Iterator<Item = &TypedRevision> {
    // Restarts, rollout commands and dispatched runs do not count as changes.
    let changes = history.revisions.iter().rev().filter(|revision| revision.kind.alters_spec());
    // An automatic rollback belongs to the change before it. Undoing it alone would restore the failed spec.
    changes.skip_while(|revision| revision.by_steward)
}

/// Finds the last good release, or else the revision before the app's last change. Fails if concurrent changes make
/// that ambiguous.
fn before_the_last(history: &TypedHistory, is_stopped: bool) -> Result<&str, Failure> {
    let app = &history.app;
    if !history.conflicts.is_empty() {
        let message = format!("{app} has conflicting concurrent changes, so its previous revision is ambiguous");
        return Err(Failure::new(Exit::Refused, message)
            .hint(format!("list the revisions with `rialto history {app}` and choose one with --revision")));
    }
    if let Some(revision) = last_good::last_good(history, is_stopped) {
        return Ok(revision);
    }

    let mut revisions = changes(history).map(|revision| revision.row.revision.as_str());
    let last = revisions.next();
    // A retried change may be listed twice.
    revisions.find(|revision| Some(*revision) != last).ok_or_else(|| {
        let failure = Failure::new(Exit::NotFound, format!("{app} has no previous revision"));
        failure.hint(format!(
            "list the revisions with `rialto history --all {app}`; --revision also accepts one of an earlier generation"
        ))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Parses a history response. Unless `is_released`, it has typed fields and text that would mislead.
    fn history(revisions: &str, conflicts: usize, is_released: bool) -> TypedHistory {
        let row = |revision: &str| {
            let (kind, summary) = match revision {
                "restarted" => ("restart", "restart web"),
                "ran" => ("dispatch", "run job"),
                "paused" => ("rollout_control", "pause the rollout of web"),
                "undone" => ("service_rollback", "roll web back"),
                "removed" => ("remove", "remove"),
                _ => ("deploy", "deploy"),
            };
            let by_steward = revision == "undone";
            let mut row = json!({
                "revision": revision, "at": "2026-01-01T00:00:00.000Z", "machine": "m1", "generation": 1,
                "author": if by_steward { "steward" } else { "admin" }, "summary": summary,
            });
            if !is_released {
                (row["kind"], row["by_steward"]) = (kind.into(), by_steward.into());
                (row["author"], row["summary"]) = ("steward".into(), "restart web".into());
            }
            row
        };
        let revisions: Vec<_> = revisions.split_whitespace().map(row).collect();
        let conflicts = vec!["web.replicas"; conflicts];
        let history = json!({ "app": "shop", "generation": 1, "revisions": revisions, "conflicts": conflicts });
        serde_json::from_value(history).unwrap()
    }

    #[test]
    fn a_revision_is_selected_by_its_suffix() {
        for (revisions, to, meant) in [
            ("1a 1b", "b", Ok("1b")),
            ("1a 1a", "1a", Ok("1a")),
            ("1a 2a", "a", Err(Exit::Refused)),
            ("1a 1b", "c", Err(Exit::NotFound)),
            ("1a", "", Err(Exit::NotFound)),
        ] {
            let history = history(revisions, 0, false);
            assert_eq!(named(&history, to).map_err(|failure| failure.exit), meant, "{to} of {revisions}");
        }
    }

    #[test]
    fn the_error_for_an_unknown_revision_says_where_they_are_listed() {
        let hint = named(&history("1a", 0, false), "ff112233").unwrap_err().hint.unwrap();
        assert!(hint.contains("`rialto history --all shop`"), "{hint}");
    }

    #[test]
    fn the_default_is_the_revision_before_the_last_change() {
        for (revisions, conflicts, before) in [
            ("a b c", 0, Ok("b")),
            ("a b b", 0, Ok("a")),
            ("a b restarted ran paused", 0, Ok("a")),
            ("a b restarted removed", 0, Ok("b")),
            ("a failed undone", 0, Ok("a")),
            ("a failed undone c", 0, Ok("undone")),
            ("a failed undone removed", 0, Ok("undone")),
            ("a", 0, Err(Exit::NotFound)),
            ("", 0, Err(Exit::NotFound)),
            ("a b c", 1, Err(Exit::Refused)),
        ] {
            for is_released in [false, true] {
                let history = history(revisions, conflicts, is_released);
                let found = before_the_last(&history, false).map_err(|failure| failure.exit);
                assert_eq!(found, before, "{revisions}, released: {is_released}");
            }
        }
    }

    #[test]
    fn only_a_step_with_a_tag_of_its_own_gets_a_note() {
        let text = format!(
            "services: {{web: {{image: web, pre_start: [{{command: a}}, {{image: web}}, {{image: tools}}, \
             {{image: 'other@sha256:{}'}}]}}}}",
            "0".repeat(64)
        );
        let notes = Vec::from_iter(unpinned_steps(&rialto_protocol::compose::parse(&text, "f").unwrap().spec));
        assert!(matches!(&notes[..], [note] if note.contains("newest build of tools")), "{notes:?}");
    }
}
