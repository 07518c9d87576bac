//! A namespace's policy: the host access, published ports, domains and priorities that its tasks may use.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::app::ServiceSpec;
use super::build_task::PERMISSION as BUILD;
use super::container::{Container, Seccomp, unallowed};
use super::host_namespace::HostNamespace;
use super::network::NetworkMode;
use super::placement::{PRIORITY_MAX, TIME_MS_MAX};
use super::resources::{CPU_MILLIS, MEMORY_BYTES, Resources};
use super::route_names::{ALL_DOMAINS, domain, unless_normal};
use super::system_task;
use crate::base::codec::is_default;

/// The permission to run the host's own programs.
pub const HOST_IMAGE: &str = "image=host";
/// The permission to run tasks in the host's network namespace.
pub const HOST_NETWORK: &str = "network=host";
/// The permission to reach machine and link-local addresses from the task network.
pub const MACHINE_ADDRESSES: &str = "network=machines";
/// The permission to set a disruption budget, which can delay drains and the return of borrowed resources.
#[doc(hidden)]
pub const DISRUPTION_BUDGET: &str = "max_unavailable";
/// The limit on the number of processes, among the default limits.
pub const PIDS: &str = "pids";

/// The maximum number of permissions, of port ranges, and of domains.
const ENTRIES_MAX: usize = 128;
/// The maximum length of a permission, in bytes.
const PERMISSION_BYTES_MAX: usize = 1_024;
/// The smallest default limits with which a container starts.
const SMALLEST_LIMITS: [(&str, u64); 3] = [(CPU_MILLIS, 10), (MEMORY_BYTES, 6 << 20), (PIDS, 4)];

/// The rules for a namespace's tasks. The default is the policy of a new namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Policy {
    /// The kinds of host access: [`HOST_IMAGE`], [`HOST_NETWORK`], [`MACHINE_ADDRESSES`], and the entries of a
    /// machine's `allow` setting. `pool=NAME` lets pending tasks grow that machine pool. An entry that ends in `*`
    /// matches by prefix.
    pub allow: Vec<String>,
    /// The fixed ports that services may publish, as inclusive ranges.
    pub ports: Vec<(u16, u16)>,
    /// The domains that routes may use, each with its subdomains. `*` stands for all. If the field is absent, the default
    /// namespace has all domains and any other has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domains: Option<Vec<String>>,
    /// The lowest and the highest priority.
    pub priorities: (i32, i32),
    /// The `cpu_millis`, `memory_bytes` and `pids` limits of a task that sets none itself.
    pub default_limits: Resources,
    /// The longest grace period of a task that is preempted for another namespace, in ms.
    pub reclaim_grace_ms: u64,
    /// How long after its start only another namespace's guarantee preempts a task, in ms.
    #[serde(skip_serializing_if = "is_default")]
    pub min_runtime_ms: u64,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            allow: Vec::new(),
            ports: vec![(1024, u16::MAX)],
            domains: None,
            priorities: (-PRIORITY_MAX, PRIORITY_MAX),
            default_limits: Resources::default(),
            reclaim_grace_ms: 30_000,
            min_runtime_ms: 0,
        }
    }
}

impl Policy {
    /// The initial policy of the default namespace, which allows everything.
    pub fn unrestricted() -> Self {
        Self { allow: vec!["*".into()], ports: vec![(0, u16::MAX)], ..Self::default() }
    }

    /// Whether the policy grants a permission.
    pub fn allows(&self, permission: &str) -> bool {
        unallowed(&[permission.into()], &self.allow).is_none()
    }

    /// Whether pending tasks may grow a machine pool. Machines cost money, so `privileged` does not imply that.
    #[doc(hidden)]
    pub fn allows_pool(&self, pool: &str) -> bool {
        let named: Vec<String> = self.allow.iter().filter(|entry| *entry != "privileged").cloned().collect();
        unallowed(&[format!("pool={pool}")], &named).is_none()
    }

    /// The first thing that a service uses and the policy forbids, such as `image=host` or `port 80`.
    pub fn forbids(&self, service: &ServiceSpec) -> Option<Forbidden> {
        let mut asks = service.container.asks();
        asks.extend(isolation_asks(&service.container));
        let mut step_images = service.container.pre_start.iter().filter_map(|step| step.image.as_deref());
        let is_build = service.container.options().build;
        asks.extend(is_build.then(|| BUILD.into()));
        let runs_host = service.image == "host" && !service.is_backup_task() && !is_build;
        asks.extend((runs_host || step_images.any(|image| image == "host")).then(|| HOST_IMAGE.into()));
        asks.extend(service.rollout.max_unavailable.map(|_| DISRUPTION_BUDGET.into()));
        asks.extend((service.network_mode == NetworkMode::Host).then(|| HOST_NETWORK.into()));
        if let Some(ask) = unallowed(&asks, &self.allow) {
            return Some(Forbidden::Access(ask.into()));
        }
        let is_allowed = |port: &u16| self.ports.iter().any(|(first, last)| (first..=last).contains(&port));
        let mut fixed = service.ports.iter().filter_map(|port| port.host_ports()).flat_map(|ports| ports.numbers());
        if let Some(port) = fixed.find(|port| !is_allowed(port)) {
            return Some(Forbidden::Port(port));
        }
        let (lowest, highest) = self.priorities;
        (!(lowest..=highest).contains(&service.priority)).then_some(Forbidden::Priority(service.priority))
    }

    /// The limits that the kernel enforces on a task. A default limit is never below the task's own reservation.
    #[doc(hidden)]
    pub fn limits_of(&self, service: &ServiceSpec) -> Resources {
        let mut limits = service.limits.clone();
        for (name, amount) in self.default_limits.0.iter().filter(|(name, _)| service.limits.get(name) == 0) {
            limits.set(name, service.reservations.get(name).max(*amount));
        }
        if service.is_system_task() && limits.get(MEMORY_BYTES) == 0 {
            limits.set(MEMORY_BYTES, system_task::MEMORY_BYTES_DEFAULT);
        }
        limits
    }

    /// Validates the policy. Returns the invalid field and an error message.
    pub(super) fn fault(&self) -> Option<(&'static str, String)> {
        if self.allow.len().max(self.ports.len()) > ENTRIES_MAX {
            return Some((
                "allow",
                format!("a policy can have {ENTRIES_MAX} permissions and {ENTRIES_MAX} port ranges"),
            ));
        }
        if let Some(message) = self.allow.iter().find_map(|permission| permission_fault(permission)) {
            return Some(("allow", message));
        }
        if let Some((first, last)) = self.ports.iter().find(|(first, last)| first > last) {
            return Some(("ports", format!("the port range {first}-{last} ends before it starts")));
        }
        let domains = self.domains.as_deref().unwrap_or_default();
        if domains.len() > ENTRIES_MAX {
            return Some(("domains", format!("a policy can have {ENTRIES_MAX} domains")));
        }
        let mut named = domains.iter().filter(|name| *name != ALL_DOMAINS);
        if let Some(message) = named.find_map(|name| unless_normal(name, domain)) {
            return Some(("domains", message));
        }
        let (lowest, highest) = self.priorities;
        if !(-PRIORITY_MAX..=0).contains(&lowest) || !(0..=PRIORITY_MAX).contains(&highest) {
            let message = format!("priorities must include 0, the default, and lie within ±{PRIORITY_MAX}");
            return Some(("priorities", message));
        }
        for (name, amount) in &self.default_limits.0 {
            match SMALLEST_LIMITS.iter().find(|(known, _)| known == name) {
                None => return Some(("default_limits", "default limits apply to cpus, memory and pids only".into())),
                Some((_, smallest)) if amount < smallest => {
                    return Some(("default_limits", format!("the default limit {name} must be at least {smallest}")));
                }
                Some(_) => {}
            }
        }
        if self.min_runtime_ms > TIME_MS_MAX {
            return Some(("min_runtime_ms", "the minimum run time cannot exceed 30 days".into()));
        }
        (self.reclaim_grace_ms > TIME_MS_MAX).then(|| ("reclaim_grace_ms", "the duration cannot exceed 30 days".into()))
    }
}

/// Something that a service uses and its namespace's policy forbids.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Forbidden {
    #[error("{0}")]
    Access(String),
    #[error("port {0}")]
    Port(u16),
    #[error("priority {0}")]
    Priority(i32),
}

impl Forbidden {
    /// The option of `rialto namespace update` that lifts the restriction.
    pub(crate) fn option(&self) -> String {
        match self {
            Forbidden::Access(permission) => format!("--allow {permission}"),
            Forbidden::Port(_) => "--ports".into(),
            Forbidden::Priority(_) => "--priorities".into(),
        }
    }
}

/// The permissions for options that every machine allows, but that weaken the isolation between namespaces.
///
/// A custom seccomp profile replaces the default one and can list every call. CPU limits and weights do not apply to
/// real-time threads.
fn isolation_asks(container: &Container) -> impl Iterator<Item = String> {
    let is_real_time = container.cap_add.iter().any(|name| name == "SYS_NICE")
        || container.ulimits.get("rtprio").is_some_and(|limit| limit.hard > 0);
    let asks = [(container.seccomp != Seccomp::Default, "seccomp=unconfined"), (is_real_time, "cap=SYS_NICE")];
    asks.into_iter().filter(|(is_needed, _)| *is_needed).map(|(_, ask)| ask.to_string())
}

fn permission_fault(permission: &str) -> Option<String> {
    const FIXED: [&str; 8] = [
        "*",
        "privileged",
        "seccomp=unconfined",
        HOST_IMAGE,
        HOST_NETWORK,
        MACHINE_ADDRESSES,
        DISRUPTION_BUDGET,
        BUILD,
    ];
    let is_known = match permission.split_once('=') {
        Some(("bind" | "device", path)) => path.starts_with('/') || path == "*",
        Some(("cap", name)) => !name.is_empty() && name.chars().all(|c| c.is_ascii_uppercase() || "_*".contains(c)),
        Some(("mount", source)) => !source.is_empty(),
        Some(("pool", name)) => name == "*" || super::app::is_dns_label(name.trim_end_matches(['*', '-'])),
        _ => FIXED.contains(&permission) || HostNamespace::is_permission(permission),
    };
    let is_text = permission.len() <= PERMISSION_BYTES_MAX && !permission.contains(char::is_control);
    (!is_known || !is_text).then(|| {
        let shown: String = permission.escape_debug().take(99).collect();
        let known =
            "bind=PATH, device=PATH, cap=NAME, mount=TYPE:SOURCE, pool=NAME, pid=host, ipc=host, uts=host, cgroup=host";
        format!("unknown permission '{shown}': use {known} or one of {}", FIXED.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::PortSpec;
    use crate::model::container::Ulimit;
    use crate::model::sidecar::PreStartStep;
    use crate::model::volume::Bind;

    fn with(change: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
        let mut service = ServiceSpec { image: "web".into(), ..ServiceSpec::default() };
        change(&mut service);
        service
    }

    #[test]
    fn a_new_namespace_has_no_host_access() {
        let bind = Bind { host: "/srv".into(), path: "/srv".into(), ..Bind::default() };
        let on_host = PreStartStep { image: Some("host".into()), ..PreStartStep::default() };
        let port = |host| vec![PortSpec { host: Some(host), ..PortSpec::default() }];
        let rtprio = |hard| [("rtprio".to_string(), Ulimit { soft: 0, hard })].into();
        let profile = Seccomp::profile(r#"{"defaultAction": "SCMP_ACT_ERRNO"}"#.into()).unwrap();
        for (service, forbidden) in [
            (with(|_| {}), None),
            (with(|service| service.ports = port(8080)), None),
            (with(|service| service.ports = port(80)), Some("port 80")),
            (with(|service| service.image = "host".into()), Some("image=host")),
            (with(|service| service.network_mode = NetworkMode::Host), Some("network=host")),
            (with(|service| service.container.pre_start = vec![on_host]), Some("image=host")),
            (with(|service| service.rollout.max_unavailable = Some(1)), Some("max_unavailable")),
            (with(|service| service.container.privileged = true), Some("privileged")),
            (with(|service| service.container.cap_add = vec!["SYS_ADMIN".into()]), Some("cap=SYS_ADMIN")),
            (with(|service| service.container.mounts.binds = vec![bind]), Some("bind=/srv")),
            (with(|service| service.container.seccomp = profile), Some("seccomp=unconfined")),
            (with(|service| service.container.cap_add = vec!["SYS_NICE".into()]), Some("cap=SYS_NICE")),
            (with(|service| service.container.ulimits = rtprio(1)), Some("cap=SYS_NICE")),
            (with(|service| service.container.ulimits = rtprio(0)), None),
        ] {
            assert_eq!(Policy::default().forbids(&service).map(|what| what.to_string()).as_deref(), forbidden);
            assert_eq!(Policy::unrestricted().forbids(&service), None);
        }
        let capped = Policy { priorities: (-5, 5), ..Policy::default() };
        assert_eq!(capped.forbids(&with(|service| service.priority = 6)), Some(Forbidden::Priority(6)));
    }

    #[test]
    fn default_limits_fill_only_the_limits_that_a_service_omits() {
        let policy = Policy { default_limits: Resources::of(500, 100 << 20), ..Policy::default() };
        assert_eq!(policy.limits_of(&with(|_| {})), policy.default_limits);
        let own = with(|service| {
            service.limits.set(CPU_MILLIS, 200);
            service.reservations.set(MEMORY_BYTES, 1 << 30);
        });
        assert_eq!(policy.limits_of(&own), Resources::of(200, 1 << 30));
    }

    #[test]
    fn a_misspelt_permission_is_invalid() {
        for valid in ["image=host", "bind=/srv/*", "cap=NET_ADMIN", "cap=*", "*"] {
            assert_eq!(permission_fault(valid), None);
        }
        for invalid in ["", "image", "image=hots", "bind=srv", "cap=net_admin", "bind=/a\nb"] {
            assert!(permission_fault(invalid).is_some(), "{invalid:?}");
        }
    }
}
