//! Resolves an app's image names to digests.
//!
//! A name is resolved once, at deploy time. Running tasks do not change when the name later points to another image.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::AppId;
use crate::brain::Brain;
use crate::brain::agent::HOST_IMAGE;
use crate::model::app::registry_of;
use crate::model::namespace::qualify;
use crate::model::{AppSpec, PullPolicy, ServiceSpec};

impl Brain {
    /// Fills in the digests of a spec. An unchanged name keeps its current digest, or its lack of one, so running tasks
    /// are not replaced. A new name without a digest resolves to the image that machines hold under it.
    pub(super) fn with_digests(&self, app: &AppId, mut spec: AppSpec) -> AppSpec {
        for (name, service) in spec.services.iter_mut().filter(|(_, service)| service.image != HOST_IMAGE) {
            if service.image_digest.is_some() {
                continue;
            }
            service.image_digest = match self.same_image(app, name, service) {
                Some(held) => held.image_digest.clone(),
                None => self.held_digest(&app.namespace, &service.image),
            };
        }
        spec
    }

    /// The digest of the image that machines hold under a name.
    fn held_digest(&self, namespace: &str, image: &str) -> Option<String> {
        self.state.index().image(&qualify(namespace, image)).map(|image| image.digest.clone())
    }

    /// The digest that a service's tasks must run. If the deploy resolved none, this is the digest of the first task
    /// that ran, or else that of the image that machines hold now.
    pub(in crate::brain) fn digest_to_run(&self, app: &AppId, service: &str, spec: &ServiceSpec) -> Option<String> {
        let of_first = || {
            if self.state.index().tallies.of(app, service).is_some_and(|tally| tally.with_digest == 0) {
                return None;
            }
            let revision = spec.revision();
            let entries = self.state.index().slots(app, service)?.values().flatten();
            let ran = entries.filter(|entry| entry.claim.revision == revision && entry.claim.image_digest.is_some());
            ran.min_by_key(|entry| (entry.claim.accepted_at, entry.owner))?.claim.image_digest.clone()
        };
        let of_machines = || self.held_digest(&app.namespace, &spec.image);
        spec.image_digest.clone().or_else(of_first).or_else(of_machines)
    }

    /// The current spec of a service, if its image name is unchanged. Returns `None` if the name or digest was set
    /// concurrently, because the merge may pair one writer's name with the other's digest.
    fn same_image(&self, app: &AppId, name: &str, service: &ServiceSpec) -> Option<&ServiceSpec> {
        let document = self.state.documents().get(app)?;
        let held = document.spec.services.get(name).filter(|held| held.image == service.image)?;
        (!document.has_image_conflict(name)).then_some(held)
    }

    /// The image names to look up in a registry before a deploy: new names that are unknown or ambiguous in the
    /// cluster, and names that must be refreshed.
    pub(crate) fn names_to_resolve(
        &self,
        namespace: &str,
        app: &str,
        spec: &AppSpec,
        refresh: bool,
    ) -> BTreeSet<String> {
        let app = self.state.app_named(namespace, app);
        let asks =
            |(name, service): &(&String, &ServiceSpec)| self.needs_lookup(namespace, app, name, service, refresh);
        spec.services.iter().filter(asks).map(|(_, service)| service.image.clone()).collect()
    }

    fn needs_lookup(
        &self,
        namespace: &str,
        app: Option<&AppId>,
        name: &str,
        service: &ServiceSpec,
        refresh: bool,
    ) -> bool {
        let has_registry = registry_of(&service.image).is_some() && !service.image.contains('@');
        let is_held = || app.is_some_and(|app| self.same_image(app, name, service).is_some());
        let is_open = || !is_held() && !self.state.index().is_clear(&qualify(namespace, &service.image));
        has_registry
            && service.image_digest.is_none()
            && service.pull != PullPolicy::Never
            && (must_refresh(service, refresh) || is_open())
    }

    /// Returns the spec with the digests that the registries returned.
    pub(crate) fn with_resolved(
        &self,
        namespace: &str,
        app: &str,
        mut spec: AppSpec,
        refresh: bool,
        resolved: &BTreeMap<String, String>,
    ) -> AppSpec {
        let app = self.state.app_named(namespace, app);
        for (name, service) in spec.services.iter_mut().filter(|(_, service)| service.image_digest.is_none()) {
            // The name may have been looked up for another service. This service then keeps its digest.
            let found =
                resolved.get(&service.image).filter(|_| self.needs_lookup(namespace, app, name, service, refresh));
            let found = found.cloned().or_else(|| {
                // A name without a registry refers to the image last imported under it.
                let is_own = service.image != HOST_IMAGE && registry_of(&service.image).is_none();
                self.held_digest(namespace, &service.image).filter(|_| is_own && must_refresh(service, refresh))
            });
            let held = app.and_then(|app| Some((app, self.same_image(app, name, service)?)));
            // Do not pin the digest that the service already runs, or its tasks would be replaced for nothing.
            let runs = held.and_then(|(app, held)| self.digest_to_run(app, name, held));
            service.image_digest = found.filter(|found| runs.as_ref() != Some(found));
        }
        spec
    }
}

fn must_refresh(service: &ServiceSpec, refresh: bool) -> bool {
    refresh || service.pull == PullPolicy::Always
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::PeerId;
    use crate::brain::test_support::{app, founder};
    use crate::ledger::document::EditorId;
    use crate::ledger::{Document, Edit};

    fn with(image: &str, digest: Option<&str>) -> AppSpec {
        let web = ServiceSpec { image: image.into(), image_digest: digest.map(Into::into), ..ServiceSpec::default() };
        AppSpec { services: [("web".to_string(), web)].into(), single_run: false }
    }

    #[test]
    fn name_keeps_its_digest_unless_it_was_set_concurrently() {
        let (mut brain, shop) = (founder(), app("shop"));
        let [mine, theirs] = [1, 2].map(|peer| EditorId::new(&PeerId([peer; 32]), 1));
        let deploy = |image, digest| Edit::Spec(with(image, Some(digest)));
        let first = brain.state.document_mut(&shop).edit(mine, &deploy("web:1", "sha256:01")).unwrap();
        let mut other = Document::new(shop.clone());
        other.apply(&first).unwrap();
        let second = other.edit(theirs, &deploy("web:2", "sha256:02")).unwrap();
        brain.state.document_mut(&shop).edit(mine, &deploy("web:3", "sha256:03")).unwrap();
        let kept = |brain: &Brain| {
            let again = with(&brain.state.documents()[&shop].spec.services["web"].image, None);
            brain.with_digests(&shop, again).services["web"].image_digest.clone()
        };
        assert_eq!(kept(&brain).as_deref(), Some("sha256:03"));
        brain.state.document_mut(&shop).apply(&second).unwrap();
        assert_eq!(kept(&brain), None);
    }
}
