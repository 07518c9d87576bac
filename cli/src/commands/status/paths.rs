//! The lines of `rialto status` about sites, relays and the paths to other machines.

use std::collections::BTreeMap;

use rialto_protocol::api::{LinkRow, PathRow, PathStatus, SiteRow, TypedStatus, listed};

/// With more paths than this, machines with the same site and the same kind of path share an entry.
const SEPARATE_MAX: usize = 12;
/// The most entries that are shown.
const ENTRIES_MAX: usize = 20;
/// An entry with more machines than this gives only their number.
const NAMES_MAX: usize = 3;

/// Returns the lines as labels and values. The plain paths of one site share the line of the task network.
pub fn lines(typed: &TypedStatus) -> Vec<(&'static str, String)> {
    let TypedStatus { status, sites, paths, relays, .. } = typed;
    let mut lines = Vec::new();
    if !sites.is_empty() {
        lines.push(("sites", listed(sites.iter().map(|site| site_entry(site, typed.site.as_deref())))));
    }
    if !relays.is_empty() {
        lines.push(("relays", listed(relays.iter().cloned())));
    }
    let Some(subnet) = &status.subnet else { return lines };
    let is_one_lan = sites.is_empty() && !paths.iter().any(|row| row.path.encrypted);
    let shown: Vec<&PathRow> = paths.iter().filter(|row| !is_one_lan || row.path.state != "down").collect();
    let entries = match paths.is_empty() {
        true => status.links.iter().map(older_entry).collect(),
        false => entries(&shown, !sites.is_empty()),
    };
    if is_one_lan {
        lines.push(("task network", [vec![subnet.clone()], entries].concat().join("; ")));
    } else {
        lines.push(("task network", subnet.clone()));
        lines.extend(entries.into_iter().map(|entry| ("path", entry)));
    }
    lines
}

fn site_entry(site: &SiteRow, own: Option<&str>) -> String {
    let here = if own == Some(site.name.as_str()) { ", here" } else { "" };
    match site.machines_alive == site.machines {
        true => format!("{} ({}{here})", site.name, site.machines),
        false => format!("{} ({} of {} alive{here})", site.name, site.machines_alive, site.machines),
    }
}

/// Describes a route of a peer that reports no paths.
fn older_entry(link: &LinkRow) -> String {
    format!("{}: {}{}", link.machine, link.path, if link.encrypted { "" } else { ", not encrypted" })
}

/// Describes the paths. The silent ones come first, so that the limit never hides them behind working ones.
fn entries(paths: &[&PathRow], has_sites: bool) -> Vec<String> {
    let mut groups: BTreeMap<_, Vec<&PathRow>> = BTreeMap::new();
    for (at, &row) in paths.iter().enumerate() {
        let apart = (paths.len() <= SEPARATE_MAX).then_some(at);
        groups.entry((row.path.state != "silent", row.site.as_str(), apart, words(&row.path))).or_default().push(row);
    }
    let entries = groups.iter().take(ENTRIES_MAX).map(|((_, site, _, words), rows)| {
        let names = match rows.len() {
            0..=NAMES_MAX => listed(rows.iter().map(|row| row.machine.clone())),
            count => format!("{count} machines"),
        };
        let site = if has_sites { format!(" in {site}") } else { String::new() };
        format!("{names}{site}: {words}{}", round_trips(rows))
    });
    let rest: usize = groups.values().skip(ENTRIES_MAX).map(Vec::len).sum();
    entries.chain((rest > 0).then(|| format!("{rest} more; `rialto status -o json` lists them all"))).collect()
}

/// Describes a path without its round trip.
fn words(path: &PathStatus) -> String {
    let state = match path.state.as_str() {
        "down" => return "down".into(),
        "ok" => String::new(),
        "silent" => ", SILENT (see `rialto doctor`)".into(),
        other => format!(", {other}"),
    };
    let way = match (path.kind.as_str(), path.transport.as_deref(), &path.relay) {
        ("none", ..) => return format!("no path{state}"),
        (_, Some("vxlan"), _) => "vxlan".into(),
        (kind, _, Some(relay)) => format!("{kind} through {relay}"),
        (kind, _, None) => kind.to_string(),
    };
    let tcp = if path.transport.as_deref() == Some("tcp") { " over TCP" } else { "" };
    format!("{way}{tcp}, {}{state}", if path.encrypted { "encrypted" } else { "not encrypted" })
}

/// Formats the range of the measured round trips, if there are any.
fn round_trips(rows: &[&PathRow]) -> String {
    let measured = || rows.iter().filter_map(|row| row.path.round_trip_ms);
    let format = |ms: f64| if ms < 10.0 { format!("{:.1}", ms.max(0.1)) } else { format!("{ms:.0}") };
    match measured().reduce(f64::min).map(format).zip(measured().reduce(f64::max).map(format)) {
        None => String::new(),
        Some((least, most)) if least == most => format!(", {least} ms"),
        Some((least, most)) => format!(", {least} to {most} ms"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn path(machine: &str, site: &str, changes: Value) -> Value {
        let mut row = json!({
            "machine": machine, "id": "0", "site": site, "state": "ok", "kind": "direct", "transport": "ip",
            "encrypted": false,
        });
        row.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        row
    }

    fn shown(sites: Value, paths: Vec<Value>) -> Vec<String> {
        let status = json!({
            "cluster_id": "00", "machine": "m1", "version": "0.1.0", "machines_alive": 1, "machines_known": 1,
            "tasks_running": 0, "tasks_pending": 0, "holding_back": 0, "subnet": "10.208.0.0/22", "site": "home",
            "sites": sites, "paths": paths,
        });
        let lines = lines(&serde_json::from_value(status).unwrap());
        lines.into_iter().map(|(label, value)| format!("{label} {value}")).collect()
    }

    #[test]
    fn one_lan_has_one_line_at_any_size() {
        let few = vec![
            path("m2", "home", json!({ "round_trip_ms": 0.24 })),
            path("m3", "home", json!({ "transport": "vxlan", "state": "untried" })),
            path("m4", "home", json!({ "state": "down" })),
        ];
        let line = "task network 10.208.0.0/22; m2: direct, not encrypted, 0.2 ms; m3: vxlan, not encrypted, untried";
        assert_eq!(shown(json!([]), few), [line]);

        let mut many = vec![path("m", "home", json!({ "round_trip_ms": 0.01 })); 4_998];
        many.push(path("far", "home", json!({ "round_trip_ms": 12.4 })));
        many.push(path("mute", "home", json!({ "state": "silent" })));
        let line = "task network 10.208.0.0/22; mute: direct, not encrypted, SILENT (see `rialto doctor`); \
                    4999 machines: direct, not encrypted, 0.1 to 12 ms";
        assert_eq!(shown(json!([]), many), [line]);
    }

    #[test]
    fn several_sites_have_a_line_for_each_path() {
        let site = |name: &str, alive: u32| json!({ "name": name, "machines": 2, "machines_alive": alive });
        let relayed = json!({
            "kind": "relayed", "relay": "c1", "transport": "tcp", "encrypted": true, "round_trip_ms": 61.3,
        });
        let paths = vec![
            path("c1", "cloud", json!({ "kind": "none", "transport": null, "encrypted": true, "state": "untried" })),
            path("c2", "cloud", json!({ "state": "down" })),
            path("o1", "office", relayed),
        ];
        let expected = [
            "sites cloud (1 of 2 alive), home (2, here)",
            "task network 10.208.0.0/22",
            "path c1 in cloud: no path, untried",
            "path c2 in cloud: down",
            "path o1 in office: relayed through c1 over TCP, encrypted, 61 ms",
        ];
        assert_eq!(shown(json!([site("cloud", 1), site("home", 2)]), paths), expected);
    }

    #[test]
    fn the_limit_hides_no_silent_path() {
        let mut paths: Vec<Value> = (0..100).map(|at| path("m", &format!("a{at}"), json!({}))).collect();
        paths.push(path("mute", "z", json!({ "state": "silent" })));
        let lines = shown(json!([{ "name": "z", "machines": 1, "machines_alive": 1 }]), paths);
        assert_eq!(lines.len(), ENTRIES_MAX + 3);
        assert!(lines[2].starts_with("path mute in z:") && lines[ENTRIES_MAX + 2].starts_with("path 81 more;"));
    }
}
