//! Format 1 of a stored line: `KEY JSON CHECKSUM`. `fixtures/format-1` pins it.
//!
//! The key is `NAMESPACE/APP/GENERATION/SERVICE`, and the JSON is a [`Stored`]. A line whose key is only a namespace has
//! the number of a minute in which some lines of that namespace were dropped. The checksum is the CRC-32 of everything
//! before its space, in eight hexadecimal digits. The key comes first, so a query skips other apps without parsing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::series::{Kill, Usage};
use crate::{Query, ServiceId};

/// One minute of one service.
#[derive(Serialize, Deserialize)]
pub struct Stored {
    /// The number of the minute since the Unix epoch.
    pub minute: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<StoredUsage>,
    /// By slot.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tasks: BTreeMap<String, StoredUsage>,
    /// All responses, and the errors among them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<(u64, u64)>,
    /// The kills that were noticed in this minute. Each has its own time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kills: Vec<Kill>,
}

/// The fields of a [`Usage`] in their order. Their names would triple the size of a line.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct StoredUsage(u64, Option<u64>, u64, u64, Option<u64>);

impl From<Usage> for StoredUsage {
    fn from(usage: Usage) -> Self {
        let Usage { cpu_millis, cpu_limit_millis, memory_bytes, task_memory_bytes, task_memory_limit_bytes } = usage;
        Self(cpu_millis, cpu_limit_millis, memory_bytes, task_memory_bytes, task_memory_limit_bytes)
    }
}

impl From<StoredUsage> for Usage {
    fn from(stored: StoredUsage) -> Self {
        let StoredUsage(cpu_millis, cpu_limit_millis, memory_bytes, task_memory_bytes, task_memory_limit_bytes) =
            stored;
        Self { cpu_millis, cpu_limit_millis, memory_bytes, task_memory_bytes, task_memory_limit_bytes }
    }
}

pub enum Line<'a> {
    /// The name of a service, and one of its minutes.
    Service(&'a str, Stored),
    /// The number of a minute in which lines were dropped.
    Dropped(u64),
}

pub fn encode_service(id: &ServiceId, stored: &Stored) -> String {
    let json = serde_json::to_string(stored).expect("all keys are strings");
    with_checksum(format!("{}/{}/{}/{} {json}", id.namespace, id.app, id.generation, id.service))
}

pub fn encode_dropped(namespace: &str, minute: u64) -> String {
    with_checksum(format!("{namespace} {minute}"))
}

fn with_checksum(content: String) -> String {
    format!("{content} {:08x}\n", crc32fast::hash(content.as_bytes()))
}

/// Returns the content of a line without its line end, or `None` if it is damaged.
fn verify(line: &[u8]) -> Option<&str> {
    let (content, checksum) = str::from_utf8(line).ok()?.rsplit_once(' ')?;
    (u32::from_str_radix(checksum, 16) == Ok(crc32fast::hash(content.as_bytes()))).then_some(content)
}

/// Decodes the lines that a query needs.
pub struct Selector<'a> {
    app_prefix: String,
    dropped_prefix: String,
    services: &'a [String],
}

impl<'a> Selector<'a> {
    pub fn new(query: &'a Query) -> Self {
        Self {
            app_prefix: format!("{}/{}/{}/", query.namespace, query.app, query.generation),
            dropped_prefix: format!("{} ", query.namespace),
            services: &query.services,
        }
    }

    /// Returns `None` for a line that is damaged or about something else.
    pub fn decode<'b>(&self, line: &'b [u8]) -> Option<Line<'b>> {
        if line.starts_with(self.dropped_prefix.as_bytes()) {
            let minute = verify(line)?.strip_prefix(&self.dropped_prefix)?;
            return minute.parse().ok().map(Line::Dropped);
        }
        if !line.starts_with(self.app_prefix.as_bytes()) {
            return None;
        }

        let (service, json) = verify(line)?.strip_prefix(&self.app_prefix)?.split_once(' ')?;
        if !self.services.iter().any(|name| name == service) {
            return None;
        }
        Some(Line::Service(service, serde_json::from_str(json).ok()?))
    }
}
