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

    let is_evident = new.has_job_key() || app.awaits_completion_of(name);
    let is_known = old.is_some_and(|old| old.is_batch() && old.restart == new.restart && old.rollout == new.rollout);
    if !new.is_batch() || is_evident || is_known {
        return None;
    }

    // Compose files give servers these settings more often than jobs.
    let consequence = match (new.rollout.update.is_some(), new.restart == Restart::OnFailure) {
        (true, _) => ": its update_config does not roll back a release whose tasks fail",
        (false, true) => ": a release whose tasks fail is not rolled back, and a drain does not wait for its successor",
        (false, false) => "",
    };
    Some(format!("{name} is treated as a job, because it has no port, route or health check{consequence}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_that_may_end_is_called_a_job_once() {
        for (restart, expected) in [(Restart::No, 1), (Restart::OnFailure, 1), (Restart::Always, 0)] {
            let worker = ServiceSpec { restart, ..ServiceSpec::default() };
            let app = AppSpec { services: [("worker".to_string(), worker)].into(), single_run: false };

            assert_eq!(notes(None, &app).filter(|note| note.contains("as a job")).count(), expected, "{restart:?}");
            assert_eq!(notes(Some(&app), &app).count(), 0, "{restart:?}");
        }
    }
}
