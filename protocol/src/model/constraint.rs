//! Placement constraints, such as `node.labels.disk == ssd` or `node.hostname != m1`.
//!
//! The syntax is that of Compose and Swarm, with one addition: a value can list alternatives, as in `a|b`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The machine label that holds the GPU model.
pub const GPU_MODEL: &str = "gpu_spec";
/// The maximum number of values in one constraint.
pub const VALUES_MAX: usize = 32;
/// The maximum length of a constraint, in bytes.
const LENGTH_MAX: usize = 512;
const LABELS: &str = "node.labels.";
const NAME: &str = "node.hostname";

/// A condition on a machine's name or on one of its labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Constraint {
    /// The label to compare. `None` compares the machine's name.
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

    /// Whether a machine with this name and these labels meets the constraint. A missing label matches no value.
    pub fn allows(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        let value = match &self.label {
            Some(label) => labels.get(label).map(String::as_str),
            None => Some(name),
        };
        value.is_some_and(|value| self.values.iter().any(|one| one == value)) == self.equal
    }
}

/// The first constraint that a machine does not meet.
pub fn unmet<'a>(all: &'a [Constraint], name: &str, labels: &BTreeMap<String, String>) -> Option<&'a Constraint> {
    all.iter().find(|constraint| !constraint.allows(name, labels))
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.label {
            Some(label) => write!(f, "{LABELS}{label}")?,
            None => f.write_str(NAME)?,
        }
        write!(f, " {} {}", if self.equal { "==" } else { "!=" }, self.values.join("|"))
    }
}

/// An error from parsing a [`Constraint`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConstraintError {
    #[error("a constraint needs == or !=, as in node.labels.disk == ssd")]
    NoComparison,
    #[error("unknown constraint key '{0}': use node.labels.NAME or node.hostname")]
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
        let label = match key.strip_prefix(LABELS) {
            Some(label) if !label.is_empty() => Some(label.to_string()),
            _ if key == NAME => None,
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
    fn constraints_round_trip() {
        for text in ["node.labels.disk == ssd", "node.hostname != m1|m2"] {
            assert_eq!(text.parse::<Constraint>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_constraints_are_rejected_with_the_reason() {
        for (text, error) in [
            ("", ConstraintError::NoComparison),
            ("node.labels.disk = ssd", ConstraintError::NoComparison),
            ("node.role == manager", ConstraintError::UnknownKey("node.role".into())),
            ("node.labels. == a", ConstraintError::UnknownKey("node.labels.".into())),
            ("node.labels.a == ", ConstraintError::NoValue),
            ("node.labels.a == b|", ConstraintError::NoValue),
        ] {
            assert_eq!(text.parse::<Constraint>(), Err(error), "{text}");
        }
    }
}
