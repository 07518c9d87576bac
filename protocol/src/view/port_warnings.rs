//! Reports the ports at which nobody reaches a task that is ready nonetheless.

use super::View;
use crate::base::ids::AppId;
use crate::steward::judge;

/// The maximum number of warnings about a namespace.
const WARNINGS_MAX: usize = 20;

impl View<'_> {
    /// Describes the closed ports of a service's ready tasks at its present revision.
    pub fn port_warnings(&self, app: &AppId, service: &str) -> Vec<String> {
        let revision = self.brain.documents().get(app).and_then(|document| document.revisions.get(service).copied());
        let claims = self.brain.index().slots(app, service);
        claims.map(|claims| judge::port_warnings(claims, revision)).unwrap_or_default()
    }

    /// Describes the closed ports in the view's namespace.
    pub fn closed_ports(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (app, document) in self.living_of(None) {
            warnings.extend(document.spec.services.keys().flat_map(|service| self.port_warnings(app, service)));
        }
        warnings.truncate(WARNINGS_MAX);
        warnings
    }
}
