//! `rialto rollback`.

use rialto_client::{Client, new_change};
use rialto_protocol::api::{History, RevisionRow};
use rialto_protocol::history::STEWARD;

use super::history::short;
use crate::args::Rollback;
use crate::exit::{Exit, Failure};
use crate::output::{Output, say};

pub async fn rollback(client: &Client, out: Output, rollback: Rollback) -> Result<(), Failure> {
    let Rollback { app, to } = rollback;
    // Who names a revision may mean one of an earlier generation.
    let history = client.history(&app, to.is_some()).await?.data;
    let revision = match &to {
        Some(to) => named(&history, to)?,
        None => before_the_last(&history)?,
    };
    let changed = client.rollback(&app, revision, new_change()).await?.data;
    match changed.changed {
        true => say(format!("{app} is as it was after {}", short(revision))),
        false => say(format!("{app} is as it was after {} already", short(revision))),
    }
    out.data(&changed, String::new)
}

/// People name a revision by the end of its name, which differs most, or by all of it.
fn named<'a>(history: &'a History, to: &str) -> Result<&'a str, Failure> {
    let app = &history.app;
    let revisions = history.revisions.iter().map(|row| row.revision.as_str());
    let mut meant = revisions.filter(|name| !to.is_empty() && name.ends_with(to));
    let first = meant.next();
    // One that was sent twice may be there twice.
    match (first, meant.find(|other| Some(*other) != first)) {
        (Some(revision), None) => Ok(revision),
        (None, _) => {
            let failure = Failure::new(Exit::NotFound, format!("{app} has no revision {to}"));
            Err(failure.hint(format!("see rialto history --all {app}")))
        }
        _ => Err(Failure::new(Exit::Refused, format!("{to} ends several revisions of {app}")).hint("give more digits")),
    }
}

/// What an app was before its last change, where that was one revision.
fn before_the_last(history: &History) -> Result<&str, Failure> {
    let app = &history.app;
    if !history.conflicts.is_empty() {
        let message = format!("{app} was changed in two places at once: no one revision is what it was before");
        return Err(Failure::new(Exit::Refused, message).hint(format!("name one by --to; see rialto history {app}")));
    }
    // A restart, a word on a rollout, and a run that was asked for, leave the app as it was.
    let changes_it = |row: &&RevisionRow| {
        let said = &row.summary;
        !said.starts_with("run ") && !said.starts_with("restart") && !said.contains(" the rollout of ")
    };
    // What a steward took back since belongs to the last change: to undo that would bring back what failed.
    let changes = history.revisions.iter().rev().filter(changes_it).skip_while(|row| row.author == STEWARD);
    let mut revisions = changes.map(|row| row.revision.as_str());
    let last = revisions.next();
    // A change that was sent twice may be there twice.
    revisions.find(|revision| Some(*revision) != last).ok_or_else(|| {
        let failure = Failure::new(Exit::NotFound, format!("{app} has no revision before its last"));
        failure.hint(format!("see rialto history --all {app}; --to also takes a revision of an earlier generation"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(revisions: &str, conflicts: usize) -> History {
        let row = |revision: &str| RevisionRow {
            revision: revision.into(),
            at: "2026-01-01T00:00:00.000Z".into(),
            author: if revision == "undone" { STEWARD } else { "admin" }.into(),
            machine: "m1".into(),
            summary: match revision {
                "restarted" => "restart web".into(),
                "ran" => "run job".into(),
                "paused" => "pause the rollout of web".into(),
                "undone" => "roll web back".into(),
                "removed" => "remove".into(),
                _ => "deploy".into(),
            },
            generation: 1,
        };
        History {
            app: "shop".into(),
            generation: 1,
            revisions: revisions.split_whitespace().map(row).collect(),
            conflicts: vec!["web.replicas".into(); conflicts],
        }
    }

    #[test]
    fn a_revision_is_named_by_its_end() {
        for (revisions, to, meant) in [
            ("1a 1b", "b", Ok("1b")),
            ("1a 1a", "1a", Ok("1a")),
            ("1a 2a", "a", Err(Exit::Refused)),
            ("1a 1b", "c", Err(Exit::NotFound)),
            ("1a", "", Err(Exit::NotFound)),
        ] {
            let history = history(revisions, 0);
            assert_eq!(named(&history, to).map_err(|failure| failure.exit), meant, "{to} of {revisions}");
        }
    }

    #[test]
    fn the_last_change_is_taken_back_where_one_revision_was_before_it() {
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
            let history = history(revisions, conflicts);
            assert_eq!(before_the_last(&history).map_err(|failure| failure.exit), before, "{revisions}");
        }
    }
}
