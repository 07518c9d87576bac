//! Swarm's placeholders, which give each task of a service its own host name, variables and mounts.

use crate::base::ids::{AppId, TaskId};

/// The placeholder for a task's slot.
pub const SLOT: &str = "{{.Task.Slot}}";
/// The placeholder for the name of a task's machine.
pub(crate) const MACHINE: &str = "{{.Node.Hostname}}";
/// All placeholders, for messages.
pub const SUPPORTED: &str = "{{.Service.Name}}, {{.Task.Slot}} and {{.Node.Hostname}}";

/// A value that a template can refer to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placeholder {
    /// `APP_SERVICE`, as in a Swarm stack.
    Service,
    Slot,
    Machine,
}

const NAMES: [(&str, Placeholder); 3] = [
    (".Service.Name", Placeholder::Service),
    (".Task.Slot", Placeholder::Slot),
    (".Node.Hostname", Placeholder::Machine),
];

/// Splits a text at its first placeholder.
fn split(text: &str) -> Option<(&str, Placeholder, &str)> {
    text.match_indices("{{").find_map(|(at, _)| {
        let inner = text[at + 2..].trim_start();
        NAMES.into_iter().find_map(|(name, placeholder)| {
            Some((&text[..at], placeholder, inner.strip_prefix(name)?.trim_start().strip_prefix("}}")?))
        })
    })
}

/// Whether a text has any placeholder.
pub fn is_template(text: &str) -> bool {
    split(text).is_some()
}

/// Whether a text has this placeholder.
pub fn has(text: &str, wanted: Placeholder) -> bool {
    std::iter::successors(split(text), |(.., rest)| split(rest)).any(|(_, placeholder, _)| placeholder == wanted)
}

/// Fills in the placeholders for a task on `machine`. Other text in braces stays, because programs have their own
/// templates.
pub fn fill(mut text: &str, task: &TaskId, machine: &str) -> String {
    let mut filled = String::with_capacity(text.len());
    while let Some((before, placeholder, rest)) = split(text) {
        filled.push_str(before);
        match placeholder {
            Placeholder::Service => filled.extend([task.app.name.as_str(), "_", task.service.as_str()]),
            Placeholder::Slot => filled.push_str(&task.slot),
            Placeholder::Machine => filled.push_str(machine),
        }
        text = rest;
    }
    filled + text
}

/// Fills in the shortest possible values, so that a template can be validated without a task.
pub fn sample(text: &str) -> String {
    let app = AppId { name: "a".into(), ..AppId::default() };
    fill(text, &TaskId { app, service: "a".into(), slot: "1".into() }, "m")
}

/// Whether a text refers to one of Swarm's other placeholders, such as `{{.Task.ID}}`.
pub fn has_unsupported(text: &str) -> bool {
    let is_swarm = |inner: &str| [".Service.", ".Task.", ".Node."].iter().any(|name| inner.starts_with(name));
    text.contains("{{") && sample(text).split("{{").skip(1).map(str::trim_start).any(is_swarm)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_placeholders_are_filled() {
        for (text, expected, is_unsupported) in [
            ("{{.Service.Name}}/{{ .Task.Slot }}@{{.Node.Hostname}}", "a_a/1@m", false),
            ("{{.Container.Name}} {{.Task.Slot}} {{", "{{.Container.Name}} 1 {{", false),
            ("{{.Task.ID}}-{{.Task.Slots}}", "{{.Task.ID}}-{{.Task.Slots}}", true),
        ] {
            assert_eq!((sample(text).as_str(), has_unsupported(text)), (expected, is_unsupported));
        }
        assert!(has("{{.Node.Hostname}}{{.Task.Slot}}", Placeholder::Slot) && !has(SLOT, Placeholder::Machine));
    }
}
