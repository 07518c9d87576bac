//! Combines some services of a new spec with the other services of the deployed one.

use super::AppSpec;

impl AppSpec {
    /// Keeps the `selected` services, and takes all others from `deployed`. Sidecars follow their owners' sizes.
    pub fn keep_others(&mut self, selected: &[String], deployed: Option<&AppSpec>) {
        self.services.retain(|name, _| selected.contains(name));
        let others = deployed.into_iter().flat_map(|spec| &spec.services).filter(|(name, _)| !selected.contains(name));
        self.services.extend(others.map(|(name, service)| (name.clone(), service.clone())));
        self.size_sidecars();
    }
}
