//! The daemon's end of a connection to a copy's control socket.

use std::io;

use bytes::BytesMut;
use rialto_protocol::base::codec;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::control::{self, PREFIX, Request, Response};
use crate::layout::Layout;

const READ_BYTES: usize = 1024;

/// Fails at once if the copy has no process, or if that has stopped accepting.
pub(super) async fn connect(layout: &Layout) -> io::Result<UnixStream> {
    let (_dir, path) = layout.socket()?;
    UnixStream::connect(path).await
}

pub(super) struct Connection {
    stream: UnixStream,
    received: BytesMut,
}

impl Connection {
    pub async fn open(layout: &Layout, request: &Request) -> io::Result<Self> {
        let mut connection = Self { stream: connect(layout).await?, received: BytesMut::new() };
        connection.send(request).await?;
        Ok(connection)
    }

    pub async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.stream.write_all(&control::encode(message)).await
    }

    /// Returns the next message, still encoded. A cancelled call loses nothing.
    pub async fn receive(&mut self) -> io::Result<BytesMut> {
        loop {
            if let Some(length) = self.received.first_chunk().copied().map(control::length).transpose()?
                && self.received.len() >= PREFIX + length
            {
                return Ok(self.received.split_to(PREFIX + length).split_off(PREFIX));
            }
            self.received.reserve(READ_BYTES);
            if self.stream.read_buf(&mut self.received).await? == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the process of the volume's copy has ended"));
            }
        }
    }

    pub async fn response(&mut self) -> io::Result<Response> {
        codec::decode::<Response>(&self.receive().await?).map_err(io::Error::other)?.into_result()
    }
}
