//! The classification of changes to an app, for code that must not depend on the wording of their summaries.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::app::STEWARD;

/// The operation that produced a change to an app.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ChangeKind {
    /// The app was created or its spec was replaced.
    Deploy,
    /// The whole app was restored to an earlier revision.
    Rollback,
    /// One service was restored to an earlier revision.
    ServiceRollback,
    /// A replica count was set.
    Scale,
    /// The steward resized an autoscaled service.
    Autoscale,
    /// The app was removed.
    Remove,
    /// The tasks of the app or of one service were restarted.
    Restart,
    /// A batch or scheduled service was run on demand.
    Dispatch,
    /// A rollout was paused, resumed or promoted.
    RolloutControl,
    /// The steward recorded finished tasks or the progress of a schedule.
    Progress,
    /// The steward changed the CPU or memory of a service with automatic resources.
    Resize = 11,
    /// A kind that this version does not know.
    // Serde needs this variant last, and it keeps its released discriminant.
    #[serde(other)]
    Unknown = 10,
}

impl ChangeKind {
    /// Returns whether a change of this kind alters the app's configuration, so that a rollback can undo it.
    pub fn alters_spec(self) -> bool {
        match self {
            Self::Deploy | Self::Rollback | Self::ServiceRollback | Self::Scale | Self::Remove | Self::Unknown => true,
            Self::Restart | Self::Dispatch | Self::RolloutControl | Self::Progress | Self::Autoscale | Self::Resize => {
                false
            }
        }
    }
}

/// The kind of a change, and whether a steward made it without a request from a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct ChangeClass {
    pub kind: ChangeKind,
    pub by_steward: bool,
}

/// Classifies a change from release 0a461c7, which stored and served only an author and a summary.
///
/// This is the only code that may match the text of a summary. It looks only at the fixed words that the release put
/// first, because user-supplied text, such as the name of a variable, can follow them. The release never gives a user
/// the author name [`STEWARD`].
pub(crate) fn classify_legacy_change(author: &str, summary: &str) -> ChangeClass {
    let by_steward = author == STEWARD;
    // A change inherited from a machine with a stolen key has a note in parentheses at its end.
    let head = summary.split([':', '(']).next().unwrap_or_default();
    let kind = match head.split_whitespace().collect::<Vec<_>>()[..] {
        ["roll", _, "back"] => ChangeKind::ServiceRollback,
        ["remove"] => ChangeKind::Remove,
        // The steward's other summaries can start with a service's name, which may be any of the words below.
        _ if by_steward => ChangeKind::Progress,
        ["deploy"] => ChangeKind::Deploy,
        ["roll", "back"] => ChangeKind::Rollback,
        ["scale", ..] => ChangeKind::Scale,
        ["restart", ..] => ChangeKind::Restart,
        ["run", _] => ChangeKind::Dispatch,
        [_, "the", "rollout", "of", _] => ChangeKind::RolloutControl,
        _ => ChangeKind::Unknown,
    };
    ChangeClass { kind, by_steward }
}

#[cfg(test)]
mod tests {
    use super::ChangeKind::*;
    use super::*;

    #[test]
    fn every_summary_of_the_release_is_classified() {
        for (author, summary, kind) in [
            ("ada", "deploy", Deploy),
            ("ada", "deploy: web added, db removed and 2 more", Deploy),
            ("ada", "roll back", Rollback),
            ("ada", "roll back: back added", Rollback),
            ("ada", "roll web back", ServiceRollback),
            ("ada", "roll back back", ServiceRollback),
            ("ada", "scale web to 3", Scale),
            ("ada", "scale to 0", Scale),
            ("ada", "remove", Remove),
            ("ada", "restart", Restart),
            ("ada", "restart web", Restart),
            ("ada", "run report", Dispatch),
            ("ada", "pause the rollout of web", RolloutControl),
            ("ada", "resume the rollout of web", RolloutControl),
            ("ada", "promote the rollout of web", RolloutControl),
            ("ada", "something else", Unknown),
            (STEWARD, "roll web back", ServiceRollback),
            (STEWARD, "remove", Remove),
            (STEWARD, "2 of work finished", Progress),
            (STEWARD, "9 of 4 services finished", Progress),
            (STEWARD, "a, b up to date", Progress),
        ] {
            let expected = ChangeClass { kind, by_steward: author == STEWARD };
            assert_eq!(classify_legacy_change(author, summary), expected, "{summary}");
            let inherited = format!("{summary} (written by m2, whose key was stolen)");
            assert_eq!(classify_legacy_change(author, &inherited), expected, "{inherited}");
        }
    }

    #[test]
    fn user_supplied_names_do_not_change_the_kind() {
        assert_eq!(classify_legacy_change("ada", "deploy: web.environment.pause the rollout of web").kind, Deploy);
        for service in ["deploy", "remove", "restart", "roll", "run", "scale"] {
            assert_eq!(classify_legacy_change(STEWARD, &format!("{service} up to date")).kind, Progress);
        }
    }
}
