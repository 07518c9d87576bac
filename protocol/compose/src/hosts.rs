//! Parses the keys that name a service's tasks and configure their resolver.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Entry, Node, Value};
use crate::model::ServiceSpec;
use crate::model::attachment::{DNS_SERVERS_MAX, ExtraHost, Link, NAMES_MAX, is_host_address, is_resolver_option};
use crate::model::container::OPTIONS_MAX;
use crate::model::names::{is_host_name, is_host_name_template};

const NOT_A_NAME: &str = "a name may have only letters, digits, '.', '_' and '-'";
const NOT_A_TEMPLATE: &str = "a host name may have at most 64 letters, digits, '.', '_' and '-', and the placeholders \
     {{.Service.Name}}, {{.Task.Slot}} and {{.Node.Hostname}}";

/// Parses `hostname`, `domainname`, `container_name`, `links`, `external_links`, `extra_hosts`, `dns`, `dns_search`
/// and `dns_opt`.
pub fn read(reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, path: &str, service: &mut ServiceSpec) {
    let (membership, options) = (&mut service.membership, &mut service.container.network);
    let mut single = |key: &str, is_valid: fn(&str) -> bool, rule: &str| {
        usable(reader, &level.remove(key)?.value, &join(path, key), is_valid, rule)
    };
    options.hostname = single("hostname", is_host_name_template, NOT_A_TEMPLATE);
    options.domainname = single("domainname", is_host_name, NOT_A_NAME);
    membership.container_name = single("container_name", is_host_name, NOT_A_NAME);
    for key in ["links", "external_links"] {
        if let Some(entry) = level.remove(key) {
            membership.links.extend(links(reader, entry.value, &join(path, key)));
        }
    }
    if let Some(entry) = level.remove("extra_hosts") {
        options.extra_hosts = extra_hosts(reader, entry.value, &join(path, "extra_hosts"));
    }
    if let Some(entry) = level.remove("dns") {
        options.dns = name_servers(reader, entry.value, &join(path, "dns"));
    }
    if let Some(entry) = level.remove("dns_search") {
        options.dns_search = search_domains(reader, entry.value, &join(path, "dns_search"));
    }
    if let Some(entry) = level.remove("dns_opt") {
        let (path, rule) = (join(path, "dns_opt"), "expected an option of resolv.conf, such as ndots:2");
        for item in reader.items(entry.value, &path, OPTIONS_MAX) {
            options.dns_options.extend(usable(reader, &item, &path, is_resolver_option, rule));
        }
    }
}

/// Parses a list of host names.
pub fn names(reader: &mut Reader, node: Node, path: &str) -> Vec<String> {
    let items = reader.items(node, path, NAMES_MAX);
    items.iter().filter_map(|item| usable(reader, item, path, is_host_name, NOT_A_NAME)).collect()
}

/// Returns a value that is neither empty nor invalid. Compose accepts any text here, so an invalid one only warns.
fn usable(reader: &mut Reader, node: &Node, path: &str, is_valid: fn(&str) -> bool, rule: &str) -> Option<String> {
    let text = reader.text(node, path).filter(|text| !text.is_empty())?;
    if !is_valid(&text) {
        reader.warn(node.place, path, format!("'{}' is ignored: {rule}", shown(&text)));
        return None;
    }
    Some(text)
}

/// Parses a list of `NAME` or `NAME:ALIAS`.
fn links(reader: &mut Reader, node: Node, path: &str) -> Vec<Link> {
    let items = reader.items(node, path, NAMES_MAX);
    reader.each_once(&items, path);
    let is_valid = |text: &str| text.splitn(2, ':').all(is_host_name);
    let link = |text: String| {
        let (target, alias) = text.split_once(':').unwrap_or((&text, &text));
        build!(Link { alias: alias.into(), target: target.into() })
    };
    items.iter().filter_map(|item| usable(reader, item, path, is_valid, NOT_A_NAME)).map(link).collect()
}

/// Parses a list of `NAME=ADDRESS` or `NAME:ADDRESS`, or a mapping from names to one or more addresses.
fn extra_hosts(reader: &mut Reader, node: Node, path: &str) -> Vec<ExtraHost> {
    let mut hosts = Vec::new();
    let place = node.place;
    if let Value::Map(entries) = node.value {
        for Entry { key, value, .. } in entries {
            let path = join(path, &key);
            for item in one_or_more(reader, value, &path) {
                hosts.extend(reader.value(&item, &path, |address| extra_host(&key, address)));
            }
        }
    } else {
        let split = |text: &str| match text.split_once('=').or_else(|| text.split_once(':')) {
            Some((names, addresses)) if !names.trim().is_empty() => {
                // Docker copies the text into `/etc/hosts`, where a space separates several names.
                let of_name = |name| addresses.split(',').map(move |address| extra_host(name, address));
                names.split(' ').filter(|name| !name.is_empty()).flat_map(of_name).take(NAMES_MAX + 1).collect()
            }
            _ => Err(format!("invalid host '{}'; expected NAME=ADDRESS", shown(text))),
        };
        for item in reader.items(node, path, NAMES_MAX) {
            if hosts.len() <= NAMES_MAX {
                hosts.extend(reader.value::<Vec<ExtraHost>>(&item, path, split).unwrap_or_default());
            }
        }
    }
    if hosts.len() > NAMES_MAX {
        reader.error(place, path, format!("at most {NAMES_MAX} entries are allowed here"));
    }
    hosts
}

fn extra_host(name: &str, address: &str) -> Result<ExtraHost, String> {
    let (name, address) = (name.trim().trim_end_matches('.'), address.trim());
    let address = address.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')).unwrap_or(address);
    if !is_host_name(name) {
        return Err(format!("invalid host '{}': {NOT_A_NAME}", shown(name)));
    }
    if !is_host_address(address) {
        return Err(format!("invalid address '{}'; expected an IP address or host-gateway", shown(address)));
    }
    Ok(build!(ExtraHost { name: name.into(), address: address.into() }))
}

/// Parses `dns`.
fn name_servers(reader: &mut Reader, node: Node, path: &str) -> Vec<IpAddr> {
    let is_valid = |text: &str| text.parse::<IpAddr>().is_ok();
    let mut servers = Vec::new();
    for item in one_or_more(reader, node, path) {
        let Some(text) = usable(reader, &item, path, is_valid, "expected an IP address") else { continue };
        if servers.len() < DNS_SERVERS_MAX {
            servers.extend(text.parse::<IpAddr>().ok());
        } else {
            reader.warn(item.place, path, format!("'{text}' is ignored: a task uses {DNS_SERVERS_MAX} name servers"));
        }
    }
    servers
}

/// Parses `dns_search`. As in Docker, `.` stands for no domain, and an empty list for those of the machine.
fn search_domains(reader: &mut Reader, node: Node, path: &str) -> Option<Vec<String>> {
    let is_valid = |text: &str| text == "." || is_host_name(text.strip_suffix('.').unwrap_or(text));
    let items = one_or_more(reader, node, path);
    let given: Vec<String> = items.iter().filter_map(|item| usable(reader, item, path, is_valid, NOT_A_NAME)).collect();
    let domains = given.iter().map(|domain| domain.trim_end_matches('.')).filter(|domain| !domain.is_empty());
    (!given.is_empty()).then(|| domains.map(Into::into).collect())
}

fn one_or_more(reader: &mut Reader, node: Node, path: &str) -> Vec<Node> {
    if matches!(node.value, Value::Scalar(_)) { vec![node] } else { reader.items(node, path, OPTIONS_MAX) }
}
