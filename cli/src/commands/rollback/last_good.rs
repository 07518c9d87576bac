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

/// The last change before this one after which the whole app had succeeded, according to the peer.
fn good_before(change: &TypedRevision) -> Option<&str> {
    change.result.as_ref()?.last_good.as_deref()
}

impl<'a> Release<'a> {
    fn is_followed_by(&self, wanted: ChangeState) -> bool {
        self.later.iter().any(|change| state(change) == Some(wanted))
    }

    fn has(&self, id: &str) -> bool {
        self.first.row.revision == id || self.later.iter().any(|change| change.row.revision == id)
    }

    /// Whether no result can speak for the release. An older peer records none, and what a rollback restores has
    /// worked before.
    fn is_presumed_good(&self) -> bool {
        let is_rollback = matches!(self.first.kind, ChangeKind::Rollback | ChangeKind::ServiceRollback);
        match state(self.first) {
            None => true,
            Some(ChangeState::Open | ChangeState::Superseded | ChangeState::Cancelled) => is_rollback,
            Some(_) => false,
        }
    }

    /// Whether the peer has seen the whole app succeed with the release. A restart or a scaling may cover other services
    /// than those that failed, so only the peer can tell whether it has made up for a failure.
    fn is_confirmed(&self) -> bool {
        self.later.iter().filter_map(|change| good_before(change)).any(|id| self.has(id))
    }

    /// Whether the release has worked.
    fn is_good(&self) -> bool {
        self.is_presumed_good() || state(self.first) == Some(ChangeState::Succeeded) || self.is_confirmed()
    }

    /// Whether the release has succeeded for its own services, and has left another one broken. The changes that
    /// follow its end then still name an earlier release as the last good one.
    fn is_partial(&self) -> bool {
        let Some(own) = self.first.result.as_ref().filter(|own| own.state == ChangeState::Succeeded) else {
            return false;
        };
        let mut later = self.later.iter().filter_map(|change| change.result.as_ref());
        !self.is_confirmed()
            && later.any(|result| result.last_good.is_some() && own.ended_at.as_ref() <= Some(&result.asked_at))
    }

    /// Whether the release has failed or is unfinished, so that it is what a rollback should undo. A scaling that has
    /// cut it short decides in its place once it has ended, but a stop succeeds with any release.
    fn is_bad(&self, is_stopped: bool) -> bool {
        let is_cut_short = matches!(state(self.first), Some(ChangeState::Superseded | ChangeState::Cancelled));
        let is_doubtful = self.is_followed_by(ChangeState::Failed) || self.is_followed_by(ChangeState::Open);
        self.is_partial() || (!self.is_good() && (!is_cut_short || is_stopped || is_doubtful))
    }

    /// The revision that has the release with its last replica counts.
    fn revision(&self) -> &'a str {
        let last = self.later.iter().copied().rfind(|change| change.kind == ChangeKind::Scale).unwrap_or(self.first);
        last.row.revision.as_str()
    }
}

/// The revision of the last good release before the present one. `None` if there is none, or if the rollback undoes
/// a removal or the scaling of a release that works. `is_stopped` tells whether a service has no replicas now.
pub fn last_good(history: &TypedHistory, is_stopped: bool) -> Option<&str> {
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

    if present.first.kind == ChangeKind::Remove || (is_scaled && !present.is_bad(is_stopped)) {
        return None;
    }

    // The peer names none while some service has no result, such as after an upgrade.
    let good = match good_before(present.first) {
        Some(id) => releases.iter().rfind(|release| release.has(id) || release.is_presumed_good()),
        None => releases.iter().rfind(|release| release.is_good()),
    };
    good.map(Release::revision)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Parses changes of the form `KIND:STATE` or `KIND:STATE:LAST_GOOD`. Each has its position as its revision.
    fn history(changes: &str) -> TypedHistory {
        let row = |(at, change): (usize, &str)| {
            let parts: Vec<&str> = change.split(':').collect();
            json!({
                "revision": at.to_string(), "at": "2026-01-01T00:00:00.000Z", "machine": "m1", "generation": 1,
                "author": "admin", "summary": "", "kind": parts[0],
                "result": { "state": parts[1], "last_good": parts.get(2) },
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
            ("deploy:succeeded deploy:superseded:0 scale:open:0", Some("0")),
            ("deploy:succeeded deploy:failed:0 deploy:succeeded:0 scale:failed:0", Some("0")),
            ("deploy:succeeded deploy:succeeded:0 scale:failed:1", None),
            ("deploy:succeeded deploy:superseded restart:succeeded:0 deploy:open:2", Some("1")),
            ("deploy:succeeded deploy:failed:0 restart:succeeded:0 deploy:failed:0", Some("0")),
            ("deploy:succeeded deploy:failed:0 deploy:succeeded:0 deploy:failed:0", Some("0")),
            ("deploy:succeeded deploy:superseded:0 scale:succeeded:0 deploy:failed:0", Some("0")),
            ("deploy:succeeded deploy:failed:0 restart:succeeded:0 scale:succeeded:2", None),
            ("deploy:succeeded deploy:succeeded restart:succeeded", Some("0")),
            ("deploy:succeeded deploy:succeeded scale:succeeded", None),
            ("deploy:succeeded deploy:failed remove:succeeded", None),
            ("deploy:failed deploy:failed", None),
        ] {
            assert_eq!(last_good(&history(changes), false), expected, "{changes}");
        }
    }

    #[test]
    fn a_stop_does_not_speak_for_the_release_that_it_has_cut_short() {
        let cut_short = history("deploy:succeeded deploy:superseded:0 scale:succeeded:0");
        assert_eq!(last_good(&cut_short, true), Some("0"));
        assert_eq!(last_good(&cut_short, false), None);

        let proven = history("deploy:succeeded deploy:succeeded:0 scale:succeeded:1");
        assert_eq!(last_good(&proven, true), None);
    }
}
