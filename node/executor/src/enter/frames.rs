//! The container's end of a session connection.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use rialto_data::api::session::{Decoder, FRAME_BYTES_MAX, Frame};

/// Sends and receives frames with blocking I/O. A slow client therefore slows the writing process, and no output piles
/// up.
pub struct Connection {
    stream: UnixStream,
    decoder: Decoder,
    buffer: Vec<u8>,
}

/// The result of trying to receive a frame.
pub enum Received {
    Frame(Frame),
    /// No complete frame has arrived yet.
    Nothing,
    /// The client has disconnected.
    Gone,
}

impl Connection {
    pub fn new(stream: UnixStream) -> Self {
        Self { stream, decoder: Decoder::default(), buffer: vec![0; FRAME_BYTES_MAX] }
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    /// Waits for the first frame.
    pub fn receive_first(&mut self) -> io::Result<Frame> {
        loop {
            match self.receive()? {
                Received::Frame(frame) => return Ok(frame),
                Received::Nothing => {}
                Received::Gone => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
    }

    /// Returns a buffered frame, or else reads once. The read blocks if no data is available.
    pub fn receive(&mut self) -> io::Result<Received> {
        if let Some(frame) = self.held()? {
            return Ok(Received::Frame(frame));
        }
        match self.stream.read(&mut self.buffer) {
            Ok(0) => Ok(Received::Gone),
            Ok(count) => {
                self.decoder.push(&self.buffer[..count]);
                Ok(self.held()?.map_or(Received::Nothing, Received::Frame))
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(Received::Nothing),
            Err(_) => Ok(Received::Gone),
        }
    }

    /// Returns a frame that is already buffered.
    pub fn held(&mut self) -> io::Result<Option<Frame>> {
        self.decoder.pull().map_err(io::Error::other)
    }

    pub fn send(&mut self, frame: &Frame) -> io::Result<()> {
        self.stream.write_all(&frame.encode())
    }

    /// Sends the final frame, then drains the input until the client disconnects. Closing with unread input could lose
    /// the frame.
    pub fn send_last(&mut self, frame: &Frame) -> io::Result<()> {
        self.send(frame)?;
        self.stream.shutdown(std::net::Shutdown::Write)?;
        self.stream.set_read_timeout(Some(std::time::Duration::from_secs(5)))?;
        while !matches!(self.stream.read(&mut self.buffer), Ok(0) | Err(_)) {}
        Ok(())
    }
}
