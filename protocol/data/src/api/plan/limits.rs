//! Corrects a plan for the jobs that change only their limits, and so keep their revision.

use super::{Plan, as_stored};
use crate::model::AppSpec;

/// Whether any job changes only its limits. The plan then depends on the versions of the cluster's members.
pub fn has_changed_limits(now: &AppSpec, then: &AppSpec) -> bool {
    then.services.keys().any(|name| changes_only_limits(name, now, then))
}

fn changes_only_limits(name: &str, now: &AppSpec, then: &AppSpec) -> bool {
    let Some((old, new)) = now.services.get(name).zip(then.services.get(name)) else { return false };
    let is_job = old.is_batch() && then.is_job(name);
    is_job && new.restarts <= old.restarts && as_stored(new, Some(old)).changes_only_limits(old)
}

impl Plan {
    pub(super) fn add_changed_limits(&mut self, now: &AppSpec, then: &AppSpec, keeps_revisions: bool) {
        for plan in &mut self.services {
            let name = &plan.service;
            let Some(new) = then.services.get(name).filter(|_| changes_only_limits(name, now, then)) else { continue };
            if !keeps_revisions {
                if new.schedule.is_none() {
                    self.notes.push(format!(
                        "all tasks of {name} run again; once every machine is upgraded, a changed limit repeats only \
                         the failed ones"
                    ));
                }
                continue;
            }

            // Such a service may never end, so the peer can decide to replace its running tasks.
            if now.is_presumed_job(name) && then.is_presumed_job(name) {
                self.notes
                    .push(format!("only limits of {name} change, so its tasks that have succeeded do not run again"));
                continue;
            }

            plan.restarts = 0;
            plan.each_machine.take_if(|action| *action == super::TaskAction::Restarts);
            if new.schedule.is_none() {
                self.notes.push(format!(
                    "only limits of {name} change, so only its failed tasks run again; a running task gets the new \
                     deadline, and keeps its other limits"
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{plan, plan_in_cluster};
    use super::*;
    use crate::model::{Batch, Restart, ServiceSpec};

    fn sweep(image: &str, deadline_ms: u64) -> AppSpec {
        let batch = Batch { deadline_ms: Some(deadline_ms), ..Batch::default() };
        let job =
            ServiceSpec { image: image.into(), replicas: 4, restart: Restart::No, batch, ..ServiceSpec::default() };
        AppSpec { services: [("main".to_string(), job)].into(), single_run: false }
    }

    #[test]
    fn a_changed_limit_of_a_job_restarts_nothing() {
        for (image, restarts) in [("etl:1", 0), ("etl:2", 4)] {
            let found = plan("sweep", Some(&sweep("etl:1", 1_000)), &sweep(image, 2_000));
            assert_eq!(found.services[0].restarts, restarts);
            assert_eq!(found.notes.iter().any(|note| note.contains("only limits of main")), restarts == 0);
        }
    }

    #[test]
    fn beside_older_members_a_changed_limit_restarts_all_tasks() {
        let (now, then) = (sweep("etl:1", 1_000), sweep("etl:1", 2_000));
        assert!(has_changed_limits(&now, &then) && !has_changed_limits(&now, &now));

        let found = plan_in_cluster("sweep", Some(&now), &then, false);
        assert_eq!(found.services[0].restarts, 4);
        assert!(found.notes.iter().any(|note| note.contains("all tasks of main run again")));
    }

    #[test]
    fn a_kept_revision_is_no_change() {
        let (first, second) = (sweep("etl:1", 1_000), sweep("etl:1", 2_000));
        let mut stored = second.clone();
        stored.services.get_mut("main").unwrap().keep_revision_of(&first.services["main"]);

        let found = plan("sweep", Some(&stored), &second);
        assert!(found.is_empty() && found.services[0].restarts == 0, "{found:?}");
        assert_eq!(plan("sweep", Some(&stored), &first).services[0].fields.len(), 1);
    }
}
