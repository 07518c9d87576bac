//! The names of namespaces in the zone, and the part of the zone that each client sees.
//!
//! `SERVICE.APP` names a service of the client's own namespace, and `SERVICE.APP.NAMESPACE.ns` one of a given namespace.
//! The forms never overlap: a short name has at most three labels unless it is a port name, which starts with `_` and
//! has at most five.

use std::net::IpAddr;

use hickory_proto::rr::Name;
use rialto_node_network::Source;
use rialto_protocol::model::app::NAMESPACE;

/// The label that follows the name of a namespace.
pub const LABEL: &str = "ns";

/// The sender of a query.
#[derive(Clone, Debug)]
pub struct Sender {
    pub address: IpAddr,
    pub source: Source,
}

impl Sender {
    /// The namespace of the sender's short names. It is `None` for a sender that sees no namespace.
    pub fn home(&self) -> Option<&str> {
        match &self.source {
            Source::Task(task) => Some(&task.namespace),
            Source::Machine | Source::Outside => Some(NAMESPACE),
            Source::Unknown => None,
        }
    }

    /// The sender's namespace, if its use of the server is limited.
    pub fn tenant(&self) -> Option<&str> {
        self.home().filter(|home| *home != NAMESPACE)
    }

    /// The namespace whose part of a pool the sender uses. Strangers share a part that no namespace has.
    pub fn payer(&self) -> &str {
        match &self.source {
            Source::Task(task) => &task.namespace,
            Source::Machine => NAMESPACE,
            Source::Outside | Source::Unknown => "",
        }
    }

    /// Whether the sender may resolve the names of a namespace.
    pub fn sees(&self, namespace: &str) -> bool {
        self.source == Source::Machine || self.home() == Some(namespace)
    }

    /// Extends the cache key of a query, so that only senders who see the same names share a response.
    pub fn extend_key(&self, key: &mut Vec<u8>) {
        let home = self.home().unwrap_or_default();
        key.extend_from_slice(home.as_bytes());
        key.extend([home.len() as u8, u8::from(self.source == Source::Machine)]);
        // A task sees the names of its own networks.
        let task = match (&self.source, self.address.to_canonical()) {
            (Source::Task(_), IpAddr::V4(address)) => address.octets(),
            _ => [0; 4],
        };
        key.extend(task);
    }
}

/// Splits a name that has a namespace into that namespace and the short form of the name.
pub fn split(name: &Name) -> Option<(String, Name)> {
    let labels: Vec<&[u8]> = name.iter().collect();
    let [short @ .., namespace, label, rialto, internal] = &labels[..] else { return None };
    let is = |label: &[u8], text: &str| label.eq_ignore_ascii_case(text.as_bytes());
    let labels_min = if short.first()?.starts_with(b"_") { 4 } else { 2 };
    if short.len() < labels_min || !is(label, LABEL) || !is(rialto, "rialto") || !is(internal, "internal") {
        return None;
    }
    let short = Name::from_labels(short.iter().chain([rialto, internal]).copied()).ok()?;
    Some((String::from_utf8_lossy(namespace).to_ascii_lowercase(), short))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_of_an_app_called_ns_has_a_namespace() {
        let split = |name: &str| {
            let (namespace, short) = split(&Name::from_ascii(format!("{name}.rialto.internal.")).unwrap())?;
            Some(format!("{namespace} {short}"))
        };
        for name in ["ns", "web.ns", "1.web.ns", "tasks.web.ns", "_http._tcp.web.ns", "_http._tcp.tasks.web.ns"] {
            assert_eq!(split(name), None, "{name}");
        }
        for short in ["web.shop", "1.web.shop", "_http._tcp.web.shop", "_http._tcp.tasks.web.shop"] {
            assert_eq!(split(&format!("{short}.Team.NS")), Some(format!("team {short}.rialto.internal.")));
        }
    }
}
