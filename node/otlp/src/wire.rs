//! The messages of OTLP's logs service, with only the fields that Rialto uses.
//!
//! Two encoded requests in a row are one valid request with the lines of both. The buffer relies on that.

use std::io::{self, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;
use rialto_data::base::ids::TaskId;
use rialto_node_task::log_file::Stream;

use crate::cursor::Line;

/// A chunk ends with the line that takes it past this size.
const CHUNK_BYTES: usize = 128 << 10;
/// An upper bound for the size of a record without its text.
const RECORD_BYTES: usize = 56;

#[derive(Clone, PartialEq, Message)]
pub struct ExportRequest {
    #[prost(message, repeated, tag = "1")]
    pub resource_logs: Vec<ResourceLogs>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ResourceLogs {
    #[prost(message, optional, tag = "1")]
    pub resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    pub scope_logs: Vec<ScopeLogs>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Resource {
    #[prost(message, repeated, tag = "1")]
    pub attributes: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ScopeLogs {
    #[prost(message, repeated, tag = "2")]
    pub log_records: Vec<LogRecord>,
}

#[derive(Clone, PartialEq, Message)]
pub struct LogRecord {
    #[prost(fixed64, tag = "1")]
    pub time_unix_nano: u64,
    #[prost(message, optional, tag = "5")]
    pub body: Option<AnyValue>,
    #[prost(message, repeated, tag = "6")]
    pub attributes: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, Message)]
pub struct KeyValue {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(message, optional, tag = "2")]
    pub value: Option<AnyValue>,
}

#[derive(Clone, PartialEq, Message)]
pub struct AnyValue {
    #[prost(string, optional, tag = "1")]
    pub string_value: Option<String>,
}

/// An [`ExportRequest`] whose records are skipped.
#[derive(Clone, PartialEq, Message)]
struct Outline {
    #[prost(message, repeated, tag = "1")]
    resource_logs: Vec<ResourceOutline>,
}

#[derive(Clone, PartialEq, Message)]
struct ResourceOutline {
    #[prost(message, optional, tag = "1")]
    resource: Option<Resource>,
}

#[derive(Clone, PartialEq, Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Clone, PartialEq, Message)]
struct PartialSuccess {
    #[prost(int64, tag = "1")]
    rejected_log_records: i64,
}

/// An encoded request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    pub bytes: Vec<u8>,
    pub lines: u64,
}

fn text(value: impl Into<String>) -> Option<AnyValue> {
    Some(AnyValue { string_value: Some(value.into()) })
}

fn attribute(key: &str, value: impl Into<String>) -> KeyValue {
    KeyValue { key: key.into(), value: text(value) }
}

/// Describes a task with the attributes of OpenTelemetry's semantic conventions.
pub fn resource(task: &TaskId, claim: &str, machine: &str) -> Resource {
    let attributes = vec![
        attribute("service.namespace", &task.app.namespace),
        attribute("service.name", format!("{}.{}", task.app.name, task.service)),
        attribute("service.instance.id", task.to_string()),
        attribute("container.id", claim),
        attribute("host.name", machine),
    ];
    Resource { attributes }
}

/// Encodes a task's lines as requests of bounded size.
pub fn encode(resource: &Resource, lines: &[Line]) -> Vec<Chunk> {
    let (mut chunks, mut log_records, mut size) = (Vec::new(), Vec::new(), 0);
    for (index, line) in lines.iter().enumerate() {
        let stream = attribute("log.iostream", if line.stream == Stream::Stdout { "stdout" } else { "stderr" });
        log_records.push(LogRecord { time_unix_nano: line.at_ns, body: text(&line.text), attributes: vec![stream] });
        size += RECORD_BYTES + line.text.len();
        if size >= CHUNK_BYTES || index + 1 == lines.len() {
            let count = log_records.len() as u64;
            let scope_logs = vec![ScopeLogs { log_records: std::mem::take(&mut log_records) }];
            let resource_logs = vec![ResourceLogs { resource: Some(resource.clone()), scope_logs }];
            chunks.push(Chunk { bytes: ExportRequest { resource_logs }.encode_to_vec(), lines: count });
            size = 0;
        }
    }
    chunks
}

/// Identifies the stream of a chunk: its task, over all attempts.
pub fn stream_of(chunk: &Chunk) -> u64 {
    let outline = Outline::decode(&chunk.bytes[..]).unwrap_or_default();
    let mut resource = outline.resource_logs.into_iter().find_map(|one| one.resource).unwrap_or_default();
    resource.attributes.retain(|attribute| attribute.key.starts_with("service."));
    digest(&resource.encode_to_vec())
}

/// A hash that is the same after a restart.
pub fn digest(bytes: &[u8]) -> u64 {
    blake3::hash(bytes).as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Compresses a request with gzip, which OTLP requires every server to accept.
pub fn compress(request: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(request)?;
    encoder.finish()
}

/// The number of lines that a successful response rejects.
pub fn rejected_lines(response: &[u8]) -> u64 {
    let partial = ExportResponse::decode(response).ok().and_then(|response| response.partial_success);
    partial.and_then(|partial| partial.rejected_log_records.try_into().ok()).unwrap_or(0)
}
