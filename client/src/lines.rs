//! Streaming responses with one JSON value per line (`application/x-ndjson`).

use std::marker::PhantomData;

use bytes::{Buf, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use rialto_protocol::api::{ErrorCode, LogLine};
use serde::de::DeserializeOwned;

use crate::Error;

/// The maximum line length, far above the longest line that a peer writes.
const LINE_BYTES_MAX: usize = 4 << 20;

/// A stream of JSON values from a peer.
pub struct Lines<T> {
    peer: String,
    body: Incoming,
    unread: BytesMut,
    /// `unread` has no newline before this offset.
    searched: usize,
    ended: bool,
    kind: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Lines<T> {
    pub(crate) fn new(peer: String, body: Incoming) -> Self {
        Self { peer, body, unread: BytesMut::new(), searched: 0, ended: false, kind: PhantomData }
    }

    /// Returns the next value, or `None` once the peer has ended the stream cleanly. Cancel-safe.
    ///
    /// # Errors
    ///
    /// [`Error::BrokeOff`] if the stream was interrupted, [`Error::Unreadable`] if a line cannot be parsed, and
    /// [`Error::Refused`] if the peer ended the stream with an error, such as a revoked token.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        loop {
            while let Some(at) = self.unread[self.searched..].iter().position(|byte| *byte == b'\n') {
                let line = self.unread.split_to(self.searched + at);
                self.unread.advance(1);
                self.searched = 0;
                // Blank lines are keep-alives.
                if !line.trim_ascii().is_empty() {
                    return self.value(&line).map(Some);
                }
            }
            self.searched = self.unread.len();
            if self.ended {
                let rest = self.unread.split();
                self.searched = 0;
                return if rest.trim_ascii().is_empty() { Ok(None) } else { self.value(&rest).map(Some) };
            }
            if self.unread.len() > LINE_BYTES_MAX {
                return Err(self.unreadable("a line is too long"));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Some(data) = frame.data_ref() {
                        self.unread.extend_from_slice(data);
                    }
                }
                Some(Err(error)) => {
                    let why = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
                    return Err(Error::BrokeOff { peer: self.peer.clone(), why });
                }
                None => self.ended = true,
            }
        }
    }

    fn value(&self, line: &[u8]) -> Result<T, Error> {
        let value = serde_json::from_slice(line);
        // A log continues after most errors, and has them among its values.
        if line.starts_with(br#"{"failed":"#)
            && let Ok(LogLine::Failed(error)) = serde_json::from_slice(line)
            && (error.code == ErrorCode::Unauthorized || value.is_err())
        {
            return Err(Error::Refused(error));
        }
        value.map_err(|error| self.unreadable(&error.to_string()))
    }

    fn unreadable(&self, why: &str) -> Error {
        Error::Unreadable { peer: self.peer.clone(), why: why.to_string() }
    }
}
