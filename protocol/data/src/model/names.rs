//! The rules for the names of apps, services, networks and hosts.

use super::template::{fill, sample};
use crate::base::ids::TaskId;

/// The maximum length of one label of a DNS name, in bytes.
const LABEL_BYTES_MAX: usize = 63;
/// The maximum length of a DNS name, in bytes.
const NAME_BYTES_MAX: usize = 253;
/// The kernel's limit on a host name, in bytes.
const HOST_NAME_BYTES_MAX: usize = 64;

/// Whether `name` can name an app: a DNS label that may also have underscores after its first character.
pub fn is_app_name(name: &str) -> bool {
    is_label(name)
        && !name.contains(|c: char| c.is_ascii_uppercase())
        && !name.starts_with(['-', '_'])
        && !name.ends_with('-')
}

/// Whether `name` can name a service. It has no dot, because dots separate the parts of a task's name.
pub fn is_service_name(name: &str) -> bool {
    is_label(name) && !name.starts_with('-')
}

/// Whether `name` can name a network.
pub fn is_network_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(|c| is_label_char(c) || c == '.')
}

/// Whether a resolver can look `name` up. Like Docker, this allows underscores.
pub fn is_host_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX && name.split('.').all(is_label)
}

/// Whether `template` is a valid `hostname`, once its placeholders are filled in.
pub fn is_host_name_template(template: &str) -> bool {
    let name = sample(template);
    template.len() <= NAME_BYTES_MAX && name.len() <= HOST_NAME_BYTES_MAX && is_host_name(&name)
}

/// The host name of a task on `machine`: the service's `hostname`, or else `SERVICE-SLOT`.
pub fn host_name(template: Option<&str>, task: &TaskId, machine: &str) -> String {
    match template.map(|template| fill(template, task, machine)) {
        Some(name) => name.chars().take(HOST_NAME_BYTES_MAX).collect(),
        None => {
            // A long service name is shortened first, so that the tasks' names stay distinct.
            let room = LABEL_BYTES_MAX.saturating_sub(task.slot.len() + 1).max(1);
            let whole = task.service.chars().take(room).chain(['-']).chain(task.slot.chars());
            whole.map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).take(LABEL_BYTES_MAX).collect()
        }
    }
}

fn is_label(label: &str) -> bool {
    (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.chars().all(is_label_char)
}

fn is_label_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::AppId;

    fn task(service: &str, slot: &str) -> TaskId {
        TaskId { app: AppId { name: "shop".into(), ..AppId::default() }, service: service.into(), slot: slot.into() }
    }

    #[test]
    fn a_host_name_comes_from_the_template_or_the_slot() {
        for (template, expected) in [
            (None, "main-db-2"),
            (Some("db.example.org"), "db.example.org"),
            (Some("{{.Service.Name}}-{{ .Task.Slot }}.{{.Node.Hostname}}"), "shop_main_db-2.m1"),
        ] {
            assert_eq!(host_name(template, &task("main_db", "2"), "m1"), expected);
            assert!(template.is_none_or(is_host_name_template));
        }
        for invalid in ["", "a b", "a\nb", "a..b", "{{.Task.ID}}", "{{.Task.Slot", &"a.".repeat(40)] {
            assert!(!is_host_name_template(invalid), "{invalid:?}");
        }
    }

    #[test]
    fn tasks_of_a_service_with_a_long_name_have_distinct_host_names() {
        let name = host_name(None, &task(&"a".repeat(63), "12"), "m1");
        assert_eq!(name, format!("{}-12", "a".repeat(60)));
    }
}
