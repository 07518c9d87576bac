//! The [system task](super::system_task) of restic: a single run of the image `host` in the namespace of a volume.
//!
//! The namespace's network rules and bind permissions apply to it. It needs no permission for the image `host`,
//! because its specification is fixed and only waits. The daemon runs restic in it through sessions, which it refuses to
//! the namespace's users.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::constraint::Constraint;
use super::volume::Bind;
use super::{AppSpec, Container, OnLost, Resources, Restart, ServiceSpec, TaskOptions};

/// Ends when its input closes, or has been silent for two minutes. The task therefore ends with the daemon that uses it.
const WAIT: &str = r#"while [ -n "$(timeout 120 head -c 1)" ]; do :; done"#;
/// Only an older steward reserves these amounts. Without them, it would reserve the task's limits or the defaults.
const CPU_MILLIS: u64 = 50;
const MEMORY_BYTES: u64 = 16 << 20;

/// Marks the task in which a peer runs restic. Users cannot give such a task another specification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BackupTask {
    /// In ms since the Unix epoch.
    pub created_at: u64,
}

impl BackupTask {
    /// The name of the app's only service.
    pub const SERVICE: &str = "restic";
    /// The name of that service if the task runs git.
    #[doc(hidden)]
    pub const GIT_SERVICE: &str = "git";
    /// The paths in the container of a snapshot, and of a repository that is a directory.
    pub const DATA: &str = "/data";
    pub const REPOSITORY: &str = "/repository";

    /// The app of a task on `machine`. `hostname` identifies that machine in restic's locks.
    pub fn app(created_at: u64, machine: &str, hostname: String, repository: Option<Bind>) -> AppSpec {
        let service = ServiceSpec {
            replicas: 1,
            restart: Restart::No,
            on_lost: OnLost::Retry(0),
            reservations: Resources::of(CPU_MILLIS, MEMORY_BYTES),
            constraints: vec![Constraint { label: None, equal: true, values: vec![machine.into()] }],
            stop_grace_ms: Some(1_000),
            ..Self { created_at }.program(Some(hostname), repository)
        };
        AppSpec { services: [(Self::SERVICE.into(), service)].into(), single_run: true }
    }

    /// A service with only the fields that decide what runs.
    fn program(self, hostname: Option<String>, repository: Option<Bind>) -> ServiceSpec {
        let mut container = Container { stdin_open: true, stdin_once: true, ..Container::default() };
        container.network.hostname = hostname;
        container.mounts.binds.extend(repository.map(|bind| Bind { path: Self::REPOSITORY.into(), ..bind }));
        container.set_options(TaskOptions { backup: Some(self), ..TaskOptions::default() });
        let command = ["sh", "-c", WAIT].map(String::from).into();
        ServiceSpec { image: "host".into(), command, container, ..ServiceSpec::default() }
    }
}

impl ServiceSpec {
    /// Whether the service is marked as a [`BackupTask`] and runs nothing else.
    pub(crate) fn is_backup_task(&self) -> bool {
        let Self { image, command, environment, container, .. } = self;
        let Some(mark) = container.options().backup.clone() else { return false };
        let fixed = mark.program(container.network.hostname.clone(), container.mounts.binds.first().cloned());
        (image, command, container) == (&fixed.image, &fixed.command, &fixed.container) && environment.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::policy::Policy;

    #[test]
    fn only_the_fixed_task_gets_the_host_image_without_a_permission() {
        let task = |repository| BackupTask::app(1, "m1", "h".into(), repository).services[BackupTask::SERVICE].clone();
        let forbidden = |service: &ServiceSpec| Policy::default().forbids(service).map(|what| what.to_string());
        assert_eq!(forbidden(&task(None)), None);
        let directory = Bind { host: "/srv/b".into(), ..Bind::default() };
        assert_eq!(forbidden(&task(Some(directory))).as_deref(), Some("bind=/srv/b"));
        let changes: [fn(&mut ServiceSpec); 4] = [
            |service| service.command = vec!["ls".into()],
            |service| service.container.entrypoint = Some(vec!["ls".into()]),
            |service| service.container.pre_stop = Some(vec!["ls".into()]),
            |service| drop(service.environment.insert("ENV".into(), "/x".into())),
        ];
        for change in changes {
            let mut changed = task(None);
            change(&mut changed);
            assert_eq!(forbidden(&changed).as_deref(), Some("image=host"));
        }
    }
}
