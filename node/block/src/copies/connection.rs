//! The daemon's end of a connection to a copy's control socket.

use std::io;

use rialto_data::base::codec;
use rialto_node_process::launch;
use serde::Serialize;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::UnixStream;

use crate::control::{self, Inbox, Request, Response};
use crate::layout::{Layout, SOCKET};

/// Fails at once if the copy has no process, or if that has stopped accepting.
pub(super) async fn connect(layout: &Layout) -> io::Result<UnixStream> {
    launch::connect(&layout.dir(), SOCKET).await
}

pub(super) struct Connection {
    stream: UnixStream,
    inbox: Inbox,
}

impl Connection {
    pub async fn open(layout: &Layout, request: &Request) -> io::Result<Self> {
        let mut connection = Self { stream: connect(layout).await?, inbox: Inbox::default() };
        connection.send(request).await?;
        Ok(connection)
    }

    pub async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.stream.write_all(&control::encode(message)).await
    }

    /// Returns the next message, still encoded. A cancelled call loses nothing.
    pub async fn receive(&mut self) -> io::Result<Vec<u8>> {
        match self.stream.async_io(Interest::READABLE, || self.inbox.pull(&self.stream)).await {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(io::Error::new(error.kind(), "the process of the volume's copy has ended"))
            }
            received => Ok(received?.0),
        }
    }

    pub async fn response(&mut self) -> io::Result<Response> {
        codec::decode::<Response>(&self.receive().await?).map_err(io::Error::other)?.into_result()
    }
}
