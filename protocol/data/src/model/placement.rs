//! The placement options of a service: spread, anti-affinity, and behaviour after a partition.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::names::{is_app_name, is_service_name};

/// The maximum length of each list in a [`Placement`].
pub const ENTRIES_MAX: usize = 32;
/// The maximum length of a label name, in bytes.
const LABEL_MAX: usize = 128;
/// The maximum for any configured duration: 30 days, in ms.
pub const TIME_MS_MAX: u64 = 30 * 86_400_000;
/// The maximum absolute value of a priority.
pub const PRIORITY_MAX: i32 = 1_000_000;
/// The maximum number of tasks in a gang.
pub const GANG_MAX: u32 = 2_048;

/// Rules for distributing a service's tasks over the machines that meet its constraints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Placement {
    /// `deploy.placement.preferences`: machine labels over whose values the tasks are spread evenly. Earlier labels
    /// take precedence.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub spread: Vec<String>,
    /// The maximum number of tasks per machine. 0 means no limit.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub max_per_machine: u32,
    /// Anti-affinity: services whose tasks never share a machine with this one's. `db` is in the same app; `shop/db` is
    /// in another.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub apart_from: Vec<String>,
    /// The CPU architecture that `platform` requires, such as `arm64`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<String>,
    /// The CPU architectures of a registry image. The peer sets them at a deploy if the machines differ in theirs. An
    /// empty list excludes no machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub image_architectures: Vec<String>,
}

/// Whether `name` has the form of an OCI architecture name.
pub fn is_architecture(name: &str) -> bool {
    (1..=16).contains(&name.len()) && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit())
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Placement {
    /// Whether no rule is set.
    pub fn is_any(&self) -> bool {
        *self == Placement::default()
    }

    /// Validates the rules. Returns the invalid field and an error message.
    pub fn fault(&self) -> Option<(&'static str, String)> {
        if self.spread.len().max(self.apart_from.len()).max(self.image_architectures.len()) > ENTRIES_MAX {
            return Some(("placement", format!("a list cannot have more than {ENTRIES_MAX} entries")));
        }
        if !self.architecture.iter().chain(&self.image_architectures).all(|name| is_architecture(name)) {
            return Some(("placement.architecture", "invalid architecture; use a name such as amd64 or arm64".into()));
        }
        if let Some(label) = self.spread.iter().find(|label| label.is_empty() || label.len() > LABEL_MAX) {
            return Some(("placement.spread", format!("'{label}' is not a valid label name")));
        }
        let wrong = self.apart_from.iter().find(|other| ServiceRef::read("self", other).is_none())?;
        Some(("placement.apart_from", format!("'{wrong}' is neither SERVICE nor APP/SERVICE")))
    }
}

/// A reference to a service of any app in the same namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServiceRef {
    pub app: String,
    pub service: String,
}

impl ServiceRef {
    /// Parses `SERVICE`, which is relative to `app`, or `APP/SERVICE`. Returns `None` for any other text.
    pub fn read(app: &str, text: &str) -> Option<Self> {
        let (app, service) = text.split_once('/').unwrap_or((app, text));
        let sound = is_app_name(app) && is_service_name(service);
        sound.then(|| Self { app: app.into(), service: service.into() })
    }
}

impl std::fmt::Display for ServiceRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.app, self.service)
    }
}

/// Which of two copies of a task is kept when a partition heals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnHeal {
    /// The one that was accepted first.
    #[default]
    KeepOriginal,
    /// The one that was accepted last.
    KeepReplacement,
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::ServiceRef as Other;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_reference_defaults_to_the_same_app() {
        let read = |text| ServiceRef::read("shop", text).map(|other| other.to_string());
        assert_eq!(read("db").as_deref(), Some("shop/db"));
        assert_eq!(read("bank/db").as_deref(), Some("bank/db"));
        for text in ["", "/", "a/b/c", "a.b", "shop/"] {
            assert_eq!(read(text), None, "{text}");
        }
    }

    #[test]
    fn validation_names_the_invalid_field() {
        let placement = Placement { apart_from: vec!["db".into(), "no such".into()], ..Placement::default() };
        assert_eq!(placement.fault().unwrap().0, "placement.apart_from");
        let placement = Placement { spread: vec![String::new()], ..Placement::default() };
        assert_eq!(placement.fault().unwrap().0, "placement.spread");
        assert_eq!(Placement::default().fault(), None);
    }
}
