//! The API types and the decisions of the backups, restores and drills of whole apps. This crate has no I/O.
//!
//! | Module | Contents |
//! |---|---|
//! | [`api`] | Requests and responses |
//! | [`manifest`] | What the backup of an app holds beside its volumes |
//! | [`revision`] | The revision that a restore deploys |
//! | [`copy`] | The isolated copy of an app that a drill runs |
//! | [`readiness`] | Whether that copy works |
//! | [`secrets`] | Requests and responses about the secrets of backups |
//!
//! # Invariants
//!
//! - A copy shares nothing writable with its original, and reaches nothing outside itself.

pub mod api;
pub mod copy;
pub mod manifest;
pub mod readiness;
pub mod revision;
pub mod secrets;

use rialto_data::model::AppSpec;

/// The same app without tasks. Its volumes can then be restored to machines that suit its services.
pub fn stopped(spec: &AppSpec) -> AppSpec {
    let mut stopped = spec.clone();
    for service in stopped.services.values_mut() {
        service.replicas = 0;
        service.autoscale = None;
        let mut options = service.options().clone();
        options.drill = None;
        service.set_options(options);
    }
    stopped
}

/// Gives each service of an app that was stopped as a whole one replica. Its earlier counts are not in its spec.
pub fn started(spec: &AppSpec) -> AppSpec {
    let mut started = spec.clone();
    if spec.services.values().all(|service| service.replicas == 0) {
        for service in started.services.values_mut() {
            service.replicas = service.autoscale.map_or(1, |policy| policy.min.max(1));
        }
        started.size_sidecars();
    }
    started
}
