//! Reads the logs of several names as one stream, and continues each at another peer after an interruption.

use futures::future::select_all;
use rialto_client::{Client, Error, Lines};
use rialto_protocol::api::LogLine;

use crate::commands::resume::LogPosition;

pub struct Stream<'a> {
    pub name: &'a str,
    pub lines: Lines<LogLine>,
    /// Present if the log is followed, and another peer could continue it.
    pub position: Option<LogPosition>,
}

/// The streams that have not ended.
pub struct Streams<'a>(pub Vec<Stream<'a>>);

pub enum Next {
    Line(LogLine),
    /// The caller must call [`Streams::reopen`].
    Interrupted,
    End,
}

impl Streams<'_> {
    /// Returns the next new line of any stream. Cancel-safe.
    pub async fn next(&mut self) -> Result<Next, Error> {
        while !self.0.is_empty() {
            let (next, index, _) = select_all(self.0.iter_mut().map(|stream| Box::pin(stream.lines.next()))).await;

            // The stream goes to the end of the queue, so that a busy one cannot starve the others.
            let mut stream = self.0.remove(index);
            if stream.position.is_some() && LogPosition::is_interruption(&next) {
                self.0.push(stream);
                return Ok(Next::Interrupted);
            }
            let Some(line) = next? else { continue };

            // A reopened stream repeats lines.
            let new = match &mut stream.position {
                Some(position) => position.advance(line),
                None => Some(line),
            };
            self.0.push(stream);
            if let Some(line) = new {
                return Ok(Next::Line(line));
            }
        }
        Ok(Next::End)
    }

    /// Reopens the stream that was interrupted.
    pub async fn reopen(&mut self, client: &Client) -> Result<(), Error> {
        if let Some(Stream { name, lines, position: Some(position) }) = self.0.last_mut() {
            *lines = position.reopen(client, name).await?;
        }
        Ok(())
    }
}
