//! Remembers the services and mounts that recent changes removed, because tasks may still have them.
//!
//! A peer knows only the removals that it has applied one by one. Callers treat an unknown service as one without
//! dependencies, names and ports.

use std::sync::Arc;

use super::Document;
use crate::model::filesystem::Filesystem;
use crate::model::{AppSpec, ServiceSpec};

/// The number of services, and of mounts, that are kept from the removals before the latest.
const EARLIER_MAX: usize = 16;

impl Document {
    /// Notes the services that `next` lacks. Call it before `next` becomes the specification.
    pub(super) fn note_removals(&mut self, next: &AppSpec) {
        self.note_removed_mounts(next);
        self.removed.retain(|(name, _)| !next.services.contains_key(name));
        let mut gone = self.spec.services.iter().filter(|(name, _)| !next.services.contains_key(*name)).peekable();
        if gone.peek().is_some() {
            self.removed.drain(..self.removed.len().saturating_sub(EARLIER_MAX));
            self.removed.extend(gone.map(|(name, service)| (name.clone(), Arc::new(service.clone()))));
        }
    }

    fn note_removed_mounts(&mut self, next: &AppSpec) {
        let mut gone = Vec::new();
        for (name, service) in &self.spec.services {
            let served = service.container.mounts.filesystems.iter().filter(|one| one.serving_service().is_some());
            let is_gone = |one: &&Filesystem| {
                next.services.get(name).is_some_and(|next| !next.container.mounts.filesystems.contains(one))
            };
            gone.extend(served.filter(is_gone).map(|one| (name.clone(), one.clone())));
        }
        if !gone.is_empty() {
            self.removed_mounts.drain(..self.removed_mounts.len().saturating_sub(EARLIER_MAX));
            self.removed_mounts.extend(gone);
        }
    }

    /// The exports of services that were mounted until recently, each with the name of its client.
    #[doc(hidden)]
    pub fn removed_mounts(&self) -> &[(String, Filesystem)] {
        &self.removed_mounts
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
