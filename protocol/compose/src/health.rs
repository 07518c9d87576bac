//! Parses `healthcheck`.

use super::extension::duration;
use super::keys;
use super::parse::{Reader, join};
use super::quantity::shown;
use super::tree::{Node, Value};
use crate::model::health::{HealthCheck, HealthTest};

/// Parses a service's `healthcheck`.
pub fn read(reader: &mut Reader, node: Node, path: &str) -> Option<HealthCheck> {
    let place = node.place;
    let mut level = reader.level(node, path, &keys::HEALTHCHECK)?;
    let mut check = HealthCheck::default();
    if let Some(entry) = level.remove("test") {
        check.test = test(reader, entry.value, &join(path, "test"));
    }
    if let Some(entry) = level.remove("disable")
        && reader.value(&entry.value, &join(path, "disable"), super::container::switch) == Some(true)
    {
        check.test = Some(HealthTest::Nothing);
    }
    if let Some(entry) = level.remove("retries") {
        let read = |text: &str| text.parse::<u64>().map_err(|_| format!("invalid number of retries '{}'", shown(text)));
        let (path, most) = (join(path, "retries"), HealthCheck::RETRIES_MAX);
        let given = reader.value(&entry.value, &path, read);
        if given.is_some_and(|retries| retries > u64::from(most)) {
            reader.warn(entry.at, &path, format!("reduced to the limit of {most}"));
        }
        check.retries = given.map(|retries| u32::try_from(retries).unwrap_or(most).min(most));
    }
    for (key, field) in [
        ("interval", &mut check.interval_ms),
        ("timeout", &mut check.timeout_ms),
        ("start_period", &mut check.start_period_ms),
        ("start_interval", &mut check.start_interval_ms),
    ] {
        if let Some(entry) = level.remove(key) {
            let given = reader.value(&entry.value, &join(path, key), duration);
            if given.is_some_and(|ms| ms > HealthCheck::TIME_MS_MAX) {
                reader.warn(entry.at, &join(path, key), "reduced to the limit of one day");
            }
            *field = given.map(|ms| ms.min(HealthCheck::TIME_MS_MAX));
        }
    }
    if let Some(message) = check.fault() {
        reader.error(place, path, message);
    }
    Some(check)
}

/// Parses a shell command, `[NONE]`, `[CMD, ARG…]` or `[CMD-SHELL, LINE]`.
fn test(reader: &mut Reader, node: Node, path: &str) -> Option<HealthTest> {
    let place = node.place;
    let Value::List(items) = node.value else {
        return reader.text(&node, path).map(HealthTest::Shell);
    };
    let words: Vec<String> = items.iter().filter_map(|item| reader.text(item, path)).collect();
    match words.first().map(String::as_str) {
        Some("NONE") => Some(HealthTest::Nothing),
        Some("CMD") if words.len() > 1 => Some(HealthTest::Command(words[1..].to_vec())),
        Some("CMD-SHELL") if words.len() == 2 => Some(HealthTest::Shell(words[1].clone())),
        Some("CMD-SHELL") if words.len() > 2 => {
            // Docker passes the further words to the shell as its arguments.
            Some(HealthTest::Command(
                ["/bin/sh".into(), "-c".into()].into_iter().chain(words.into_iter().skip(1)).collect(),
            ))
        }
        None => None,
        _ => {
            let hint = "use a shell command, [CMD, curl, -f, \"http://localhost\"], [CMD-SHELL, LINE] or [NONE]";
            reader.error_with_hint(place, path, "the list must start with CMD, CMD-SHELL or NONE", Some(hint.into()));
            None
        }
    }
}
