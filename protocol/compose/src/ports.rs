//! Parses `ports` in the short syntax (`127.0.0.1:8080:80/udp`) and the long syntax (`target`, `published`, …).

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use super::keys;
use super::parse::{Reader, join, label_like};
use super::quantity::shown;
use super::tree::{Entry, Node, Value};
use crate::model::app::is_dns_label;
use crate::model::limits::{PORT_NUMBERS_MAX, PORTS_MAX};
use crate::model::ports::{address_fault, includes, size_fault};
use crate::model::{PortMode, PortSpec};

/// One parsed entry.
struct Parsed {
    port: PortSpec,
    /// Whether the entry offers a range of host ports for one container port.
    has_choice: bool,
}

/// Parses the ports of a service.
///
/// Up to [`PORTS_MAX`] ports get an entry each, which peers of protocol 2 understand. More ports stay ranges.
pub fn read(reader: &mut Reader, node: Node, path: &str) -> Vec<PortSpec> {
    let place = node.place;
    let mut ports: Vec<PortSpec> = Vec::new();
    for item in reader.items(node, path, PORT_NUMBERS_MAX) {
        let at = item.place;
        let parsed = match item.value {
            Value::Map(_) => long(reader, item, path),
            _ => reader.value(&item, path, short),
        };
        let Some(Parsed { port, has_choice }) = parsed else { continue };
        if let Some(host) = port.host.filter(|_| has_choice) {
            reader.warn(at, path, format!("all tasks are published on port {host}, the first of the host range"));
        }
        if ports.len() <= PORTS_MAX
            && let Err(clash) = add(&mut ports, port)
        {
            reader.error(at, path, clash);
        }
    }
    if let Some(message) = size_fault(&ports) {
        reader.error(place, path, message);
    }
    match ports.iter().map(PortSpec::count).sum::<usize>() <= PORTS_MAX {
        true => ports.iter().flat_map(PortSpec::each).collect(),
        false => ports,
    }
}

/// Adds an entry unless an earlier one covers it. An entry that continues the last one extends its range.
fn add(ports: &mut Vec<PortSpec>, port: PortSpec) -> Result<(), String> {
    if ports.iter().any(|other| covers(other, &port)) {
        return Ok(());
    }
    ports.retain(|other| !covers(&port, other));
    if let Some(clash) = ports.iter().find_map(|other| clash(other, &port)) {
        return Err(clash);
    }
    match ports.last_mut() {
        Some(last) if is_continued_by(last, &port) => last.following += port.following + 1,
        _ => ports.push(port),
    }
    Ok(())
}

/// Whether `wide` publishes everything that `narrow` does, as `80:80` does for `[::]:80:80`.
fn covers(wide: &PortSpec, narrow: &PortSpec) -> bool {
    let Some(offset) = narrow.container.checked_sub(wide.container) else { return false };
    usize::from(offset) + narrow.count() <= wide.count()
        && wide.host.map(|host| host.saturating_add(offset)) == narrow.host
        && (&wide.protocol, wide.mode) == (&narrow.protocol, narrow.mode)
        && (narrow.name.is_none() || narrow.name == wide.name)
        && includes(wide.host_ip, narrow.host_ip)
}

fn is_continued_by(last: &PortSpec, next: &PortSpec) -> bool {
    let after = |first: u16| usize::from(first) + last.count();
    after(last.container) == usize::from(next.container)
        && last.host.map(after) == next.host.map(usize::from)
        && (&last.protocol, last.mode, last.host_ip) == (&next.protocol, next.mode, next.host_ip)
        && last.name.is_none()
        && next.name.is_none()
}

fn clash(one: &PortSpec, other: &PortSpec) -> Option<String> {
    let (one, other) = (one.host_ports()?, other.host_ports()?);
    one.overlaps(&other).then(|| format!("duplicate host port {}", one.first.max(other.first)))
}

/// Parses one entry in the short syntax: `[[ADDRESS:]HOST:]CONTAINER`, optionally followed by `/tcp` or `/udp`. The
/// ports may be ranges.
///
/// # Errors
///
/// Returns a message that describes the expected syntax.
pub fn port(text: &str) -> Result<PortSpec, String> {
    short(text).map(|parsed| parsed.port)
}

fn short(text: &str) -> Result<Parsed, String> {
    let (rest, protocol) = text.split_once('/').unwrap_or((text, ""));
    let protocol = self::protocol(protocol)?;
    let (rest, container) = rest.rsplit_once(':').unwrap_or(("", rest));
    let (ip, host) = rest.rsplit_once(':').unwrap_or(("", rest));
    let (containers, hosts) = (range(container)?, published(host)?);
    let (container, following) = (*containers.start(), containers.end() - containers.start());
    let has_choice = hosts.as_ref().is_some_and(|hosts| hosts.len() != containers.len());
    if has_choice && following > 0 {
        return Err(format!("'{}': the two port ranges differ in length", shown(text)));
    }
    let (host, host_ip) = (hosts.map(|hosts| *hosts.start()), address(ip)?);
    Ok(Parsed { port: PortSpec { container, host, protocol, host_ip, following, ..PortSpec::default() }, has_choice })
}

fn protocol(text: &str) -> Result<String, String> {
    match text.to_ascii_lowercase().as_str() {
        "" | "tcp" => Ok("tcp".into()),
        "udp" => Ok("udp".into()),
        _ => Err(format!("invalid protocol '{}'; expected tcp or udp", shown(text))),
    }
}

/// Parses a host address. An empty one and `0.0.0.0` mean all addresses.
fn address(text: &str) -> Result<Option<IpAddr>, String> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    match bare.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(ip) if ip == Ipv4Addr::UNSPECIFIED => Ok(None),
        Ok(ip) => address_fault(ip).map_or(Ok(Some(ip)), Err),
        Err(_) if text.is_empty() => Ok(None),
        Err(_) => Err(format!("invalid host address '{}'; use an IP address such as 127.0.0.1 or [::1]", shown(text))),
    }
}

/// Parses the host ports. The machine picks them if the text is empty or 0.
fn published(text: &str) -> Result<Option<RangeInclusive<u16>>, String> {
    if matches!(text, "" | "0") { Ok(None) } else { range(text).map(Some) }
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
        (Ok(from), Ok(to)) if from <= to => Ok(from..=to),
        _ => Err(format!("invalid port range '{}'; use a range such as 8000-8010", shown(text))),
    }
}

fn long(reader: &mut Reader, node: Node, path: &str) -> Option<Parsed> {
    let place = node.place;
    let level = reader.level(node, path, &keys::PORT)?;
    if !level.contains_key("target") {
        reader.error(place, path, "the port has no target");
    }
    let container = part(reader, &level, path, "target", number)?;
    let hosts = part(reader, &level, path, "published", published).flatten();
    let port = PortSpec {
        container,
        host: hosts.as_ref().map(|hosts| *hosts.start()),
        protocol: part(reader, &level, path, "protocol", protocol).unwrap_or_else(|| "tcp".into()),
        name: part(reader, &level, path, "name", |text| Ok(name(text))).flatten(),
        mode: part(reader, &level, path, "mode", mode).unwrap_or_default(),
        host_ip: part(reader, &level, path, "host_ip", address).flatten(),
        following: 0,
    };
    Some(Parsed { port, has_choice: hosts.is_some_and(|hosts| hosts.len() > 1) })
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

/// Converts a port's name, which is free text, to the label of an SRV name.
fn name(text: &str) -> Option<String> {
    /// The label also has a leading underscore.
    const BYTES_MAX: usize = 62;
    let mut label = if is_dns_label(text) { text.to_string() } else { label_like(text) };
    label.truncate(BYTES_MAX);
    Some(label.trim_end_matches('-').to_string()).filter(|label| !label.is_empty())
}
