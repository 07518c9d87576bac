//! The search of logs: its results, the `pattern` that selects lines, and the `tail` that keeps each task's last ones.

mod pattern;
mod tail;

use crate::api::ErrorBody;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use pattern::Pattern;
pub use tail::Tail;

/// A search splits a longer line of output, in bytes.
pub const LINE_BYTES_MAX: usize = 1 << 20;

/// One line of the response to a search of logs (`application/x-ndjson`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SearchLine {
    /// Lines that match. Those of one attempt arrive in order.
    Output(Excerpt),
    /// A machine has sent all its lines. `logs` is the number of attempts whose output it has read.
    Searched { machine: String, logs: u64 },
    /// A warning: a log has a gap, or a machine that ran none of the tasks that the cluster remembers was not searched.
    Skipped(ErrorBody),
    /// A log could not be read.
    Failed(ErrorBody),
}

/// Whole lines that a task wrote at one time. Without a pattern, the last line of an attempt may lack its newline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Excerpt {
    pub task: String,
    /// `stdout` or `stderr`.
    pub stream: String,
    /// The wall clock of the task's machine, in ms.
    pub at: u64,
    /// The lines, in base64.
    #[serde(with = "in_base64")]
    #[schemars(with = "String")]
    pub data: Vec<u8>,
}

impl Excerpt {
    pub fn new(task: &str, stream: &str, at: u64, data: Vec<u8>) -> Self {
        Self { task: task.into(), stream: stream.into(), at, data }
    }
}

mod in_base64 {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(data: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(data))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        STANDARD.decode(String::deserialize(from)?).map_err(D::Error::custom)
    }
}
