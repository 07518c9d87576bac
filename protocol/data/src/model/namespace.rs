//! Namespaces and their quotas, and the stored names of the objects that belong to them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::app::{NAMESPACE, ServiceSpec, is_dns_label};
pub use super::policy::Policy;
use super::protection::BackupPolicy;
use super::resources::{
    CPU_MILLIS, GPU_PREFIX, GPU_SHARE, GPU_WHOLE, GPUS, MEMORY_BYTES, PORT_PREFIX, Resources, SPARE_CPU_MILLIS,
    SPARE_MEMORY_BYTES,
};
use super::route_names::{ALL_DOMAINS, is_within};

/// The maximum number of namespaces.
pub const NAMESPACES_MAX: usize = 4_096;
/// The maximum weight of a namespace.
pub const WEIGHT_MAX: u32 = 1_000_000;
/// The maximum number of dimensions in a guarantee or a limit.
const DIMENSIONS_MAX: usize = 64;
/// The maximum length of a dimension's name, in bytes.
const DIMENSION_BYTES_MAX: usize = 128;
/// Separates the namespace from the name in a stored name. No valid name contains it.
const SEPARATOR: char = '|';

/// A namespace, as a cluster administrator has configured it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Namespace {
    pub name: String,
    /// How often a namespace of this name has been removed. It keeps tokens and keys from outliving their namespace.
    #[serde(default)]
    pub incarnation: u32,
    #[serde(default)]
    pub quota: Quota,
    #[serde(default)]
    pub policy: Policy,
    /// The backup settings of the volumes that have none of their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupPolicy>,
}

impl Namespace {
    /// A namespace with the initial settings: no quota, and host access only if it is the default namespace.
    pub fn new(name: impl Into<String>) -> Self {
        let name = name.into();
        let policy = if name == NAMESPACE { Policy::unrestricted() } else { Policy::default() };
        Self { name, incarnation: 0, quota: Quota::default(), policy, backup: None }
    }

    /// The domains that the namespace's routes may use.
    pub fn domains(&self) -> impl Iterator<Item = &str> {
        let initial = (self.policy.domains.is_none() && self.name == NAMESPACE).then_some(ALL_DOMAINS);
        self.policy.domains.iter().flatten().map(String::as_str).chain(initial)
    }

    /// Whether one of those domains covers a route's host.
    #[doc(hidden)]
    pub fn allows_host(&self, host: &str) -> bool {
        self.domains().any(|domain| is_within(host, domain))
    }

    /// Returns an error message if the policy forbids a service.
    #[doc(hidden)]
    pub fn refusal(&self, name: &str, service: &ServiceSpec) -> Option<String> {
        self.objection(service).map(|objection| format!("service {name} {objection}"))
    }

    /// Like [`Namespace::refusal`], but without the subject of the sentence.
    #[doc(hidden)]
    pub fn objection(&self, service: &ServiceSpec) -> Option<String> {
        let forbidden = self.policy.forbids(service)?;
        let (namespace, option) = (&self.name, forbidden.option());
        Some(format!(
            "uses {forbidden}, which namespace {namespace} does not allow; a cluster administrator can allow it with \
             `rialto namespace update {namespace} {option}`"
        ))
    }

    /// Validates the settings. Returns the invalid field and an error message.
    pub fn fault(&self) -> Option<(&'static str, String)> {
        let name = namespace_fault(&self.name).map(|message| ("name", message));
        let backup = || Some(("backup", self.backup.as_ref()?.default_fault()?));
        name.or_else(|| self.quota.fault()).or_else(|| self.policy.fault()).or_else(backup)
    }
}

/// A namespace's share of the cluster, in the dimensions of [`quota_amounts`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Quota {
    /// The amounts that the namespace can reclaim from others.
    pub guaranteed: Resources,
    /// The maximum amounts. A dimension that is absent is unlimited, and one that is 0 is forbidden.
    pub limit: Resources,
    /// The relative share of the capacity beyond the guarantees.
    pub weight: u32,
    /// Whether the limit also holds during a partition.
    pub hard: bool,
}

impl Default for Quota {
    fn default() -> Self {
        Self { guaranteed: Resources::default(), limit: Resources::default(), weight: 1, hard: false }
    }
}

impl Quota {
    fn fault(&self) -> Option<(&'static str, String)> {
        if !(1..=WEIGHT_MAX).contains(&self.weight) {
            return Some(("weight", format!("the weight must be between 1 and {WEIGHT_MAX}")));
        }
        for (field, amounts) in [("guaranteed", &self.guaranteed), ("limit", &self.limit)] {
            if amounts.0.len() > DIMENSIONS_MAX {
                return Some((field, format!("a quota can have at most {DIMENSIONS_MAX} resources")));
            }
            if let Some(name) = amounts.0.keys().find(|name| !is_quota_dimension(name)) {
                let name: String = name.escape_debug().take(DIMENSION_BYTES_MAX).collect();
                return Some((field, format!("'{name}' is not a resource that a quota can count")));
            }
        }
        if self.hard && self.limit.0.is_empty() {
            return Some(("hard", "a hard limit needs amounts; set them with --limit".into()));
        }
        let (name, _) = self.limit.0.iter().find(|(name, limit)| self.guaranteed.get(name) > **limit)?;
        Some(("guaranteed", format!("the guarantee for {name} exceeds the limit")))
    }
}

fn is_quota_dimension(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
    (1..=DIMENSION_BYTES_MAX).contains(&name.len()) && name.chars().all(is_plain) && name != GPUS
}

/// Converts a request, a claim's resources or a capacity to the dimensions of quotas. All GPUs are summed in
/// [`GPU_SHARE`], in thousandths. Spare CPU and memory count as CPU and memory. Ports are left out.
pub fn quota_amounts(need: &Resources) -> Resources {
    let mut amounts = Resources::default();
    for (name, amount) in need.0.iter().filter(|(name, amount)| **amount > 0 && !name.starts_with(PORT_PREFIX)) {
        let (name, amount) = match name.as_str() {
            SPARE_CPU_MILLIS => (CPU_MILLIS, *amount),
            SPARE_MEMORY_BYTES => (MEMORY_BYTES, *amount),
            GPUS => (GPU_SHARE, amount.saturating_mul(GPU_WHOLE)),
            bound if bound.starts_with(GPU_PREFIX) => (GPU_SHARE, *amount),
            other => (other, *amount),
        };
        amounts.set(name, amounts.get(name).saturating_add(amount));
    }
    amounts
}

/// Returns an error message if `name` is not a valid name for a namespace.
pub fn namespace_fault(name: &str) -> Option<String> {
    (!is_dns_label(name)).then(|| {
        let shown: String = name.escape_debug().take(70).collect();
        format!(
            "invalid namespace '{shown}': use up to 63 lower-case letters, digits and hyphens, and start and end with \
             a letter or digit"
        )
    })
}

/// The name under which the cluster stores a namespace's volume, secret, image or shared network.
///
/// Valid names of the default namespace are unchanged. Different arguments never give the same result, so no input can
/// address an object of another namespace.
pub fn qualify(namespace: &str, name: &str) -> String {
    if namespace == NAMESPACE && !name.contains(SEPARATOR) {
        name.into()
    } else {
        format!("{namespace}{SEPARATOR}{name}")
    }
}

/// Splits the result of [`qualify`] into the namespace and the name.
pub fn unqualify(stored: &str) -> (&str, &str) {
    stored.split_once(SEPARATOR).unwrap_or((NAMESPACE, stored))
}

/// Returns an error message if `stored` is not a result of [`qualify`], or if `fault` rejects the name in it.
#[doc(hidden)]
pub fn stored_fault(stored: &str, fault: impl Fn(&str) -> Option<String>) -> Option<String> {
    match unqualify(stored) {
        (NAMESPACE, _) => fault(stored),
        (namespace, name) => namespace_fault(namespace).or_else(|| fault(name)),
    }
}

/// The start of a command that acts on a namespace, for a message.
pub fn cli_for(namespace: &str) -> String {
    if namespace == NAMESPACE { "rialto".into() } else { format!("rialto --namespace {namespace}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_addresses_another_namespace() {
        assert_eq!(qualify("default", "shop/data"), "shop/data");
        let foreign = qualify("team", "data");
        for (namespace, name) in [("team", "data"), ("default", foreign.as_str()), ("other", foreign.as_str())] {
            assert_eq!(unqualify(&qualify(namespace, name)), (namespace, name));
        }
    }

    #[test]
    fn quotas_count_all_forms_of_gpus_together() {
        let need = [("gpu", 2), ("gpu_milli", 250), ("gpu_milli:3", 500), ("port:80", 1), ("licence", 1)];
        let amounts = quota_amounts(&Resources(need.map(|(name, amount)| (name.to_string(), amount)).into()));
        assert_eq!(amounts, Resources([("gpu_milli".to_string(), 2_750), ("licence".to_string(), 1)].into()));
    }

    #[test]
    fn contradictory_quotas_are_invalid() {
        let field = |quota| Namespace { quota, ..Namespace::new("team") }.fault().map(|(field, _)| field);
        let (small, large) = (Resources::of(1, 1), Resources::of(2, 1));
        assert_eq!(field(Quota { guaranteed: small.clone(), limit: large.clone(), ..Quota::default() }), None);
        assert_eq!(field(Quota { guaranteed: large, limit: small, ..Quota::default() }), Some("guaranteed"));
        assert_eq!(field(Quota { hard: true, ..Quota::default() }), Some("hard"));
        assert_eq!(field(Quota { weight: 0, ..Quota::default() }), Some("weight"));
    }
}
