//! Pipelines: a scheduled job, and the jobs that wait for it to succeed, directly or through others.
//!
//! Only the *first step* has a schedule of its own. The parser and the admission copy it into each later step, so
//! that all rules for scheduled jobs apply to that step too. A mark tells such a copy from a schedule of the user's.
//!
//! # Invariants
//!
//! - Linking is idempotent: it discards all marks and copies, and derives them again from `depends_on`.
//! - Neither the mark nor the copy is part of a revision.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::app::DependencyFault;
use super::{AppSpec, Condition, Schedule, ServiceSpec};

/// The maximum number of steps in a pipeline. The plan of each step examines all others.
const STEPS_MAX: usize = 100;

impl ServiceSpec {
    /// For a later step of a pipeline, the service whose schedule it follows.
    #[doc(hidden)]
    pub fn first_step(&self) -> Option<&str> {
        self.options().first_step.as_deref()
    }

    /// When a later step joined its pipeline, in ms since the Unix epoch. It is no part of earlier runs.
    #[doc(hidden)]
    pub fn joined_at(&self) -> u64 {
        self.options().joined_at
    }

    /// Sets [`ServiceSpec::joined_at`] to `now`, unless the service was a step of the same pipeline `before`.
    #[doc(hidden)]
    pub fn join_pipeline(&mut self, before: Option<&ServiceSpec>, now: u64) {
        if self.first_step().is_none() {
            return;
        }

        let same_pipeline = before.filter(|before| before.first_step() == self.first_step());
        self.metadata.options.joined_at = same_pipeline.map_or(now, ServiceSpec::joined_at);
    }

    /// The services that must succeed before this one starts.
    #[doc(hidden)]
    pub fn awaited_jobs(&self) -> impl Iterator<Item = &str> {
        let awaited = self.depends_on.iter().filter(|(_, on)| **on == Condition::ServiceCompletedSuccessfully);
        awaited.map(|(name, _)| name.as_str())
    }

    /// The schedule that the user has given the service, as opposed to a copy.
    #[doc(hidden)]
    pub fn own_schedule(&self) -> Option<&Schedule> {
        if self.first_step().is_some() { None } else { self.schedule.as_ref() }
    }

    pub(super) fn leave_pipeline(&mut self) {
        if self.metadata.options.first_step.take().is_some() {
            self.schedule = None;
        }
        self.metadata.options.joined_at = 0;
    }
}

impl AppSpec {
    /// Marks the later steps of each pipeline, and gives them the schedule of its first step.
    #[doc(hidden)]
    #[must_use]
    pub fn with_pipelines(mut self) -> Self {
        self.services.values_mut().for_each(ServiceSpec::leave_pipeline);

        let later = self.first_steps().into_iter().filter(|(name, first)| name != first);
        let later: Vec<(String, String)> = later.map(|(name, first)| (name.to_string(), first.to_string())).collect();

        for (name, first) in later {
            let schedule = self.services[&first].schedule.clone();
            if let Some(step) = self.services.get_mut(&name) {
                step.schedule = schedule;
                step.metadata.options.first_step = Some(first);
            }
        }
        self
    }

    /// The steps of the pipeline that begins with `first`, each after those that it waits for. It is empty if no job
    /// follows `first`. The spec must be linked.
    #[doc(hidden)]
    pub fn steps_of(&self, first: &str) -> Vec<&str> {
        let Some((first, _)) = self.services.get_key_value(first).filter(|(_, one)| one.own_schedule().is_some())
        else {
            return Vec::new();
        };

        let later = self.services.iter().filter(|(_, service)| service.first_step() == Some(first.as_str()));
        let mut left: BTreeSet<&str> = later.map(|(name, _)| name.as_str()).collect();
        if left.is_empty() {
            return Vec::new();
        }

        // Concurrent changes can merge into a cycle. Its steps are left out, and so never run.
        let mut ordered = vec![first.as_str()];
        loop {
            let is_next = |name: &&str| !self.services[*name].awaited_jobs().any(|other| left.contains(other));
            let next: Vec<&str> = left.iter().copied().filter(is_next).collect();
            if next.is_empty() {
                return ordered;
            }
            left.retain(|name| !next.contains(name));
            ordered.extend(next);
        }
    }

    /// Gives an earlier version of the service `name` the place that the service has now in a pipeline, or none. The
    /// rollback of one service changes no other, so it must not change what the steps share.
    #[doc(hidden)]
    pub fn keep_step(&self, name: &str, earlier: &mut ServiceSpec) {
        let Some(current) = self.services.get(name) else { return earlier.leave_pipeline() };

        // A restored schedule or dependency could also make a pipeline of services that no admission has linked.
        let is_scheduled = |other: &String| self.services.get(other).is_some_and(|one| one.schedule.is_some());
        let would_lead = earlier.schedule.is_some() && self.awaits_completion_of(name);
        let would_follow = earlier.first_step().is_some() || earlier.depends_on.keys().any(is_scheduled);
        let is_step = current.first_step().is_some() || !self.steps_of(name).is_empty();

        if is_step || would_lead || would_follow {
            earlier.schedule.clone_from(&current.schedule);
            earlier.depends_on.clone_from(&current.depends_on);
            earlier.metadata.options.first_step.clone_from(&current.options().first_step);
            earlier.metadata.options.joined_at = current.joined_at();
        }
    }

    /// For each service that runs on a schedule, the service that has that schedule. If several schedules lead to a
    /// service, it gets one of them.
    fn first_steps(&self) -> BTreeMap<&str, &str> {
        let scheduled = self.services.iter().filter(|(_, service)| service.own_schedule().is_some());
        let scheduled: Vec<&str> = scheduled.map(|(name, _)| name.as_str()).collect();
        if scheduled.is_empty() {
            return BTreeMap::new();
        }

        let mut followers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (name, service) in &self.services {
            for other in service.awaited_jobs() {
                followers.entry(other).or_default().push(name);
            }
        }

        // A later step may repeat the schedule, so a schedule alone does not make a first step.
        let later = follow(&followers, &scheduled);
        let firsts: Vec<&str> = scheduled.into_iter().filter(|name| !later.contains_key(name)).collect();

        let mut found = follow(&followers, &firsts);
        found.extend(firsts.into_iter().map(|first| (first, first)));
        found
    }

    /// Finds a dependency on a scheduled job that makes no valid pipeline.
    pub(super) fn pipeline_fault(&self) -> Option<DependencyFault> {
        let firsts = self.first_steps();
        if firsts.is_empty() {
            return None;
        }

        for (name, service) in &self.services {
            for other in service.depends_on.keys() {
                if let Some(message) = self.step_fault(name, other, &firsts) {
                    return Some(DependencyFault { service: name.clone(), on: other.clone(), message });
                }
            }
        }
        None
    }

    /// Says why the service `name` cannot depend on `other`. `firsts` is the result of [`AppSpec::first_steps`].
    fn step_fault(&self, name: &str, other: &str, firsts: &BTreeMap<&str, &str>) -> Option<String> {
        let first = *firsts.get(other)?;
        let service = &self.services[name];
        let schedule = self.services[first].schedule.as_ref()?;

        if !self.is_job(name) {
            return Some(format!(
                "{name} cannot depend on {other}, because {other} runs on a schedule and {name} is not a job: remove \
                 the dependency, or set deploy.mode: replicated-job to run {name} after each run"
            ));
        }
        if service.depends_on[other] != Condition::ServiceCompletedSuccessfully {
            return Some(format!(
                "{name} can depend on {other} only with the condition service_completed_successfully, because {other} \
                 runs on a schedule"
            ));
        }
        if let Some(second) = firsts.get(name).filter(|second| **second != first) {
            return Some(format!(
                "{name} would follow two schedules, those of {second} and {first}: keep one, on a step that all \
                 others depend on"
            ));
        }
        if service.own_schedule().is_some_and(|own| !own.is_same(schedule)) {
            return Some(format!("{name} follows the schedule of {first}, so it cannot have another: remove its own"));
        }
        if firsts.values().filter(|of| **of == first).count() > STEPS_MAX {
            return Some(format!("the pipeline of {first} has more than {STEPS_MAX} steps"));
        }

        // The rules for scheduled jobs apply to every step.
        let step = ServiceSpec { schedule: Some(schedule.clone()), ..service.clone() };
        let message = match step.placement_fault().or_else(|| step.guard_fault()) {
            Some((_, message)) => message,
            None if !step.options().routes.is_empty() => "a scheduled service cannot have a route".to_string(),
            None => return None,
        };
        Some(format!("{name} follows the schedule of {first}, but {message}"))
    }
}

/// The services that follow any of `origins`, directly or through others, each with one such origin.
fn follow<'a>(followers: &BTreeMap<&'a str, Vec<&'a str>>, origins: &[&'a str]) -> BTreeMap<&'a str, &'a str> {
    let mut found = BTreeMap::new();
    let mut queue: Vec<(&'a str, &'a str)> = origins.iter().map(|origin| (*origin, *origin)).collect();

    while let Some((name, origin)) = queue.pop() {
        for &follower in followers.get(name).into_iter().flatten() {
            if let Entry::Vacant(entry) = found.entry(follower) {
                entry.insert(origin);
                queue.push((follower, origin));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Restart;

    fn job(cron: &str, awaited: &[&str]) -> ServiceSpec {
        let schedule = (!cron.is_empty()).then(|| Schedule { cron: cron.into(), ..Schedule::default() });
        let depends_on = awaited.iter().map(|name| (name.to_string(), Condition::ServiceCompletedSuccessfully));
        let depends_on = depends_on.collect();
        ServiceSpec { replicas: 1, restart: Restart::No, schedule, depends_on, ..ServiceSpec::default() }
    }

    fn app(services: Vec<(&str, ServiceSpec)>) -> AppSpec {
        let services = services.into_iter().map(|(name, service)| (name.to_string(), service)).collect();
        AppSpec { services, single_run: false }
    }

    fn diamond() -> AppSpec {
        app(vec![
            ("migrate", job("", &[])),
            ("start", job("@daily", &["migrate"])),
            ("left", job("", &["start"])),
            ("right", job("@daily", &["start"])),
            ("end", job("", &["left", "right", "migrate"])),
        ])
    }

    #[test]
    fn the_jobs_after_a_scheduled_one_become_its_steps() {
        let linked = diamond().with_pipelines();
        assert_eq!((diamond().dependency_fault(), linked.dependency_fault()), (None, None));
        assert_eq!(linked.steps_of("start"), ["start", "left", "right", "end"]);
        assert_eq!(linked.steps_of("left"), [""; 0]);

        assert_eq!(linked.services["end"].schedule, linked.services["start"].schedule);
        assert_eq!(linked.services["end"].revision(), diamond().services["end"].revision());
        assert_eq!(linked.services["migrate"], diamond().services["migrate"]);
        assert_eq!(linked.clone().with_pipelines(), linked);
    }

    #[test]
    fn the_copies_follow_the_first_step() {
        for cron in ["@hourly", ""] {
            let mut changed = diamond().with_pipelines();
            changed.services.insert("start".into(), job(cron, &[]));
            assert_eq!(changed.dependency_fault(), None);

            let end = changed.with_pipelines().services["end"].clone();
            assert_eq!(end.first_step().is_some(), !cron.is_empty());
            assert_eq!(end.schedule, job(cron, &[]).schedule);
        }
    }

    #[test]
    fn a_schedule_on_the_last_step_makes_no_pipeline() {
        let spec = app(vec![("extract", job("", &[])), ("load", job("@daily", &["extract"]))]);
        assert_eq!(spec.dependency_fault(), None);
        assert_eq!(spec.clone().with_pipelines(), spec);
    }

    #[test]
    fn the_rollback_of_one_step_keeps_the_pipeline() {
        let linked = diamond().with_pipelines();
        for name in ["start", "end"] {
            let mut earlier = job("", &[]);
            linked.keep_step(name, &mut earlier);
            assert_eq!(earlier.schedule, linked.services[name].schedule);
            assert_eq!(earlier.first_step(), linked.services[name].first_step());
            assert_eq!(earlier.depends_on, linked.services[name].depends_on);
        }

        let mut earlier = linked.services["end"].clone();
        diamond().keep_step("end", &mut earlier);
        assert_eq!(earlier, diamond().services["end"]);
    }

    #[test]
    fn the_rollback_of_one_service_makes_no_pipeline() {
        let chain = app(vec![("a", job("", &[])), ("b", job("", &["a"]))]);
        let apart = app(vec![("a", job("@daily", &[])), ("b", job("", &[]))]);

        for (spec, name, mut earlier) in [(chain, "a", job("@daily", &[])), (apart, "b", job("", &["a"]))] {
            spec.keep_step(name, &mut earlier);
            assert_eq!(earlier, spec.services[name]);
        }
    }

    #[test]
    fn an_invalid_step_is_refused() {
        let mut once = job("@daily", &[]);
        once.schedule = Some(Schedule { cron: "@daily".into(), exactly_once: true, ..Schedule::default() });
        let started = [("a".to_string(), Condition::ServiceStarted)].into();

        for (step, said) in [
            (ServiceSpec { restart: Restart::Always, ..job("", &["a"]) }, "step is not a job"),
            (ServiceSpec { depends_on: started, ..job("", &[]) }, "only with the condition"),
            (job("", &["a", "once"]), "two schedules"),
            (job("@hourly", &["a"]), "cannot have another"),
            (ServiceSpec { gang: true, ..job("", &["a"]) }, "cannot be a gang"),
            (ServiceSpec { restart: Restart::OnFailure, ..job("", &["once"]) }, "cannot be retried"),
        ] {
            let spec = app(vec![("a", job("@daily", &[])), ("once", once.clone()), ("step", step)]);
            let fault = spec.dependency_fault().expect(said);
            assert!(fault.service == "step" && fault.message.contains(said), "{fault:?}");
        }
    }
}
