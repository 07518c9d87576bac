//! Masks values that look like credentials in the text form of plans and conflicts.
//!
//! The rules are heuristics and prefer to hide too much. A value is JSON text that may have been truncated, so it is
//! scanned rather than parsed. Everything from the first credential to the end of the value is hidden, because the end
//! of a password cannot be recognised.

use serde_json::Value;

use super::plan::{FieldChange, Plan, WordedPlan, conflict_changes};
use crate::model::backup_target::Target;

const MASK: &str = "********";
/// A name that contains one of these names a credential.
const NAME_PARTS: [&str; 13] = [
    "pass",
    "pwd",
    "secret",
    "token",
    "key",
    "credential",
    "auth",
    "private",
    "salt",
    "signature",
    "cookie",
    "webhook",
    "license",
];
/// These are too short to match inside another word.
const NAME_WORDS: [&str; 8] = ["pw", "pin", "dsn", "jwt", "sig", "psk", "pat", "hash"];
/// A name that ends with one of these names the location of a credential.
const LOCATION_WORDS: [&str; 3] = ["file", "path", "dir"];
/// The next word after one of these is a credential.
const INTRODUCERS: [&str; 5] = ["bearer", "basic", "requirepass", "masterauth", "password"];
/// Programs that take a password after a one-letter flag.
const SHORT_FLAGS: [(&str, &str); 9] = [
    ("mysql", "-p"),
    ("mariadb", "-p"),
    ("mongo", "-p"),
    ("sshpass", "-p"),
    ("login", "-p"),
    ("sqlcmd", "-P"),
    ("redis-cli", "-a"),
    ("valkey-cli", "-a"),
    ("curl", "-u"),
];
/// The minimum length of a word that is taken for a generated key.
const RANDOM_CHARS_MIN: usize = 20;
/// The fields that hold only identifiers, which may look random.
const IDENTIFIER_FIELDS: [&str; 2] = ["image", "image_digest"];
/// The note of a plan whose text hides something.
const MASKED_NOTE: &str = "values that look like credentials are masked; --show-secrets shows them";

/// Returns the plan with its credentials masked, and a note if there were any.
pub fn masked(plan: &Plan) -> Plan {
    let mut shown = plan.clone();
    mask_plan(&mut shown);
    if shown != *plan {
        shown.notes.push(MASKED_NOTE.into());
    }
    shown
}

/// Masks the credentials in a plan.
pub fn mask_plan(plan: &mut Plan) {
    plan.services.iter_mut().flat_map(|service| &mut service.fields).for_each(mask_change);
}

impl WordedPlan {
    /// Masks the credentials in the fields and in the settings.
    pub fn mask(&mut self) {
        mask_plan(&mut self.plan);
        self.settings.values_mut().flatten().for_each(mask_change);
    }

    /// Returns the plan with its credentials masked, and a note if its settings had any.
    #[must_use]
    pub fn masked(&self) -> Self {
        let mut shown = self.clone();
        shown.mask();
        if shown.settings != self.settings {
            shown.plan.notes.push(MASKED_NOTE.into());
        }
        shown
    }
}

fn mask_change(change: &mut FieldChange) {
    for value in [&mut change.before, &mut change.after].into_iter().flatten() {
        *value = mask(variable_in(&change.field), value);
    }
}

/// Drops the start of a path that leads to a variable.
fn variable_in(path: &str) -> &str {
    path.find("environment.").map_or(path, |at| &path[at..])
}

/// Masks the credentials in a service's spec. `field` is the path of `value` within the spec.
pub fn masked_json(field: &str, value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let masked = |(key, value): (String, Value)| {
                let value = masked_json(format!("{field}.{key}").trim_start_matches('.'), value);
                (key, value)
            };
            Value::Object(fields.into_iter().map(masked).collect())
        }
        value if mask(field, &value.to_string()).ends_with(MASK) => MASK.into(),
        value => value,
    }
}

/// Prepares the description of a conflict for display: it gets the terms of an app file, and its values are masked. The
/// description has the form `FIELD is VALUE, and …`.
pub fn masked_conflict(conflict: &str) -> String {
    let Some(changes) = conflict_changes(conflict) else {
        let Some((path, rest)) = conflict.split_once(" is ") else { return conflict.into() };
        return format!("{path} is {}", mask_text(variable_in(path), rest));
    };
    let sentence = |mut change: FieldChange| {
        mask_change(&mut change);
        let (key, value) = (change.field, change.after.unwrap_or_else(|| "not set".into()));
        match change.before {
            _ if value == MASK => format!("{key} is {MASK}"),
            Some(other) => format!("{key} is {value}, and a concurrent change set {other}"),
            None => format!("{key} is {value}, and a concurrent change removed it"),
        }
    };
    changes.into_iter().map(sentence).collect::<Vec<_>>().join("; ")
}

fn mask(field: &str, value: &str) -> String {
    let is_text = value.starts_with(['"', '[']) && !["\"\"", "\"true\"", "\"false\"", "[]"].contains(&value);
    if is_text { mask_text(field, value) } else { value.into() }
}

fn mask_text(field: &str, value: &str) -> String {
    if IDENTIFIER_FIELDS.iter().any(|name| field.rsplit('.').next() == Some(name)) {
        return value.into();
    }
    if field.strip_prefix("environment.").is_some_and(|name| names_credential(name, value)) {
        return MASK.into();
    }
    // `sftp:USER@HOST:PATH` looks like a password, but a valid target has none.
    if is_backup_target(field, value) {
        return value.into();
    }
    match [url_password(value), first_credential(value)].into_iter().flatten().min() {
        Some(start) => format!("{}{MASK}", value[..start].strip_suffix("\\").unwrap_or(&value[..start])),
        None => value.into(),
    }
}

fn is_backup_target(field: &str, value: &str) -> bool {
    let is_setting = field.ends_with("backup.to") && !field.starts_with("environment.");
    is_setting && Target::parse(value.trim_matches('"')).is_ok()
}

/// Whether a variable, flag or setting called `name` holds a credential. `value` is the text after the name.
fn names_credential(name: &str, value: &str) -> bool {
    let name = name.to_lowercase();
    let words: Vec<&str> = name.split(|c: char| !c.is_ascii_alphanumeric()).collect();
    let is_path = value.trim_start_matches(['"', '\\', '=', ':', ',', ' ']).starts_with('/');
    if is_path && words.last().is_some_and(|last| LOCATION_WORDS.contains(last)) {
        return false;
    }
    NAME_PARTS.iter().any(|part| name.contains(part)) || words.iter().any(|word| NAME_WORDS.contains(word))
}

/// The start of the password in the first `user:password@host`, with or without a scheme.
fn url_password(value: &str) -> Option<usize> {
    let mut offset = 0;
    for word in value.split([' ', '"']) {
        let start = word.find("://").map_or(0, |at| at + 3);
        let rest = &word[start..];
        // Truncation may have removed the `@`.
        let end = rest.rfind('@').or_else(|| (start > 0 && rest.ends_with('…')).then_some(rest.len()));
        let user = &rest[..end.unwrap_or(0)];
        match user.find(':') {
            Some(colon) if !user[..colon].contains('/') => return Some(offset + start + colon + 1),
            // A token may stand in place of the user.
            None if start > 0 && rest.contains('@') && !user.contains('/') && user.len() >= RANDOM_CHARS_MIN => {
                return Some(offset + start);
            }
            _ => offset += word.len() + 1,
        }
    }
    None
}

/// The start of the first credential that is introduced by a name or flag, or that looks generated.
fn first_credential(value: &str) -> Option<usize> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || "-_+".contains(c);
    let mut start = 0;
    while let Some(skipped) = value[start..].find(is_word) {
        start += skipped;
        let end = value[start..].find(|c| !is_word(c)).map_or(value.len(), |length| start + length);
        let (word, rest) = (&value[start..end], &value[end..]);
        let flag =
            SHORT_FLAGS.iter().find(|(program, flag)| word.starts_with(flag) && value[..start].contains(program));
        if looks_generated(word) || word == "-----BEGIN" {
            return Some(start);
        }
        if let Some((_, flag)) = flag.filter(|(_, flag)| word != *flag) {
            return Some(start + flag.len());
        }
        let is_assigned = rest.trim_start_matches(['\\', '"', ' ']).starts_with(['=', ':']);
        let introduces = flag.is_some()
            || INTRODUCERS.contains(&word.to_lowercase().as_str())
            || ((is_assigned || word.starts_with('-')) && names_credential(word, rest));
        let gap = rest.find(|c| !"\"\\=:, ]".contains(c));
        if let Some(gap) = gap.filter(|gap| introduces && *gap > 0) {
            return Some(end + gap);
        }
        start = end;
    }
    None
}

/// Whether a word has a long run of letters and digits that alternate more often than they do in names.
fn looks_generated(word: &str) -> bool {
    let class = |byte: u8| (byte.is_ascii_digit(), byte.is_ascii_uppercase());
    word.split(['-', '_']).any(|run| {
        let changes = run.as_bytes().windows(2).filter(|pair| class(pair[0]) != class(pair[1])).count();
        run.len() >= RANDOM_CHARS_MIN && changes >= 4 && run.bytes().any(|byte| byte.is_ascii_digit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_masked_by_name() {
        for name in ["DB_PASSWORD", "PGPASSWORD", "api_key", "MYSQL_PWD", "JWT", "SENTRY_DSN", "admin.pw", "TOKEN_FILE"]
        {
            assert_eq!(mask(&format!("environment.{name}"), "\"hunter2\""), MASK, "{name}");
        }
    }

    #[test]
    fn credentials_inside_values_are_masked_to_the_end() {
        for (value, shown) in [
            (r#""postgres://app:hunter2@db/shop""#, r#""postgres://app:"#),
            (r#""redis://:hun/ter@2@cache""#, r#""redis://:"#),
            (r#""amqp://app:hunter2hunt…"#, r#""amqp://app:"#),
            (r#""app:hunter2@tcp(db)/shop""#, r#""app:"#),
            (r#""https://abcdefghijklmnopqrstuvwxyz@git.example/x""#, r#""https://"#),
            (r#""Server=db;Password=hunter 2;""#, r#""Server=db;Password="#),
            (r#""https://example.com/?a=1&token=hunter2""#, r#""https://example.com/?a=1&token="#),
            (r#""{\"apiKey\": \"hunter2\"}""#, r#""{\"apiKey\": \""#),
            (r#"["redis-server","--requirepass","hunter2"]"#, r#"["redis-server","--requirepass",""#),
            (r#"["sh","-c","mysqladmin ping -phunter2"]"#, r#"["sh","-c","mysqladmin ping -p"#),
            (r#"["redis-cli","-a","hunter2"]"#, r#"["redis-cli","-a",""#),
            (r#""-Ddb.password=hunter2""#, r#""-Ddb.password="#),
            (r#""Bearer hunter2""#, r#""Bearer "#),
            (r#""x 9f86d081884c7d659a2feaa0c55ad015""#, r#""x "#),
            (r#""-----BEGIN RSA PRIVATE KEY-----\nMII""#, r#"""#),
        ] {
            assert_eq!(mask("environment.SETTING", value), format!("{shown}{MASK}"));
        }
    }

    #[test]
    fn a_plan_masks_passwords_but_no_valid_backup_target() {
        for (field, value, shown) in [
            ("environment.URL", r#""postgres://app:hunter2@db""#, r#""postgres://app:********"#),
            ("command", r#"["redis-cli","-a","hunter2"]"#, r#"["redis-cli","-a","********"#),
            ("environment.PASSWORD", r#""hunter2""#, MASK),
            ("x-rialto.backup.to", r#""sftp:u@nas:/srv""#, r#""sftp:u@nas:/srv""#),
            ("x-rialto.backup.to", r#""sftp://u:hunter2@nas/srv""#, r#""sftp://u:********"#),
            ("environment.backup.to", r#""sftp:hunter2@db:22""#, r#""sftp:********"#),
        ] {
            let mut change = FieldChange { field: field.into(), before: None, after: Some(value.into()) };
            mask_change(&mut change);
            assert_eq!(change.after.as_deref(), Some(shown));
        }
    }

    #[test]
    fn both_sides_of_a_conflict_are_masked() {
        let conflict = |name| format!(r#"services.db.environment.{name} is "a", and a concurrent change set "b""#);
        assert_eq!(masked_conflict(&conflict("PASSWORD")), format!("services.db.environment.PASSWORD is {MASK}"));
        assert_eq!(masked_conflict(&conflict("LEVEL")), conflict("LEVEL"));
    }

    #[test]
    fn a_conflict_has_the_terms_of_a_file() {
        for (stored, shown) in [
            (
                "limits.memory_bytes is 1048576, and a concurrent change set 2097152",
                "deploy.resources.limits.memory is 1m, and a concurrent change set 2m",
            ),
            (
                "container.health.interval_ms is 9000, and a concurrent change removed it",
                "healthcheck.interval is 9s, and a concurrent change removed it",
            ),
            (
                r#"metadata.labels.a.b is not set, and a concurrent change set "c""#,
                r#"labels.a.b is not set, and a concurrent change set "c""#,
            ),
            ("unknown is 1, and a concurrent change set 2", "unknown is 1, and a concurrent change set 2"),
        ] {
            assert_eq!(masked_conflict(&format!("services.db.{stored}")), format!("services.db.{shown}"));
        }
    }

    #[test]
    fn other_values_are_shown() {
        for (field, value) in [
            ("environment.LEVEL", r#""débogage""#),
            ("environment.URL", r#""http://db:5432/shop""#),
            ("environment.MAIL", r#""ops@example.com""#),
            ("environment.DB_PASSWORD_FILE", r#""/run/secrets/db""#),
            ("environment.AUTH_ENABLED", r#""true""#),
            ("environment.SHIPPING", r#""org.example.AbstractShippingProviderFactory""#),
            ("command", r#"["mkdir","-p","/data"]"#),
            ("command", r#"["serve","--key-file=/etc/tls.pem"]"#),
            ("image_digest", r#""sha256:9f86d081884c7d659a2feaa0c55ad015""#),
            ("replicas", "3"),
        ] {
            assert_eq!(mask(field, value), value);
        }
    }
}
