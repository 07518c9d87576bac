//! Parses the keys that weaken a container's isolation: `privileged`, `security_opt`, `pid`, `ipc`, `uts` and `cgroup`.

use std::collections::BTreeMap;

use super::container::switch;
use super::parse::{Reader, join};
use super::quantity::shown;
use super::suggest;
use super::tree::{Entry, Node, Value};
use crate::model::container::{Container, OPTIONS_MAX, Seccomp};
use crate::model::host_namespace::HostNamespace;

/// Removes these keys from a service's entries and stores their values in `container`.
pub fn read(reader: &mut Reader, level: &mut BTreeMap<&'static str, Entry>, path: &str, container: &mut Container) {
    if let Some(entry) = level.remove("privileged") {
        container.privileged = reader.value(&entry.value, &join(path, "privileged"), switch).unwrap_or_default();
        // Nested containers would inherit `no-new-privileges`. `security_opt` can still ask for it.
        container.gains_privileges = container.privileged;
    }
    if let Some(entry) = level.remove("security_opt") {
        security(reader, entry.value, &join(path, "security_opt"), container);
    }
    for namespace in HostNamespace::ALL {
        let key = namespace.key();
        let Some(entry) = level.remove(key).filter(|entry| key != "pid" || !matches!(entry.value.value, Value::Null))
        else {
            continue;
        };
        let read = |text: &str| match (namespace, text) {
            (_, "host") => Ok(true),
            (_, "private") | (HostNamespace::Ipc, "shareable" | "none") => Ok(false),
            _ if text.starts_with("service:") || text.starts_with("container:") => Err(format!(
                "tasks cannot share a namespace, because they may run on different machines; run the programs in one \
                 service, or use {key}: host"
            )),
            _ => Err(suggest::none_of(text, &["host", "private"])),
        };
        if reader.value(&entry.value, &join(path, key), read) == Some(true) {
            container.host_namespaces.insert(namespace);
        }
    }
}

fn security(reader: &mut Reader, node: Node, path: &str, container: &mut Container) {
    let items = reader.items(node, path, OPTIONS_MAX);
    reader.each_once(&items, path);
    for item in items {
        let Some(text) = reader.text(&item, path) else { continue };
        let (key, value) = text.split_once(['=', ':']).unwrap_or((&text, ""));
        let mut ignored = |why: &str| reader.warn(item.place, path, format!("ignored: {why}"));
        match (key, value) {
            ("no-new-privileges", "" | "1") => container.gains_privileges = false,
            ("no-new-privileges", value) if switch(value).is_ok() => {
                container.gains_privileges = switch(value) == Ok(false);
            }
            ("seccomp", "unconfined") => container.seccomp = Seccomp::Unconfined,
            ("seccomp", "builtin") => container.seccomp = Seccomp::Default,
            ("seccomp", file) if !file.is_empty() => container.seccomp = Seccomp::File(file.into()),
            // Tasks have neither SELinux labels nor AppArmor profiles.
            ("label", "disable") | ("disable", "") | ("apparmor", "unconfined") => {}
            ("label", _) => ignored("tasks run without an SELinux label"),
            ("apparmor", _) => ignored("tasks run without an AppArmor profile"),
            ("systempaths", _) => ignored("the sensitive paths in /proc and /sys stay masked; privileged unmasks them"),
            ("writable-cgroups", _) => ignored("/sys/fs/cgroup stays read-only"),
            ("credentialspec", _) => ignored("credentialspec is for Windows containers"),
            _ => {
                let hint = "use seccomp=FILE, seccomp=unconfined or no-new-privileges:true";
                let message = format!("unknown security option '{}'", shown(&text));
                reader.error_with_hint(item.place, path, message, Some(hint.into()));
            }
        }
    }
}
