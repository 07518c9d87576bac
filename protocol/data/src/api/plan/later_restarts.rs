//! Adds the restarts that no new revision shows: those for the conversion of a volume, and those of the services that
//! use the network of a restarted one. It also notes the changes that may start or move a task later.

use std::collections::BTreeSet;

use super::{Plan, TaskAction, is_everywhere, numbered};
use crate::api::findings::app_volumes;
use crate::api::listed;
use crate::model::copy_records::LEFTOVER_HOURS;
use crate::model::volume::Named;
use crate::model::{AppSpec, ServiceSpec};

impl Plan {
    pub(super) fn add_later_restarts(&mut self, now: &AppSpec, then: &AppSpec) {
        self.add_conversions(now, then);
        self.add_network_guests(now, then);
        self.add_switchovers(now, then);

        for (name, new) in &then.services {
            if let Some(old) = now.services.get(name).filter(|old| old.replicas > 0 && new.replicas > 0) {
                self.notes.extend(policy_note(name, old, new));
                self.notes.extend(sizing_note(name, old, new).filter(|_| !then.is_job(name)));
            }
        }
    }

    fn add_conversions(&mut self, now: &AppSpec, then: &AppSpec) {
        let before = app_volumes(&self.app, now);
        for (name, volume) in app_volumes(&self.app, then) {
            let is_block = volume.options.copies > 0;
            if before.get(&name).is_none_or(|old| (old.options.copies > 0) == is_block) {
                continue;
            }

            // A conversion lets a job finish.
            let mut restarted = Vec::new();
            for service in &volume.services {
                if !then.is_job(service) && self.restart(service, now, then) {
                    restarted.push(service.to_string());
                }
            }
            if !restarted.is_empty() {
                self.notes.push(format!(
                    "the tasks of {} restart later, when the data of volume {name} has been copied for its conversion",
                    listed(restarted)
                ));
            }
            if matches!(volume.named, Named::Shared { .. }) {
                self.notes.push(format!("the conversion of volume {name} also restarts other apps that mount it"));
            }
            if volume.options.copies > 1 {
                self.notes.push(format!(
                    "the plain data of volume {name} is deleted with its scheduled snapshots, {LEFTOVER_HOURS} hours after \
                     its mirror has been verified"
                ));
            }
        }
    }

    /// A mirror switches over if its primary has no room for a new task. That also restarts its other tasks.
    fn add_switchovers(&mut self, now: &AppSpec, then: &AppSpec) {
        let before = app_volumes(&self.app, now);
        for (name, volume) in app_volumes(&self.app, then) {
            let Some(deployed) = before.get(&name).filter(|_| volume.options.copies > 1) else { continue };
            let old_user = |service: &str| now.services.get(service).filter(|_| deployed.services.contains(service));

            let may_lack_room = |service: &str| {
                let new = &then.services[service];
                let differs = |old: &ServiceSpec| old.replicas < new.replicas || old.need() != new.need();
                new.replicas > 0 && old_user(service).is_none_or(differs)
            };
            let keeps_tasks = |service: &str| {
                let new = &then.services[service];
                let is_kept = |old: &ServiceSpec| old.replicas > 0 && old.revision() == new.revision();
                new.replicas > 0 && !then.is_job(service) && old_user(service).is_some_and(is_kept)
            };

            let users = || volume.services.iter().copied();
            let kept: Vec<String> = users().filter(|service| keeps_tasks(service)).map(str::to_string).collect();
            if !kept.is_empty() && users().any(may_lack_room) {
                self.notes.push(format!(
                    "the tasks of {} restart in a switchover of volume {name} if its machine has no room for the new tasks",
                    listed(kept)
                ));
            }
        }
    }

    /// A task that uses the network namespace of another ends with that task.
    pub(super) fn add_network_guests(&mut self, now: &AppSpec, then: &AppSpec) {
        let restarting =
            self.services.iter().filter(|one| one.restarts > 0 || one.each_machine == Some(TaskAction::Restarts));
        let restarting: BTreeSet<String> = restarting.map(|one| one.service.clone()).collect();

        for (name, service) in &then.services {
            let Some(owner) = &service.container.network.shared_with else { continue };
            let follows = restarting.contains(owner) && !restarting.contains(name) && !then.is_job(name);
            if follows && self.restart(name, now, then) {
                self.notes.push(format!("{name} restarts with {owner}, because it uses the network of {owner}"));
            }
        }
    }

    /// Counts the tasks that a service keeps as restarted. Returns whether it keeps any.
    fn restart(&mut self, name: &str, now: &AppSpec, then: &AppSpec) -> bool {
        let Some((old, new)) = now.services.get(name).zip(then.services.get(name)) else { return false };
        let Some(plan) = self.services.iter_mut().find(|one| one.service == name) else { return false };

        plan.restarts = numbered(old).min(numbered(new));
        let is_global = is_everywhere(old) && is_everywhere(new);
        if is_global {
            plan.each_machine = Some(TaskAction::Restarts);
        }
        plan.restarts > 0 || is_global
    }
}

/// A note if the new restart policy restarts a task after an exit that was final before.
fn policy_note(name: &str, old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    if old.revision() != new.revision() || new.schedule.is_some() || !old.may_end() {
        return None;
    }
    if !new.may_end() {
        return Some(format!("a task of {name} that has ended starts again, because of the new restart policy"));
    }

    let most = |service: &ServiceSpec| service.retries_max().unwrap_or(u32::MAX);
    (most(new) > most(old) && !new.restarts_together())
        .then(|| format!("a task of {name} that has failed starts again if the new limit leaves it a retry"))
}

/// A note if new settings of `resources: auto` can make a task too large for its machine.
fn sizing_note(name: &str, old: &ServiceSpec, new: &ServiceSpec) -> Option<String> {
    let (before, after) = (old.auto_resources(), new.auto_resources()?);
    let is_same = before.is_some_and(|before| before.min == after.min && before.max == after.max);
    let can_move = numbered(new) > 0 && !new.gang && !new.container.mounts.has_named();

    (!is_same && can_move).then(|| {
        format!("a task of {name} may restart later on another machine, if its own has no room for its automatic size")
    })
}

#[cfg(test)]
mod tests {
    use super::super::plan;
    use super::*;
    use crate::model::volume::VolumeMount;
    use crate::model::{Restart, VolumeOptions};

    /// A database whose volume has `copies`, and a service that uses its network.
    fn app(copies: u8) -> AppSpec {
        let mut db = ServiceSpec { replicas: 1, ..ServiceSpec::default() };
        let mut guest = db.clone();
        guest.container.network.shared_with = Some("db".into());

        let name = Some(Named::Own("data".into()));
        db.container.mounts.volumes = vec![VolumeMount { path: "/d".into(), name, read_only: false, no_copy: false }];
        let mut options = db.options().clone();
        options.set_volume("/d", VolumeOptions { copies, ..VolumeOptions::default() });
        db.set_options(options);
        AppSpec { services: [("db".to_string(), db), ("guest".to_string(), guest)].into(), single_run: false }
    }

    #[test]
    fn a_new_user_of_a_mirror_may_cause_a_switchover() {
        for (copies, adds_user, is_noted) in [(2, true, true), (2, false, false), (1, true, false)] {
            let now = app(copies);
            let mut then = now.clone();
            if adds_user {
                then.services.insert("reader".into(), now.services["db"].clone());
            }

            let notes = plan("shop", Some(&now), &then).notes;
            assert_eq!(notes.iter().any(|note| note.contains("db restart in a switchover")), is_noted, "{notes:?}");
        }
    }

    #[test]
    fn a_conversion_restarts_the_users_of_the_volume_and_their_guests() {
        for (before, after, restarts) in [(0, 1, 1), (0, 2, 1), (2, 0, 1), (1, 2, 0), (0, 0, 0)] {
            let found = plan("shop", Some(&app(before)), &app(after));
            let counts: Vec<u32> = found.services.iter().map(|one| one.restarts).collect();
            assert_eq!(counts, [restarts; 2], "from {before} to {after}");
            assert_eq!(found.notes.iter().any(|note| note.contains("restart later")), restarts > 0);
            assert_eq!(found.notes.iter().any(|note| note.contains("is deleted")), (before, after) == (0, 2));
        }
    }

    #[test]
    fn only_a_more_generous_restart_policy_starts_ended_tasks() {
        let with = |restart| ServiceSpec { restart, ..ServiceSpec::default() };
        for (old, new, is_noted) in [
            (Restart::OnFailure, Restart::Always, true),
            (Restart::No, Restart::OnFailure, true),
            (Restart::OnFailure, Restart::No, false),
            (Restart::Always, Restart::No, false),
        ] {
            assert_eq!(policy_note("web", &with(old), &with(new)).is_some(), is_noted, "from {old:?} to {new:?}");
        }
    }
}
