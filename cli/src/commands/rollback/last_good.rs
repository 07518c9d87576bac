//! Skips the releases that did not succeed when `rialto rollback APP` chooses its revision.

use rialto_protocol::api::{ChangeState, TypedHistory, TypedRevision};
use rialto_protocol::model::change::ChangeKind;

/// A change of the app's definition, with the restarts and the scaling that followed it.
struct Release<'a> {
    first: &'a TypedRevision,
    later: Vec<&'a TypedRevision>,
}

/// The state of a change. `None` if it has no result, as with an older peer.
fn state(change: &TypedRevision) -> Option<ChangeState> {
    change.result.as_ref().map(|result| result.state)
}

impl<'a> Release<'a> {
    fn is_followed_by(&self, wanted: ChangeState) -> bool {
        self.later.iter().any(|change| state(change) == Some(wanted))
    }

    /// Whether the release has worked. After a failure, only the restart of its tasks can show that.
    fn is_good(&self) -> bool {
        let has_recovered = |change: &&TypedRevision| {
            change.kind == ChangeKind::Restart && state(change) == Some(ChangeState::Succeeded)
        };
        let is_rollback = matches!(self.first.kind, ChangeKind::Rollback | ChangeKind::ServiceRollback);
        match state(self.first) {
            None | Some(ChangeState::Succeeded) => true,
            // What a rollback restores has worked before.
            Some(ChangeState::Open | ChangeState::Superseded | ChangeState::Cancelled) if is_rollback => true,
            Some(ChangeState::Superseded | ChangeState::Cancelled) => self.is_followed_by(ChangeState::Succeeded),
            Some(ChangeState::Failed) => self.later.iter().any(has_recovered),
            Some(_) => false,
        }
    }

    /// Whether the release has failed or is unfinished, so that it is what a rollback should undo.
    fn is_bad(&self) -> bool {
        let is_cut_short = matches!(state(self.first), Some(ChangeState::Superseded | ChangeState::Cancelled));
        !self.is_good() && (!is_cut_short || self.is_followed_by(ChangeState::Failed))
    }

    /// The revision that has the release with its last replica counts.
    fn revision(&self) -> &'a str {
        let last = self.later.iter().copied().rfind(|change| change.kind == ChangeKind::Scale).unwrap_or(self.first);
        last.row.revision.as_str()
    }
}

/// The revision of the last good release before the present one. `None` if there is none, or if the rollback undoes
/// a removal or the scaling of a release that works.
pub fn last_good(history: &TypedHistory) -> Option<&str> {
    let mut releases: Vec<Release<'_>> = Vec::new();
    for change in &history.revisions {
        if matches!(change.kind, ChangeKind::Scale | ChangeKind::Restart) {
            if let Some(release) = releases.last_mut() {
                release.later.push(change);
            }
            continue;
        }

        // A retried change may be listed twice.
        let is_repeated = releases.last().is_some_and(|release| release.first.row.revision == change.row.revision);
        if change.kind.alters_spec() && !is_repeated {
            releases.push(Release { first: change, later: Vec::new() });
        }
    }

    // An automatic rollback belongs to the release before it.
    let mut present = releases.pop()?;
    let mut is_scaled = present.later.iter().any(|change| change.kind == ChangeKind::Scale);
    if present.first.by_steward && is_scaled {
        return None;
    }
    while present.first.by_steward {
        present = releases.pop()?;
        is_scaled = present.later.iter().any(|change| change.kind == ChangeKind::Scale);
    }

    if present.first.kind == ChangeKind::Remove || (is_scaled && !present.is_bad()) {
        return None;
    }
    releases.iter().rfind(|release| release.is_good()).map(Release::revision)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Parses changes of the form `KIND:STATE`. Each has its position as its revision.
    fn history(changes: &str) -> TypedHistory {
        let row = |(at, change): (usize, &str)| {
            let (kind, state) = change.split_once(':').unwrap();
            json!({
                "revision": at.to_string(), "at": "2026-01-01T00:00:00.000Z", "machine": "m1", "generation": 1,
                "author": "admin", "summary": "", "kind": kind, "result": { "state": state },
            })
        };
        let revisions: Vec<_> = changes.split_whitespace().enumerate().map(row).collect();
        let history = json!({ "app": "shop", "generation": 1, "revisions": revisions, "conflicts": [] });
        serde_json::from_value(history).unwrap()
    }

    #[test]
    fn a_rollback_passes_bad_releases_and_what_followed_them() {
        for (changes, expected) in [
            ("deploy:succeeded deploy:failed deploy:superseded deploy:failed", Some("0")),
            ("deploy:succeeded scale:succeeded deploy:failed restart:failed scale:succeeded", Some("1")),
            ("deploy:succeeded deploy:superseded scale:failed", Some("0")),
            ("deploy:succeeded deploy:superseded restart:succeeded deploy:open", Some("1")),
            ("deploy:succeeded deploy:succeeded restart:succeeded", Some("0")),
            ("deploy:succeeded deploy:succeeded scale:succeeded", None),
            ("deploy:succeeded deploy:failed remove:succeeded", None),
            ("deploy:failed deploy:failed", None),
        ] {
            assert_eq!(last_good(&history(changes)), expected, "{changes}");
        }
    }
}
