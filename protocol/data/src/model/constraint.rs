//! Placement constraints, such as `node.labels.disk == ssd` or `node.hostname != m1`.
//!
//! The syntax is that of Compose and Swarm, with one addition: a value can list alternatives, as in `a|b`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Machine;

/// The machine label that holds the GPU model.
pub const GPU_MODEL: &str = "gpu_spec";
/// The maximum number of values in one constraint.
pub const VALUES_MAX: usize = 32;
/// The maximum length of a constraint, in bytes.
const LENGTH_MAX: usize = 512;
const LABELS: &str = "node.labels.";
const ENGINE_LABELS: &str = "engine.labels.";
const NAME: &str = "node.hostname";
/// The label in which the daemon publishes the machine's CPU architecture.
pub const ARCHITECTURE: &str = "node.platform.arch";
/// The label in which the daemon publishes the version of the machine's buildah. Older peers do not set it.
#[doc(hidden)]
pub const BUILDAH: &str = "node.platform.buildah";
/// The value of that label on a machine without buildah.
#[doc(hidden)]
pub const NO_BUILDAH: &str = "none";
const OS: &str = "node.platform.os";
/// The label that gives a machine one of Swarm's roles. A machine without it has both.
#[doc(hidden)]
pub const ROLE: &str = "node.role";
const ROLES: [&str; 2] = ["manager", "worker"];

/// A machine's role for tools that expect exactly one: `worker` if it has that label, and `manager` otherwise.
pub fn role(labels: &BTreeMap<String, String>) -> &'static str {
    if labels.get(ROLE).is_some_and(|role| role == "worker") { "worker" } else { "manager" }
}

/// The value of a label for constraints and spreading. Every machine has a site.
#[doc(hidden)]
pub fn label_value<'a>(labels: &'a BTreeMap<String, String>, label: &str) -> Option<&'a str> {
    labels.get(label).map(String::as_str).or((label == Machine::SITE_LABEL).then_some(Machine::DEFAULT_SITE))
}

/// Translates the kernel's name of an architecture, which Swarm uses, to the name that images use.
#[doc(hidden)]
pub fn oci_architecture(name: &str) -> &str {
    match name {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" => "arm64",
        "armv7l" | "armv6l" | "armhf" | "armel" => "arm",
        "i386" | "i686" | "x86" => "386",
        other => other,
    }
}

/// Returns the 32-bit architecture whose images a machine of a 64-bit architecture also runs. Both are OCI names.
#[doc(hidden)]
pub fn architecture_32_bit(name: &str) -> Option<&'static str> {
    match name {
        "amd64" => Some("386"),
        "arm64" => Some("arm"),
        _ => None,
    }
}

/// A condition on a machine's name or on one of its labels.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Constraint {
    /// The label to compare, or `node.role`, `node.platform.os` or `node.platform.arch`. `None` compares the machine's
    /// name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// `true` if one of the values must match, `false` if none may match.
    pub equal: bool,
    pub values: Vec<String>,
}

impl Constraint {
    /// A constraint that requires one of these GPU models.
    pub fn gpu_model(models: impl IntoIterator<Item = String>) -> Self {
        Self { label: Some(GPU_MODEL.into()), equal: true, values: models.into_iter().collect() }
    }

    /// Whether a machine with this name and these labels meets the constraint. A missing label matches no value,
    /// except that the site is then `default`.
    pub fn allows(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        let Some(label) = &self.label else { return self.values.iter().any(|one| one == name) == self.equal };
        let value = label_value(labels, label);
        // As in Swarm, the case of a built-in key's values does not matter.
        let meets = |value: &str| {
            self.values.iter().any(|one| oci_architecture(&one.to_ascii_lowercase()) == value) == self.equal
        };
        match (label.as_str(), value) {
            (OS, _) => meets("linux"),
            (ROLE, None) => ROLES.into_iter().any(meets),
            (ROLE | ARCHITECTURE, Some(value)) => meets(oci_architecture(value)),
            _ => value.is_some_and(|value| self.values.iter().any(|one| one == value)) == self.equal,
        }
    }

    /// The key, if it is one of Swarm's built-in keys other than the host name.
    #[doc(hidden)]
    pub fn built_in_key(&self) -> Option<&str> {
        self.label.as_deref().filter(|label| [ROLE, OS, ARCHITECTURE].contains(label))
    }
}

/// The first constraint that a machine does not meet.
pub fn unmet<'a>(all: &'a [Constraint], name: &str, labels: &BTreeMap<String, String>) -> Option<&'a Constraint> {
    all.iter().find(|constraint| !constraint.allows(name, labels))
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.built_in_key(), &self.label) {
            (None, Some(label)) => write!(f, "{LABELS}{label}")?,
            (key, _) => f.write_str(key.unwrap_or(NAME))?,
        }
        write!(f, " {} {}", if self.equal { "==" } else { "!=" }, self.values.join("|"))
    }
}

/// An error from parsing a [`Constraint`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConstraintError {
    #[error("a constraint needs == or !=, as in node.labels.disk == ssd")]
    NoComparison,
    #[error(
        "unknown constraint key '{0}': use node.labels.NAME, node.hostname, node.role, node.platform.os or \
         node.platform.arch"
    )]
    UnknownKey(String),
    #[error("a value is missing after the comparison")]
    NoValue,
    #[error("a constraint cannot exceed {LENGTH_MAX} characters or {VALUES_MAX} values")]
    TooLong,
}

impl FromStr for Constraint {
    type Err = ConstraintError;

    fn from_str(text: &str) -> Result<Self, ConstraintError> {
        if text.len() > LENGTH_MAX {
            return Err(ConstraintError::TooLong);
        }
        let at = text.find(['=', '!']).ok_or(ConstraintError::NoComparison)?;
        let (key, rest) = (text[..at].trim(), &text[at..]);
        let equal = rest.starts_with("==");
        let Some(value) = rest.strip_prefix("==").or_else(|| rest.strip_prefix("!=")) else {
            return Err(ConstraintError::NoComparison);
        };
        let built_in = [ROLE, OS, ARCHITECTURE].into_iter().find(|known| known.eq_ignore_ascii_case(key));
        let label = match key.strip_prefix(LABELS).or_else(|| key.strip_prefix(ENGINE_LABELS)).or(built_in) {
            Some(label) if !label.is_empty() => Some(label.to_string()),
            _ if key.eq_ignore_ascii_case(NAME) => None,
            _ => return Err(ConstraintError::UnknownKey(key.chars().take(64).collect())),
        };
        let values: Vec<String> = value.split('|').map(|one| one.trim().to_string()).collect();
        if values.iter().any(String::is_empty) {
            return Err(ConstraintError::NoValue);
        }
        if values.len() > VALUES_MAX {
            return Err(ConstraintError::TooLong);
        }
        Ok(Self { label, equal, values })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed(text: &str) -> bool {
        let labels = BTreeMap::from([("disk".to_string(), "ssd".to_string())]);
        text.parse::<Constraint>().unwrap_or_else(|error| panic!("{text}: {error}")).allows("m1", &labels)
    }

    #[test]
    fn labels_and_names_are_compared() {
        for text in
            ["node.labels.disk == ssd", "node.labels.disk==hdd | ssd", "node.hostname != m2", "node.labels.x != 1"]
        {
            assert!(allowed(text), "{text}");
        }
        for text in ["node.labels.disk != ssd", "node.labels.x == 1", "node.hostname == m2|m3"] {
            assert!(!allowed(text), "{text}");
        }
    }

    #[test]
    fn a_machine_without_the_label_is_in_the_default_site() {
        assert!(allowed("node.labels.site == default") && allowed("node.labels.site != home"));
        assert!(!allowed("node.labels.site != default"));
    }

    #[test]
    fn a_machine_has_a_platform_and_both_roles_unless_a_label_selects_one() {
        let mut labels = BTreeMap::from([(ARCHITECTURE.to_string(), "arm64".to_string())]);
        let allows = |text: &str, labels: &BTreeMap<_, _>| text.parse::<Constraint>().unwrap().allows("m1", labels);
        for (text, expected) in [
            ("node.platform.os == Linux", true),
            ("node.platform.os == windows", false),
            ("node.platform.arch == aarch64", true),
            ("node.platform.arch != arm64", false),
            ("node.platform.arch == x86_64", false),
            ("node.role == manager", true),
            ("node.role == worker", true),
            ("node.role != manager", true),
            ("node.role == leader", false),
        ] {
            assert_eq!(allows(text, &labels), expected, "{text}");
        }
        labels.insert(ROLE.into(), "worker".into());
        assert!(allows("node.role != manager", &labels) && !allows("node.role == manager", &labels));
    }

    #[test]
    fn constraints_round_trip() {
        for text in ["node.labels.disk == ssd", "node.hostname != m1|m2", "node.role == manager"] {
            assert_eq!(text.parse::<Constraint>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_constraints_are_rejected_with_the_reason() {
        for (text, error) in [
            ("", ConstraintError::NoComparison),
            ("node.labels.disk = ssd", ConstraintError::NoComparison),
            ("node.id == 2ivku8", ConstraintError::UnknownKey("node.id".into())),
            ("node.labels. == a", ConstraintError::UnknownKey("node.labels.".into())),
            ("node.labels.a == ", ConstraintError::NoValue),
            ("node.labels.a == b|", ConstraintError::NoValue),
        ] {
            assert_eq!(text.parse::<Constraint>(), Err(error), "{text}");
        }
    }
}
