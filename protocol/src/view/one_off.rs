//! Queries about the base services of one-off tasks.

use super::View;
use crate::base::ids::TaskId;
use crate::brain::rules;
use crate::effect::RequestError;
use crate::model::AppSpec;

impl View<'_> {
    /// Gives each one-off task the build that its base service runs, also if the deploy pinned no digest.
    ///
    /// # Errors
    ///
    /// Fails if a base service does not exist.
    pub fn with_base_builds(&self, mut spec: AppSpec) -> Result<AppSpec, RequestError> {
        for task in spec.services.values_mut() {
            let Some(base) = task.container.base_service() else { continue };
            let document = self.living_of(Some(&base.app)).next().map(|(_, document)| document);
            let found = document.and_then(|document| Some((&document.app, document.spec.services.get(&base.service)?)));
            let (app, service) =
                found.ok_or_else(|| RequestError::NotFound(format!("service {} of app {}", base.service, base.app)))?;
            if task.image_digest.is_none() && task.image == service.image {
                let images = rules::images_to_run(&self.brain.env, app, &base.service, service);
                task.image_digest = images.into_iter().find(|one| one.name == service.image).and_then(|one| one.digest);
            }
        }
        Ok(spec)
    }

    /// The base service of a one-off task, as a task without a slot. `None` once that service is removed.
    pub(super) fn base_of(&self, task: &TaskId) -> Option<TaskId> {
        let own = self.brain.documents().get(&task.app)?.spec.services.get(&task.service)?;
        let base = own.container.base_service()?;
        let app = self.brain.state().app_named(&task.app.namespace, &base.app)?;
        let exists = self.brain.documents().get(app)?.spec.services.contains_key(&base.service);
        exists.then(|| TaskId { app: app.clone(), service: base.service.clone(), slot: String::new() })
    }
}
