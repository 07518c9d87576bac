//! The worker's report on a source, and the duties that each peer derives from the reports.

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::setting::{Setting, Topic};
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Source;

/// The number of digits of a commit that messages and the history show.
const SHORT_DIGITS: usize = 12;
const SUBJECT_CHARS_MAX: usize = 200;

/// A commit of a source's branch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Commit {
    /// The full hash.
    pub id: String,
    /// The first line of the message.
    pub subject: String,
}

impl Commit {
    pub fn new(id: impl Into<String>, subject: &str) -> Self {
        Self { id: id.into(), subject: line(subject, SUBJECT_CHARS_MAX) }
    }

    /// The start of the hash.
    pub fn short(&self) -> &str {
        self.id.get(..SHORT_DIGITS).unwrap_or(&self.id)
    }
}

/// Turns text from a repository or a server into one line of bounded length.
pub(crate) fn line(text: &str, chars_max: usize) -> String {
    let words = text.split(|c: char| c.is_control() || c == ' ').filter(|word| !word.is_empty());
    let line = words.collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(chars_max) {
        Some((at, _)) => format!("{}…", &line[..at]),
        None => line,
    }
}

/// Identifies one value of a source's setting, also across a partition or a removal.
pub(super) type Edition = (u64, u64);

pub(super) fn edition(source: &Setting<Source>) -> Edition {
    (source.version, source.at)
}

/// What a worker knows about a source. Among the reports of several peers, the one with the highest turn counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub(super) turn: u64,
    /// The edition that was polled last.
    pub(super) edition: Edition,
    /// Why the repository cannot be read.
    pub(super) fetch_error: Option<String>,
    /// Why a commit was refused or did not roll out. It stays until a later deploy has rolled out.
    pub(super) failure: Option<String>,
    /// The ID of the commit that `failure` describes.
    pub(super) failed_commit: Option<String>,
    pub(super) head: Option<Head>,
    pub(super) release: Option<Release>,
    pub(super) good: Option<Good>,
    /// The number of the source's changes in the app's history that this status accounts for. If the history has
    /// more, another worker has made them.
    pub(super) changes: u32,
    /// The first Compose file of the latest release.
    pub(super) file: Option<String>,
    /// The names of the source's variables at the latest release.
    pub(super) variables: Vec<String>,
    /// The app of the latest build.
    pub(super) build: Option<String>,
    /// Set if the latest rollout has failed only because an image could not be pulled.
    pub(super) retry: Option<Retry>,
}

/// A release that is to be deployed again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Retry {
    /// The number of the commit's earlier rollouts that ended in the same way.
    pub earlier: u32,
    /// The time of the failure, in ms since the Unix epoch.
    pub since: u64,
}

impl Topic for Status {
    const NAME: &'static str = "source-status";
    /// It leaves room for the reports on removed sources.
    const MAX: usize = 2 * Source::MAX;
}

/// The latest commit that was fetched.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Head {
    pub commit: Commit,
    pub edition: Edition,
    pub stage: Stage,
    /// How many more refusals it takes until the commit is given up.
    pub tries_left: u32,
    /// Since when the commit waits for an image, a busy peer or a restore, in ms since the Unix epoch, and the reason.
    #[serde(default)]
    pub waiting: Option<(u64, String)>,
    /// The pattern of tags that has selected the commit, or nothing. `None` if an earlier release has fetched it.
    #[serde(default)]
    pub pattern: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stage {
    Pending,
    Refused,
    Stored,
}

/// The latest commit that has reached the app's document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Release {
    pub commit: Commit,
    /// The time of the deploy, in ms since the Unix epoch.
    pub since: u64,
    /// The revision in which the source has left the app. Later changes by users are drift.
    pub revision: String,
    pub phase: Phase,
    pub warnings: Vec<String>,
    #[serde(default)]
    pub notes: Vec<String>,
    /// Identifies what was deployed. `None` if the next commit must be deployed in any case.
    #[serde(default)]
    pub fingerprint: Option<u64>,
    /// The release as a good state, once it is up and only a job can still fail it.
    #[serde(default)]
    pub up: Option<Good>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    Rolling,
    Done,
    /// A user has deployed, rolled back or removed the app during the rollout.
    Overridden,
    Restoring,
    Restored,
    /// The rollout has failed, and no earlier revision can take its place.
    Stuck,
}

/// The state of the app that a failed rollout returns to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Good {
    /// `None` if a user has deployed the app.
    pub commit: Option<Commit>,
    pub revision: String,
    /// The fingerprints of its services.
    pub services: Vec<u64>,
}

/// The current status of a source, and the peer that has reported it.
pub(super) fn current(view: View<'_>, namespace: &str, name: &str) -> (Option<PeerId>, Status) {
    let reports = view.reports_of::<Status>(namespace, name).into_iter();
    let latest = reports.max_by_key(|report| (report.value.turn, report.peer));
    latest.map(|report| (Some(report.peer), report.value)).unwrap_or_default()
}

/// The key of a namespace's worker. Its sources share one worker, and therefore one task that runs `git`.
pub fn worker_key(namespace: &str) -> String {
    format!("source/{namespace}")
}

/// The namespace, the name and the error of each source that cannot read its repository or whose commit has failed.
pub fn failures(view: &View<'_>) -> Vec<(String, String, String)> {
    let failure = |Setting { scope, name, .. }: Setting<Source>| {
        let (_, status) = current(*view, &scope, &name);
        Some((scope, name, status.fetch_error.or(status.failure)?))
    };
    view.settings::<Source>().into_iter().filter_map(failure).collect()
}

/// The ID of the commit that a source's entry in [`failures`] describes. `None` if the repository cannot be read.
pub(crate) fn failed_commit(view: &View<'_>, namespace: &str, name: &str) -> Option<String> {
    let (_, status) = current(*view, namespace, name);
    status.failed_commit.filter(|_| status.fetch_error.is_none())
}

/// What one peer has to do for the sources.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Duties {
    /// The namespace and the name of each source to follow, with a value that changes when its follower must look.
    pub followed: Vec<((String, String), [u64; 3])>,
    /// The namespaces and the names of this peer's reports that are to be deleted.
    pub stale: Vec<(String, String)>,
    /// Whether the peer has sources but has only just started, and must ask again.
    pub is_early: bool,
}

impl Duties {
    /// The duties of the peer `me`, which has this view.
    pub fn of(view: View<'_>, me: PeerId) -> Self {
        let (sources, reports) = (view.settings::<Source>(), view.reports::<Status>());
        if view.awaits_first_contact() {
            return Self { is_early: !sources.is_empty() || !reports.is_empty(), ..Self::default() };
        }
        let own = reports.into_iter().filter(|report| report.peer == me).map(|report| (report.scope, report.name));
        let stale = own.filter(|(namespace, name)| {
            let is_replaced =
                !view.is_worker_for(&worker_key(namespace)) && current(view, namespace, name).0 != Some(me);
            is_replaced || view.setting::<Source>(namespace, name).is_none()
        });
        let followed = sources.into_iter().filter(|source| view.is_worker_for(&worker_key(&source.scope)));
        let followed = followed.map(|Setting { scope, name, version, at, .. }| {
            let turn = current(view, &scope, &name).1.turn;
            ((scope, name), [version, at, turn])
        });
        Self { followed: followed.collect(), stale: stale.collect(), is_early: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_text_becomes_one_bounded_line() {
        assert_eq!(line(" a\r\n\u{1b}[2Jb  c\n", 20), "a [2Jb c");
        assert_eq!(line("ääää", 3), "äää…");
    }
}
