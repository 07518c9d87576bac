//! The bodies of `/v1/namespaces`.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::DefaultBackupBody;
use crate::model::Resources;
use crate::model::namespace::Namespace;
use crate::model::route_names::{ALL_DOMAINS, domain, is_within};

/// New amounts by resource. `None` removes the resource's entry, and a resource that is absent keeps its amount.
pub type AmountChanges = BTreeMap<String, Option<u64>>;

/// The response of `GET /v1/namespaces`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Namespaces {
    pub namespaces: Vec<Namespace>,
}

impl Namespaces {
    pub fn new(namespaces: Vec<Namespace>) -> Self {
        Self { namespaces }
    }
}

/// The body of `POST /v1/namespaces` and `PATCH /v1/namespaces/{name}`. A setting that is absent keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct NamespaceBody {
    /// The name of a new namespace.
    pub name: Option<String>,
    pub guaranteed: AmountChanges,
    pub limit: AmountChanges,
    pub weight: Option<u32>,
    pub hard: Option<bool>,
    /// Permissions to add to the policy.
    pub allow: Vec<String>,
    /// Permissions to remove from the policy.
    pub disallow: Vec<String>,
    pub ports: Option<Vec<(u16, u16)>>,
    /// Domains to add to the policy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub add_domains: Vec<String>,
    /// Domains to remove from the policy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remove_domains: Vec<String>,
    pub priorities: Option<(i32, i32)>,
    pub default_limits: AmountChanges,
    pub reclaim_grace_ms: Option<u64>,
    /// The minimum run time of tasks, in ms. 0 removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_runtime_ms: Option<u64>,
    /// The backup of the volumes that set none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<DefaultBackupBody>,
}

impl NamespaceBody {
    /// Applies these changes to a namespace.
    ///
    /// # Errors
    ///
    /// Returns the invalid field and an error message.
    pub fn apply(&self, mut namespace: Namespace) -> Result<Namespace, (&'static str, String)> {
        if !self.add_domains.is_empty() || !self.remove_domains.is_empty() {
            namespace.policy.domains = Some(self.domains(&namespace)?);
        }
        let Namespace { quota, policy, .. } = &mut namespace;
        merge(&mut quota.guaranteed, &self.guaranteed);
        // A guarantee of 0 is no guarantee. As an entry, it would cover no task that uses the resource.
        quota.guaranteed.0.retain(|_, amount| *amount > 0);
        merge(&mut quota.limit, &self.limit);
        merge(&mut policy.default_limits, &self.default_limits);
        quota.weight = self.weight.unwrap_or(quota.weight);
        quota.hard = self.hard.unwrap_or(quota.hard);
        policy.allow.retain(|permission| !self.disallow.contains(permission));
        policy.allow.extend(self.allow.iter().cloned());
        policy.allow.sort();
        policy.allow.dedup();
        if let Some(ports) = &self.ports {
            policy.ports.clone_from(ports);
        }
        policy.priorities = self.priorities.unwrap_or(policy.priorities);
        policy.reclaim_grace_ms = self.reclaim_grace_ms.unwrap_or(policy.reclaim_grace_ms);
        policy.min_runtime_ms = self.min_runtime_ms.unwrap_or(policy.min_runtime_ms);
        if let Some(changes) = &self.backup {
            namespace.backup = changes.apply(namespace.backup.take());
        }
        if let Some(fault) = namespace.fault() {
            return Err(fault);
        }
        match self.disallow.iter().find(|permission| namespace.policy.allows(permission)) {
            None => Ok(namespace),
            Some(permission) => {
                let (permission, kept) = (permission.escape_debug(), namespace.policy.allow.join(", "));
                Err(("disallow", format!("{permission} would stay allowed by one of: {kept}; disallow that too")))
            }
        }
    }

    /// The domains of a namespace after these changes.
    fn domains(&self, namespace: &Namespace) -> Result<Vec<String>, (&'static str, String)> {
        let parse = |field, names: &[String]| {
            let parsed = names.iter().map(|name| if name == ALL_DOMAINS { Ok(name.clone()) } else { domain(name) });
            parsed.collect::<Result<BTreeSet<String>, String>>().map_err(|message| (field, message))
        };
        let removed = parse("remove_domains", &self.remove_domains)?;
        let mut domains = parse("add_domains", &self.add_domains)?;
        domains.extend(namespace.domains().filter(|name| !removed.contains(*name)).map(String::from));
        for name in &removed {
            if let Some(wider) = domains.iter().find(|kept| is_within(name, kept)) {
                return Err(("remove_domains", format!("{name} would stay allowed by {wider}; remove that too")));
            }
        }
        Ok(domains.into_iter().collect())
    }
}

fn merge(amounts: &mut Resources, changes: &AmountChanges) {
    for (name, amount) in changes {
        match amount {
            Some(amount) => amounts.set(name, *amount),
            None => drop(amounts.0.remove(name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn changed(namespace: Namespace, body: serde_json::Value) -> Result<Namespace, (&'static str, String)> {
        serde_json::from_value::<NamespaceBody>(body).unwrap().apply(namespace)
    }

    #[test]
    fn a_change_keeps_the_settings_that_it_omits() {
        let first = json!({"limit": {"cpu_millis": 2, "memory_bytes": 3, "gpu_milli": 0}, "allow": ["image=host"]});
        let team = changed(Namespace::new("team"), first).unwrap();
        let team = changed(team, json!({"limit": {"cpu_millis": 5, "gpu_milli": null}, "weight": 2})).unwrap();
        assert_eq!((team.quota.limit, team.quota.weight), (Resources::of(5, 3), 2));
        assert_eq!(team.policy.allow, ["image=host"]);
        let team =
            changed(Namespace::new("team"), json!({"guaranteed": {"cpu_millis": 1, "memory_bytes": 0}})).unwrap();
        assert_eq!(team.quota.guaranteed.0.len(), 1);
    }

    #[test]
    fn a_default_backup_needs_a_target_and_a_secret_and_can_be_removed() {
        for incomplete in [json!({"schedule": "@hourly"}), json!({"to": "/b"}), json!({"to": "b", "secret": "key"})] {
            assert_eq!(changed(Namespace::new("team"), json!({"backup": incomplete})).unwrap_err().0, "backup");
        }
        let team = changed(Namespace::new("team"), json!({"backup": {"to": "/b", "secret": "key"}})).unwrap();
        let team = changed(team, json!({"backup": {"keep": {"daily": 7}}})).unwrap();
        assert_eq!(team.backup.as_ref().map(|backup| (backup.to.as_str(), backup.keep.daily)), Some(("/b", 7)));
        assert_eq!(changed(team, json!({"backup": {"to": ""}})).unwrap().backup, None);
    }

    #[test]
    fn domains_are_added_and_removed_unless_a_wider_one_stays() {
        let domains = |namespace: &Namespace| namespace.domains().collect::<Vec<_>>().join(" ");
        let (team, default) =
            (Namespace::new("team"), changed(Namespace::new("default"), json!({"weight": 2})).unwrap());
        assert_eq!([domains(&team), domains(&default)], ["", "*"]);
        let team = changed(team, json!({"add_domains": ["B.test.", "a.test"]})).unwrap();
        assert_eq!(domains(&team), "a.test b.test");
        assert_eq!(domains(&changed(team.clone(), json!({"remove_domains": ["A.test"]})).unwrap()), "b.test");
        assert_eq!(changed(team.clone(), json!({"remove_domains": ["x.a.test"]})).unwrap_err().0, "remove_domains");
        assert_eq!(changed(team, json!({"add_domains": ["*.a.test"]})).unwrap_err().0, "add_domains");
        assert_eq!(domains(&changed(default, json!({"remove_domains": ["*"]})).unwrap()), "");
    }

    #[test]
    fn a_permission_cannot_be_withdrawn_while_a_wider_one_grants_it() {
        let refused = changed(Namespace::new("default"), json!({"disallow": ["image=host"]}));
        assert_eq!(refused.unwrap_err().0, "disallow");
        let default = changed(Namespace::new("default"), json!({"disallow": ["*"], "allow": ["image=host"]})).unwrap();
        assert!(default.policy.allows("image=host") && !default.policy.allows("privileged"));
    }
}
