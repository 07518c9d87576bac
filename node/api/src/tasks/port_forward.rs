//! `GET /v1/tasks/{task}/port-forward`: a session that carries one TCP connection to a port in a task.
//!
//! The session has no `open` frame. Each side sends `end of input` after its last data, so that a half-closed
//! connection differs from a broken one.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU16;
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use nix::libc::linger;
use nix::sys::socket::{setsockopt, sockopt};
use rialto_node_base::background;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{Decoder, Failed, Frame};
use rialto_protocol::view::ClaimAt;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex, split};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

use super::sessions::{bridge, refusal_here, require_entry, require_upgrade, running, session_with};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment};
use crate::http::forward::Duplex;
use crate::http::principal::Identity;

/// The number of a service's tasks that one request tries.
const ATTEMPTS_MAX: usize = 3;
/// It is shorter than the time for which another peer waits.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const BUFFER_BYTES: usize = 32 << 10;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// The port in the task. Without it, the request only checks access, and the session ends at once.
    port: Option<NonZeroU16>,
}

pub async fn open(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(Target { port }): Options<Target>,
    request: Request,
) -> Result<Response, Problem> {
    require_upgrade(&request)?;
    let permit = api.follower()?;
    let mut first_failure = None;
    for claim in candidates(&api, &name).await? {
        let opened = match identity {
            _ if claim.owner == api.me => here(&api, &claim, port).await,
            // A peer's request is never forwarded again.
            Identity::Peer(_) => continue,
            _ => remote(&api, &claim, port).await,
        };
        match opened {
            Ok(session) => {
                api.trail.task(&claim.row);
                return Ok(bridge(&api, identity, permit, request, session));
            }
            Err(problem) => first_failure = first_failure.or(Some(problem)),
        }
    }
    Err(first_failure.unwrap_or_else(|| Problem::not_found(format!("task {name}")).at(&api.machine)))
}

/// The running tasks of a name in a stable order, so that consecutive connections reach the same one.
async fn candidates(api: &Shared, name: &str) -> Result<Vec<ClaimAt>, Problem> {
    let asked = name.to_owned();
    let mut claims = api.read(move |view| view.find_claims(&asked)).await??;
    claims.retain(|claim| claim.row.state == "running");
    if claims.is_empty() {
        // This explains why nothing runs.
        return Ok(vec![running(api, name).await?]);
    }
    let services: BTreeSet<String> = claims.iter().map(|one| format!("{}.{}", one.row.app, one.row.service)).collect();
    if let Some(example) = services.first().filter(|_| services.len() > 1) {
        return Err(Problem::invalid(format!("{name} has several services; name one, such as {example}")).at("task"));
    }
    claims.sort_by_key(|ClaimAt { reachable, row, .. }| {
        let is_healthy = row.health.as_deref().is_none_or(|health| health == "healthy");
        (!reachable, !is_healthy, row.slot.len(), row.slot.clone())
    });
    claims.truncate(ATTEMPTS_MAX);
    Ok(claims)
}

async fn remote(api: &Shared, claim: &ClaimAt, port: Option<NonZeroU16>) -> Result<Box<dyn Duplex>, Problem> {
    let (task, machine) = (&claim.row.task, &claim.owner_name);
    let unreachable =
        |why: String| Problem::unreachable(machine, format!("{task} is on {machine}, which cannot be reached: {why}"));
    if !claim.reachable {
        return Err(unreachable("it is down".into()));
    }
    let query = port.map(|port| format!("?port={port}")).unwrap_or_default();
    let path = format!("/v1/tasks/{}/port-forward{query}", claim.claim.hex());
    session_with(&*api.peers, claim.owner, path, unreachable).await.map_err(|problem| {
        if problem.body().code != ErrorCode::NotFound || problem.body().place.as_deref() != Some("path") {
            return problem;
        }
        let message = format!("{task} is on {machine}, whose version cannot forward ports");
        Problem::new(ErrorCode::NotSupported, message).hint(format!("upgrade rialtod on {machine}"))
    })
}

async fn here(api: &Shared, claim: &ClaimAt, port: Option<NonZeroU16>) -> Result<Box<dyn Duplex>, Problem> {
    require_entry(api, claim).await?;
    let network = api.containers.network(claim.claim).map_err(|error| refusal_here(api, claim, &error))?;
    let (near, mut far) = duplex(BUFFER_BYTES);
    let Some(port) = port else {
        let _ = far.write_all(&Frame::Ended(0).encode()).await;
        return Ok(Box::new(near));
    };
    // A program may listen on either loopback address, or on the task's own address only.
    let own = claim.row.address.as_ref().and_then(|address| address.parse().ok());
    let addresses = [Some(Ipv4Addr::LOCALHOST.into()), own, Some(Ipv6Addr::LOCALHOST.into())];
    let connected = network.within(move || connect(addresses.into_iter().flatten(), port.get())).await;
    let stream = connected.map_err(|error| {
        let message = format!("cannot connect to port {port} of {}: {error}", claim.row.task);
        Problem::new(ErrorCode::Conflict, message).at("port")
    })?;
    // The connection must end with the session, even while the task reads nothing.
    let closed = CancellationToken::new();
    let guard = closed.clone().drop_guard();
    background::spawn(closed.run_until_cancelled_owned(carry(far, stream)));
    Ok(Box::new(InspectReader::new(near, move |_: &[u8]| {
        let _guard = &guard;
    })))
}

/// Connects to the first address that accepts the connection. This blocks.
fn connect(addresses: impl Iterator<Item = IpAddr>, port: u16) -> io::Result<TcpStream> {
    for address in addresses {
        match std::net::TcpStream::connect_timeout(&SocketAddr::new(address, port), CONNECT_TIMEOUT) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                stream.set_nonblocking(true)?;
                return TcpStream::from_std(stream);
            }
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
            Err(_) => {}
        }
    }
    Err(io::Error::other("nothing listens there"))
}

/// Converts between a session's frames and a connection's bytes.
async fn carry(session: DuplexStream, mut stream: TcpStream) {
    // A reset keeps the task from taking cut input for complete input, even if this process is killed.
    let _ = stream.set_zero_linger();
    let ((mut from_client, mut to_client), (mut from_task, mut to_task)) = (split(session), stream.split());
    let input_ended = Notify::new();
    // It completes when the client is gone. A failed write does not end the output, which may explain that failure.
    let input = async {
        let (mut decoder, mut buffer) = (Decoder::default(), vec![0; BUFFER_BYTES]);
        loop {
            match decoder.pull() {
                Ok(Some(Frame::Input(bytes))) if to_task.write_all(&bytes).await.is_ok() => {}
                Ok(Some(Frame::Input(_) | Frame::InputEnd)) => {
                    // The input is complete, so the kernel must deliver the rest of it.
                    let socket: &TcpStream = to_task.as_ref();
                    let _ = setsockopt(socket, sockopt::Linger, &linger { l_onoff: 0, l_linger: 0 });
                    let _ = to_task.shutdown().await;
                    input_ended.notify_one();
                }
                Ok(None) => match from_client.read(&mut buffer).await {
                    Ok(0) | Err(_) => return,
                    Ok(count) => decoder.push(&buffer[..count]),
                },
                Ok(Some(_)) | Err(_) => return,
            }
        }
    };
    let output = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        let last = loop {
            match from_task.read(&mut buffer).await {
                Ok(0) => {
                    to_client.write_all(&Frame::InputEnd.encode()).await?;
                    input_ended.notified().await;
                    break Frame::Ended(0);
                }
                Ok(count) => to_client.write_all(&Frame::Output(buffer[..count].to_vec()).encode()).await?,
                Err(error) => break Frame::Failed(Failed { code: ErrorCode::Conflict, message: error.to_string() }),
            }
        };
        to_client.write_all(&last.encode()).await
    };
    tokio::select! {
        () = input => {}
        _ = output => {}
    }
}
