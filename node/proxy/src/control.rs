//! The control protocol between the daemon and a proxy's process, over a Unix socket.
//!
//! A message is its length in four big-endian bytes, and then JSON. Listening sockets travel with it as ancillary data.
//! A process outlives upgrades, so both sides skip the messages and fields that they do not know.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rialto_node_process::framing::{self, Inbox, frame};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UnixStream;

use crate::certificates::{Answer, Certificates};
use crate::counters::Counters;
use crate::table::Table;

/// The newest version of this protocol. Version 2 adds shared users and forward authentication to the table.
pub(crate) const VERSION: u32 = 2;
/// The longest message, in bytes.
pub(crate) const MESSAGE_MAX: usize = 256 << 20;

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
        let sockets: Vec<&TcpListener> = listeners.iter().map(|listener| &*listener.socket).collect();
        let bytes = frame(&serde_json::to_vec(&(message, bindings))?);
        framing::send(&self.0, &bytes, &sockets).await
    }

    pub async fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Vec<Listener>)> {
        let mut inbox = Inbox::<MESSAGE_MAX>::default();
        let pull = || inbox.pull_json::<(T, Vec<Binding>)>(&self.0);
        let ((message, bindings), sockets) = self.0.async_io(Interest::READABLE, pull).await?;
        if sockets.len() < bindings.len() {
            return Err(io::Error::other("no descriptor is free for a listening socket"));
        }
        let listener = |(binding, socket): (Binding, OwnedFd)| Listener { binding, socket: Arc::new(socket.into()) };
        Ok((message, bindings.into_iter().zip(sockets).map(listener).collect()))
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
