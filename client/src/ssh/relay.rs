//! The machine's end of an SSH connection: an HTTP/2 server on standard input and output.
//!
//! It first prints [`GREETING`]. Each `CONNECT` then becomes a connection to the local peer's socket, and `GET /ID,ID`
//! returns a [`Standing`]. Any status but 200 has the reason as its body. CLIs and machines of different versions meet
//! here, so a change must be compatible or have a new greeting.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rialto_protocol::api::MachineRow;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWriteExt, BufReader, copy, copy_buf, sink};
use tokio::net::UnixStream;

use crate::transport::plain;
use crate::{Client, Endpoint};

/// The line after which the output is HTTP/2. The user's shell may print other lines before it.
pub(super) const GREETING: &str = "rialto-ssh-relay 1\n";
/// The maximum number of connections to the peer. Further ones wait.
const STREAMS_MAX: u32 = 256;
/// The unread bytes of one connection. With more, an upload on a slow link would delay the other connections too long.
pub(super) const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// The sum of all streams' windows, so that connections which nobody reads cannot stall the others.
pub(super) const LINK_WINDOW_BYTES: u32 = STREAMS_MAX * STREAM_WINDOW_BYTES;
const BUFFER_BYTES: usize = 64 << 10;

/// A machine's place in its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The ID of the cluster.
    pub cluster: String,
    /// The ID of the machine.
    pub machine: String,
    /// The machines that were removed, among this one and those that the client has named.
    pub removed: Vec<String>,
    /// Whether the machine reaches more than half of the members.
    pub has_majority: bool,
}

/// The status and the text of a failure.
type Refusal = (StatusCode, String);

/// Joins standard input and output to the first of `sockets` that accepts connections, until the input ends.
///
/// # Errors
///
/// The input is not HTTP/2, or the output is closed.
pub async fn relay(sockets: Vec<PathBuf>) -> io::Result<()> {
    let mut output = tokio::io::stdout();
    output.write_all(GREETING.as_bytes()).await?;
    output.flush().await?;

    let sockets: Arc<[PathBuf]> = sockets.into();
    let service = service_fn(move |request| {
        let sockets = sockets.clone();
        async move {
            let (status, text) =
                respond(&sockets, request).await.map_or_else(|refusal| refusal, |text| (StatusCode::OK, text));
            let mut response = Response::new(Full::new(Bytes::from(text)));
            *response.status_mut() = status;
            Ok::<_, Infallible>(response)
        }
    });

    let mut server = http2::Builder::new(TokioExecutor::new());
    server.max_concurrent_streams(STREAMS_MAX);
    server.initial_stream_window_size(STREAM_WINDOW_BYTES).initial_connection_window_size(LINK_WINDOW_BYTES);
    let streams = TokioIo::new(tokio::io::join(tokio::io::stdin(), output));
    server.serve_connection(streams, service).await.map_err(io::Error::other)
}

async fn respond(sockets: &[PathBuf], request: Request<Incoming>) -> Result<String, Refusal> {
    let (path, socket) = open(sockets).await?;
    if request.method() == Method::CONNECT {
        tokio::spawn(carry(request, socket));
        return Ok(String::new());
    }

    drop(socket);
    let client = Client::new(vec![Endpoint::Socket(path)], None);
    let failed = |why: String| (StatusCode::BAD_GATEWAY, why);
    let responses = tokio::try_join!(client.status(), client.machines());
    let (status, listing) = responses.map_err(|error| failed(error.to_string()))?;

    let named: Vec<&str> = request.uri().path().split(['/', ',']).collect();
    let standing = standing(status.data.cluster_id, &listing.data.machines, &named);
    let standing = standing.ok_or_else(|| failed("its peer has not joined a cluster yet".into()))?;
    serde_json::to_string(&standing).map_err(|error| failed(error.to_string()))
}

fn standing(cluster: String, machines: &[MachineRow], named: &[&str]) -> Option<Standing> {
    let machine = machines.iter().find(|row| row.this)?.id.clone();
    let (left, members): (Vec<_>, Vec<_>) = machines.iter().partition(|row| row.state == "left");
    let removed = left.iter().filter(|row| row.this || named.contains(&row.id.as_str()));
    let reached = members.iter().filter(|row| !matches!(row.state.as_str(), "down" | "suspect")).count();

    let removed = removed.map(|row| row.id.clone()).collect();
    Some(Standing { cluster, machine, removed, has_majority: 2 * reached > members.len() })
}

async fn open(sockets: &[PathBuf]) -> Result<(PathBuf, UnixStream), Refusal> {
    let mut reason = String::new();
    for path in sockets {
        match UnixStream::connect(path).await {
            Ok(socket) => return Ok((path.clone(), socket)),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                // A shared connection keeps the groups that the user had at its login.
                let cure = "connect as root, or run `usermod -aG rialto USER` there and end any shared connection with \
                            `ssh -O exit USER@HOST`";
                return Err((StatusCode::FORBIDDEN, format!("no permission to open {}; {cure}", path.display())));
            }
            Err(error) => reason = format!("{}: {}", path.display(), plain(&error)),
        }
    }
    Err((StatusCode::BAD_GATEWAY, format!("its peer is not running ({reason})")))
}

/// Copies both directions until the client ends its side. The client never waits for a response after that.
async fn carry(request: Request<Incoming>, mut socket: UnixStream) {
    let Ok(stream) = hyper::upgrade::on(request).await else { return };
    let (mut from_client, mut to_client) = tokio::io::split(TokioIo::new(stream));
    let (from_peer, mut to_peer) = socket.split();

    // A failure of either direction ends the connection, which the client reports.
    let requests = async {
        if copy(&mut from_client, &mut to_peer).await.is_err() {
            // A peer may refuse an upload and close its socket. Its response must still arrive.
            let _ = copy(&mut from_client, &mut sink()).await;
        }
    };
    let responses = async {
        let _ = copy_buf(&mut BufReader::with_capacity(BUFFER_BYTES, from_peer), &mut to_client).await;
        let _ = to_client.shutdown().await;
        pending().await
    };
    tokio::select! {
        () = requests => {}
        () = responses => {}
    }
}
