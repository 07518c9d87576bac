//! Notes on whether a service with `restart: no` or `on-failure` is treated as a server or as a job.

use crate::model::{AppSpec, Restart, ServiceSpec};

/// One note for each service whose treatment is new and may surprise. `then` has its servers marked.
pub(super) fn notes<'a>(now: Option<&'a AppSpec>, then: &'a AppSpec) -> impl Iterator<Item = String> {
    let services = then.services.iter().filter(move |_| !then.single_run);
    services.filter_map(move |(name, new)| note(then, name, now.and_then(|now| now.services.get(name)), new))
}

fn note(app: &AppSpec, name: &str, old: Option<&ServiceSpec>, new: &ServiceSpec) -> Option<String> {
    if new.is_ending_server() {
        return old.is_none_or(|old| !old.is_ending_server()).then(|| {
            format!(
                "{name} is treated as a server, whose restart policy applies only after an exit; it is treated as a \
                 job if a machine has a protocol before 6 at the time of the deploy"
            )
        });
    }

    if new.is_batch() && old.is_some_and(ServiceSpec::is_ending_server) {
        return Some(format!("{name} is treated as a job from now on, and no longer as a server"));
    }

    // Compose files give servers these settings more often than jobs.
    let resembles_server = new.restart == Restart::OnFailure || new.rollout.update.is_some();
    let is_evident = new.has_job_key() || app.awaits_completion_of(name);
    let is_known = old.is_some_and(|old| old.is_batch() && old.restart == new.restart && old.rollout == new.rollout);
    (new.is_batch() && resembles_server && !is_evident && !is_known).then(|| {
        format!(
            "{name} is treated as a job, because it has no port, route or health check: a release whose tasks fail is \
             not rolled back, and a drain does not wait for its successor"
        )
    })
}
