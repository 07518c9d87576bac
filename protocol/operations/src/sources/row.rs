//! A source as the API shows it.

use std::sync::Arc;

use rialto_protocol::api::plan::plan;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::setting::Setting;
use rialto_protocol::view::View;
use rialto_protocol::view::history::StoredRevision;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::changes::{Changes, is_manual};
use super::status::{Phase, Stage, current, edition};
use super::{Commit, Source, SourceSpec, worker_key};

/// The number of manual changes that a row lists.
const DRIFT_MAX: usize = 10;

/// The response of `GET /v1/sources`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Sources {
    pub sources: Vec<SourceRow>,
}

/// The response to a request for a poll.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SourcePoll {
    /// The machine that polls.
    pub machine: String,
}

/// How an app relates to its branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SourceState {
    /// The source is new or changed, and has not been polled yet.
    Fetching,
    /// A commit is being deployed or rolls out.
    Deploying,
    /// The app equals the latest commit.
    Synced,
    /// A user has changed the app since.
    Drifted,
    /// The repository cannot be read, or the latest commit was refused or did not roll out.
    Failed,
    /// The source polls and deploys nothing.
    Paused = 6,
    /// A state that this version does not know.
    // Serde needs this variant last, and it keeps its released discriminant.
    #[serde(other)]
    Unknown = 5,
}

impl SourceState {
    /// The state as users read it.
    pub fn word(self) -> &'static str {
        match self {
            Self::Fetching => "fetching",
            Self::Deploying => "deploying",
            Self::Synced => "synced",
            Self::Drifted => "drifted",
            Self::Failed => "failed",
            Self::Paused => "paused",
            Self::Unknown => "unknown",
        }
    }
}

/// A source and its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SourceRow {
    pub spec: SourceSpec,
    pub state: SourceState,
    /// The commit that the app runs or rolls out.
    pub commit: Option<Commit>,
    /// The latest commit of the branch that was fetched.
    pub head: Option<Commit>,
    /// The latest failure. It stays while a later commit rolls out.
    pub error: Option<String>,
    /// The last ten manual changes, if the app differs from its commit.
    pub drift: Vec<String>,
    /// The first ten warnings of the latest deploy.
    pub warnings: Vec<String>,
    /// The first ten notes of that deploy's plan.
    #[serde(default)]
    pub notes: Vec<String>,
    /// Why the latest commit waits: an image is missing, the peer is overloaded, or the app is being restored.
    #[serde(default)]
    pub waiting: Option<String>,
    /// The app of the latest build. Its log has the builder's output.
    #[serde(default)]
    pub build: Option<String>,
    /// The machine that polls.
    pub machine: Option<String>,
    /// The path of the webhook at any peer's API, if the source has a webhook secret.
    pub webhook: Option<String>,
}

/// A row whose manual changes may cancel each other.
pub struct RowDraft {
    row: SourceRow,
    /// The revision in which the source has left the app, and the app's current specification.
    compared: Option<(StoredRevision, Arc<AppSpec>)>,
}

impl RowDraft {
    /// `view` must look up names in the source's namespace.
    pub fn of(view: View<'_>, source: Setting<Source>) -> Self {
        let (namespace, name) = (&source.scope, &source.name);
        let (_, status) = current(view, namespace, name);
        let (mut drift, mut compared) = (Vec::new(), None);
        if let Some(release) = &status.release {
            let changes = Changes::of(view, name);
            let manual = changes.after(&release.revision).filter(|change| is_manual(change));
            drift.extend(manual.map(|change| format!("{}: {}", change.row.author, change.row.summary)));
            drift.drain(..drift.len().saturating_sub(DRIFT_MAX));
            match view.app_spec(name) {
                Some(_) if drift.is_empty() => {}
                Some(spec) => compared = view.stored_revision(name, &release.revision).map(|stored| (stored, spec)),
                // The history of a removed app expires.
                None if drift.is_empty() => drift.push("the app was removed".into()),
                None => {}
            }
        }
        let (stage, phase) =
            (status.head.as_ref().map(|head| head.stage), status.release.as_ref().map(|one| one.phase));
        let is_up = status.release.as_ref().is_some_and(|release| release.up.is_some());
        let waiting =
            status.head.as_ref().filter(|head| head.stage == Stage::Pending).and_then(|head| head.waiting.clone());
        let state = match (stage, phase.filter(|_| !is_up)) {
            _ if source.value.spec.paused => SourceState::Paused,
            _ if status.edition != edition(&source) => SourceState::Fetching,
            _ if status.fetch_error.is_some() => SourceState::Failed,
            (Some(Stage::Pending), _) | (Some(Stage::Stored), Some(Phase::Rolling)) => SourceState::Deploying,
            _ if status.failure.is_some() => SourceState::Failed,
            _ => SourceState::Synced,
        };
        let commit = match phase {
            Some(Phase::Restoring | Phase::Restored) => status.good.and_then(|good| good.commit),
            _ => status.release.as_ref().map(|release| release.commit.clone()),
        };
        let row = SourceRow {
            state,
            commit,
            head: status.head.map(|head| head.commit),
            error: status.fetch_error.or(status.failure),
            drift,
            waiting: waiting.map(|(_, reason)| reason),
            build: status.build,
            notes: status.release.as_ref().map(|release| release.notes.clone()).unwrap_or_default(),
            warnings: status.release.map(|release| release.warnings).unwrap_or_default(),
            machine: view.worker_for(&worker_key(namespace)).map(|peer| view.name_of(&peer)),
            webhook: source.value.spec.webhook_secret.as_ref().map(|_| format!("/v1/hooks/{namespace}/{name}")),
            spec: source.value.spec,
        };
        Self { row, compared }
    }

    /// Whether [`RowDraft::finish`] replays the app's history, which must not happen on the brain's thread.
    pub fn is_slow(&self) -> bool {
        self.compared.is_some()
    }

    pub fn finish(self) -> SourceRow {
        let Self { mut row, compared } = self;
        if let Some((stored, now)) = compared
            && stored.specs().is_some_and(|(_, then)| plan(&row.spec.name, Some(&now), &then).is_empty())
        {
            row.drift.clear();
        }
        if row.state == SourceState::Synced && !row.drift.is_empty() {
            row.state = SourceState::Drifted;
        }
        row
    }
}
