//! The interface through which the API reads the logs on this machine.

use std::io;
use std::ops::Range;

use axum::body::Bytes;
use futures::stream::BoxStream;
use rialto_node_logs::Archive;
use rialto_protocol::base::ids::ClaimId;

/// The API's interface to the logs on this machine.
pub trait Logs: Send + Sync + 'static {
    /// Reads a range of a claim's retained output. If there is no log, the first item is an error of kind `NotFound`.
    fn read(&self, claim: ClaimId, part: LogRange) -> LogStream;
    /// Like [`Logs::read`], followed by an empty chunk as a marker and then by live output. The stream ends after the
    /// task's last output, or at the end of the range.
    fn follow(&self, claim: ClaimId, part: LogRange) -> LogStream;
    /// The archive, through which a search reads all logs. Without one, a search finds nothing on this machine.
    #[doc(hidden)]
    fn archive(&self) -> Option<Archive> {
        None
    }
}

pub type LogStream = BoxStream<'static, io::Result<Chunk>>;

/// A piece of a task's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// `stdout` or `stderr`.
    pub stream: &'static str,
    /// Wall-clock time, in Unix milliseconds.
    pub at: u64,
    /// At most 64 KiB.
    pub data: Bytes,
}

/// Selects a range of task output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogRange {
    /// Limits past output to the last lines of each task within the time range.
    pub tail: Option<usize>,
    /// Inclusive start, in Unix milliseconds by the clock of the task's machine.
    pub since: Option<u64>,
    /// Exclusive end, in the same unit.
    pub until: Option<u64>,
}

impl LogRange {
    pub fn times(&self) -> Range<u64> {
        self.since.unwrap_or(0)..self.until.unwrap_or(u64::MAX)
    }
}
