//! The client side of a shim's control socket.

use std::io;

use rialto_node_task::control::{LINE_BYTES_MAX, Request, Response, line};
use rialto_node_task::dir::{TaskDir, VERSION};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

/// Sends an attach request. Afterwards the connection carries session frames.
pub async fn begin_attach(stream: &UnixStream) -> io::Result<()> {
    let request = line(&Request::Attach);
    write_whole(stream, &request).await?;
    // Read byte by byte: the data after the response belongs to the session.
    let mut response = Vec::new();
    while response.last() != Some(&b'\n') {
        let mut byte = [0];
        stream.readable().await?;
        match stream.try_read(&mut byte) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) if response.len() < LINE_BYTES_MAX => response.push(byte[0]),
            Ok(_) => return Err(io::ErrorKind::InvalidData.into()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    match serde_json::from_slice(&response)? {
        Response::Done => Ok(()),
        Response::Refused { reason } => Err(io::Error::new(io::ErrorKind::NotConnected, reason)),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

async fn write_whole(stream: &UnixStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        stream.writable().await?;
        match stream.try_write(bytes) {
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// A connection to one shim.
pub struct ShimClient {
    read: BufReader<OwnedReadHalf>,
    write: OwnedWriteHalf,
    /// An incomplete line. Keeping it here makes reading cancel-safe.
    partial: Vec<u8>,
}

impl ShimClient {
    /// Connects to the shim and sends the version handshake.
    pub async fn connect(dir: &TaskDir) -> io::Result<Self> {
        let mut client = Self::over(dir.connect()?)?;
        client.send(&Request::Hello { version: VERSION }).await?;
        Ok(client)
    }

    /// Wraps an open connection. The caller must send `Hello` next.
    pub fn over(stream: std::os::unix::net::UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        let (read, write) = UnixStream::from_std(stream)?.into_split();
        Ok(Self { read: BufReader::new(read), write, partial: Vec::new() })
    }

    /// Sends a request.
    pub async fn send(&mut self, request: &Request) -> io::Result<()> {
        self.write.write_all(&line(request)).await
    }

    /// Receives the next response, skipping `Hello`. Returns `None` when the shim is gone. Cancel-safe.
    pub async fn receive(&mut self) -> io::Result<Option<Response>> {
        loop {
            let left = (LINE_BYTES_MAX - self.partial.len().min(LINE_BYTES_MAX)) as u64;
            let count = (&mut self.read).take(left).read_until(b'\n', &mut self.partial).await?;
            if count == 0 {
                return match left {
                    0 => Err(io::Error::new(io::ErrorKind::InvalidData, "the shim's response is too long")),
                    _ => Ok(None),
                };
            }
            if self.partial.last() != Some(&b'\n') {
                continue;
            }
            let line = std::mem::take(&mut self.partial);
            match serde_json::from_slice(&line)? {
                Response::Hello { .. } | Response::Unknown => {}
                response => return Ok(Some(response)),
            }
        }
    }

    /// Sends a request and receives its response.
    pub async fn request(&mut self, request: &Request) -> io::Result<Response> {
        self.send(request).await?;
        self.receive().await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}
