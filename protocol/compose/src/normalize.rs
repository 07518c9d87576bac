//! Rewrites a tree as Compose does before it interprets the keys: later duplicates win, and empty values are unset.
//!
//! Paths are relative to the top of the file, `*` stands for any key, and `[]` for any item of a list.

use std::collections::BTreeMap;

use super::merge;
use super::tree::{Node, Value};

/// Lists in which an entry replaces an earlier one with the same text before `=`.
const BY_NAME: &str = "environment labels annotations sysctls deploy.labels build.args build.labels build.tags \
    build.additional_contexts cap_add cap_drop dns dns_opt dns_search expose links profiles networks.*.aliases \
    networks.*.link_local_ips label_file";
/// Service keys for which an empty string, as from `${NAME:-}`, means that the key is not set.
const EMPTY_IS_UNSET: &str = "image user working_dir platform restart network_mode stop_signal cpuset hostname \
    domainname mac_address ipc pid uts userns_mode runtime isolation cgroup_parent dns dns_search tmpfs logging.driver \
    healthcheck.test deploy.mode deploy.endpoint_mode deploy.restart_policy.condition deploy.update_config.order \
    deploy.update_config.failure_action deploy.rollback_config.order deploy.rollback_config.failure_action \
    ports.[].mode env_file.[].format volumes.[].source secrets.[].uid secrets.[].gid configs.[].uid configs.[].gid";
/// Lists of a service in which an empty entry has no effect.
const EMPTY_ENTRIES: &str = "environment labels devices cap_add cap_drop security_opt group_add expose tmpfs sysctls \
    dns dns_opt dns_search deploy.labels deploy.placement.constraints";
/// Service keys for which 0 and -1 select the default, or no limit.
const ZERO_IS_UNSET: &str = "cpus cpu_quota cpu_period cpu_rt_period cpu_rt_runtime mem_limit mem_reservation \
    shm_size pids_limit healthcheck.retries healthcheck.interval healthcheck.timeout healthcheck.start_interval \
    deploy.resources.*.cpus deploy.resources.*.memory deploy.resources.limits.pids";

/// Calls `visit` for every node at a path.
pub fn each(node: &mut Node, path: &str, visit: &mut dyn FnMut(&mut Node)) {
    if path.is_empty() {
        return visit(node);
    }
    let (first, rest) = path.split_once('.').unwrap_or((path, ""));
    match &mut node.value {
        Value::Map(entries) => {
            for entry in entries.iter_mut().filter(|entry| first == "*" || entry.key == first) {
                each(&mut entry.value, rest, visit);
            }
        }
        Value::List(items) if first == "[]" => items.iter_mut().for_each(|item| each(item, rest, visit)),
        _ => {}
    }
}

/// Keeps one entry per identity in the lists for which Compose does that: the last one, at the place of the first.
pub fn deduplicate(root: &mut Node) {
    type Identity = fn(&Node) -> Option<String>;
    let special: [(&str, Identity); 6] = [
        ("volumes", merge::target),
        ("devices", merge::target),
        ("configs", merge::source),
        ("secrets", merge::source),
        ("tmpfs", |item| before(item, ':')),
        ("env_file", |item| item.get("path").unwrap_or(item).scalar().map(str::to_string)),
    ];
    let by_name: Identity = |item| before(item, '=');
    each(root, "services.*", &mut |service| {
        for (path, identity) in BY_NAME.split_whitespace().map(|path| (path, by_name)).chain(special) {
            each(service, path, &mut |list| keep_last(list, identity));
        }
    });
    each(root, "networks.*.labels", &mut |list| keep_last(list, by_name));
}

fn before(item: &Node, separator: char) -> Option<String> {
    item.scalar()?.split(separator).next().map(str::to_string)
}

fn keep_last(list: &mut Node, identity: fn(&Node) -> Option<String>) {
    let Value::List(items) = &mut list.value else { return };
    let mut places: BTreeMap<String, usize> = BTreeMap::new();
    for item in std::mem::take(items) {
        let place = identity(&item).map(|identity| *places.entry(identity).or_insert(items.len()));
        match place.and_then(|place| items.get_mut(place)) {
            Some(earlier) => *earlier = item,
            None => items.push(item),
        }
    }
}

/// Removes the values that Compose treats as not set. Call it after merging, because they override earlier files.
pub fn remove_unset(root: &mut Node) {
    for path in ["name", "*.*.name", "volumes.*.driver", "networks.*.driver"] {
        remove_if(root, path, str::is_empty);
    }
    each(root, "services.*", &mut |service| {
        EMPTY_IS_UNSET.split_whitespace().for_each(|path| remove_if(service, path, str::is_empty));
        ZERO_IS_UNSET.split_whitespace().for_each(|path| remove_if(service, path, is_zero));
        for path in EMPTY_ENTRIES.split_whitespace() {
            each(service, path, &mut |list| {
                if let Value::List(items) = &mut list.value {
                    items.retain(|item| item.scalar() != Some(""));
                }
            });
        }
    });
}

fn remove_if(node: &mut Node, path: &str, is_unset: fn(&str) -> bool) {
    let (parent, key) = path.rsplit_once('.').unwrap_or(("", path));
    each(node, parent, &mut |parent| {
        if parent.get(key).and_then(Node::scalar).is_some_and(is_unset) {
            parent.take(key);
        }
    });
}

/// Whether a value is -1, or 0 with any unit.
fn is_zero(text: &str) -> bool {
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    text == "-1" || (number.contains('0') && number.chars().all(|c| "0.".contains(c)))
}
