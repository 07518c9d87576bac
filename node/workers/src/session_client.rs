//! The client's side of a session, for workers and for handlers that run one on their caller's behalf.

use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{Decoder, Frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::http::error::Problem;
use crate::http::forward::Duplex;

const READ_BYTES: usize = 16 << 10;

/// A connection to the process that serves a session. Dropping it ends the session.
pub struct SessionClient {
    stream: Box<dyn Duplex>,
    decoder: Decoder,
    buffer: Vec<u8>,
}

impl SessionClient {
    pub fn new(stream: Box<dyn Duplex>) -> Self {
        Self { stream, decoder: Decoder::default(), buffer: vec![0; READ_BYTES] }
    }

    /// Sends a frame. If the other side has closed the session, the error is the one that it reported.
    pub async fn send(&mut self, frame: &Frame) -> Result<(), Problem> {
        if self.stream.write_all(&frame.encode()).await.is_ok() && self.stream.flush().await.is_ok() {
            return Ok(());
        }
        // The outcome stays readable, so only a reported failure is an error here.
        match self.receive().await? {
            last @ Frame::Ended(_) => self.decoder.push(&last.encode()),
            _ => return Err(closed()),
        }
        Ok(())
    }

    /// Receives the next frame. [`Frame::Failed`] and the end of the connection are errors.
    pub async fn receive(&mut self) -> Result<Frame, Problem> {
        loop {
            match self.decoder.pull().map_err(|error| Problem::new(ErrorCode::Internal, error.to_string()))? {
                Some(Frame::Failed(failed)) => return Err(Problem::new(failed.code, failed.message)),
                Some(frame) => return Ok(frame),
                None => {}
            }
            match self.stream.read(&mut self.buffer).await {
                Ok(0) | Err(_) => return Err(closed()),
                Ok(length) => self.decoder.push(&self.buffer[..length]),
            }
        }
    }
}

fn closed() -> Problem {
    Problem::new(ErrorCode::Unreachable, "the connection to the machine closed before the session ended")
}
