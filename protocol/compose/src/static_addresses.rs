//! Names the values that rely on an `ipv4_address` or `ipv6_address`, which Rialto ignores.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Entry, Node, Position, Value};
use crate::model::ServiceSpec;
use crate::model::volume::Content;

/// The addresses that an app's files assign, each with its service and its key.
pub struct StaticAddresses(BTreeMap<IpAddr, (String, &'static str)>);

impl StaticAddresses {
    pub fn of(services: &[Entry]) -> Self {
        let mut all = BTreeMap::new();
        for service in services {
            let Some(Value::Map(networks)) = service.value.get("networks").map(|node| &node.value) else { continue };
            for key in ["ipv4_address", "ipv6_address"] {
                let given = networks.iter().filter_map(|one| one.value.get(key)?.scalar()?.parse::<IpAddr>().ok());
                all.extend(given.map(|address| (address, (shown(&service.key), key))));
            }
        }
        Self(all)
    }

    pub fn exist(&self) -> bool {
        !self.0.is_empty()
    }

    /// Warns about each value of a service that contains one of the addresses. `service` was parsed from `written`.
    pub fn check(&self, reader: &mut Reader, written: &Node, service: &ServiceSpec, path: &str) {
        let Value::Map(entries) = &written.value else { return };
        for entry in entries.iter().filter(|entry| !["networks", "environment", "dns"].contains(&entry.key.as_str())) {
            self.check_node(reader, &entry.value, &join(path, &entry.key));
        }
        // Variables and configs may come from other files.
        let declared: BTreeMap<&str, Position> = match written.get("environment").map(|node| &node.value) {
            Some(Value::Map(entries)) => entries.iter().map(|entry| (entry.key.as_str(), entry.at)).collect(),
            Some(Value::List(items)) => {
                items.iter().filter_map(|item| Some((item.scalar()?.split('=').next()?, item.place))).collect()
            }
            _ => BTreeMap::new(),
        };
        let place_of = |key: &str| written.get(key).unwrap_or(written).place;
        let (env_file, configs) = (place_of("env_file"), place_of("configs"));
        for (name, value) in &service.environment {
            let at = declared.get(name.as_str()).copied().unwrap_or(env_file);
            self.check_text(reader, value, at, &format!("{path}.environment.{name}"));
        }
        for file in &service.container.mounts.files {
            if let Content::Text(text) = &file.content {
                self.check_text(reader, text, configs, &format!("{path}.configs.{}", file.path));
            }
        }
    }

    /// Removes the name servers that have one of the addresses. With them, the service would resolve no external name.
    pub fn drop_name_servers(&self, reader: &mut Reader, written: &Node, service: &mut ServiceSpec, path: &str) {
        let at = written.get("dns").unwrap_or(written).place;
        service.container.network.dns.retain(|address| {
            let Some((server, key)) = self.0.get(address) else { return true };
            let message = format!(
                "{address} is ignored: it is the ignored {key} of {server}; publish port 53 of {server}, and use a \
                 machine's address"
            );
            reader.warn(at, &join(path, "dns"), message);
            false
        });
    }

    fn check_node(&self, reader: &mut Reader, node: &Node, path: &str) {
        match &node.value {
            Value::Scalar(text) => self.check_text(reader, text, node.place, path),
            Value::List(items) => items.iter().for_each(|item| self.check_node(reader, item, path)),
            Value::Map(entries) => {
                entries.iter().for_each(|entry| self.check_node(reader, &entry.value, &join(path, &shown(&entry.key))));
            }
            _ => {}
        }
    }

    fn check_text(&self, reader: &mut Reader, text: &str, at: Position, path: &str) {
        let v4 = text.split(|c: char| !c.is_ascii_digit() && c != '.').map(|word| word.trim_matches('.'));
        let v6 = text.split(|c: char| !c.is_ascii_hexdigit() && c != ':');
        let words = v4.chain(v6).filter_map(|word| word.parse::<IpAddr>().ok());
        let found: BTreeMap<_, _> = words.filter_map(|address| self.0.get_key_value(&address)).collect();
        for (address, (service, key)) in found {
            let message = format!(
                "this value will not work: {address} is the ignored {key} of {service}; use the name {service} instead"
            );
            reader.warn(at, path, message);
        }
    }
}
