//! Detects the services whose secrets have changed since their tasks were last replaced, so that a deploy restarts them.
//!
//! A secret's version is the time at which a user set it, which reveals nothing about its value. A change that gives a
//! service a new revision stores the versions of the service's secrets in its record, next to the document's bytes. A
//! deploy compares those with the current versions and raises the restart counter of a service that is behind. The
//! counter is part of the revision in every release, so older peers roll the service out too.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::codec::decode;
use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::ledger::change::{ClassifiedChange, with_field};
use crate::ledger::{Document, Edit};
use crate::model::change::ChangeKind;
use crate::model::volume::Content;
use crate::model::{AppSpec, ServiceSpec};

/// The field of a change record that holds the [`Versions`] by service.
const FIELD: &str = "secrets";

/// The versions of the secrets with which a revision of a service was rolled out.
#[derive(Debug, Serialize, Deserialize)]
struct Versions {
    revision: u64,
    /// One version for each of the service's secret mounts, in their order. 0 if the secret was not set.
    set_at: Vec<u64>,
}

#[derive(Deserialize)]
struct Recorded {
    #[serde(default)]
    secrets: BTreeMap<String, Versions>,
}

/// The order of a change: its place in the document, then its timestamp.
type Position = (Option<u64>, u64);

/// The secret versions that an app's history records.
#[derive(Default)]
struct Baseline {
    /// By service, the versions that were last recorded for its current revision, with the position of their change.
    versions: BTreeMap<String, (Position, Vec<u64>)>,
    /// When a user last deployed, rolled back or restarted the app, in ms since the Unix epoch.
    rolled_at: u64,
}

/// The stored names of a service's secrets and external configs, in the order of their mounts.
fn secrets_of<'a>(app: &'a AppId, service: &'a ServiceSpec) -> impl Iterator<Item = String> + 'a {
    service.container.mounts.files.iter().filter_map(|file| match &file.content {
        Content::Sealed(named) => Some(named.stored(app)),
        _ => None,
    })
}

/// Raises the restart counter of each service whose secrets have changed.
pub(in crate::brain) fn with_changed_secrets(env: &Env, app: &AppId, mut spec: AppSpec) -> AppSpec {
    for (name, changed) in changed_secrets(env, app) {
        let Some(service) = spec.services.get_mut(&name) else { continue };
        if secrets_of(app, service).any(|secret| changed.contains(&secret)) {
            service.restarts = service.restarts.saturating_add(1);
        }
    }
    spec
}

/// By service, the secrets that were set after the service's current revision was rolled out.
pub(crate) fn changed_secrets(env: &Env, app: &AppId) -> BTreeMap<String, Vec<String>> {
    let Some(document) = env.state.documents().get(app) else { return BTreeMap::new() };
    if document.spec.services.values().all(|service| secrets_of(app, service).next().is_none()) {
        return BTreeMap::new();
    }
    let baseline = baseline(env, document);
    let of_service = |(name, service): (&String, &ServiceSpec)| {
        let recorded = baseline.versions.get(name).map_or(&[][..], |(_, set_at)| set_at);
        let has_changed = |(mount, secret): &(usize, String)| match (version_of(env, secret), recorded.get(*mount)) {
            // New tasks could not start without the secret.
            (0, _) => false,
            // An older peer wrote the revision, or the secret was set after the deploy. Only timestamps remain.
            (set_at, None | Some(0)) => set_at > baseline.rolled_at && has_task_before(env, app, name, set_at),
            (set_at, Some(recorded)) => set_at != *recorded,
        };
        let mut changed: Vec<String> =
            secrets_of(app, service).enumerate().filter(has_changed).map(|(_, secret)| secret).collect();
        changed.sort();
        changed.dedup();
        (!changed.is_empty()).then(|| (name.clone(), changed))
    };
    document.spec.services.iter().filter_map(of_service).collect()
}

/// Adds the secret versions to the record of an edit that was just applied. `before` has the earlier revisions.
pub(super) fn with_secret_versions(
    env: &Env,
    app: &AppId,
    edit: &Edit,
    before: &BTreeMap<String, u64>,
    value: Vec<u8>,
) -> Vec<u8> {
    // Undoing a rollout keeps the tasks that it had not replaced, and they keep their secrets.
    let replaces_tasks = matches!(edit, Edit::Spec(_) | Edit::Again(_) | Edit::Restart { .. });
    let Some(document) = env.state.documents().get(app).filter(|_| replaces_tasks) else { return value };
    let versions_of = |(name, service): (&String, &ServiceSpec)| {
        let revision = *document.revisions.get(name).filter(|revision| before.get(name) != Some(revision))?;
        let set_at: Vec<u64> = secrets_of(app, service).map(|secret| version_of(env, &secret)).collect();
        (!set_at.is_empty()).then(|| (name.clone(), Versions { revision, set_at }))
    };
    let versions: BTreeMap<String, Versions> = document.spec.services.iter().filter_map(versions_of).collect();
    if versions.is_empty() { value } else { with_field(value, FIELD, &versions) }
}

fn version_of(env: &Env, secret: &str) -> u64 {
    env.state.index().secrets.get(secret).map_or(0, |secret| secret.at)
}

/// Whether a service has a live task that was placed before `wall`.
fn has_task_before(env: &Env, app: &AppId, service: &str, wall: u64) -> bool {
    let mut claims = env.state.index().slots(app, service).into_iter().flat_map(|slots| slots.values().flatten());
    claims.any(|entry| !entry.claim.state.has_ended() && entry.claim.accepted_at < wall)
}

fn baseline(env: &Env, document: &Document) -> Baseline {
    let mut baseline = Baseline::default();
    let keys = env.state.index().changes_of(&document.app);
    for (stamp, value) in keys.filter_map(|(owner, key)| env.applied_record(owner, key)) {
        let Some(ClassifiedChange { value: change, class }) = ClassifiedChange::decode(value) else { continue };
        if !matches!(class.kind, ChangeKind::Deploy | ChangeKind::Rollback | ChangeKind::Restart) {
            continue;
        }
        baseline.rolled_at = baseline.rolled_at.max(stamp);
        let recorded = decode::<Recorded>(value).map(|recorded| recorded.secrets).unwrap_or_default();
        for (service, Versions { revision, set_at }) in recorded {
            if document.revisions.get(&service) != Some(&revision) {
                continue;
            }
            let position = (Document::place(&change.bytes), stamp);
            if baseline.versions.get(&service).is_none_or(|(latest, _)| *latest < position) {
                baseline.versions.insert(service, (position, set_at));
            }
        }
    }
    baseline
}
