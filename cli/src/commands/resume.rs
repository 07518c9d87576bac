//! Continues a followed stream at another peer when its peer goes away.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rialto_client::{Client, Error, Lines, Part};
use rialto_protocol::api::{ErrorCode, LogLine};
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use super::logs::is_mark;
use super::run::cursor::Cursor;
use super::wait::retry;
use crate::output::report;

/// The pause before a stream is reopened. It limits the rate of attempts if every stream ends at once.
const PAUSE: Duration = Duration::from_millis(500);

/// Returns the next value of a stream that never ends by itself. If the client has other peers, an interrupted stream
/// is replaced by the result of `reopen`.
pub async fn next<T: DeserializeOwned>(
    client: &Client,
    lines: &mut Lines<T>,
    reopen: impl AsyncFn() -> Result<Lines<T>, Error>,
) -> Result<Option<T>, Error> {
    loop {
        match lines.next().await {
            Ok(None) | Err(Error::BrokeOff { .. }) if client.can_fail_over() => *lines = reconnect(&reopen).await?,
            next => return next,
        }
    }
}

async fn reconnect<T>(reopen: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
    report("rialto: lost the connection to the peer; reconnecting");
    sleep(PAUSE).await;
    retry(reopen).await
}

/// The position of a followed log, from which another peer can continue it without gaps or repeats.
pub struct LogPosition {
    /// The range to request again.
    part: Part,
    /// The received output, by task and stream.
    received: BTreeMap<(String, String), Cursor>,
    /// The output that the current stream repeats.
    repeated: BTreeMap<(String, String), Cursor>,
}

impl LogPosition {
    /// `part` is the range of the first request, made at the time `now` in Unix milliseconds.
    pub fn new(part: Part, now: u64) -> Self {
        // A number of lines cannot be requested again, because the log has grown.
        let since = if part.tail.is_some() { Some(now).max(part.since) } else { part.since };
        Self { part: Part { tail: None, since, ..part }, received: BTreeMap::new(), repeated: BTreeMap::new() }
    }

    /// Whether a stream's result shows that its peer has gone.
    pub fn is_interruption(next: &Result<Option<LogLine>, Error>) -> bool {
        match next {
            Ok(Some(LogLine::Failed(problem))) => problem.code == ErrorCode::Busy,
            other => matches!(other, Err(Error::BrokeOff { .. })),
        }
    }

    /// Follows the log again, through any peer.
    pub async fn reopen(&mut self, client: &Client, name: &str) -> Result<Lines<LogLine>, Error> {
        self.repeated = self.received.clone();
        reconnect(async || client.logs(name, true, self.part).await).await
    }

    /// Records a line, and returns the part of it that is new.
    pub fn advance(&mut self, line: LogLine) -> Option<LogLine> {
        let LogLine::Output { task, stream, at, data } = &line else { return Some(line) };
        let Some(bytes) = STANDARD.decode(data).ok().filter(|_| !is_mark(&line)) else { return Some(line) };
        let key = (task.clone(), stream.clone());
        let new = &bytes[self.repeated.get_mut(&key).map_or(0, |cursor| cursor.known(*at, bytes.len()))..];
        if new.is_empty() {
            return None;
        }
        self.received.entry(key.clone()).or_default().pass(*at, new.len());
        Some(LogLine::Output { task: key.0, stream: key.1, at: *at, data: STANDARD.encode(new) })
    }
}
