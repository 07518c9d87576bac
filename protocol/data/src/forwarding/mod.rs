//! The receivers of logs: their setting, their API types, and the rules for retries and for a full buffer.

use std::collections::BTreeMap;

use crate::model::namespace::qualify;
use crate::model::secret::SETTING_PREFIX;
use crate::model::setting::Topic;
use crate::model::volume::whole_name_fault;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const URL_BYTES_MAX: usize = 2_048;
const CA_BYTES_MAX: usize = 32 << 10;
const HEADERS_MAX: usize = 16;
/// The path that OTLP defines for logs.
const DEFAULT_PATH: &str = "/v1/logs";

/// A server that accepts logs by OTLP over HTTP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LogReceiverSpec {
    /// The `http://` or `https://` URL. Without a path, it gets `/v1/logs`. It is not secret.
    pub url: String,
    /// A secret of the request's namespace that holds request headers, one `Name: value` per line. A receiver of
    /// the cluster keeps a copy, which no namespace can read or change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headers_secret: Option<String>,
    /// Certificate authorities in PEM format, which are trusted in addition to the machine's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
}

impl LogReceiverSpec {
    pub fn new(url: String, headers_secret: Option<String>, ca: Option<String>) -> Self {
        Self { url, headers_secret, ca }
    }

    /// The first invalid field and the reason. The HTTP client checks the syntax of the URL and of the CA.
    pub fn fault(&self) -> Option<(&'static str, String)> {
        if self.url.len() > URL_BYTES_MAX {
            return Some(("url", format!("the URL is longer than {URL_BYTES_MAX} bytes")));
        }
        if self.url.contains(|c: char| c.is_whitespace() || c.is_control() || c == '\\') {
            return Some(("url", "the URL contains a space, a backslash or a control character".into()));
        }
        if self.url.split(['?', '#']).next().is_some_and(|start| start.contains('@')) {
            let message = "the URL must not contain credentials; put an Authorization header in a secret";
            return Some(("url", message.into()));
        }
        if self.ca.as_ref().is_some_and(|ca| ca.len() > CA_BYTES_MAX) {
            return Some(("ca", format!("the CA is larger than {} KiB", CA_BYTES_MAX >> 10)));
        }
        Some(("headers_secret", whole_name_fault(self.headers_secret.as_ref()?)?))
    }

    /// The URL that gets the requests.
    pub fn endpoint(&self) -> String {
        let base = self.url.trim_end_matches('/');
        let is_bare = base.split_once("://").is_some_and(|(_, rest)| !rest.contains(['/', '?', '#']));
        if is_bare { format!("{base}{DEFAULT_PATH}") } else { self.url.clone() }
    }
}

/// The setting of a receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LogReceiver {
    pub spec: LogReceiverSpec,
    /// The namespace of the secret with the headers.
    pub secret_namespace: String,
    /// The stored name of a copy of that secret, which is used in its place. No namespace can name it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_copy: Option<String>,
    /// The time of its creation, in ms since the Unix epoch. It gets no earlier output. A replacement keeps this time,
    /// and with it the buffers.
    pub since: u64,
}

impl LogReceiver {
    pub fn new(spec: LogReceiverSpec, secret_namespace: String, since: u64) -> Self {
        Self { spec, secret_namespace, secret_copy: None, since }
    }

    /// The stored name of the secret with the headers.
    pub fn secret(&self) -> Option<String> {
        let original = || Some(qualify(&self.secret_namespace, self.spec.headers_secret.as_ref()?));
        self.secret_copy.clone().or_else(original)
    }

    /// Switches to a copy of the secret, and returns its stored name. `id` must be random.
    pub fn use_copy(&mut self, id: u64) -> String {
        self.secret_copy.insert(format!("{SETTING_PREFIX}log-receiver/{id:016x}")).clone()
    }
}

impl Topic for LogReceiver {
    const NAME: &'static str = "log receiver";
    const MAX: usize = 4;
}

/// What has happened to the output for a receiver since it was added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ForwardingCounts {
    /// The lines that the receiver has accepted.
    pub sent_lines: u64,
    /// The lines that did not fit in the buffer, or that the receiver has rejected.
    pub dropped_lines: u64,
    /// The bytes of log that a task overwrote before its machine had read them.
    pub missed_bytes: u64,
    /// The size of the lines that wait in the buffer.
    pub buffered_bytes: u64,
}

impl ForwardingCounts {
    pub fn add(&mut self, other: Self) {
        self.sent_lines = self.sent_lines.saturating_add(other.sent_lines);
        self.dropped_lines = self.dropped_lines.saturating_add(other.dropped_lines);
        self.missed_bytes = self.missed_bytes.saturating_add(other.missed_bytes);
        self.buffered_bytes = self.buffered_bytes.saturating_add(other.buffered_bytes);
    }
}

/// A receiver, with the sums over the machines that have responded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LogReceiverRow {
    pub name: String,
    /// Whether it gets the logs of all namespaces.
    pub cluster: bool,
    /// The URL that gets the requests.
    pub url: String,
    pub headers_secret: Option<String>,
    pub counts: ForwardingCounts,
    /// The failure of the last request, by the name of each machine at which it has failed.
    pub problems: BTreeMap<String, String>,
}

impl LogReceiverRow {
    /// A row without counts.
    pub fn new(name: String, cluster: bool, spec: &LogReceiverSpec) -> Self {
        Self { name, cluster, url: spec.endpoint(), headers_secret: spec.headers_secret.clone(), ..Self::default() }
    }
}

/// The receivers of a namespace. A cluster administrator also gets those of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LogReceivers {
    pub receivers: Vec<LogReceiverRow>,
    /// The machines that have not responded. The counts lack theirs.
    pub silent: Vec<String>,
}

impl LogReceivers {
    /// Adds the counts and problems of another machine.
    pub fn merge(&mut self, other: Self) {
        for theirs in other.receivers {
            let own = self.receivers.iter_mut().find(|own| own.name == theirs.name && own.cluster == theirs.cluster);
            if let Some(own) = own {
                own.counts.add(theirs.counts);
                own.problems.extend(theirs.problems);
            }
        }
    }
}

/// Parses the secret with a receiver's headers.
///
/// # Errors
///
/// Fails with a message that quotes nothing of the secret.
pub fn parse_headers(secret: &[u8]) -> Result<Vec<(String, String)>, String> {
    let text = std::str::from_utf8(secret).map_err(|_| "it is not text".to_owned())?;
    let mut headers = Vec::new();
    for (index, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
        let number = index + 1;
        let (name, value) = line.split_once(':').ok_or_else(|| format!("line {number} is not `Name: value`"))?;
        let name = name.trim().to_ascii_lowercase();
        if name.starts_with("content-") || name == "transfer-encoding" {
            return Err(format!("line {number} describes the body, which only Rialto may"));
        }
        headers.push((name, value.trim().to_owned()));
    }
    if headers.len() > HEADERS_MAX { Err(format!("it has more than {HEADERS_MAX} headers")) } else { Ok(headers) }
}

/// Whether a status rejects the lines themselves, so that a retry cannot help. OTLP also gives up after statuses such
/// as 401 and 404, but a user can correct their causes while the lines wait.
pub fn rejects_lines(status: u16) -> bool {
    matches!(status, 400 | 413 | 422)
}

/// Chooses what gives way in a full buffer: the largest backlog of the namespace that holds the most bytes. Each item
/// has a receiver, the namespace that wrote the lines, and a number of bytes.
pub fn backlog_to_trim<'a, R: Ord>(items: impl IntoIterator<Item = (R, &'a str, u64)>) -> Option<(R, &'a str)> {
    let mut namespaces: BTreeMap<&str, BTreeMap<R, u64>> = BTreeMap::new();
    for (receiver, namespace, bytes) in items {
        *namespaces.entry(namespace).or_default().entry(receiver).or_default() += bytes;
    }
    let (namespace, backlogs) = namespaces.into_iter().max_by_key(|(_, backlogs)| backlogs.values().sum::<u64>())?;
    backlogs.into_iter().max_by_key(|(_, bytes)| *bytes).map(|(receiver, _)| (receiver, namespace))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(url: &str) -> LogReceiverSpec {
        LogReceiverSpec::new(url.into(), None, None)
    }

    #[test]
    fn only_a_url_without_a_path_gets_the_default_one() {
        assert_eq!(spec("http://a:4318").endpoint(), "http://a:4318/v1/logs");
        assert_eq!(spec("http://a:4318/").endpoint(), "http://a:4318/v1/logs");
        assert_eq!(spec("https://a/otlp/v1/logs").endpoint(), "https://a/otlp/v1/logs");
    }

    #[test]
    fn credentials_stay_out_of_the_url_and_of_errors() {
        assert_eq!(spec("https://a/v1/logs?by=a@b").fault(), None);
        for url in ["https://user:word@a/", "https:user:word@a", "https://a/ b"] {
            assert!(spec(url).fault().is_some_and(|(field, text)| field == "url" && !text.contains("word")), "{url}");
        }
        assert_eq!(parse_headers(b"X-Key: a:b \r\n\n").unwrap(), [("x-key".to_owned(), "a:b".to_owned())]);
        assert_eq!(parse_headers(b"a: b\nword").unwrap_err(), "line 2 is not `Name: value`");
        assert!(parse_headers(b"Content-Length: 1").is_err());
    }

    #[test]
    fn no_namespace_can_name_the_copy_of_a_secret() {
        let spec = LogReceiverSpec::new("http://a".into(), Some("key".into()), None);
        let mut receiver = LogReceiver::new(spec, "team".into(), 0);
        assert_eq!(receiver.secret(), Some(qualify("team", "key")));
        let copy = receiver.use_copy(7);
        assert_eq!(crate::model::secret::name_fault(&copy), None);
        assert!(whole_name_fault(&copy).is_some());
        assert_eq!(receiver.secret(), Some(copy));
    }

    #[test]
    fn the_namespace_that_holds_the_most_gives_way() {
        let items = [("all", "quiet", 50), ("all", "noisy", 20), ("own", "noisy", 20), ("own", "noisy", 20)];
        assert_eq!(backlog_to_trim(items), Some(("own", "noisy")));
    }
}
