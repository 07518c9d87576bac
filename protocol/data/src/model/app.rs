//! The desired state of an app and its services.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::access::Role;
use super::attachment::Membership;
use super::autoscale::Autoscale;
use super::container::Container;
use super::gpus::SELECTED_SHARE;
use super::health::{HealthTest, OnUnhealthy};
use super::host_namespace::HostNamespace;
use super::kind::{Batch, Dependencies, Mode, cycle};
use super::metadata::Metadata;
use super::network::{NetworkMode, PortMode};
use super::placement::{GANG_MAX, OnHeal, PRIORITY_MAX, Placement, TIME_MS_MAX};
pub use super::ports::PortSpec;
use super::ports::reserved;
use super::resources::{CPU_MILLIS, GPU_SHARE, MEMORY_BYTES, Resources};
use super::rollout::RolloutPolicy;
use super::schedule::Schedule;
use super::singleton::Singleton;
use crate::base::codec::is_default;
use crate::model::constraint::Constraint;

/// The default namespace, which always exists.
pub const NAMESPACE: &str = "default";
/// The author name on changes that a steward makes: recording finished work, rolling back failed rollouts, and removing
/// old runs.
pub const STEWARD: &str = "steward";

/// The default delay between a machine being marked down and the replacement of a service's tasks, in ms.
pub const SERVICE_LOST_AFTER_MS: u64 = 2_000;
/// The same delay for batch tasks, which are more expensive to repeat.
pub const BATCH_LOST_AFTER_MS: u64 = 30_000;
/// The time that a starting task has to pull its image and become ready, in ms.
const START_MS: u64 = 120_000;
/// The default CPU reservation of a service. It counts against the machine's capacity but is not enforced as a limit.
pub const DEFAULT_CPU_MILLIS: u64 = 100;
/// The default time between removing a task from load balancing and stopping it, in ms. It is twice the time that the
/// update needs to reach every peer.
pub const DRAIN_MS: u64 = 1_000;
/// After its drain period, a task with a route has this long to finish its open requests, in ms.
#[doc(hidden)]
pub const OPEN_REQUESTS_MS: u64 = 30_000;
/// The default memory reservation, 64 MiB. See [`DEFAULT_CPU_MILLIS`].
pub const DEFAULT_MEMORY_BYTES: u64 = 64 << 20;

/// The hint for a service that keeps exiting with code 0.
pub const RESTARTED_AFTER_SUCCESS: &str = "Rialto restarts a service without a restart key, unlike Docker Compose; \
                                           set `restart: \"no\"` on a service that should run once";

/// The current specification of an app, as decoded from its document.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AppSpec {
    #[serde(default)]
    pub services: BTreeMap<String, ServiceSpec>,
    /// Whether the app is a single run (`rialto run`), which is garbage-collected an hour after it finishes.
    #[serde(default)]
    pub single_run: bool,
}

/// One service of an app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceSpec {
    /// `host`, the name of an imported image (`web`, `web:1`), or a registry reference
    /// (`HOST[:PORT]/NAME[:TAG][@DIGEST]`).
    pub image: String,
    /// The digest of the manifest or image index that the name resolved to at deploy time. `None` if no machine or
    /// registry could resolve it; the first task that runs then determines it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_digest: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub pull: PullPolicy,
    /// Overrides the image's command unless it is empty.
    #[serde(default)]
    pub command: Vec<String>,
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    #[serde(default)]
    pub replicas: u32,
    /// The policy by which the steward sets `replicas`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<Autoscale>,
    #[serde(default)]
    pub restart: Restart,
    #[serde(default)]
    pub ports: Vec<PortSpec>,
    /// `deploy.resources.reservations`: the resources that a machine reserves for each task.
    #[serde(default)]
    pub reservations: Resources,
    /// `deploy.resources.limits`: the limits that the kernel enforces (`cpu_millis`, `memory_bytes`, `pids`).
    #[serde(default)]
    pub limits: Resources,
    /// `deploy.placement.constraints`: the conditions that a machine must meet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<Constraint>,
    /// Spread and anti-affinity rules.
    #[serde(default, skip_serializing_if = "Placement::is_any")]
    pub placement: Placement,
    /// The policy for a task whose machine is lost.
    #[serde(default)]
    pub on_lost: OnLost,
    /// The delay between a machine being marked down and the replacement of its tasks, in ms. Default: 2 s, or 30 s for
    /// a batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_after_ms: Option<u64>,
    /// Which copy of a task is kept when a partition heals.
    #[serde(default, skip_serializing_if = "is_default")]
    pub on_heal: OnHeal,
    /// Whether unhealthy tasks are replaced.
    #[serde(default, skip_serializing_if = "is_default")]
    pub on_unhealthy: OnUnhealthy,
    /// Stops the tasks on a machine that has had no contact with any other for this long, in ms. `None` keeps them
    /// running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_when_isolated_ms: Option<u64>,
    /// Higher priorities are placed first. A task can preempt tasks whose priority is at least ten lower.
    #[serde(default)]
    pub priority: i32,
    /// Gang scheduling: either all tasks start together or none starts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gang: bool,
    /// Whether a new replica starts only when the one before it is healthy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ordered: bool,
    /// Container options.
    #[serde(default, skip_serializing_if = "Container::is_usual")]
    pub container: Container,
    /// The time between SIGTERM and SIGKILL, in ms. Default: 10 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_grace_ms: Option<u64>,
    /// Whether each task has its own network namespace or uses the host's.
    #[serde(default, skip_serializing_if = "is_default")]
    pub network_mode: NetworkMode,
    /// Networks that the service shares with services of other apps.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
    /// The app's own networks that the service joins, and its further names.
    #[serde(default, skip_serializing_if = "Membership::is_default")]
    pub membership: Membership,
    /// The service's virtual IP address. It is assigned at the first deploy and then stays the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
    /// The time between removing a task from load balancing and stopping it, in ms. Default: 1 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_ms: Option<u64>,
    /// The number of restarts requested with `rialto restart`. It never decreases.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restarts: u32,
    /// Whether the service has a fixed number of replicas or one task per machine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub mode: Mode,
    /// Options for a service that runs to completion.
    #[serde(default, skip_serializing_if = "Batch::is_usual")]
    pub batch: Batch,
    /// A cron schedule. With a schedule, `replicas` is the number of tasks per run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// Conditions that other services must meet before this service's tasks start.
    #[serde(default, skip_serializing_if = "Dependencies::is_empty")]
    pub depends_on: Dependencies,
    /// Labels and exposed ports, which the Docker API reports.
    #[serde(default, skip_serializing_if = "Metadata::is_empty")]
    pub metadata: Metadata,
    /// The rolling update policy.
    #[serde(default, skip_serializing_if = "RolloutPolicy::is_usual")]
    pub rollout: RolloutPolicy,
    /// Whether two tasks of the service may ever run at the same time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub singleton: Singleton,
    /// The role with which the tasks may use the API in their namespace. `None` gives them no access.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api: Option<Role>,
}

/// The restart policy: when a task that has exited is started again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Restart {
    /// Never. The service is a batch, and a task that exits is finished.
    No,
    /// After every exit. This is the default, so services are kept running unless the app file sets another policy.
    #[default]
    Always,
    /// After an exit with a non-zero code.
    OnFailure,
    /// The same as `always`, because stopping a service scales it to 0.
    UnlessStopped,
}

/// When an image is pulled from its registry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PullPolicy {
    /// Only if no machine has the image.
    #[default]
    Missing,
    /// As `Missing`, and every deploy also resolves the name at the registry.
    Always,
    Never,
}

/// The policy for a task whose machine is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum OnLost {
    /// Start the task on another machine, any number of times.
    #[default]
    Replace,
    /// Retry at most this many times, then finish the task as lost (`rialto run --retries N`).
    Retry(u32),
}

impl ServiceSpec {
    /// The resources that a machine reserves for one task, including fixed host ports. CPU and memory come from the
    /// reservations, else from the limits, else from the defaults. A spare task needs them in the spare dimensions.
    /// With `resources: auto`, the steward sets them. A system task needs nothing.
    pub fn need(&self) -> Resources {
        if self.is_system_task() {
            return Resources::default();
        }
        let mut need = self.reservations.clone();
        need.set(CPU_MILLIS, self.reserved(CPU_MILLIS));
        need.set(MEMORY_BYTES, self.reserved(MEMORY_BYTES));
        for host in reserved(self.ports.iter().filter(|port| self.takes(port)).filter_map(PortSpec::host_ports)) {
            need.set(Resources::port(host), 1);
        }
        if self.container.gpus.is_some() && need.get(GPU_SHARE) == 0 {
            need.set(GPU_SHARE, SELECTED_SHARE);
        }
        if self.is_spare() { need.into_spare() } else { need }
    }

    /// Whether a port is exclusive on its machine, so that no two tasks there can use it.
    pub fn takes(&self, port: &PortSpec) -> bool {
        self.network_mode == NetworkMode::Host || port.mode == PortMode::Host
    }

    /// The service's ingress ports, which are published on every machine, as (host port, protocol, container port).
    /// A range appears as its first port.
    pub fn ingress(&self) -> impl Iterator<Item = (u16, &str, u16)> {
        let open = self.ports.iter().filter(|port| !self.takes(port));
        open.filter_map(|port| Some((port.host?, port.protocol.as_str(), port.container)))
    }

    /// The time between removing a task from load balancing and stopping it, in ms.
    pub fn drain_ms(&self) -> u64 {
        match self.network_mode {
            NetworkMode::Task if !self.is_batch() => self.drain_ms.unwrap_or(DRAIN_MS),
            _ => self.drain_ms.unwrap_or(0),
        }
    }

    /// The longest time from the decision to stop a task until it is killed, in ms.
    pub fn stop_ms(&self) -> u64 {
        let requests_ms = if self.options().routes.is_empty() { 0 } else { OPEN_REQUESTS_MS };
        self.drain_ms().saturating_add(requests_ms).saturating_add(self.grace_ms())
    }

    /// A hash of the fields that affect a running container.
    ///
    /// It excludes the replica count, the schedule, dependencies, metadata, aliases, and the autoscaling, pull, restart,
    /// loss, health, placement and rollout policies. Changing only those restarts no task. A deployed job also keeps
    /// its revision when only its limits change.
    pub fn revision(&self) -> u64 {
        self.kept_revision().unwrap_or_else(|| self.computed_revision())
    }

    /// The revision that follows from the fields alone.
    pub(super) fn computed_revision(&self) -> u64 {
        let running = ServiceSpec {
            replicas: 0,
            autoscale: None,
            pull: PullPolicy::default(),
            restart: Restart::default(),
            on_lost: OnLost::default(),
            lost_after_ms: None,
            on_heal: OnHeal::default(),
            on_unhealthy: OnUnhealthy::default(),
            stop_when_isolated_ms: None,
            placement: Placement::default(),
            priority: 0,
            gang: false,
            ordered: false,
            address: None,
            membership: Membership { private: self.membership.private.clone(), ..Membership::default() },
            drain_ms: None,
            mode: Mode::default(),
            batch: Batch { deadline_ms: self.batch.deadline_ms, ..Batch::default() },
            schedule: None,
            depends_on: Dependencies::new(),
            metadata: Metadata::default(),
            rollout: RolloutPolicy::default(),
            ..self.clone()
        };
        let mut first = [0; 8];
        first.copy_from_slice(&blake3::hash(&crate::base::codec::encode(&running)).as_bytes()[..8]);
        u64::from_le_bytes(first)
    }

    /// Whether a task that exits with this code is finished, rather than due for a restart.
    pub fn finishes(&self, exit_code: Option<i32>) -> bool {
        match self.restart {
            Restart::No => self.batch.retries.is_none() || exit_code == Some(0),
            Restart::OnFailure => exit_code == Some(0),
            Restart::Always | Restart::UnlessStopped => false,
        }
    }

    /// How often a failed task is restarted. `None` means without limit.
    #[doc(hidden)]
    pub fn retries_max(&self) -> Option<u32> {
        self.batch.retries.or((self.restart == Restart::No).then_some(0))
    }

    /// Whether the service is a job, which runs to completion. A deployed server is none, whatever its restart policy.
    /// Lost batch tasks are replaced later than those of a long-running service.
    pub fn is_batch(&self) -> bool {
        self.may_end() && !self.is_ending_server()
    }

    /// The number of tasks in one run.
    pub fn run_size(&self) -> u32 {
        self.replicas.max(1)
    }

    /// The time between SIGTERM and SIGKILL, in ms.
    pub fn grace_ms(&self) -> u64 {
        self.stop_grace_ms.unwrap_or(10_000)
    }

    /// Whether two copies of one task may briefly run at the same time.
    pub fn may_overlap(&self) -> bool {
        !self.is_batch() && !self.gang && self.guard().is_none() && !self.container.mounts.has_named()
    }

    /// How long a task must have been ready to count as stable, in ms. Without an `update_config`, a passing health
    /// check stands in for the monitoring period, so that ordinary deploys stay quick. Only a task's health shows
    /// whether its image has a check, so that check does not count here.
    #[doc(hidden)]
    pub fn stable_after_ms(&self) -> u64 {
        let test = self.container.health.as_ref().and_then(|check| check.test.as_ref());
        match &self.rollout.update {
            Some(update) => update.monitor_ms,
            None if test.is_some_and(|test| *test != HealthTest::Nothing) => 0,
            None => super::rollout::MONITOR_MS,
        }
    }

    /// The time that a starting task has to become ready, in ms. A replacement that misses this deadline has failed.
    pub fn start_deadline_ms(&self) -> u64 {
        let start_period_ms = self.container.health.as_ref().and_then(|health| health.start_period_ms);
        START_MS.saturating_add(start_period_ms.unwrap_or(0))
    }

    /// The delay between a machine being marked down and the replacement of its tasks, in ms.
    pub fn lost_after_ms(&self) -> u64 {
        let usual = if self.is_batch() { BATCH_LOST_AFTER_MS } else { SERVICE_LOST_AFTER_MS };
        self.lost_after_ms.unwrap_or(usual)
    }

    /// Whether the tasks of an unreachable machine are replaced as soon as it is down. The default delay only serves to
    /// wait for a daemon that is stalled or restarting. Tasks for which a duplicate is costly keep it.
    #[doc(hidden)]
    pub fn skips_lost_after(&self) -> bool {
        let avoids_duplicates = self.guard().is_some() || self.stop_when_isolated_ms.is_some();
        self.lost_after_ms.is_none() && !self.awaits_tolerance() && !avoids_duplicates
    }

    /// Like [`ServiceSpec::lost_after_ms`], for a machine that may be known to be unreachable.
    #[doc(hidden)]
    pub fn lost_after_ms_if(&self, is_unreachable: bool) -> u64 {
        if is_unreachable && self.skips_lost_after() { 0 } else { self.lost_after_ms() }
    }

    /// Validates the placement and scheduling options. Returns the invalid field and an error message.
    pub fn placement_fault(&self) -> Option<(&'static str, String)> {
        if self.priority.unsigned_abs() > PRIORITY_MAX.unsigned_abs() {
            return Some((
                "priority",
                format!("priority {} is out of range: use -{PRIORITY_MAX} to {PRIORITY_MAX}", self.priority),
            ));
        }
        if self.gang && self.replicas > GANG_MAX {
            return Some(("gang", format!("a gang can have at most {GANG_MAX} tasks")));
        }
        if self.guard().is_some() && self.container.host_namespaces.contains(&HostNamespace::Pid) {
            let message = "a task that must not run twice needs its own PID namespace, so that all its processes end";
            return Some(("pid", message.into()));
        }
        if self.gang && self.container.mounts.has_named() {
            return Some((
                "gang",
                "a gang cannot use a named volume, because the first task must create the volume".into(),
            ));
        }
        for (field, ms) in [
            ("lost_after_ms", self.lost_after_ms),
            ("stop_when_isolated_ms", self.stop_when_isolated_ms),
            ("drain_ms", self.drain_ms),
        ] {
            if ms.is_some_and(|ms| ms > TIME_MS_MAX) {
                return Some((field, "the duration cannot exceed 30 days".into()));
            }
        }
        if let Some(message) = self.tier_fault() {
            return Some(("tier", message));
        }
        self.kind_fault().or_else(|| self.replica_fault()).or_else(|| self.placement.fault())
    }

    /// Validates the batch, schedule and rollout options. Returns the invalid field and an error message.
    fn kind_fault(&self) -> Option<(&'static str, String)> {
        let kept_up = !self.may_end();
        let faults = [
            ("batch", self.batch.fault()),
            ("schedule", self.schedule.as_ref().and_then(Schedule::fault)),
            ("rollout", self.rollout.fault()),
            ("autoscale", self.autoscale_fault()),
            ("resources", self.auto_resources_fault()),
            ("max_unavailable", self.budget_fault()),
        ];
        if let Some((field, Some(message))) = faults.into_iter().find(|(_, fault)| fault.is_some()) {
            return Some((field, message));
        }
        let wrong = |field, message: &str| Some((field, message.to_string()));
        match &self.schedule {
            Some(_) if kept_up => {
                return wrong("schedule", "a scheduled service must run to completion: set restart: no or on-failure");
            }
            Some(_) if self.gang => return wrong("gang", "a scheduled service cannot be a gang"),
            Some(_) if self.mode == Mode::Global => {
                return wrong("schedule", "a scheduled service cannot use global mode");
            }
            _ => {}
        }
        if self.mode == Mode::Global && self.gang {
            return wrong("gang", "a global service cannot be a gang");
        }
        if kept_up && !self.batch.is_usual() {
            return wrong(
                "batch",
                "parallelism, retries and deadline apply only to batch jobs: set restart: no or on-failure",
            );
        }
        self.gang_fault()
    }
}

/// A dependency that can never be satisfied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DependencyFault {
    pub service: String,
    /// The service that it depends on.
    pub on: String,
    /// The error message.
    pub message: String,
}

impl AppSpec {
    /// Finds a dependency on a missing service, a dependency cycle, or an invalid step of a pipeline.
    pub fn dependency_fault(&self) -> Option<DependencyFault> {
        for (name, service) in &self.services {
            for other in service.depends_on.keys() {
                if !self.services.contains_key(other) {
                    let message = format!("{name} depends on {other}, but there is no such service");
                    return Some(DependencyFault { service: name.clone(), on: other.clone(), message });
                }
            }
        }
        let names: Vec<&str> = self.services.keys().map(String::as_str).collect();
        let Some(circle) = cycle(|name| self.services.get(name).map(|service| &service.depends_on), &names) else {
            return self.pipeline_fault();
        };
        let message = format!("dependency cycle: {}", circle.join(" → "));
        // A cycle repeats its first service at the end, so it has at least two entries.
        Some(DependencyFault { service: circle[0].clone(), on: circle[1].clone(), message })
    }
}

/// Whether `name` is a DNS label (RFC 1123), as the names of namespaces and machines must be.
pub fn is_dns_label(name: &str) -> bool {
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=63).contains(&name.len()) && name.chars().all(inner) && !name.starts_with('-') && !name.ends_with('-')
}

/// The registry (`HOST[:PORT]`) in an image name. As in Docker, this is the first of several path components if it
/// contains a dot or a port or is `localhost`. Unlike in Docker, there is no default registry.
pub fn registry_of(image: &str) -> Option<&str> {
    let (first, _) = image.split_once('/')?;
    (first == "localhost" || first.contains(['.', ':'])).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registry_has_a_dot_or_a_port() {
        for (image, registry) in [
            ("web", None),
            ("web:1", None),
            ("shop/web:1.2", None),
            ("localhost/web", Some("localhost")),
            ("r.example/web", Some("r.example")),
            ("r:5000/a/b@sha256:00", Some("r:5000")),
        ] {
            assert_eq!(registry_of(image), registry, "{image}");
        }
    }

    #[test]
    fn need_is_reservations_else_limits_else_the_default() {
        let mut service = ServiceSpec::default();
        assert_eq!(service.need(), Resources::of(100, 64 << 20));
        service.limits = Resources::of(500, 0);
        assert_eq!(service.need().get(CPU_MILLIS), 500);
        service.reservations = Resources::of(250, 0);
        assert_eq!(service.need(), Resources::of(250, 64 << 20));
    }

    #[test]
    fn scaling_keeps_the_revision() {
        let one = ServiceSpec { image: "host".into(), replicas: 1, ..Default::default() };
        let two = ServiceSpec { replicas: 2, ..one.clone() };
        let other = ServiceSpec { image: "web".into(), ..one.clone() };
        assert_eq!(one.revision(), two.revision());
        assert_ne!(one.revision(), other.revision());
    }
}
