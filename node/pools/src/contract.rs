//! The contract with a provider: one JSON request on its standard input, an exit code, and for a list JSON on its
//! standard output. `docs/clusters/pools.md` describes it for the authors of providers.
//!
//! # Invariants
//!
//! - An invitation reaches a provider only on its standard input.

use rialto_protocol::base::ids::ClusterId;
use rialto_protocol::model::machine_pool::PoolSpec;
use serde::Deserialize;
use serde_json::json;

/// The version of the contract.
const VERSION: u32 = 1;
/// The exit code with which a provider says that its `create` has made no machine and never will. It lies outside the
/// codes of sysexits.h, curl and shells, which a provider might pass on after a timeout.
pub const EXIT_REFUSED: i32 = 109;
/// The maximum size of a provider's standard output.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// How much of the end of its standard error is kept, and how much of that an error message shows.
const ERROR_BYTES_MAX: usize = 16 << 10;
const SHOWN_CHARS_MAX: usize = 300;
/// A word of this length may be an invitation or a key, and is not shown. No machine has such a long name.
const SECRET_CHARS_MIN: usize = 64;

/// What a provider is asked to do. It has no `Debug`, which keeps the invitation out of logs.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum Call<'a> {
    Create { machine: &'a str, invitation: &'a str },
    List,
    Delete { machine: &'a str },
}

impl Call<'_> {
    /// The provider's standard input. `deadline_ms` is the end of its time, in ms since the Unix epoch.
    pub fn request(self, cluster: ClusterId, pool: &PoolSpec, deadline_ms: u64) -> Vec<u8> {
        let mut request = match self {
            Call::Create { machine, invitation } => {
                let shape = &pool.shape;
                let shape = json!({"resources": shape.resources.0, "labels": shape.labels, "allows": shape.allows});
                json!({"action": "create", "machine": machine, "invitation": invitation, "shape": shape})
            }
            Call::List => json!({"action": "list"}),
            Call::Delete { machine } => json!({"action": "delete", "machine": machine}),
        };
        (request["version"], request["deadline_ms"]) = (VERSION.into(), deadline_ms.into());
        (request["cluster"], request["pool"]) = (cluster.hex().into(), pool.name.as_str().into());
        format!("{request}\n").into_bytes()
    }
}

/// The reason why a provider's call counts as failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OutputError {
    #[error("the provider exited with code {0}")]
    Silent(i32),
    #[error("the provider exited with code {0}: {1}")]
    Failed(i32, String),
    #[error("the provider printed more than {} KiB", OUTPUT_BYTES_MAX >> 10)]
    TooLong,
    /// The parser's own message could quote the output.
    #[error(r#"the provider must print {{"machines": [NAME, ...]}}, but its output differs at line {0}, column {1}"#)]
    Malformed(usize, usize),
}

/// What a provider has printed, within bounds.
#[derive(Default)]
#[non_exhaustive]
pub struct Output {
    standard: Vec<u8>,
    is_too_long: bool,
    error: Vec<u8>,
}

#[derive(Deserialize)]
struct Listing {
    machines: Vec<String>,
}

impl Output {
    /// Adds a part of the standard output.
    pub fn push(&mut self, bytes: &[u8]) {
        self.is_too_long |= self.standard.len() + bytes.len() > OUTPUT_BYTES_MAX;
        if !self.is_too_long {
            self.standard.extend(bytes);
        }
    }

    /// Adds a part of the standard error.
    pub fn push_error(&mut self, bytes: &[u8]) {
        self.error.extend(bytes);
        self.error.drain(..self.error.len().saturating_sub(ERROR_BYTES_MAX));
    }

    /// Checks the exit code. An error is stored in the ledger, so it shows no word that could be an invitation.
    pub fn check(&self, code: i32) -> Result<(), OutputError> {
        if code == 0 {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&self.error);
        let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
        let is_secret = |word: &str| {
            let is_base64 = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
            word.split(|c| !is_base64(c)).any(|part| part.len() >= SECRET_CHARS_MIN)
        };
        let shown = words.map(|word| if is_secret(word) { "[hidden]" } else { word }).collect::<Vec<_>>().join(" ");
        let end: String = shown.chars().skip(shown.chars().count().saturating_sub(SHOWN_CHARS_MAX)).collect();
        Err(if end.is_empty() { OutputError::Silent(code) } else { OutputError::Failed(code, end) })
    }

    /// The response to [`Call::List`]. A machine that is missing from a list counts as gone, so the list must be one
    /// complete document: empty or truncated output is an error.
    pub fn machines(&self) -> Result<Vec<String>, OutputError> {
        if self.is_too_long {
            return Err(OutputError::TooLong);
        }
        let listing = serde_json::from_slice::<Listing>(&self.standard);
        listing.map(|listing| listing.machines).map_err(|error| OutputError::Malformed(error.line(), error.column()))
    }
}

#[cfg(test)]
mod tests {
    use rialto_protocol::model::Resources;

    use super::*;

    fn printed(text: &str) -> Output {
        let mut output = Output::default();
        text.as_bytes().chunks(7_000).for_each(|part| output.push(part));
        text.as_bytes().chunks(7_000).for_each(|part| output.push_error(part));
        output
    }

    #[test]
    fn the_requests_are_pinned() {
        let mut pool = PoolSpec::default();
        (pool.name, pool.shape.resources) = ("web".into(), Resources::of(2_000, 1_024));
        let request = |call: Call<'_>| {
            serde_json::from_slice::<serde_json::Value>(&call.request(ClusterId([1; 16]), &pool, 5)).unwrap()
        };
        let cluster = "01".repeat(16);
        let list = json!({"version": 1, "action": "list", "cluster": cluster, "pool": "web", "deadline_ms": 5});
        assert_eq!(request(Call::List), list);
        let delete = request(Call::Delete { machine: "web-0000000a" });
        assert_eq!((&delete["action"], &delete["machine"]), (&json!("delete"), &json!("web-0000000a")));
        let create = request(Call::Create { machine: "web-0000000a", invitation: "rialto1.x" });
        let shape = json!({"resources": {"cpu_millis": 2_000, "memory_bytes": 1_024}, "labels": {}, "allows": []});
        assert_eq!((&create["invitation"], &create["shape"]), (&json!("rialto1.x"), &shape));
    }

    #[test]
    fn only_a_complete_list_counts() {
        let whole = r#"{"machines": ["a", "b"], "later": 1}"#;
        assert_eq!(printed(whole).machines().unwrap(), ["a", "b"]);
        for cut in 0..whole.len() {
            assert!(printed(&whole[..cut]).machines().is_err(), "cut at {cut}");
        }
        for wrong in ["{}", "[]", "a\nb", r#"{"machines": [1]}"#, r#"{"machines": []} {"machines": ["a"]}"#] {
            assert!(matches!(printed(wrong).machines(), Err(OutputError::Malformed(..))), "{wrong}");
        }
        let long = format!("{whole}{}", " ".repeat(OUTPUT_BYTES_MAX));
        assert_eq!(printed(&long).machines(), Err(OutputError::TooLong));
    }

    #[test]
    fn an_error_is_short_and_shows_no_invitation() {
        let text = format!("{}\n+ join --token=rialto1.{} \x1b[2Jfailed\n", "noise ".repeat(9_000), "Ab-_".repeat(50));
        let Err(OutputError::Failed(3, shown)) = printed(&text).check(3) else { panic!("not a failure") };
        assert!(shown.ends_with("+ join [hidden] [2Jfailed") && shown.len() == SHOWN_CHARS_MAX, "{shown}");
        assert_eq!((printed(&text).check(0), printed(" \n").check(1)), (Ok(()), Err(OutputError::Silent(1))));
    }
}
