//! Selects what an entry says about a request. Only listed fields get there, because any other may hold a secret.

use std::fmt;

use rialto_operations::audit::Recording;
use rialto_protocol::api::session::Open;
use rialto_protocol::model::token::TOKEN_PREFIX;
use serde::Deserializer;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde_json::Value;

use super::Trail;

/// The top-level fields of a body that name the object, and those that are recorded as facts.
const NAME_FIELDS: &[&str] = &["app", "name", "user"];
const FACT_FIELDS: &[&str] = &[
    "accept_data_loss",
    "action",
    "cluster_admin",
    "days",
    "dry_run",
    "from",
    "from_namespace",
    "from_volume",
    "machine",
    "machines",
    "namespaces",
    "replicas",
    "reusable",
    "revision",
    "role",
    "service",
    "services",
    "skip",
    "to",
    "ttl_seconds",
    "uses",
];
/// The top-level fields that hold settings. Everything below them is recorded, so none may have a secret part.
const SETTING_FIELDS: &[&str] = &[
    "access_log",
    "add_domains",
    "allow",
    "backup",
    "branch",
    "default_limits",
    "disallow",
    "domain",
    "files",
    "floating_address_ms",
    "from_target",
    "guaranteed",
    "hard",
    "heartbeat_ms",
    "hosts",
    "idle_ms",
    "interval_ms",
    "join_timeout_ms",
    "labels",
    "limit",
    "machine_ms",
    "max",
    "min",
    "min_runtime_ms",
    "mode",
    "path",
    "paused",
    "place",
    "policy",
    "ports",
    "priorities",
    "profiles",
    "reclaim_grace_ms",
    "remove_domains",
    "repo",
    "shape",
    "trusted_proxies",
    "url",
    "weight",
];
/// The most facts that one such field gives.
const FACTS_MAX: usize = 32;
const QUERY_FIELDS: &[&str] = &["force", "machine", "port", "service", "volumes"];
/// The maximum lengths of any text, and of a value from a body or a query.
const TEXT_BYTES_MAX: usize = 256;
const VALUE_BYTES_MAX: usize = 128;
/// The start of an invitation's token.
const INVITATION_PREFIX: &str = "rialto1.";
const HIDDEN: &str = "(hidden)";

/// Shortens a text, replaces its control characters, and ends it before a token.
pub(super) fn clean(text: &str) -> String {
    let token = [TOKEN_PREFIX, INVITATION_PREFIX].into_iter().filter_map(|prefix| find_token(text, prefix)).min();
    let end = token.unwrap_or(text.len());
    let kept = (0..=end.min(TEXT_BYTES_MAX)).rev().find_map(|end| text.get(..end)).unwrap_or_default();
    let rest = if kept.len() < end { "…" } else { token.map_or("", |_| HIDDEN) };
    kept.replace(char::is_control, " ") + rest
}

/// A task of an app named `rialto1` has such a prefix too, but a shorter part after it.
fn find_token(text: &str, prefix: &str) -> Option<usize> {
    let is_long = |at: &usize| text[at + prefix.len()..].split(['.', ' ']).next().is_some_and(|part| part.len() > 63);
    text.match_indices(prefix).map(|(at, _)| at).find(is_long)
}

/// The text of a variable part of a path. A token or an invitation may be given by its secret.
pub fn segment<'a>(name: &str, value: &'a str) -> &'a str {
    let is_id = value.len() <= 32 && value.bytes().all(|byte| byte.is_ascii_hexdigit());
    if matches!(name, "token" | "invitation") && !is_id { HIDDEN } else { value }
}

/// Whether a value is a name or a number. A URL is not, because it can hold a password.
fn is_plain(text: &str) -> bool {
    (1..=VALUE_BYTES_MAX).contains(&text.len()) && text.chars().all(|c| c.is_alphanumeric() || "._-/@+".contains(c))
}

fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => is_plain(text).then(|| text.clone()),
        Value::Number(_) | Value::Bool(true) => Some(value.to_string()),
        Value::Array(items) => {
            let texts: Vec<String> = items.iter().filter_map(text_of).collect();
            (!texts.is_empty()).then(|| texts.join(","))
        }
        _ => None,
    }
}

/// An address without the parts that can hold a password: its user, its query and, unless `keeps_path`, its path.
fn address(text: &str, keeps_path: bool) -> String {
    let text = match text.split_once(['?', '#']) {
        Some((_, query)) if query.contains('@') => return HIDDEN.into(),
        Some((before, _)) => before,
        None => text,
    };
    let (scheme, rest) = text.split_at(text.find("://").filter(|at| !text[..*at].contains('@')).map_or(0, |at| at + 3));
    let (user, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    match keeps_path {
        true => format!("{scheme}{rest}"),
        false if user.contains('/') || scheme.is_empty() => HIDDEN.into(),
        false => format!("{scheme}{}", rest.split('/').next().unwrap_or_default()),
    }
}

/// Adds the values of a setting by their paths.
fn flatten(path: String, value: &Value, facts: &mut Vec<(String, String)>) {
    let key = path.rsplit('.').next().unwrap_or_default();
    let text = match value {
        _ if facts.len() >= FACTS_MAX => return,
        Value::Object(map) => {
            return map.iter().for_each(|(key, value)| flatten(format!("{path}.{key}"), value, facts));
        }
        Value::Array(items) => {
            return items.iter().filter(|item| !item.is_object()).for_each(|item| flatten(path.clone(), item, facts));
        }
        Value::Null if path.starts_with("labels.") => "(removed)".into(),
        Value::Null => return,
        // A user may give the value of a secret in place of its name.
        Value::String(text) if key == "secret" || text.contains('\n') => HIDDEN.into(),
        Value::String(text) if ["directory", "from_target", "repo", "target", "to", "url"].contains(&key) => {
            // The path of a webhook is its password.
            address(text, key != "url")
        }
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    facts.push((path, text));
}

/// Reads the listed fields of a JSON object.
struct Listed;

impl<'de> Visitor<'de> for Listed {
    type Value = Vec<(String, String)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut fields = Vec::new();
        while let Some(key) = map.next_key::<String>()? {
            if NAME_FIELDS.contains(&key.as_str()) || FACT_FIELDS.contains(&key.as_str()) {
                fields.extend(text_of(&map.next_value()?).map(|text| (key, text)));
            } else if SETTING_FIELDS.contains(&key.as_str()) {
                let mut facts = Vec::new();
                flatten(key, &map.next_value()?, &mut facts);
                fields.extend(facts);
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(fields)
    }
}

fn listed(json: &[u8]) -> Vec<(String, String)> {
    serde_json::Deserializer::from_slice(json).deserialize_map(Listed).unwrap_or_default()
}

/// Describes a session by its program or path. Arguments and variables often hold passwords.
fn purpose(open: &Open) -> String {
    match open {
        Open::Exec(exec) => {
            let program = exec.command.first().and_then(|first| first.split_whitespace().next());
            let program = program.filter(|program| is_plain(program)).unwrap_or(HIDDEN);
            match exec.command.len().saturating_sub(1) {
                0 => format!("run {program}"),
                1 => format!("run {program} with 1 argument"),
                count => format!("run {program} with {count} arguments"),
            }
        }
        Open::Attach { input, .. } => if *input { "with input" } else { "without input" }.into(),
        Open::Read { path } => format!("read {path}"),
        Open::Write { path, .. } => format!("write {path}"),
    }
}

impl Trail {
    /// Adds what a session does.
    pub fn purpose(&self, open: &Open) -> &Self {
        self.detail(&purpose(open))
    }

    /// Adds the listed fields of a JSON body.
    pub fn body(&self, json: &[u8]) {
        let found = self.with(|draft| (draft.recording, draft.entry.target.is_empty()));
        let Some((Recording::Each, mut lacks_target)) = found else { return };
        for (key, text) in listed(json) {
            if NAME_FIELDS.contains(&key.as_str()) && std::mem::take(&mut lacks_target) {
                self.target(&text);
            } else {
                self.detail(&format!("{key}={text}"));
            }
        }
    }

    /// Adds the listed parameters of a query, and notes its namespace.
    pub fn query(&self, query: &str) {
        let find = |key: &str| {
            let mut pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "true")));
            pairs.find(|pair| pair.0 == key).map(|pair| pair.1).filter(|value| is_plain(value))
        };
        self.with(|draft| draft.named = find("namespace").map(Into::into));
        for (key, value) in QUERY_FIELDS.iter().filter_map(|key| Some((key, find(key)?))) {
            self.detail(&format!("{key}={value}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use rialto_protocol::api::session::Exec;

    use super::*;

    #[test]
    fn only_listed_plain_fields_are_read() {
        let body = br#"{"value": "hunter2", "spec": {"name": "hunter2"}, "to": "rest:https://u:hunter2@host",
            "replicas": 3, "services": ["web", "db"], "reusable": false}"#;
        assert_eq!(listed(body), [("replicas".into(), "3".into()), ("services".into(), "web,db".into())]);
        assert!(listed(b"[1]").is_empty());
    }

    #[test]
    fn settings_are_recorded_without_their_secret_parts() {
        for (body, expected) in [
            (
                r#""allow": ["privileged", "bind=/srv/*"], "hard": false"#,
                "allow=privileged allow=bind=/srv/* hard=false",
            ),
            (r#""labels": {"rack": "a", "zone": null}"#, "labels.rack=a labels.zone=(removed)"),
            (r#""repo": "https://ada:hunter/2@git.test/fork?key=hunter2""#, "repo=https://git.test/fork"),
            (r#""repo": "https://ada:hunter?2@git.test/fork""#, "repo=(hidden)"),
            (r#""url": "https://ada:hunter2@hooks.test:8/hunter2""#, "url=https://hooks.test:8"),
            (r#""url": "https://hooks.test/a@hunter2""#, "url=(hidden)"),
            (r#""url": "hunter2", "files": [{"text": "hunter2"}]"#, "url=(hidden)"),
            (
                r#""passphrase": "hunter2", "policy": {"to": "s3:https://a:hunter2@s3.test/b"}"#,
                "policy.to=s3:https://s3.test/b",
            ),
        ] {
            let facts = listed(format!("{{{body}}}").as_bytes()).into_iter().map(|(key, text)| format!("{key}={text}"));
            assert_eq!(Vec::from_iter(facts).join(" "), expected);
        }
    }

    #[test]
    fn a_text_is_short_and_holds_no_token() {
        assert_eq!(clean(&format!("a\nb {TOKEN_PREFIX}{}", "x".repeat(200))), "a b (hidden)");
        assert_eq!(clean("rialto1.web.1"), "rialto1.web.1");
        assert_eq!(clean(&format!("a{}", "é".repeat(200))), format!("a{}…", "é".repeat(127)));
    }

    #[test]
    fn a_command_is_described_without_its_arguments() {
        let of = |command: &[&str]| {
            purpose(&Open::Exec(Exec {
                command: command.iter().map(|word| word.to_string()).collect(),
                ..Exec::default()
            }))
        };
        assert_eq!(of(&["mysql", "-phunter2"]), "run mysql with 1 argument");
        assert_eq!([of(&["mysql -phunter2"]), of(&["PASSWORD=hunter2 psql"])], ["run mysql", "run (hidden)"]);
    }
}
