//! Parses `x-rialto.routes`, and translates Uncloud's `x-ports` in a note.

use std::collections::BTreeMap;

use super::container::switch;
use super::extension::duration;
use super::keys;
use super::parse::{Reader, join};
use super::protection::{scalar, secret};
use super::quantity::{self, shown};
use super::tree::{Entry, Node, Value};
use crate::model::ServiceSpec;
use crate::model::route::{AUTO, ForwardAuth, Passthrough, RANGES_MAX, ROUTES_MAX, Redirect, Route};
use crate::model::route_forwarding::header_name;
use crate::model::route_names::{self, address_range, path_prefix};

/// Parses a service's routes. Its ports, its network and its schedule must have been parsed.
pub fn read(reader: &mut Reader, node: Node, path: &str, service: &mut ServiceSpec) {
    let mut options = service.options().clone();
    for item in reader.items(node, path, ROUTES_MAX) {
        let place = item.place;
        let Some(route) = route(reader, item, path) else { continue };
        let is_repeated = options.routes.iter().any(|other| other.address() == route.address());
        match service.route_fault(&route) {
            Some((key, message)) => reader.error(place, &join(path, key), message),
            None if is_repeated => reader.error(place, path, format!("the route {} is listed twice", route.address())),
            None => options.routes.push(route),
        }
    }
    service.set_options(options);
}

fn host(text: &str) -> Result<String, String> {
    if text == AUTO { Ok(text.into()) } else { route_names::host(text) }
}

/// Parses one route. `None` if its host, its path or its port is invalid, which would cause further errors.
fn route(reader: &mut Reader, node: Node, path: &str) -> Option<Route> {
    if node.scalar().is_some() {
        return reader.value(&node, path, |text| {
            let (name, prefix) = text.find('/').map_or((text, "/"), |at| text.split_at(at));
            Ok(build!(Route { host: host(name)?, path: path_prefix(prefix)?, ..Route::new("") }))
        });
    }
    let place = node.place;
    let level = &mut reader.level(node, path, &keys::ROUTE)?;
    let [has_host, has_path, has_port] = ["host", "path", "port"].map(|key| level.contains_key(key));
    if !has_host {
        reader.error(place, path, "host is required; use a name such as shop.example.com, or auto");
    }
    let protocol = scalar(reader, level, path, "protocol", |text| match text {
        "http" | "h2c" | "https" => Ok(text.to_string()),
        other => {
            Err(format!("unsupported protocol '{}'; use http, https, or h2c for HTTP/2 without TLS", shown(other)))
        }
    });
    let has_passthrough = level.contains_key("passthrough");
    let (name, prefix) = (scalar(reader, level, path, "host", host), scalar(reader, level, path, "path", path_prefix));
    let (is_named, secrets) = (name.is_some() && prefix.is_some() == has_path, reader.secrets.clone());
    let route = build!(Route {
        host: name.unwrap_or_default(),
        path: prefix.unwrap_or_else(|| "/".into()),
        port: scalar(reader, level, path, "port", port),
        h2c: protocol.as_deref() == Some("h2c"),
        https: protocol.as_deref() == Some("https"),
        strip_prefix: scalar(reader, level, path, "strip_prefix", switch).unwrap_or(false),
        plain_http: scalar(reader, level, path, "plain_http", switch).unwrap_or(false),
        redirect: level.remove("redirect").map(|one| redirect(reader, one.value, &join(path, "redirect"))),
        max_body_bytes: scalar(reader, level, path, "max_body", quantity::memory),
        response_timeout_ms: scalar(reader, level, path, "response_timeout", duration),
        idle_timeout_ms: scalar(reader, level, path, "idle_timeout", duration),
        allow: level.remove("allow").map(|one| ranges(reader, one.value, &join(path, "allow"))).unwrap_or_default(),
        basic_auth: scalar(reader, level, path, "basic_auth", |name| secret(&secrets, name)),
        certificate: scalar(reader, level, path, "certificate", |name| secret(&secrets, name)),
        sticky: scalar(reader, level, path, "sticky", switch).unwrap_or(false),
        compress: scalar(reader, level, path, "compress", switch).unwrap_or(false),
        request_headers: headers(reader, level.remove("request_headers"), path),
        response_headers: headers(reader, level.remove("response_headers"), path),
        forward_auth: level.remove("forward_auth").and_then(|one| forward_auth(
            reader,
            one.value,
            &join(path, &one.key)
        )),
        passthrough: level.remove("passthrough").and_then(|one| passthrough(reader, one.value, &join(path, &one.key))),
    });
    (is_named && route.port.is_some() == has_port && route.passthrough.is_some() == has_passthrough).then_some(route)
}

fn port(text: &str) -> Result<u16, String> {
    text.parse().map_err(|_| format!("invalid port '{}'", shown(text)))
}

/// Parses a mapping of headers. One without a value is to be removed, like one with an empty value.
fn headers(reader: &mut Reader, entry: Option<Entry>, path: &str) -> BTreeMap<String, String> {
    let mut headers = BTreeMap::new();
    let Some(entry) = entry else { return headers };
    let path = join(path, &entry.key);
    for Entry { key, at, value } in reader.map(entry.value, &path).unwrap_or_default() {
        let text = match value.value {
            Value::Null => String::new(),
            _ => reader.text(&value, &path).unwrap_or_default().trim().to_string(),
        };
        match header_name(&key) {
            Ok(name) if headers.contains_key(&name) => reader.error(at, &path, format!("{name} is listed twice")),
            Ok(name) => drop(headers.insert(name, text)),
            Err(message) => reader.error(at, &path, message),
        }
    }
    headers
}

fn forward_auth(reader: &mut Reader, node: Node, path: &str) -> Option<ForwardAuth> {
    let place = node.place;
    let level = &mut reader.level(node, path, &keys::FORWARD_AUTH)?;
    if !level.contains_key("service") || !level.contains_key("port") {
        reader.error(place, path, "service and port are required, as in {service: auth, port: 9000, path: /verify}");
    }
    let text = |text: &str| Ok(text.to_string());
    let names = level.remove("headers").map(|one| reader.one_or_more(one.value, &join(path, "headers")));
    Some(build!(ForwardAuth {
        app: scalar(reader, level, path, "app", text),
        path: scalar(reader, level, path, "path", text).unwrap_or_else(|| "/".into()),
        headers: names.unwrap_or_default().iter().map(|name| name.to_ascii_lowercase()).collect(),
        service: scalar(reader, level, path, "service", text)?,
        port: scalar(reader, level, path, "port", port)?,
    }))
}

fn passthrough(reader: &mut Reader, node: Node, path: &str) -> Option<Passthrough> {
    let place = node.place;
    let node = if node.scalar().is_some() { Node::mapping(place, [("port", node)]) } else { node };
    let level = &mut reader.level(node, path, &keys::PASSTHROUGH)?;
    if !level.contains_key("port") {
        reader.error(place, path, "port is required, as in passthrough: 443");
    }
    let tls_port = |text: &str| port(text).map_err(|error| format!("{error}; name the port for TLS, such as 443"));
    Some(build!(Passthrough {
        proxy_protocol: scalar(reader, level, path, "proxy_protocol", switch).unwrap_or(false),
        port: scalar(reader, level, path, "port", tls_port)?,
    }))
}

fn redirect(reader: &mut Reader, node: Node, path: &str) -> Redirect {
    let mut level = match node.scalar() {
        Some(_) => reader.level(Node::mapping(node.place, [("to", node)]), path, &keys::REDIRECT),
        None => reader.level(node, path, &keys::REDIRECT),
    }
    .unwrap_or_default();
    let status = |text: &str| text.parse::<u16>().map_err(|_| format!("invalid status '{}'", shown(text)));
    let to = scalar(reader, &mut level, path, "to", |text| Ok(text.to_string())).unwrap_or_default();
    let is_origin = to.split_once("://").is_some_and(|(_, rest)| !rest.trim_end_matches('/').contains(['/', '?', '#']));
    build!(Redirect {
        keep_path: scalar(reader, &mut level, path, "keep_path", switch).unwrap_or(is_origin),
        status: scalar(reader, &mut level, path, "status", status).unwrap_or(Redirect::STATUS),
        to,
    })
}

fn ranges(reader: &mut Reader, node: Node, path: &str) -> Vec<String> {
    if matches!(&node.value, Value::List(items) if items.is_empty()) {
        reader.error(node.place, path, "an empty list would allow nobody; omit the key to allow all clients");
    }
    let items = if node.scalar().is_some() { vec![node] } else { reader.items(node, path, RANGES_MAX) };
    items.iter().filter_map(|item| reader.value(item, path, address_range)).collect()
}

/// Shows the keys that replace Uncloud's `x-ports` in the service `node`, unless it has routes already.
pub fn note_uncloud_ports(reader: &mut Reader, node: &Node, path: &str) {
    let Some(Node { place, value: Value::List(items) }) = node.get("x-ports") else { return };
    if node.get("x-rialto").is_some_and(|extension| extension.get("routes").is_some()) {
        return;
    }
    let entries: Vec<_> = items.iter().take(ROUTES_MAX).filter_map(|item| uncloud_port(item.scalar()?)).collect();
    let list = |is_route: bool| {
        let texts: Vec<&str> = entries.iter().filter(|one| one.0 == is_route).map(|one| one.1.as_str()).collect();
        (!texts.is_empty()).then(|| texts.join(", "))
    };
    let routes = list(true).map(|routes| format!("`x-rialto: {{routes: [{routes}]}}`"));
    let keys: Vec<String> = routes.into_iter().chain(list(false).map(|ports| format!("`ports: [{ports}]`"))).collect();
    if !keys.is_empty() {
        let message = format!("ignored: this is Uncloud's key; the equivalent is {}", keys.join(" and "));
        reader.note(*place, &join(path, "x-ports"), message);
    }
}

/// Translates `[HOST:][PUBLISHED:]PORT[/PROTOCOL]` or `[ADDRESS:]PUBLISHED:PORT[/PROTOCOL]@host`. Returns whether the
/// result is a route or an entry of `ports`, and its text.
fn uncloud_port(text: &str) -> Option<(bool, String)> {
    let (text, is_local) = text.strip_suffix("@host").map_or((text, false), |rest| (rest, true));
    let (start, last) = text.rsplit_once(':').unwrap_or(("", text));
    let (target, protocol) = last.split_once('/').unwrap_or((last, ""));
    let (target, before) = (target.parse::<u16>().ok()?, start.rsplit_once(':').unwrap_or(("", start)));
    let (name, published) = before.1.parse::<u16>().map_or((start, None), |published| (before.0, Some(published)));
    if !is_local && (matches!(protocol, "http" | "https") || protocol.is_empty() && !name.is_empty()) {
        let name = host(if name.is_empty() { AUTO } else { name }).ok()?;
        let name = if name.starts_with('*') { format!("'{name}'") } else { name };
        let plain = if protocol == "http" { ", plain_http: true" } else { "" };
        return Some((true, format!("{{host: {name}, port: {target}{plain}}}")));
    }
    let address = name.trim_matches(['[', ']']).parse::<std::net::IpAddr>().ok();
    let keys = [
        Some(format!("target: {target}")),
        published.map(|port| format!("published: {port}")),
        address.map(|address| format!("host_ip: '{address}'")),
        (protocol == "udp").then(|| "protocol: udp".into()),
        is_local.then(|| "mode: host".into()),
    ];
    Some((false, format!("{{{}}}", keys.into_iter().flatten().collect::<Vec<String>>().join(", "))))
}
