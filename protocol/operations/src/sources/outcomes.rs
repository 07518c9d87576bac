//! The actions that a follower asks of its driver, and their results.

use super::{Commit, SourceSpec, Status};

/// What the driver does before it calls [`Follower::step`](super::Follower::step) again.
#[derive(Debug)]
#[non_exhaustive]
pub enum Action {
    /// Fetch the branch, unless it is at the commit `known`. The result is [`Outcome::Polled`].
    Poll { spec: Box<SourceSpec>, known: Option<String> },
    /// Deploy the commit that was fetched last. The result is [`Outcome::Applied`] or [`Outcome::Deployed`], or at
    /// first [`Outcome::Preparing`].
    Deploy { author: String },
    /// Roll the app back. The result is [`Outcome::Restored`].
    Restore { author: String, revision: String },
    /// Replace this peer's report.
    Report(Box<Status>),
    /// Wait for this many ms, or until the source's duty changes.
    Wait(u64),
    /// The source is gone or has another worker.
    Stop,
}

/// The result of an [`Action`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Outcome {
    /// The fetched commit, or `None` if the branch is at the known one.
    Polled(Result<Option<Commit>, String>),
    /// The warnings of an accepted deploy.
    Deployed(Result<Vec<String>, Refusal>),
    Restored(Result<(), String>),
    /// The driver reads and builds the commit in the background, and the follower keeps watching the last release.
    Preparing,
    /// A build has started as this app.
    Building(String),
    /// The background work has ended. The follower asks for the deploy again, unless the commit is out of date.
    Prepared,
    Applied(Applied),
}

/// The reason why a commit has not changed the app.
#[derive(Debug)]
#[non_exhaustive]
pub enum Refusal {
    /// The commit's files are invalid.
    Files(String),
    /// The cluster does not accept them now.
    Cluster(String),
    /// A registry lacks an image, which CI may still be building.
    MissingImage(String),
    /// The peer refuses new work for now, or a restore holds the app, which says nothing about the commit.
    Overload(String),
}

/// What a deploy must know about the release before it.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Previous {
    /// A commit with this [`fingerprint`](super::fingerprint) must not change the app.
    pub fingerprint: Option<u64>,
    pub(super) file: Option<String>,
    pub(super) variables: Vec<String>,
    /// Whether the source has never deployed the app.
    pub(super) is_first: bool,
}

/// A commit that was deployed, or that has the fingerprint of [`Previous`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Applied {
    pub fingerprint: Option<u64>,
    /// Its first Compose file.
    pub file: Option<String>,
    pub warnings: Vec<String>,
    /// The notes of its plan.
    pub notes: Vec<String>,
}
