//! Serves DNS over TCP, which clients use after a truncated UDP response. Connections are limited in total, per
//! client and per namespace.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::instruments::count_dns_response;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{Id, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::handler::Handler;
use super::namespaces::Sender;
use super::udp::resolve_message;

/// Idle connections are closed after this time.
const IDLE: Duration = Duration::from_secs(5);
/// Maximum number of connections. Further ones wait in the backlog.
const CONNECTIONS_MAX: usize = 256;
/// Maximum number of connections per client address. Further ones are closed immediately.
const CONNECTIONS_EACH_MAX: usize = 32;
/// The same limit for all tasks of a namespace, except the default one.
const CONNECTIONS_NAMESPACE_MAX: usize = 64;
/// Delay after a failed accept, which usually means that file descriptors are exhausted.
const PAUSE: Duration = Duration::from_millis(100);

/// Serves until `closing` is cancelled.
pub async fn serve(listener: TcpListener, handler: Arc<Handler>, closing: CancellationToken) {
    let mut connections = JoinSet::new();
    let mut clients: HashMap<Id, Sender> = HashMap::new();
    loop {
        tokio::select! {
            () = closing.cancelled() => return,
            Some(ended) = connections.join_next_with_id() => {
                let id = ended.map_or_else(|error| error.id(), |(id, ())| id);
                clients.remove(&id);
            }
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, from)) => {
                    let client = handler.sender(from.ip().to_canonical());
                    if is_within_limits(&client, &clients) {
                        let handler = handler.clone();
                        // Errors need no handling: the client sees the connection close.
                        let answering = async move { drop(answer(stream, from, &handler).await) };
                        clients.insert(connections.spawn(answering).id(), client);
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a DNS connection");
                    sleep(PAUSE).await;
                }
            }
        }
    }
}

fn is_within_limits(client: &Sender, clients: &HashMap<Id, Sender>) -> bool {
    let own = clients.values().filter(|other| other.address == client.address);
    let tenant = clients.values().filter(|other| other.tenant().is_some() && other.tenant() == client.tenant());
    own.count() < CONNECTIONS_EACH_MAX && tenant.count() < CONNECTIONS_NAMESPACE_MAX
}

/// Serves the queries of one connection in order (RFC 1035, 4.2.2).
async fn answer(mut stream: TcpStream, from: SocketAddr, handler: &Handler) -> io::Result<()> {
    loop {
        let question = timeout(IDLE, async {
            let mut question = vec![0; usize::from(stream.read_u16().await?)];
            stream.read_exact(&mut question).await?;
            io::Result::Ok(question)
        });
        let Some((answer, _)) = resolve_message(&question.await??, handler, handler.sender(from.ip()), u16::MAX).await
        else {
            return Ok(());
        };
        count_dns_response(&answer);
        let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
        let whole = [&length.to_be_bytes()[..], &answer].concat();
        timeout(IDLE, stream.write_all(&whole)).await??;
    }
}
