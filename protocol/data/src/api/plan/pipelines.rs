//! The notes on which jobs a schedule runs.

use super::shortened;
use crate::model::{AppSpec, ServiceSpec};

/// The maximum length of the list of steps in a note, in characters.
const STEPS_CHARS_MAX: usize = 200;

/// The notes on the schedules of a linked spec.
pub(super) fn notes(spec: &AppSpec) -> impl Iterator<Item = String> {
    let scheduled = spec.services.iter().filter(|(_, service)| service.own_schedule().is_some());
    scheduled.flat_map(|(name, service)| later_steps(spec, name).into_iter().chain(earlier_job(spec, name, service)))
}

fn later_steps(spec: &AppSpec, name: &str) -> Option<String> {
    let steps = spec.steps_of(name);
    let later = shortened(steps.get(1..)?.join(", "), STEPS_CHARS_MAX);
    Some(format!("the schedule of {name} also runs the jobs that depend on it: {later}"))
}

/// A user who puts the schedule on the last step probably expects all steps to run.
fn earlier_job(spec: &AppSpec, name: &str, service: &ServiceSpec) -> Option<String> {
    let awaited = service.awaited_jobs().next()?;

    // The limit ends the search in a spec with a cycle.
    let earlier = std::iter::successors(Some(awaited), |job| spec.services.get(*job)?.awaited_jobs().next());
    let first = earlier.take(spec.services.len()).last()?;
    Some(format!(
        "{name} has a schedule, but {awaited} runs only once. To run both at each time, move the schedule to {first}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Condition, Restart, Schedule};

    fn notes_with_schedule_on(scheduled: &str) -> Vec<String> {
        let step = |(name, before): (&str, Option<&str>)| {
            let schedule = (name == scheduled).then(|| Schedule { cron: "@daily".into(), ..Schedule::default() });
            let awaited = before.map(|before| (before.to_string(), Condition::ServiceCompletedSuccessfully));
            let depends_on = awaited.into_iter().collect();
            (name.to_string(), ServiceSpec { restart: Restart::No, schedule, depends_on, ..ServiceSpec::default() })
        };
        let services = [("extract", None), ("clean", Some("extract")), ("load", Some("clean"))].map(step).into();
        let spec = AppSpec { services, single_run: false }.with_pipelines();
        notes(&spec).collect()
    }

    #[test]
    fn a_plan_says_which_jobs_a_schedule_runs() {
        assert_eq!(
            notes_with_schedule_on("extract"),
            ["the schedule of extract also runs the jobs that depend on it: clean, load"]
        );
        assert_eq!(
            notes_with_schedule_on("load"),
            ["load has a schedule, but clean runs only once. To run both at each time, move the schedule to extract"]
        );
    }
}
