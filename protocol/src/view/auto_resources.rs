//! The lines of `rialto explain` for a service with `resources: auto`.

use crate::base::ids::AppId;
use crate::brain::steward;
use crate::model::auto_resources::SIZED;
use crate::model::format::of;
use crate::model::{AppSpec, Resources};
use crate::view::View;

/// The maximum number of undersized tasks that are listed.
const LISTED_MAX: usize = 10;

impl View<'_> {
    /// Describes the size of a service's tasks, and the tasks that do not have it yet.
    pub(super) fn explain_size(&self, app: &AppId, spec: &AppSpec, name: &str, slot: Option<&str>) -> Vec<String> {
        let Some(service) = spec.services.get(name).filter(|one| one.auto_resources().is_some()) else {
            return Vec::new();
        };
        let env = &self.brain.env;
        let text = |size: &Resources| {
            let sized = SIZED.into_iter().filter(|name| service.is_auto_sized(name) && size.get(name) > 0);
            sized.map(|name| of(name, size.get(name))).collect::<Vec<_>>().join(" and ")
        };
        let advice = match steward::recommended_size(env, app, spec, name) {
            Some((size, _)) => format!("the recommendation is {}", text(&size)),
            None => "there are too few measurements for a recommendation".into(),
        };
        let mut lines =
            vec![format!("resources are automatic: each task reserves {}; {advice}", text(&service.need()))];
        let tasks = steward::undersized_tasks(env, app, name, service).into_iter();
        for entry in tasks.filter(|entry| slot.is_none_or(|slot| slot == entry.claim.task.slot)).take(LISTED_MAX) {
            let next = match steward::reason_to_stay(env, service, &entry.claim) {
                Some(reason) => format!("it stays on that machine, because {reason}"),
                None => "it moves if another machine has room".into(),
            };
            let (task, has, machine) = (&entry.claim.task, text(&entry.claim.need), self.name_of(&entry.owner));
            lines.push(format!("{task} has only {has}, and waits for capacity or quota to grow on {machine}; {next}"));
        }
        lines
    }
}
