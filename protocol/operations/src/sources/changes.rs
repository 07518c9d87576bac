//! What an app's history says about its source.

use rialto_protocol::api::TypedRevision;
use rialto_protocol::model::change::ChangeKind;
use rialto_protocol::view::View;

use super::Commit;

/// The start of the author of a source's changes. No user's name starts like this, because of the space.
const AUTHOR_PREFIX: &str = "git ";

/// The author of a change that gives the app the state of `commit`, or the state from before it had a source.
pub(super) fn author(commit: Option<&Commit>) -> String {
    format!("{AUTHOR_PREFIX}{}", commit.map_or("source", Commit::short))
}

fn is_own(revision: &TypedRevision) -> bool {
    revision.row.author.starts_with(AUTHOR_PREFIX)
}

/// Whether a user has made the change.
pub(super) fn is_manual(revision: &TypedRevision) -> bool {
    !revision.by_steward && !is_own(revision) && revision.row.author != crate::followed_images::AUTHOR
}

/// The changes to an app's specification in all its generations, oldest first.
pub(crate) struct Changes(Vec<TypedRevision>);

impl Changes {
    pub fn of(view: View<'_>, app: &str) -> Self {
        let mut revisions = view.typed_history(app, true).map(|history| history.revisions).unwrap_or_default();
        revisions.retain(|revision| revision.kind.alters_spec() || revision.kind == ChangeKind::Restart);
        Self(revisions)
    }

    pub fn latest(&self) -> Option<&TypedRevision> {
        self.0.last()
    }

    pub fn has(&self, revision: &str) -> bool {
        self.0.iter().any(|one| one.row.revision == revision)
    }

    /// The latest change that a source has made.
    pub fn latest_own(&self) -> Option<&TypedRevision> {
        self.0.iter().rfind(|revision| is_own(revision))
    }

    /// The number of changes that a source has made.
    pub fn own_count(&self) -> u32 {
        self.0.iter().filter(|revision| is_own(revision)).count() as u32
    }

    /// The number of rollbacks of single services.
    pub fn rollback_count(&self) -> usize {
        self.0.iter().filter(|revision| revision.kind == ChangeKind::ServiceRollback).count()
    }

    /// The rollbacks of the app and of its services.
    pub fn all_rollbacks(&self) -> impl Iterator<Item = &TypedRevision> {
        self.0.iter().filter(|revision| matches!(revision.kind, ChangeKind::Rollback | ChangeKind::ServiceRollback))
    }

    /// The changes that follow a revision, without restarts. There are none if this peer lacks the revision.
    pub fn after<'a>(&'a self, revision: &'a str) -> impl Iterator<Item = &'a TypedRevision> {
        let later = self.0.iter().skip_while(move |one| one.row.revision != revision).skip(1);
        later.filter(|one| one.kind.alters_spec())
    }
}
