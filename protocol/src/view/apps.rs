//! Queries about apps and their images.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::api::{App, ImageRow, OutdatedSecrets, ROLLOUT_WAITING, RolloutRow, conflict_remark};
use crate::base::ids::{AppId, ChangeId};
use crate::brain::{edits, requests, revision_of, steward};
use crate::effect::RequestError;
use crate::ledger::Document;
use crate::membership::State;
use crate::model::access::Scope;
use crate::model::namespace::unqualify;
use crate::model::rollout::Phase;
use crate::model::{AppSpec, Executor, ServiceSpec};
use crate::view::explain::{amount, of};
use crate::view::{Reach, View};

impl View<'_> {
    /// The existing apps of the view's namespace.
    pub fn apps(&self) -> Vec<App> {
        self.apps_within(Reach::Namespace).map(|(app, document)| self.app_row(app, document)).collect()
    }

    /// The services of the view's namespace, without those of single runs.
    pub fn deployed_services(&self) -> impl Iterator<Item = &ServiceSpec> {
        let specs = self.apps_within(Reach::Namespace).map(|(_, document)| &document.spec);
        specs.filter(|spec| !spec.single_run).flat_map(|spec| spec.services.values())
    }

    /// The existing app with this name.
    pub fn app(&self, name: &str) -> Option<App> {
        let app = self.brain.state().app_named(self.namespace, name)?;
        Some(self.app_row(app, self.brain.documents().get(app)?))
    }

    /// The spec of the existing app with this name. Unlike [`View::app`], it copies nothing.
    pub fn app_spec(&self, name: &str) -> Option<Arc<AppSpec>> {
        self.living_of(Some(name)).next().map(|(_, document)| document.spec.clone())
    }

    /// Makes the brain's checks of a deploy by the user `by`, except that for missing shipped content. `secrets` are
    /// those that the deploy sets, each with its stored name and its size in bytes.
    ///
    /// # Errors
    ///
    /// Fails with the error that the deploy would get.
    pub fn check_deploy(
        &self,
        by: &Scope,
        app: &str,
        spec: AppSpec,
        secrets: &[(String, usize)],
    ) -> Result<(), RequestError> {
        requests::check_deploy(&self.brain.env, by, app, spec, secrets)
    }

    /// Like [`Self::check_deploy`]. A restore that holds the app admits the deploy if `change` is one of its own.
    ///
    /// # Errors
    ///
    /// Fails with the error that the deploy would get.
    #[doc(hidden)]
    pub fn check_deploy_as(
        &self,
        by: &Scope,
        change: Option<ChangeId>,
        app: &str,
        spec: AppSpec,
        secrets: &[(String, usize)],
    ) -> Result<(), RequestError> {
        requests::check_deploy_as(&self.brain.env, by, change, app, spec, secrets)
    }

    /// The secrets that changed after an app's services were rolled out. `None` if the app does not exist.
    pub fn outdated_secrets(&self, app: &str) -> Option<OutdatedSecrets> {
        let mut outdated = edits::changed_secrets(&self.brain.env, self.brain.state().app_named(self.namespace, app)?);
        outdated.values_mut().flatten().for_each(|secret| *secret = unqualify(secret).1.to_string());
        Some(build!(OutdatedSecrets { outdated }))
    }

    /// Warnings about concurrent changes to the named app, or to all apps.
    pub fn conflicts(&self, name: Option<&str>) -> Vec<String> {
        const SENTENCES_MAX: usize = 20;
        let said =
            self.living_of(name).filter_map(|(app, document)| conflict_remark(&app.name, document.conflicts.len()));
        said.take(SENTENCES_MAX).collect()
    }

    /// Warnings about dependencies that no longer exist, in the named app or in all apps.
    pub fn missing_dependencies(&self, name: Option<&str>) -> Vec<String> {
        const SENTENCES_MAX: usize = 20;
        let warnings = self.living_of(name).flat_map(|(app, document)| document.spec.dependency_warnings(&app.name));
        warnings.take(SENTENCES_MAX).collect()
    }

    /// The latest rollout of each service of an app. `None` if the app does not exist.
    pub fn rollouts(&self, app: &str) -> Option<Vec<RolloutRow>> {
        let app = self.brain.state().app_named(self.namespace, app)?;
        let services = self.brain.documents().get(app)?.spec.services.keys();
        let row = |service: &String| {
            let held = self.brain.state().progress_of(app, service)?;
            Some(RolloutRow {
                service: service.clone(),
                phase: held.phase.word().into(),
                updated: held.updated,
                total: held.total,
                failed: held.failed,
                back: held.back,
                from: format!("{:016x}", held.from),
                to: format!("{:016x}", held.to),
                reason: held.blocked.or(held.reason).or(held.stop_first.filter(|_| held.failed == 0)),
            })
        };
        Some(services.filter_map(row).collect())
    }

    /// Like [`View::rollouts`]. An update that waits for a dependency takes the place of a finished rollout. Its
    /// steward reports nothing until it begins.
    pub fn rollouts_with_waiting(&self, app: &str) -> Option<Vec<RolloutRow>> {
        let mut rows: BTreeMap<String, RolloutRow> =
            self.rollouts(app)?.into_iter().map(|row| (row.service.clone(), row)).collect();
        let app = self.brain.state().app_named(self.namespace, app)?;
        let (document, mut conditions) = (self.brain.documents().get(app)?, BTreeMap::new());
        for (name, service) in &document.spec.services {
            let progress = self.brain.state().progress_of(app, name);
            let is_finished = progress.as_ref().is_none_or(|held| held.phase == Phase::Done);
            if service.depends_on.is_empty() || service.is_batch() || service.replicas == 0 || !is_finished {
                continue;
            }
            let to = revision_of(document, name, service);
            let claims = self.brain.index().slots(app, name).into_iter().flat_map(|slots| slots.values().flatten());
            let live = claims.filter(|entry| !entry.claim.state.has_ended()).map(|entry| entry.claim.revision);
            let Some(from) = live.chain(progress.map(|held| held.to)).find(|from| *from != to) else { continue };
            let Some(reason) = steward::blocking_dependency(&self.brain.env, document, name, &mut conditions) else {
                continue;
            };
            let row = RolloutRow {
                service: name.clone(),
                phase: ROLLOUT_WAITING.into(),
                updated: 0,
                total: steward::shown_slots(&self.brain.env, app, document, name, service).len() as u32,
                failed: 0,
                back: false,
                from: format!("{from:016x}"),
                to: format!("{to:016x}"),
                reason: Some(reason),
            };
            rows.insert(name.clone(), row);
        }
        Some(rows.into_values().collect())
    }

    fn app_row(&self, app: &AppId, document: &Document) -> App {
        App {
            app: app.name.clone(),
            generation: app.generation,
            spec: AppSpec::clone(&document.spec),
            steward: self.brain.env.steward_of(app).map(|peer| self.brain.state().machine_name(&peer)),
            conflicts: document.conflicts.clone(),
        }
    }

    /// Whether the existing app with this name already contains this change.
    pub fn has_change(&self, app: &str, change: &ChangeId) -> bool {
        self.brain.state().app_named(self.namespace, app).is_some_and(|app| self.brain.state().is_made(app, change))
    }

    /// The images on live machines, one row per name and digest.
    pub fn images(&self) -> Vec<ImageRow> {
        self.stored_images().into_iter().filter(|row| !crate::model::shipped::is_shipped(&row.name)).collect()
    }

    /// Like [`View::images`], and also lists shipped content.
    pub fn stored_images(&self) -> Vec<ImageRow> {
        let mut rows: BTreeMap<(String, String), ImageRow> = BTreeMap::new();
        for (name, machines) in self.brain.index().images_in(self.namespace) {
            for (peer, image) in machines {
                if self.brain.members().state(peer) > State::Suspect {
                    continue;
                }
                let row = rows.entry((name.into(), image.digest.clone())).or_insert_with(|| ImageRow {
                    name: name.into(),
                    digest: image.digest.clone(),
                    bytes: image.bytes,
                    machines: Vec::new(),
                });
                row.machines.push(self.brain.state().machine_name(peer));
            }
        }
        rows.into_values().collect()
    }

    /// A message about the first service of this app that neither a known machine nor a pool could ever run.
    pub fn unplaceable(&self, spec: &AppSpec) -> Option<String> {
        let machines = || {
            let known = self.brain.index().machines.iter();
            known.filter(|(_, machine)| !matches!(machine.executor, Executor::None(_))).map(|(_, machine)| machine)
        };
        for (name, service) in &spec.services {
            let need = service.need();
            let lacking: Vec<Option<String>> =
                machines().map(|machine| machine.capacity.lacks(&Default::default(), &need)).collect();
            if lacking.iter().any(Option::is_none) || self.fits_a_pool(service) {
                continue;
            }
            return Some(match lacking.into_iter().flatten().next() {
                Some(dimension) => {
                    // `free` sums up GPUs, which the capacity lists one by one.
                    let all = machines().map(|machine| machine.capacity.free(&Default::default(), &dimension));
                    let (needs, most) = (of(&dimension, need.get(&dimension)), all.max().unwrap_or(0));
                    format!("{name} needs {needs}, but the largest machine has {}", amount(&dimension, most))
                }
                None => format!("{name} cannot be placed, because no machine can run tasks"),
            });
        }
        None
    }
}
