//! Remembers the services that recent changes removed, whose tasks may still run.
//!
//! A peer knows only the removals that it has applied one by one. Callers treat an unknown service as one without
//! dependencies, names and ports.

use std::sync::Arc;

use super::Document;
use crate::model::{AppSpec, ServiceSpec};

/// The number of services that are kept from the removals before the latest.
const EARLIER_MAX: usize = 16;

impl Document {
    /// Notes the services that `next` lacks. Call it before `next` becomes the specification.
    pub(super) fn note_removals(&mut self, next: &AppSpec) {
        self.removed.retain(|(name, _)| !next.services.contains_key(name));
        let mut gone = self.spec.services.iter().filter(|(name, _)| !next.services.contains_key(*name)).peekable();
        if gone.peek().is_some() {
            self.removed.drain(..self.removed.len().saturating_sub(EARLIER_MAX));
            self.removed.extend(gone.map(|(name, service)| (name.clone(), Arc::new(service.clone()))));
        }
    }

    /// The recently removed services, as they last were.
    #[doc(hidden)]
    pub fn removed_services(&self) -> impl Iterator<Item = (&String, &ServiceSpec)> {
        self.removed.iter().map(|(name, service)| (name, service.as_ref()))
    }

    /// The current services, and then the recently removed ones.
    #[doc(hidden)]
    pub fn known_services(&self) -> impl Iterator<Item = (&String, &ServiceSpec)> {
        self.spec.services.iter().chain(self.removed_services())
    }

    /// A current or recently removed service.
    #[doc(hidden)]
    pub fn known_service(&self, name: &str) -> Option<&ServiceSpec> {
        let removed = || self.removed_services().find(|(other, _)| *other == name).map(|(_, service)| service);
        self.spec.services.get(name).or_else(removed)
    }
}
