//! Questions over TCP: what did not fit into a datagram is asked for again here. Anybody may open connections, so there is
//! a bound to all of them, and a lower one to each asker's.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{Id, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::handler::Handler;
use super::udp::careful;

/// A connection that is silent for so long is closed.
const IDLE: Duration = Duration::from_secs(5);
/// The most connections; more wait to be taken.
const CONNECTIONS_MAX: usize = 256;
/// The most of one address; more are closed at once.
const CONNECTIONS_EACH_MAX: usize = 32;
/// After an accept that failed, most likely for want of descriptors.
const PAUSE: Duration = Duration::from_millis(100);

/// Answers until `closing`.
pub async fn serve(listener: TcpListener, handler: Arc<Handler>, closing: CancellationToken) {
    let mut connections = JoinSet::new();
    let mut askers: HashMap<Id, IpAddr> = HashMap::new();
    loop {
        tokio::select! {
            () = closing.cancelled() => return,
            Some(ended) = connections.join_next_with_id() => {
                let id = ended.map_or_else(|error| error.id(), |(id, ())| id);
                askers.remove(&id);
            }
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, from)) => {
                    let asker = from.ip().to_canonical();
                    if askers.values().filter(|other| **other == asker).count() < CONNECTIONS_EACH_MAX {
                        let handler = handler.clone();
                        // However a connection ends, its asker knows.
                        let answering = async move { drop(answer(stream, from, &handler).await) };
                        askers.insert(connections.spawn(answering).id(), asker);
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "a connection to DNS was not taken");
                    sleep(PAUSE).await;
                }
            }
        }
    }
}

/// Answers the questions of one connection, one after the other (RFC 1035, 4.2.2).
async fn answer(mut stream: TcpStream, from: SocketAddr, handler: &Handler) -> io::Result<()> {
    loop {
        let question = timeout(IDLE, async {
            let mut question = vec![0; usize::from(stream.read_u16().await?)];
            stream.read_exact(&mut question).await?;
            io::Result::Ok(question)
        });
        let Some((answer, _)) = careful(&question.await??, handler, from, u16::MAX).await else { return Ok(()) };
        let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
        let whole = [&length.to_be_bytes()[..], &answer].concat();
        timeout(IDLE, stream.write_all(&whole)).await??;
    }
}
