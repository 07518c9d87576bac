//! Parses `ports` in the short syntax (`8080:80/udp`) and the long syntax (`target`, `published`, …).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::keys;
use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Entry, Node, Value};
use crate::model::app::is_dns_label;
use crate::model::limits::PORTS_MAX;
use crate::model::{PortMode, PortSpec};

/// Parses the ports of a service.
pub fn read(reader: &mut Reader, node: Node, path: &str) -> Vec<PortSpec> {
    let place = node.place;
    let items = reader.items(node, path, PORTS_MAX);
    let mut ports: Vec<PortSpec> = Vec::new();
    for item in items {
        let at = item.place;
        let read = match item.value {
            Value::Map(_) => long(reader, item, path).into_iter().collect(),
            _ => reader.value(&item, path, short).unwrap_or_default(),
        };
        for port in read {
            match ports.iter().find_map(|other| clash(other, &port)) {
                Some(clash) => reader.error(at, path, clash),
                None => ports.push(port),
            }
        }
    }
    if ports.len() > PORTS_MAX {
        reader.error(place, path, format!("a service may have at most {PORTS_MAX} ports"));
    }
    ports
}

fn clash(one: &PortSpec, other: &PortSpec) -> Option<String> {
    if one.name.is_some() && one.name == other.name {
        return Some(format!("two ports are named {}", one.name.as_deref().unwrap_or_default()));
    }
    if one.protocol != other.protocol {
        return None;
    }
    match (one.host, other.host) {
        (Some(a), Some(b)) if a == b => Some(format!("duplicate host port {a}")),
        _ if one.container == other.container && one.host == other.host => {
            Some(format!("duplicate port {}", one.container))
        }
        _ => None,
    }
}

/// Parses one port in the short syntax: `80` or `8080:80`, optionally followed by `/tcp` or `/udp`.
///
/// # Errors
///
/// Returns a message that describes the expected syntax.
pub fn port(text: &str) -> Result<PortSpec, String> {
    match <[PortSpec; 1]>::try_from(short(text)?) {
        Ok([port]) => Ok(port),
        Err(_) => Err(format!("'{}' is a port range; list each port separately", shown(text))),
    }
}

/// Parses the short syntax and expands ranges such as `8000-8010:80-90`.
fn short(text: &str) -> Result<Vec<PortSpec>, String> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = self::protocol(protocol)?;
    let (host, container) = match numbers.rsplit_once(':') {
        Some((host, container)) => (Some(host), container),
        None => (None, numbers),
    };
    let host = host.map(|host| host.strip_prefix("0.0.0.0:").unwrap_or(host));
    if host.is_some_and(|host| host.contains(':') || host.contains('.')) {
        return Err(format!(
            "'{}': host addresses are not supported; remove the address to publish on all addresses",
            shown(text)
        ));
    }
    let containers = range(container)?;
    let hosts = host.map(range).transpose()?;
    if hosts.as_ref().is_some_and(|hosts| hosts.len() != containers.len()) {
        return Err(format!("'{}': the two port ranges differ in length", shown(text)));
    }
    let of = |(at, container): (usize, u16)| {
        let host = hosts.as_ref().map(|hosts| hosts.start() + at as u16);
        PortSpec { container, host, protocol: protocol.clone(), ..PortSpec::default() }
    };
    Ok(containers.enumerate().map(of).collect())
}

fn protocol(text: &str) -> Result<String, String> {
    match text {
        "tcp" | "udp" => Ok(text.to_string()),
        other => Err(format!("invalid protocol '{}'; expected tcp or udp", shown(other))),
    }
}

fn number(text: &str) -> Result<u16, String> {
    match text.parse::<u16>() {
        Ok(number @ 1..) if text.bytes().all(|b| b.is_ascii_digit()) => Ok(number),
        _ => Err(format!("invalid port '{}'; use a number from 1 to 65535, or HOST:CONTAINER", shown(text))),
    }
}

/// Parses `80` or `8000-8010`, and ignores a protocol suffix.
pub fn range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let numbers = text.split_once('/').map_or(text, |(numbers, _)| numbers);
    let Some((from, to)) = numbers.split_once('-') else {
        let number = number(numbers)?;
        return Ok(number..=number);
    };
    match (number(from), number(to)) {
        (Ok(from), Ok(to)) if from <= to && usize::from(to - from) < PORTS_MAX => Ok(from..=to),
        (Ok(from), Ok(to)) if from <= to => {
            Err(format!("'{}': a service may have at most {PORTS_MAX} ports", shown(text)))
        }
        _ => Err(format!("invalid port range '{}'; use a range such as 8000-8010", shown(text))),
    }
}

fn long(reader: &mut Reader, node: Node, path: &str) -> Option<PortSpec> {
    let place = node.place;
    let level = reader.level(node, path, &keys::PORT)?;
    if !level.contains_key("target") {
        reader.error(place, path, "the port has no target");
    }
    Some(PortSpec {
        container: part(reader, &level, path, "target", number)?,
        host: part(reader, &level, path, "published", number),
        protocol: part(reader, &level, path, "protocol", protocol).unwrap_or_else(|| "tcp".into()),
        name: part(reader, &level, path, "name", name),
        mode: part(reader, &level, path, "mode", mode).unwrap_or_default(),
    })
}

/// Parses one key of the long syntax. Returns `None` if it is absent or invalid.
fn part<T>(
    reader: &mut Reader,
    level: &BTreeMap<&'static str, Entry>,
    path: &str,
    key: &str,
    read: impl FnOnce(&str) -> Result<T, String>,
) -> Option<T> {
    reader.value(&level.get(key)?.value, &join(path, key), read)
}

fn mode(text: &str) -> Result<PortMode, String> {
    match text {
        "ingress" => Ok(PortMode::Ingress),
        "host" => Ok(PortMode::Host),
        other => Err(format!(
            "invalid mode '{}'; expected ingress (on every machine) or host (only on the task's machine)",
            shown(other)
        )),
    }
}

/// Parses a port name. It becomes part of an SRV name, which allows 15 characters (RFC 6335).
fn name(text: &str) -> Result<String, String> {
    if is_dns_label(text) && text.len() <= 15 {
        return Ok(text.to_string());
    }
    Err(format!("invalid port name '{}'; use 1 to 15 lower-case letters, digits and hyphens", shown(text)))
}
