//! The interface to local logs.

use std::io;
use std::ops::Range;

use axum::body::Bytes;
use futures::stream::BoxStream;
use rialto_protocol::ids::ClaimId;

/// The machine's own logs, as the API needs them.
pub trait Logs: Send + Sync + 'static {
    /// That part of what a claim's task has printed, or everything that is kept. Where there is no
    /// log, the first item is an error of kind `NotFound`.
    fn read(&self, claim: ClaimId, part: Part) -> LogStream;
    /// The same, then a chunk without data, and then what the task goes on to print; it ends when the task has and
    /// everything was given, or with its time.
    fn follow(&self, claim: ClaimId, part: Part) -> LogStream;
}

pub type LogStream = BoxStream<'static, io::Result<Chunk>>;

/// Some of what a task printed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// `stdout` or `stderr`.
    pub stream: &'static str,
    /// Wall clock, ms.
    pub at: u64,
    /// At most 64 KiB.
    pub data: Bytes,
}

/// Which part of what tasks print is wanted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// Of the past only so many lines of each task, the last ones of its time.
    pub tail: Option<usize>,
    /// Wall clock of the task's machine, ms: what was printed from then on,
    pub since: Option<u64>,
    /// and before then.
    pub until: Option<u64>,
}

impl Part {
    pub fn times(&self) -> Range<u64> {
        self.since.unwrap_or(0)..self.until.unwrap_or(u64::MAX)
    }
}
