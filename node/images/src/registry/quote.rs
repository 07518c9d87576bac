//! Turns the body of an error response into one short line without secrets.

use std::collections::BTreeSet;

use serde_json::Value;

/// The most characters of a server's message to pass on.
const CHARS_MAX: usize = 300;
/// A shorter secret would match parts of ordinary words.
const SECRET_BYTES_MIN: usize = 4;

/// Returns the message in a body, prefixed with a colon, or an empty string if there is none.
pub(super) fn quote(body: &[u8], secrets: &BTreeSet<String>) -> String {
    let body = String::from_utf8_lossy(body);
    let body = body.trim();
    let mut text = match body.chars().next() {
        Some('{') => from_json(body),
        Some('<') => from_markup(body),
        _ => body.to_owned(),
    };

    // Remove secrets before the text is cut, or the start of one could remain.
    for secret in secrets.iter().filter(|secret| secret.len() >= SECRET_BYTES_MIN) {
        text = text.replace(secret.as_str(), "***");
    }
    let words = text.split(|c: char| c.is_control() || c.is_whitespace()).filter(|word| !word.is_empty());
    let line = words.map(without_query).collect::<Vec<_>>().join(" ");
    if line.is_empty() {
        return line;
    }

    ": ".chars().chain(line.chars().take(CHARS_MAX)).collect()
}

/// Reads an OCI error document, or the error of a token server.
fn from_json(body: &str) -> String {
    let Ok(document) = serde_json::from_str::<Value>(body) else { return String::new() };
    let entries = match document["errors"].as_array() {
        Some(entries) => entries.as_slice(),
        None => std::slice::from_ref(&document),
    };
    entries.iter().filter_map(message).collect::<Vec<_>>().join("; ")
}

fn message(entry: &Value) -> Option<&str> {
    const KEYS: [&str; 5] = ["message", "error_description", "details", "error", "code"];
    KEYS.iter().filter_map(|key| entry[*key].as_str()).find(|text| !text.is_empty())
}

/// Reads the XML error of a storage service, or the title of a page. The other elements may hold a signed request.
fn from_markup(body: &str) -> String {
    ["Code", "Message", "title"].iter().filter_map(|name| element(body, name)).collect::<Vec<_>>().join(": ")
}

fn element<'a>(body: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = body.split_once(format!("<{name}>").as_str())?;
    rest.split('<').next()
}

/// Strips the query from a word that is a URL, because the query may grant access.
fn without_query(word: &str) -> &str {
    match word.split_once('?') {
        Some((address, query)) if query.contains('=') => address,
        _ => word,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_body_is_quoted_as_one_line_without_secrets() {
        let secrets = BTreeSet::from(["hunter2".to_owned()]);
        for (body, expected) in [
            (r#"{"errors":[{"message":"a"},{"message":"b"}]}"#, ": a; b"),
            (r#"{"errors":[{"code":"DENIED","message":""}]}"#, ": DENIED"),
            (r#"{"details":"wrong password","token":"t"}"#, ": wrong password"),
            ("slow\x1b[2J\ndown\n", ": slow [2J down"),
            ("<html>", ""),
            ("<Error><Code>Denied</Code><Message>Expired</Message><Signed>s</Signed></Error>", ": Denied: Expired"),
            ("hunter2 does not open /blob?signature=s today", ": *** does not open /blob today"),
        ] {
            assert_eq!(quote(body.as_bytes(), &secrets), expected, "{body}");
        }
        assert_eq!(quote(&[b'x'; 1_000], &secrets).len(), CHARS_MAX + 2);
    }
}
