//! Recognises the passwords in a service's `environment`.
//!
//! The masks of plans prefer to hide too much. A finding asks the user to act, so these rules prefer to miss a password.

use crate::api::listed;
use crate::model::ServiceSpec;

/// A name holds a password if one of its words ends with one of these, as `PGPASSWORD` does.
const WORD_ENDINGS: [&str; 7] = ["password", "passwd", "passphrase", "secret", "token", "secretkey", "apikey"];
/// The same for the end of the whole name.
const NAME_ENDINGS: [&str; 6] = ["_pass", "_pwd", "_api_key", "_app_key", "_private_key", "_encryption_key"];
/// A name that ends with one of these words says something about a password, as `TOKEN_TTL` does.
const ATTRIBUTES: [&str; 19] = [
    "file",
    "path",
    "dir",
    "url",
    "uri",
    "endpoint",
    "name",
    "id",
    "header",
    "type",
    "length",
    "ttl",
    "timeout",
    "lifetime",
    "expiry",
    "expiration",
    "seconds",
    "minutes",
    "days",
];
const SWITCHES: [&str; 8] = ["true", "false", "yes", "no", "on", "off", "0", "1"];

/// The text of the finding, if a service has passwords in its variables. It has their names only.
pub(super) fn plain_passwords(name: &str, service: &ServiceSpec) -> Option<String> {
    let found = service.environment.iter().filter(|(variable, value)| is_password(variable, value));
    let variables = listed(found.map(|(variable, _)| variable.clone()));
    (!variables.is_empty()).then(|| format!("every viewer can read {variables} in the environment of {name}"))
}

fn is_password(name: &str, value: &str) -> bool {
    let value = value.trim().to_ascii_lowercase();
    if value.is_empty() || SWITCHES.contains(&value.as_str()) || value.starts_with("/run/secrets/") {
        return false;
    }
    names_password(&name.to_ascii_lowercase()) || has_url_with_password(&value)
}

fn names_password(name: &str) -> bool {
    let words: Vec<&str> = name.split(|c: char| !c.is_ascii_alphanumeric()).collect();
    if words.last().is_some_and(|last| ATTRIBUTES.contains(last)) {
        return false;
    }

    let whole = format!("_{}", words.join("_"));
    let has_word = words.iter().any(|word| WORD_ENDINGS.iter().any(|ending| word.ends_with(ending)));
    // `PWD` alone is the working directory.
    has_word || (name != "pwd" && NAME_ENDINGS.iter().any(|ending| whole.ends_with(ending)))
}

/// Finds `scheme://user:password@host`, and the parameter `password=` of a URL or a connection string.
fn has_url_with_password(value: &str) -> bool {
    let has_credentials = |after_scheme: &str| {
        let authority = after_scheme.split(['/', '?', '#', ' ']).next().unwrap_or_default();
        let credentials = authority.rsplit_once('@').and_then(|(credentials, _)| credentials.split_once(':'));
        credentials.is_some_and(|(_, password)| !password.is_empty())
    };
    let is_password_parameter = |parameter: &str| parameter.strip_prefix("password=").is_some_and(|it| !it.is_empty());

    value.split("://").skip(1).any(has_credentials) || value.split(['?', '&', ';', ' ']).any(is_password_parameter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_told_from_settings() {
        for (name, value, expected) in [
            ("POSTGRES_PASSWORD", "example", true),
            ("PGPASSWORD", "1234", true),
            ("SECRET_KEY", "x", true),
            ("github.token", "x", true),
            ("DB_PASS", "x", true),
            ("API_KEY", "x", true),
            ("DATABASE_URL", "postgres://app:p@ss@db/shop", true),
            ("CACHE", "redis://:x@cache:6379", true),
            ("TOKEN_URL", "https://app:x@example.com", true),
            ("JDBC", "jdbc:postgresql://db/shop?user=app&password=x", true),
            ("POSTGRES_PASSWORD_FILE", "/etc/password", false),
            ("FILE__PASSWORD", "/run/secrets/db", false),
            ("POSTGRES_PASSWORD", "", false),
            ("ALLOW_EMPTY_PASSWORD", "Yes", false),
            ("MAX_TOKENS", "4096", false),
            ("TOKEN_TTL", "3600", false),
            ("PROXY_BYPASS", "db", false),
            ("PWD", "/app", false),
            ("DATABASE_URL", "postgres://app@db:5432/shop", false),
            ("DATABASE_URL", "postgres://app:@db/shop", false),
            ("PROFILE", "https://example.com:8443/@ada", false),
        ] {
            assert_eq!(is_password(name, value), expected, "{name}={value}");
        }
    }
}
