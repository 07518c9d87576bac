//! Finds the tasks that hold an old value of a secret.
//!
//! A task reads its secrets when it starts, and no claim records which values it got. Only a task that was running when
//! its secret changed is therefore known to have an old one. The others are reported as uncertain.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Reach, View};
use crate::api::listed;
use crate::brain::edits;
use crate::ledger::Document;
use crate::membership::State;
use crate::model::namespace::{cli_for, qualify};
use crate::model::volume::Content;
use crate::model::{ClaimState, ServiceSpec};

/// The most services that the remarks list.
const SERVICES_MAX: usize = 20;

/// The live tasks that may have read some secrets. Another thread can describe them.
pub struct SecretHolders {
    /// By stored name, the time at which each secret was set, in ms since the Unix epoch.
    secrets: BTreeMap<String, u64>,
    services: Vec<Service>,
}

struct Service {
    document: Arc<Document>,
    name: String,
    /// The tasks, by revision.
    tasks: BTreeMap<u64, Vec<Task>>,
}

struct Task {
    name: String,
    /// Its start, by its machine's clock. `None` if the start does not tell which value it has.
    started_at: Option<u64>,
    /// The name of its machine, if that is unreachable.
    unreachable: Option<String>,
}

impl View<'_> {
    /// The tasks that may hold an old value of these secrets, which have changed a moment ago. `is_renewed` tells by the
    /// names of its app and its service whether a task is being replaced anyway.
    pub fn secret_holders(&self, secrets: &[String], is_renewed: impl Fn(&str, &str) -> bool) -> SecretHolders {
        let version = |name: &String| self.brain.index().secrets.get(&qualify(self.namespace, name));
        let secrets = secrets.iter().filter_map(version).map(|secret| (secret.name.clone(), secret.at)).collect();
        let mut holders = SecretHolders { secrets, services: Vec::new() };

        for (document, name) in self.services_within(Reach::Namespace) {
            if is_renewed(&document.app.name, name) {
                continue;
            }
            let tasks = self.tasks_with_secrets(document, name);
            let service = Service { document: Arc::clone(document), name: name.clone(), tasks };

            // A task of an earlier revision may use a secret that its service has dropped since.
            let is_user = holders.changed_at(document, &document.spec.services[name]).is_some();
            if service.tasks.keys().any(|revision| is_user || !service.is_current(*revision)) {
                holders.services.push(service);
            }
        }
        holders
    }

    /// The same for a secret that has changed at some earlier time: the tasks of the services that were not rolled out
    /// since. Any of them may have restarted on its own.
    pub fn earlier_secret_holders(&self, secret: &str) -> SecretHolders {
        let stored = qualify(self.namespace, secret);
        let mut holders = self.secret_holders(&[secret.to_string()], |_, _| false);

        holders.services.retain(|service| {
            let outdated = edits::changed_secrets(&self.brain.env, &service.document.app);
            outdated.get(&service.name).is_some_and(|secrets| secrets.contains(&stored))
        });
        for task in holders.services.iter_mut().flat_map(|service| service.tasks.values_mut().flatten()) {
            task.started_at = None;
        }
        holders
    }

    /// A variable that takes its value from a secret, as `NAME of APP.SERVICE`.
    pub fn variable_from_secret(&self, secret: &str) -> Option<String> {
        self.services_within(Reach::Namespace).find_map(|(document, name)| {
            let app = &document.app.name;
            let mut variables = document.spec.services[name].container.secret_variables();
            let variable = variables.find(|variable| variable.secret.of(app) == secret)?;
            let will_start = !document.spec.single_run || self.is_active(document, name);
            will_start.then(|| format!("{} of {app}.{name}", variable.name))
        })
    }

    /// The tasks of a service that may have read their secrets and keep running, by revision.
    fn tasks_with_secrets(&self, document: &Document, service: &str) -> BTreeMap<u64, Vec<Task>> {
        let slots = self.brain.index().slots(&document.app, service);
        let mut tasks: BTreeMap<u64, Vec<Task>> = BTreeMap::new();

        for entry in slots.into_iter().flat_map(|slots| slots.values().flatten()) {
            let claim = &entry.claim;
            let is_up = self.brain.members().state(&entry.owner) <= State::Suspect;
            let starts_later = claim.state == ClaimState::Accepted && claim.not_before > Some(self.now.wall);
            if claim.state >= ClaimState::Stopping || self.has_departed(&entry.owner) || (is_up && starts_later) {
                continue;
            }

            let is_running = is_up && claim.state == ClaimState::Running;
            tasks.entry(claim.revision).or_default().push(Task {
                name: claim.task.to_string(),
                started_at: if is_running { claim.started_at } else { None },
                unreachable: (!is_up).then(|| self.name_of(&entry.owner)),
            });
        }
        tasks
    }
}

impl SecretHolders {
    /// Whether [`Self::remarks`] replays the history of an app, which takes time.
    pub fn needs_history(&self) -> bool {
        self.services.iter().any(|service| service.tasks.keys().any(|revision| !service.is_current(*revision)))
    }

    /// For each service, a sentence that names its tasks with an old value and says how to renew them.
    pub fn remarks(&self) -> Vec<String> {
        let mut remarks: Vec<String> = self.services.iter().filter_map(|service| self.remark(service)).collect();
        if remarks.len() > SERVICES_MAX {
            let more = remarks.split_off(SERVICES_MAX).len();
            remarks.push(format!("the same applies to {more} more of the services that `rialto secret ls` lists"));
        }
        remarks
    }

    fn remark(&self, service: &Service) -> Option<String> {
        let document = &*service.document;
        let current = &document.spec.services[&service.name];
        let mut certain = Vec::new();
        let mut uncertain = Vec::new();

        for (&revision, tasks) in &service.tasks {
            let earlier = service.earlier_spec(revision);
            let is_known = earlier.is_some() || service.is_current(revision);
            let Some(changed_at) = self.changed_at(document, earlier.as_ref().unwrap_or(current)) else { continue };

            for task in tasks {
                // Clocks differ, so a later start does not prove that the task has the new value.
                if is_known && task.started_at.is_some_and(|started_at| started_at < changed_at) {
                    certain.push(task.name.clone());
                } else if let Some(machine) = &task.unreachable {
                    uncertain.push(format!("{} ({machine} is unreachable)", task.name));
                } else {
                    uncertain.push(task.name.clone());
                }
            }
        }

        let is_one = certain.len() + uncertain.len() == 1;
        let verb = if certain.len() == 1 { "has its" } else { "have their" };
        let state = match (certain.is_empty(), uncertain.is_empty()) {
            (true, true) => return None,
            (false, true) => format!("{} still {verb} old value", listed(certain)),
            (true, false) => format!("{} may still have an old value", listed(uncertain)),
            (false, false) => format!("{} still {verb} old value, and {} may too", listed(certain), listed(uncertain)),
        };

        // A restart would run a job again.
        let is_job = document.spec.single_run || current.is_batch() || current.schedule.is_some();
        if is_job || document.app.is_framework() || current.container.options().drill.is_some() {
            return Some(format!("{state}; later runs get the new one"));
        }
        let cli = cli_for(&document.app.namespace);
        let them = if is_one { "it" } else { "them" };
        Some(format!("{state}; renew {them} with `{cli} restart {}.{}`", document.app.name, service.name))
    }

    /// The latest change to one of the secrets that a service reads. `None` if it reads none of them.
    fn changed_at(&self, document: &Document, service: &ServiceSpec) -> Option<u64> {
        let changes = service.container.mounts.files.iter().filter_map(|file| match &file.content {
            Content::Sealed(secret) => self.secrets.get(&secret.stored(&document.app)).copied(),
            _ => None,
        });
        changes.max()
    }
}

impl Service {
    fn is_current(&self, revision: u64) -> bool {
        self.document.revisions.get(&self.name) == Some(&revision)
    }

    /// The specification of an earlier revision, if the app's recent history has it. A framework has no history.
    fn earlier_spec(&self, revision: u64) -> Option<ServiceSpec> {
        if self.is_current(revision) || self.document.app.is_framework() {
            return None;
        }
        Document::clone(&self.document).service_at(&self.name, revision)
    }
}
