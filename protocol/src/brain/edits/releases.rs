//! The versions that a service has had, and what became of each. A rollback uses them to find the last good one.
//!
//! A rollout's progress names only the revision before the current one. That may be the same version before a restart,
//! or a version that failed after its rollout had ended. The app's changes and their results reach further back.

use crate::base::ids::AppId;
use crate::base::order::OrderBy;
use crate::brain::env::Env;
use crate::ledger::Document;
use crate::ledger::change::{ClassifiedChange, change_id};
use crate::ledger::results::{End, Ending};
use crate::model::change::ChangeKind;
use crate::model::{AppSpec, RolloutCommand, RolloutRequest, ServiceSpec};

/// The number of latest deploys, rollbacks and restarts that are read. Each costs a replay of the document.
const CHANGES_MAX: usize = 32;

/// What the results of changes say about a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// A change has succeeded with it, or the cluster has recorded no result.
    Good,
    /// Its change was cut short, has asked for no task, or has failed in another service.
    Unproven,
    Failed,
}

/// A change to an app, as far as it concerns releases.
struct Change {
    kind: ChangeKind,
    /// Whether a steward records its end. An older peer does not.
    is_judged: bool,
    end: Option<End>,
    /// The services whose tasks its result covers.
    targets: Vec<String>,
    /// The spec after the change. It is not read for a change of replica counts.
    spec: Option<AppSpec>,
}

impl Change {
    /// What the result says about the version that a service has after this change.
    fn standing(&self, service: &str) -> Standing {
        let is_blamed = |end: &End| end.service.as_deref().is_none_or(|blamed| blamed == service);
        match &self.end {
            None if !self.is_judged => Standing::Good,
            Some(end) if end.ending == Ending::Succeeded => Standing::Good,
            Some(end) if matches!(end.ending, Ending::Failed | Ending::RolledBack) && is_blamed(end) => {
                Standing::Failed
            }
            // What a rollback restores has worked before.
            _ if matches!(self.kind, ChangeKind::Rollback | ChangeKind::ServiceRollback) => Standing::Good,
            _ => Standing::Unproven,
        }
    }
}

/// A period in which a service had one version.
struct Release {
    version: u64,
    /// The revision after the last restart in this period.
    revision: u64,
    /// The kind of the change that began the period.
    kind: ChangeKind,
    standing: Standing,
}

/// The latest releases of one service, oldest first.
pub(in crate::brain) struct Releases(Vec<Release>);

impl Releases {
    pub(in crate::brain) fn of(env: &Env, app: &AppId, service: &str) -> Self {
        Self::from_changes(&latest_changes(env, app), service)
    }

    fn from_changes(changes: &[Change], name: &str) -> Self {
        let mut releases: Vec<Release> = Vec::new();
        for change in changes {
            let standing = change.standing(name);
            if let Some(service) = change.spec.as_ref().and_then(|spec| spec.services.get(name)) {
                let version = service.version();
                let revision = service.revision();
                let Some(last) = releases.last_mut().filter(|last| last.version == version) else {
                    // A deploy without tasks succeeds with any version.
                    let is_idle = service.replicas == 0 && !change.targets.iter().any(|target| target == name);
                    let is_untried = is_idle && change.is_judged && change.kind == ChangeKind::Deploy;
                    let standing = if is_untried { Standing::Unproven } else { standing };
                    releases.push(Release { version, revision, kind: change.kind, standing });
                    continue;
                };
                last.revision = revision;
            }

            // A later change can settle the matter. A version that has worked stays good when its restart fails,
            // because the cause then lies elsewhere.
            if let Some(last) = releases.last_mut()
                && let Some(end) = &change.end
                && change.targets.iter().any(|target| target == name)
            {
                if end.proves(name) {
                    last.standing = Standing::Good;
                } else if last.standing == Standing::Unproven && standing == Standing::Failed {
                    last.standing = Standing::Failed;
                }
            }
        }
        Self(releases)
    }

    /// Whether the latest release of a version has failed.
    pub(in crate::brain) fn has_failed(&self, version: u64) -> bool {
        let latest = self.0.iter().rfind(|release| release.version == version);
        latest.is_some_and(|release| release.standing == Standing::Failed)
    }

    /// The revision of the last good version other than `current`, or else of the last one that has not failed.
    pub(in crate::brain) fn last_good(&self, current: u64) -> Option<u64> {
        let last = |standing: Standing| {
            let mut others = self.0.iter().filter(|release| release.version != current);
            others.rfind(|release| release.standing == standing && !self.has_failed(release.version))
        };
        last(Standing::Good).or_else(|| last(Standing::Unproven)).map(|release| release.revision)
    }

    /// Whether a rollback has brought back the `current` version, and must not be undone. `None` if the changes do not
    /// show where the version comes from, as after a merge.
    pub(in crate::brain) fn is_restored(&self, current: u64) -> Option<bool> {
        let (last, earlier) = self.0.split_last().filter(|(last, _)| last.version == current)?;
        Some(match last.kind {
            ChangeKind::ServiceRollback => true,
            // The app's rollback may have taken a good version of this service with it.
            ChangeKind::Rollback => earlier.last().is_some_and(|left| left.standing == Standing::Failed),
            _ => false,
        })
    }

    /// Whether a version has been released, but never with success. A migration may have kept it from running at all.
    pub(in crate::brain) fn is_new(&self, version: u64) -> bool {
        let mut releases = self.0.iter().filter(|release| release.version == version).peekable();
        releases.peek().is_some() && releases.all(|release| release.standing != Standing::Good)
    }
}

/// Whether the deploy that has just been applied only restarts services, as it does to deliver changed secrets. That is
/// no release, and a rollback could not undo it. It stays a deploy if it must answer for another, broken service.
pub(super) fn is_only_restart(env: &Env, app: &AppId, before: &AppSpec) -> bool {
    let Some(document) = env.state.documents().get(app) else { return false };
    let is_changed = |name: &str| document.spec.services.get(name) != before.services.get(name);
    let is_stopped = |name: &str| document.spec.services.get(name).is_some_and(|service| service.replicas == 0);
    document.spec.only_restarts(before)
        && document.results().unproven(&document.revisions).into_iter().all(|name| is_changed(name) || is_stopped(name))
}

/// The commands that mark the rollouts of an app's rollback to `spec` as rollbacks.
///
/// A job gets none, because it runs anew. Neither does a version that has never worked, so that no rollback takes it
/// past its migration or its canaries.
pub(super) fn rollback_orders(env: &Env, app: &AppId, spec: &AppSpec) -> Vec<(String, RolloutRequest)> {
    // A removed app starts again like a new one.
    let Some(document) = env.state.documents().get(app) else { return Vec::new() };
    let is_changed = |name: &str, service: &ServiceSpec| document.revisions.get(name) != Some(&service.revision());
    let changes = latest_changes(env, app);

    let mut orders = Vec::new();
    for (name, service) in &spec.services {
        let is_new = || Releases::from_changes(&changes, name).is_new(service.version());
        if !service.is_batch() && is_changed(name, service) && !is_new() {
            orders.push((name.clone(), RolloutRequest { revision: service.revision(), word: RolloutCommand::Back }));
        }
    }
    orders
}

/// The latest changes to an app's services, oldest first.
fn latest_changes(env: &Env, app: &AppId) -> Vec<Change> {
    let Some(document) = env.state.documents().get(app) else { return Vec::new() };

    let mut stored: Vec<(&str, ClassifiedChange)> = Vec::new();
    for (owner, key) in env.state.index().changes_of(app) {
        if let Some((_, value)) = env.applied_record(owner, key)
            && let Some(change) = ClassifiedChange::decode(value)
            && (change.class.kind.alters_spec() || change.class.kind == ChangeKind::Restart)
        {
            stored.push((change_id(key), change));
        }
    }
    stored.order_by_cached_key(|(id, change)| (Document::place(&change.value.bytes), *id));

    let is_read = |change: &ClassifiedChange| change.class.kind != ChangeKind::Scale;
    let first = (0..stored.len()).rev().filter(|at| is_read(&stored[*at].1)).take(CHANGES_MAX).min().unwrap_or(0);
    let latest = &stored[first..];
    let read = latest.iter().filter(|(_, change)| is_read(change));
    let bytes: Vec<&[u8]> = read.map(|(_, change)| change.value.bytes.as_slice()).collect();
    let mut specs = document.specs_after(&bytes).into_iter();

    let mut changes = Vec::new();
    for (id, change) in latest {
        let spec = if is_read(change) { specs.next().flatten() } else { None };
        let request = document.results().request(id);
        let running =
            request.into_iter().flat_map(|request| &request.targets).filter(|(_, target)| target.replicas > 0);
        changes.push(Change {
            kind: change.class.kind,
            is_judged: request.is_some_and(|request| request.is_recorded),
            end: document.results().end(id).cloned(),
            targets: running.map(|(name, _)| name.clone()).collect(),
            spec,
        });
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::results::Ending::{Failed, Succeeded, Superseded};
    use crate::model::change::ChangeKind::{Deploy, Restart, Rollback, ServiceRollback};

    fn web(image: u32, restarts: u32) -> ServiceSpec {
        ServiceSpec { image: format!("web:{image}"), restarts, ..ServiceSpec::default() }
    }

    fn change(kind: ChangeKind, web: ServiceSpec, ending: Ending) -> Change {
        let spec = AppSpec { services: [("web".to_string(), web)].into(), single_run: false };
        let end = Some(End { ending, ..End::default() });
        Change { kind, is_judged: true, end, targets: vec!["web".into()], spec: Some(spec) }
    }

    #[test]
    fn a_version_is_good_only_once_its_own_tasks_have_succeeded() {
        let scaling = |unproven: Vec<String>| Change {
            end: Some(End { ending: Succeeded, unproven, ..End::default() }),
            spec: None,
            ..change(ChangeKind::Scale, web(2, 0), Succeeded)
        };
        for (later, image) in [(None, 1), (Some(scaling(vec!["web".into()])), 1), (Some(scaling(Vec::new())), 2)] {
            let idle = change(Deploy, ServiceSpec { replicas: 0, ..web(2, 0) }, Succeeded);
            let mut changes = vec![change(Deploy, web(1, 0), Succeeded), Change { targets: Vec::new(), ..idle }];
            changes.extend(later);

            let releases = Releases::from_changes(&changes, "web");
            assert_eq!(releases.last_good(web(3, 0).version()), Some(web(image, 0).revision()));
        }
    }

    #[test]
    fn the_last_good_version_lies_behind_restarts_and_bad_releases() {
        let changes = [
            change(Deploy, web(1, 0), Succeeded),
            change(Restart, web(1, 1), Failed),
            change(Deploy, web(2, 1), Failed),
            change(Deploy, web(3, 1), Superseded),
            change(Deploy, web(4, 1), Succeeded),
            change(Restart, web(4, 2), Succeeded),
        ];
        let releases = Releases::from_changes(&changes, "web");
        assert_eq!(releases.last_good(web(4, 2).version()), Some(web(1, 1).revision()));
        assert!(releases.has_failed(web(2, 0).version()));
        assert!(releases.is_new(web(2, 0).version()));
        assert!(!releases.is_new(web(1, 0).version()));
    }

    #[test]
    fn a_restart_neither_hides_a_rollback_nor_does_its_undoing_count_as_one() {
        let deploys = || vec![change(Deploy, web(1, 0), Succeeded), change(Deploy, web(2, 0), Failed)];
        let is_restored = |later: [Change; 2], image| {
            let mut changes = deploys();
            changes.extend(later);
            Releases::from_changes(&changes, "web").is_restored(web(image, 0).version())
        };

        let restarted = [change(ServiceRollback, web(1, 0), Succeeded), change(Restart, web(1, 1), Succeeded)];
        assert_eq!(is_restored(restarted, 1), Some(true));
        let undone = [change(Restart, web(2, 1), Failed), change(ServiceRollback, web(2, 0), Failed)];
        assert_eq!(is_restored(undone, 2), Some(false));
        let tried_again = [change(Rollback, web(1, 0), Succeeded), change(Rollback, web(2, 0), Failed)];
        assert_eq!(is_restored(tried_again, 2), Some(false));
    }
}
