//! The control protocol between the daemon and a proxy's process, over a Unix socket.
//!
//! A message is its length in four big-endian bytes, and then JSON. Listening sockets travel with it as ancillary data.
//! A process outlives upgrades, so both sides skip the messages and fields that they do not know.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UnixStream;

use crate::certificates::{Answer, Certificates};
use crate::counters::Counters;
use crate::table::Table;

/// The newest version of this protocol.
pub(crate) const VERSION: u32 = 1;
/// The longest message, in bytes.
const MESSAGE_MAX: usize = 256 << 20;

/// A message from the daemon. The process performs them in order.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Command {
    Table(Arc<Table>),
    Certificates(Arc<Certificates>),
    /// The listeners of this message replace all earlier ones.
    Listen {
        https_port: Option<u16>,
    },
    /// Closes the listeners, and exits when the last connection has ended or the time is over.
    Retire {
        within_ms: u64,
    },
    /// Asks for [`Notice::Counters`], and confirms the table. The daemon sends it at least every ten seconds.
    Count,
    /// Responds to [`Notice::Challenge`].
    Answers {
        id: u64,
        answers: Vec<Answer>,
    },
}

/// A message from the process.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Notice {
    /// The first message of a session. It has the process's listeners, which are none once it retires.
    Hello {
        version: u32,
        program: String,
    },
    Counters(Counters),
    /// A request waits for a task of this service.
    Need {
        service: String,
    },
    Challenge {
        id: u64,
        host: String,
    },
    Log {
        is_warning: bool,
        text: String,
    },
}

/// The setting for which a socket was bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Binding {
    pub is_https: bool,
    pub address: SocketAddr,
}

/// A listening socket that does not block.
#[derive(Clone, Debug)]
pub(crate) struct Listener {
    pub binding: Binding,
    pub socket: Arc<TcpListener>,
}

/// One end of a session. One task may send while another receives. Neither call is cancel-safe.
pub(crate) struct Channel(pub UnixStream);

impl Channel {
    pub async fn send(&self, message: &impl Serialize, listeners: &[Listener]) -> io::Result<()> {
        let bindings: Vec<Binding> = listeners.iter().map(|listener| listener.binding).collect();
        let mut bytes = vec![0; 4];
        serde_json::to_writer(&mut bytes, &(message, bindings))?;
        let length = (bytes.len() - 4) as u32;
        bytes[..4].copy_from_slice(&length.to_be_bytes());
        let sockets: Vec<RawFd> = listeners.iter().map(|listener| listener.socket.as_raw_fd()).collect();
        let mut sent = 0;
        while sent < bytes.len() {
            let write = || {
                let rights = (sent == 0 && !sockets.is_empty()).then(|| ControlMessage::ScmRights(&sockets));
                let rest = [IoSlice::new(&bytes[sent..])];
                Ok(sendmsg::<()>(self.0.as_raw_fd(), &rest, rights.as_slice(), MsgFlags::MSG_NOSIGNAL, None)?)
            };
            sent += self.0.async_io(Interest::WRITABLE, write).await?;
        }
        Ok(())
    }

    pub async fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Vec<Listener>)> {
        loop {
            let (mut prefix, mut sockets) = ([0; 4], Vec::new());
            self.read(&mut prefix, &mut sockets).await?;
            let length = u32::from_be_bytes(prefix) as usize;
            if length > MESSAGE_MAX {
                return Err(io::Error::other("a control message is too long"));
            }
            let mut body = vec![0; length];
            self.read(&mut body, &mut sockets).await?;
            // The parser's error could quote a key.
            let Ok((message, bindings)) = serde_json::from_slice::<(T, Vec<Binding>)>(&body) else {
                tracing::warn!(length, "skipped a control message of another version");
                continue;
            };
            let listener =
                |(binding, socket): (Binding, OwnedFd)| Listener { binding, socket: Arc::new(socket.into()) };
            return Ok((message, bindings.into_iter().zip(sockets).map(listener).collect()));
        }
    }

    async fn read(&self, mut buffer: &mut [u8], sockets: &mut Vec<OwnedFd>) -> io::Result<()> {
        while !buffer.is_empty() {
            let read = || {
                let (mut parts, mut space) = ([IoSliceMut::new(buffer)], nix::cmsg_space!([RawFd; 16]));
                let received =
                    recvmsg::<()>(self.0.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;
                for message in received.cmsgs()? {
                    if let ControlMessageOwned::ScmRights(fds) = message {
                        // SAFETY: the kernel has just created these descriptors for this process.
                        sockets.extend(fds.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
                    }
                }
                sockets.truncate(16);
                Ok(received.bytes)
            };
            match self.0.async_io(Interest::READABLE, read).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => buffer = &mut buffer[count..],
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_messages_of_version_1_keep_their_text() {
        let commands = r#"[{"listen":{"https_port":443}},{"retire":{"within_ms":5}},"count",{"answers":{"id":1,"answers":[{"host":"a","key_authorization":"t.k","certificate":{"chain":"c","key":"k"}}]}},{"certificates":{"hosts":{},"answers":[]}}]"#;
        let notices = r#"[{"hello":{"version":1,"program":"1-2"}},{"need":{"service":"s"}},{"challenge":{"id":1,"host":"a"}},{"log":{"is_warning":true,"text":"t"}}]"#;
        let binding = r#"{"is_https":true,"address":"[::]:443"}"#;
        fn again<T: Serialize + DeserializeOwned>(text: &str) -> String {
            serde_json::to_string(&serde_json::from_str::<T>(text).unwrap()).unwrap()
        }
        assert_eq!(again::<Vec<Command>>(commands), commands);
        assert_eq!(again::<Vec<Notice>>(notices), notices);
        assert_eq!(again::<Binding>(binding), binding);
    }

    #[tokio::test]
    async fn unknown_messages_and_fields_are_skipped() {
        let (one, other) = UnixStream::pair().unwrap();
        let (one, other) = (Channel(one), Channel(other));
        let long = "x".repeat(1 << 20);
        let send = async {
            one.send(&serde_json::json!({"later": long}), &[]).await.unwrap();
            one.send(&serde_json::json!({"retire": {"within_ms": 7, "later": 1}}), &[]).await.unwrap();
        };
        let ((), received) = tokio::join!(send, other.receive());
        assert!(matches!(received.unwrap().0, Command::Retire { within_ms: 7 }));
        one.0.try_write(&[0xff; 4]).unwrap();
        assert!(other.receive::<Command>().await.unwrap_err().to_string().contains("too long"));
    }
}
