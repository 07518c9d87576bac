//! Merges two files by Compose's rules. Scalars are replaced, mappings are merged by key, and lists are concatenated.
//! Some keys have their own rule.

use std::collections::{BTreeMap, BTreeSet};

use super::container::absolute;
use super::tree::{Entry, Node, Value};

/// The merge rule for a path.
enum Rule {
    Usual,
    /// The later value replaces the earlier one, and a null removes it.
    Replace,
    /// An entry of a [`Rule::Dict`]. A null replaces the earlier value with this one.
    Entry(Value),
    /// A mapping, or a scalar that stands for its `context`.
    Build,
    /// A list of `NAME=ADDRESS`, or a mapping from names to addresses.
    Hosts,
    /// A list of `NAME=VALUE` or a mapping, merged by name.
    Dict,
    /// A list of names or a mapping, merged by name. The function gives the value of a bare name.
    Names(fn(&Node) -> Value),
    /// A list in which a later entry replaces one with the same identity.
    Unique(fn(&Node) -> Option<String>),
    /// A list, where a scalar counts as a list of one.
    Sequence,
    /// A mapping that is replaced if its `driver` differs.
    ByDriver,
}

/// Merges `over` onto `base`. `path` is the key path from the top of the file.
pub fn merge(base: Node, over: Node, path: &mut Vec<String>) -> Node {
    let place = over.place;
    let keys: Vec<&str> = path.iter().map(String::as_str).collect();
    let earlier = match base.value {
        Value::Override(value) => *value,
        value => value,
    };
    match (earlier, over.value, rule(&keys)) {
        (_, Value::Override(value), _) => Node { place, value: *value },
        (_, Value::Null, Rule::Replace) => Node { place, value: Value::Reset },
        (_, Value::Null, Rule::Entry(value)) => Node { place, value },
        // Compose keeps the earlier value of any other key.
        (base_value, Value::Null, _) => Node { place: base.place, value: base_value },
        (Value::Null, value, _) | (_, value, Rule::Replace) => Node { place, value },
        (one, other, Rule::Dict) => join_maps(base.place, place, dict(one), dict(other), path),
        (one @ (Value::Scalar(_) | Value::Map(_)), other, Rule::Build) => {
            join_maps(base.place, place, build(base.place, one), build(place, other), path)
        }
        (Value::List(one), Value::Map(other), Rule::Hosts) => joined_lists(place, one, hosts(other)),
        (Value::Map(one), Value::List(other), Rule::Hosts) => joined_lists(place, hosts(one), other),
        (one, other, Rule::Names(alone)) => join_maps(base.place, place, names(one, alone), names(other, alone), path),
        (Value::List(one), Value::List(other), Rule::Unique(identity)) => {
            let gone: BTreeSet<String> = other.iter().filter_map(identity).collect();
            let kept = one.into_iter().filter(|item| identity(item).is_none_or(|id| !gone.contains(&id)));
            Node { place, value: Value::List(kept.chain(other).collect()) }
        }
        (one, other, Rule::Sequence) => {
            let (one, other) = (sequence(base.place, one), sequence(place, other));
            joined_lists(place, one, other)
        }
        (Value::Map(one), Value::Map(other), Rule::ByDriver) => {
            let driver = |entries: &[Entry]| {
                entries
                    .iter()
                    .find(|entry| entry.key == "driver")
                    .and_then(|entry| entry.value.scalar().map(str::to_string))
            };
            match (driver(&one), driver(&other)) {
                (Some(a), Some(b)) if a != b => Node { place, value: Value::Map(other) },
                _ => join_maps(base.place, place, Value::Map(one), Value::Map(other), path),
            }
        }
        (Value::List(one), Value::List(other), _) => joined_lists(place, one, other),
        (Value::Map(one), Value::Map(other), _) => {
            join_maps(base.place, place, Value::Map(one), Value::Map(other), path)
        }
        (_, value, _) => Node { place, value },
    }
}

/// Resolves the `!reset` and `!override` tags that remain after the last merge.
pub fn settle(node: &mut Node) {
    match &mut node.value {
        Value::Null | Value::Cleared | Value::Scalar(_) => {}
        Value::Reset => node.value = Value::Null,
        Value::Override(value) => {
            node.value = std::mem::replace(value, Value::Null);
            settle(node);
        }
        Value::List(items) => items.iter_mut().for_each(settle),
        Value::Map(entries) => {
            entries.retain(|entry| !matches!(entry.value.value, Value::Reset));
            entries.iter_mut().for_each(|entry| settle(&mut entry.value));
        }
    }
}

fn rule(path: &[&str]) -> Rule {
    match path {
        ["services", _, rest @ ..] => match rest {
            ["command" | "entrypoint" | "extends" | "provider"] | ["healthcheck", "test"] => Rule::Replace,
            ["environment" | "labels" | "annotations" | "sysctls" | "storage_opt"] => Rule::Dict,
            ["environment", _] => Rule::Entry(Value::Cleared),
            ["labels" | "annotations" | "sysctls", _]
            | ["deploy", "labels", _]
            | ["build", "args" | "labels" | "additional_contexts", _] => Rule::Entry(Value::Null),
            ["ulimits", _] => Rule::Replace,
            ["build"] => Rule::Build,
            ["extra_hosts"] | ["build", "extra_hosts"] => Rule::Hosts,
            ["deploy", "labels"] | ["build", "args" | "labels" | "additional_contexts"] => Rule::Dict,
            ["depends_on"] => Rule::Names(started),
            ["networks" | "models"] => Rule::Names(|_| Value::Null),
            ["ports"] => Rule::Unique(port),
            ["x-rialto", "routes"] => Rule::Unique(route),
            ["volumes"] => Rule::Unique(target),
            ["devices"] => Rule::Unique(target),
            ["secrets" | "configs"] => Rule::Unique(source),
            ["env_file" | "label_file" | "dns" | "dns_opt" | "dns_search" | "tmpfs"] => Rule::Sequence,
            ["logging"] => Rule::ByDriver,
            [
                "expose"
                | "cap_add"
                | "cap_drop"
                | "group_add"
                | "security_opt"
                | "links"
                | "external_links"
                | "volumes_from"
                | "profiles"
                | "device_cgroup_rules",
            ] => Rule::Unique(|node| node.scalar().map(str::to_string)),
            _ => Rule::Usual,
        },
        [_, _, "labels"] => Rule::Dict,
        _ => Rule::Usual,
    }
}

/// The host and the path of a route.
fn route(node: &Node) -> Option<String> {
    let path = node.get("path").and_then(Node::scalar).unwrap_or_default();
    Some(format!("{}{path}", node.get("host").unwrap_or(node).scalar()?).trim_end_matches('/').into())
}

fn joined_lists(place: super::tree::Position, one: Vec<Node>, other: Vec<Node>) -> Node {
    Node { place, value: Value::List(one.into_iter().chain(other).collect()) }
}

/// Merges two mappings. Keys keep the order of their first appearance.
fn join_maps(
    base: super::tree::Position,
    place: super::tree::Position,
    one: Value,
    other: Value,
    path: &mut Vec<String>,
) -> Node {
    let (one, other) = match (one, other) {
        (Value::Map(one), Value::Map(other)) => (one, other),
        // One side is not a mapping. The parser reports the type error later.
        (_, other) => return Node { place, value: other },
    };
    let places = places(&one, &other);
    let mut entries: Vec<Option<Entry>> = one.into_iter().map(Some).collect();
    for (entry, at) in other.into_iter().zip(places) {
        match at.and_then(|at| Some((at, entries[at].take()?))) {
            Some(_) if matches!(entry.value.value, Value::Reset) => {}
            Some((at, known)) => {
                path.push(entry.key.clone());
                let value = merge(known.value, entry.value, path);
                path.pop();
                entries[at] = Some(Entry { value, ..entry });
            }
            None => entries.push(Some(entry)),
        }
    }
    // Errors about the merged mapping point to the earlier file.
    Node { place: base.min(place), value: Value::Map(entries.into_iter().flatten().collect()) }
}

/// For each entry of `wanted`, the index of the first entry of `known` with the same key.
pub fn places(known: &[Entry], wanted: &[Entry]) -> Vec<Option<usize>> {
    let mut found: BTreeMap<&str, Option<usize>> = wanted.iter().map(|entry| (entry.key.as_str(), None)).collect();
    for (at, entry) in known.iter().enumerate() {
        if let Some(place) = found.get_mut(entry.key.as_str()) {
            place.get_or_insert(at);
        }
    }
    wanted.iter().map(|entry| found[entry.key.as_str()]).collect()
}

/// Converts a list of `NAME=VALUE` to a mapping. Other values are unchanged.
fn dict(value: Value) -> Value {
    let Value::List(items) = value else { return value };
    if items.iter().any(|item| item.scalar().is_none()) {
        return Value::List(items);
    }
    let entries = items.into_iter().map(|item| {
        let text = item.scalar().unwrap_or_default();
        let (key, value) = match text.split_once('=') {
            Some((key, value)) => (key.to_string(), Value::Scalar(value.to_string())),
            None => (text.to_string(), Value::Null),
        };
        Entry { key, at: item.place, value: Node { place: item.place, value } }
    });
    Value::Map(entries.collect())
}

/// Converts the short syntax of `build` to the long one.
fn build(place: super::tree::Position, value: Value) -> Value {
    match value {
        Value::Scalar(context) => Node::mapping(place, [("context", Node::text(place, context))]).value,
        other => other,
    }
}

/// Converts the mapping of `extra_hosts` to a list.
fn hosts(entries: Vec<Entry>) -> Vec<Node> {
    let of_name = |Entry { key, value, .. }: Entry| {
        sequence(value.place, value.value).into_iter().map(move |item| match item.scalar() {
            Some(address) => Node::text(item.place, format!("{key}={address}")),
            None => item,
        })
    };
    entries.into_iter().flat_map(of_name).collect()
}

/// Converts a list of names to a mapping. Other values are unchanged.
fn names(value: Value, alone: fn(&Node) -> Value) -> Value {
    let Value::List(items) = value else { return value };
    if items.iter().any(|item| item.scalar().is_none()) {
        return Value::List(items);
    }
    let entries = items.into_iter().map(|item| {
        let key = item.scalar().unwrap_or_default().to_string();
        Entry { key, at: item.place, value: Node { place: item.place, value: alone(&item) } }
    });
    Value::Map(entries.collect())
}

/// The value of a bare name in `depends_on`.
fn started(name: &Node) -> Value {
    let condition = Node { place: name.place, value: Value::Scalar("service_started".into()) };
    Value::Map(vec![Entry { key: "condition".into(), at: name.place, value: condition }])
}

fn sequence(place: super::tree::Position, value: Value) -> Vec<Node> {
    match value {
        Value::List(items) => items,
        Value::Null => Vec::new(),
        value => vec![Node { place, value }],
    }
}

/// The identity of a port: its address, numbers and protocol.
fn port(node: &Node) -> Option<String> {
    match &node.value {
        Value::Scalar(text) => {
            let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            Some(format!("{numbers}/{protocol}"))
        }
        Value::Map(_) => {
            let text = |key: &str| node.get(key).and_then(Node::scalar);
            let prefix = |key: &str| text(key).map(|part| format!("{part}:")).unwrap_or_default();
            let (address, published) = (prefix("host_ip"), prefix("published"));
            Some(format!("{address}{published}{}/{}", text("target")?, text("protocol").unwrap_or("tcp")))
        }
        _ => None,
    }
}

/// The identity of a mount or device: its path in the container.
pub fn target(node: &Node) -> Option<String> {
    let path = match &node.value {
        Value::Scalar(text) => {
            let mut parts = text.split(':');
            let first = parts.next()?;
            parts.next().filter(|second| second.starts_with('/')).unwrap_or(first)
        }
        _ => node.get("target")?.scalar()?,
    };
    Some(absolute(path).as_deref().unwrap_or(path).trim_end_matches('/').to_string())
}

/// The identity of a config or secret: its target, which defaults to its name.
pub fn source(node: &Node) -> Option<String> {
    let name = node.get("target").or_else(|| node.get("source")).unwrap_or(node).scalar()?;
    Some(name.strip_prefix("/run/secrets/").unwrap_or(name).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree;

    fn shown(node: &Node) -> String {
        match &node.value {
            Value::Null | Value::Cleared => "~".into(),
            Value::Scalar(text) => text.clone(),
            Value::List(items) => format!("[{}]", items.iter().map(shown).collect::<Vec<_>>().join(", ")),
            Value::Map(entries) => {
                let of = |entry: &Entry| format!("{}: {}", entry.key, shown(&entry.value));
                format!("{{{}}}", entries.iter().map(of).collect::<Vec<_>>().join(", "))
            }
            Value::Reset | Value::Override(_) => "tag".into(),
        }
    }

    fn service(base: &str, over: &str) -> String {
        let read = |body: &str| tree::read(&format!("services: {{web: {body}}}"), 0, &mut 0).unwrap().0.remove(0);
        let mut merged = merge(read(base), read(over), &mut Vec::new());
        settle(&mut merged);
        shown(merged.get("services").unwrap().get("web").unwrap())
    }

    #[test]
    fn files_are_merged_by_compose_rules() {
        for (base, over, want) in [
            ("{image: a, user: x}", "{image: b}", "{image: b, user: x}"),
            ("{command: [a, b]}", "{command: [c]}", "{command: [c]}"),
            (
                "{healthcheck: {test: [CMD, a], retries: 1}}",
                "{healthcheck: {test: [CMD, b]}}",
                "{healthcheck: {test: [CMD, b], retries: 1}}",
            ),
            ("{environment: [A=1, B=2]}", "{environment: {B: 3, C: }}", "{environment: {A: 1, B: 3, C: ~}}"),
            (
                "{ports: ['80:80', '81:81/tcp']}",
                "{ports: ['81:81', {target: 80, published: 80, name: x}]}",
                "{ports: [81:81, {target: 80, published: 80, name: x}]}",
            ),
            ("{volumes: ['a:/x', 'b:/y']}", "{volumes: ['c:/x:ro']}", "{volumes: [b:/y, c:/x:ro]}"),
            ("{cap_add: [A, B]}", "{cap_add: [B, C]}", "{cap_add: [A, B, C]}"),
            ("{dns: a}", "{dns: [b]}", "{dns: [a, b]}"),
            ("{env_file: a}", "{env_file: b}", "{env_file: [a, b]}"),
            (
                "{depends_on: [a]}",
                "{depends_on: {b: {condition: service_healthy}}}",
                "{depends_on: {a: {condition: service_started}, b: {condition: service_healthy}}}",
            ),
            ("{networks: [a]}", "{networks: [b]}", "{networks: {a: ~, b: ~}}"),
            ("{logging: {driver: a, options: {x: 1}}}", "{logging: {driver: b}}", "{logging: {driver: b}}"),
            (
                "{logging: {driver: a, options: {x: 1}}}",
                "{logging: {options: {y: 2}}}",
                "{logging: {driver: a, options: {x: 1, y: 2}}}",
            ),
            (
                "{deploy: {replicas: 1, resources: {limits: {cpus: 1}}}}",
                "{deploy: {replicas: 2}}",
                "{deploy: {replicas: 2, resources: {limits: {cpus: 1}}}}",
            ),
            ("{user: a}", "{user: }", "{user: a}"),
            ("{command: a, entrypoint: b}", "{command: , entrypoint: }", "{}"),
            (
                "{environment: {A: 1}, labels: [a=1]}",
                "{environment: [A], labels: {a: }}",
                "{environment: {A: ~}, labels: {a: ~}}",
            ),
            ("{build: a}", "{build: {target: b}}", "{build: {context: a, target: b}}"),
            ("{build: {context: a, target: b}}", "{build: c}", "{build: {context: c, target: b}}"),
            ("{extra_hosts: [a=1]}", "{extra_hosts: {b: [2, 3]}}", "{extra_hosts: [a=1, b=2, b=3]}"),
            ("{cap_add: !override [A]}", "{cap_add: [B]}", "{cap_add: [A, B]}"),
            ("{ports: ['80:80'], user: a}", "{ports: !reset null, user: !reset x}", "{}"),
            ("{ports: ['80:80']}", "{ports: !reset []}", "{}"),
            (
                "{ports: ['80:80'], environment: {A: 1}}",
                "{ports: !override ['81:81'], environment: !override {B: 2}}",
                "{ports: [81:81], environment: {B: 2}}",
            ),
            ("{ulimits: {nofile: {soft: 1, hard: 2}}}", "{ulimits: {nofile: 5}}", "{ulimits: {nofile: 5}}"),
        ] {
            assert_eq!(service(base, over), want, "{base} + {over}");
        }
    }

    #[test]
    fn tags_also_work_in_a_single_file() {
        let mut node =
            tree::read("a: !reset 1\nb: !override [x]\nc: {d: !reset {e: 1}}\n", 0, &mut 0).unwrap().0.remove(0);
        settle(&mut node);
        assert_eq!(shown(&node), "{b: [x], c: {}}");
    }
}
