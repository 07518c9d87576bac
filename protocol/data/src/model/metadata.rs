//! Labels and exposed ports. They describe a service to other programs and do not affect its containers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::limits::PORTS_MAX;
use super::options::ServiceOptions;
use crate::base::codec::is_default;

/// The descriptive settings of a service. Changing them restarts no task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Metadata {
    /// The labels of the service's containers, from `labels` and `label_file`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The labels of the service itself, from `deploy.labels`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub deploy_labels: BTreeMap<String, String>,
    /// The ports that the containers listen on, such as `80` or `5000-5010/udp`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expose: Vec<String>,
    /// Further options of the service.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) options: ServiceOptions,
}

impl Metadata {
    /// Whether nothing is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Expands entries such as `80` or `5000-5010/udp` to pairs of port and protocol. It skips invalid entries and returns
/// no more ports than a service can publish.
pub fn exposed_ports(entries: &[String]) -> impl Iterator<Item = (u16, &str)> {
    let ranges = entries.iter().filter_map(|entry| {
        let (numbers, protocol) = entry.split_once('/').unwrap_or((entry.as_str(), "tcp"));
        let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
        Some((first.parse::<u16>().ok()?..=last.parse::<u16>().ok()?).map(move |port| (port, protocol)))
    });
    ranges.flatten().take(PORTS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ServiceSpec;

    #[test]
    fn metadata_is_not_part_of_the_revision() {
        let mut labelled = ServiceSpec::default();
        labelled.metadata.labels.insert("a".into(), "b".into());
        labelled.metadata.expose.push("80".into());
        assert_eq!(labelled.revision(), ServiceSpec::default().revision());
    }

    #[test]
    fn exposed_ranges_are_expanded_within_a_bound() {
        let entries = ["80", "x", "53-54/udp", "9-1"].map(String::from);
        assert_eq!(exposed_ports(&entries).collect::<Vec<_>>(), [(80, "tcp"), (53, "udp"), (54, "udp")]);
        assert_eq!(exposed_ports(&["1-65535".to_string()]).count(), PORTS_MAX);
    }
}
