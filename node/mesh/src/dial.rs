//! Connects to a peer by trying all of its addresses at once.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rialto_data::base::ids::PeerId;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::OpenError;
use super::context::Shared;
use super::handshake::{self, Connection, Preamble, Purpose};
use super::socket::{Lane, Origin, Socket, limit_packets};

/// Timeout for TCP's handshake. It allows for two retransmissions.
pub(super) const CONNECT_MAX: Duration = Duration::from_secs(4);
/// The tunnel is tried after this delay, so that a direct path usually wins.
const TUNNEL_DELAY: Duration = Duration::from_millis(30);
/// An address that has refused is tried again at this interval, for as long as another stays silent.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The reason why an attempt failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("{0}")]
    Connect(io::Error),
    #[error("{0}")]
    Handshake(io::Error),
    #[error("a different peer responded")]
    Mistaken,
}

async fn connect(address: SocketAddr, mtu: Option<u32>) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    limit_packets((&socket).into(), address, mtu)?;
    socket.connect(address).await
}

/// Connects to whichever other peer listens at an address. TCP's handshake must end by `deadline`.
pub(super) async fn attempt(
    shared: &Shared,
    address: SocketAddr,
    preamble: Option<Preamble>,
    deadline: Instant,
) -> Result<Connection, Failure> {
    let is_tunnelled = preamble.is_some_and(|preamble| preamble.is_tunnelled);
    if is_tunnelled && !shared.paths.has_route(address) {
        return Err(Failure::Connect(io::ErrorKind::NetworkUnreachable.into()));
    }
    let connected = timeout_at(deadline, connect(address, shared.mtu)).await;
    let stream = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(Failure::Connect)?;
    // Two homes often give their machines the same address.
    let is_local = stream.local_addr().is_ok_and(|local| local.ip() == address.ip());
    if address == shared.listen
        || is_local && shared.listen.ip().is_unspecified() && shared.listen.port() == address.port()
    {
        return Err(Failure::Mistaken);
    }
    let is_bulk = preamble.is_some_and(|preamble| preamble.purpose == Purpose::Connection(Lane::Bulk));
    let lane = if is_bulk { Lane::Bulk } else { Lane::Main };
    let socket = Socket::new(stream, Origin { lane, is_dialled: true, is_tunnelled }, shared.stalls.clone());
    let secured = handshake::secure(shared, socket.map_err(Failure::Connect)?, preamble).await;
    Some(secured.map_err(Failure::Handshake)?)
        .filter(|connection| connection.peer != shared.me)
        .ok_or(Failure::Mistaken)
}

/// Returns the first connection to the peer, at one of `addresses` or at its gateway.
pub(super) async fn race(
    shared: &Shared,
    (peer, lane): (PeerId, Lane),
    addresses: Vec<SocketAddr>,
) -> Result<Connection, OpenError> {
    let (deadline, mut paths_up) = (Instant::now() + CONNECT_MAX, shared.paths.came_up());
    let is_named = lane == Lane::Bulk || shared.paths.is_remote(&peer);
    let start = |address: SocketAddr, is_tunnelled: bool| async move {
        if is_tunnelled {
            sleep(TUNNEL_DELAY).await;
        }
        let preamble = Preamble { purpose: Purpose::Connection(lane), is_tunnelled, to: peer };
        let result = attempt(shared, address, (is_named || is_tunnelled).then_some(preamble), deadline).await;
        (address, is_tunnelled, result.and_then(|one| if one.peer == peer { Ok(one) } else { Err(Failure::Mistaken) }))
    };
    // A connection that has stalled in the tunnel gains nothing from a second one there.
    let gateway = || {
        let is_used = shared.wires.of(&peer).iter().any(|wire| wire.origin.is_tunnelled && wire.origin.lane == lane);
        shared.paths.gateway(&peer).filter(|_| !is_used).map(|address| start(address, true))
    };
    let mut attempts: FuturesUnordered<_> = addresses.into_iter().map(|address| start(address, false)).collect();
    let mut has_gateway = gateway().map(|attempt| attempts.push(attempt)).is_some();
    let mut failures: Vec<(SocketAddr, bool, Failure)> = Vec::new();
    let mut retry_at = Instant::now() + RETRY_INTERVAL;
    loop {
        let has_time = retry_at < deadline;
        tokio::select! {
            ended = attempts.next() => match ended {
                Some((.., Ok(connection))) => return Ok(connection),
                Some((address, is_tunnelled, Err(failure))) => {
                    if matches!(failure, Failure::Mistaken) {
                        shared.refute(&peer, &address);
                    }
                    failures.push((address, is_tunnelled, failure));
                }
                None => return Err(summary(&failures)),
            },
            () = sleep_until(retry_at), if has_time => {
                retry_at += RETRY_INTERVAL;
                let refused = failures.extract_if(.., |(.., failure)| matches!(failure, Failure::Connect(_)));
                attempts.extend(refused.map(|(address, is_tunnelled, _)| start(address, is_tunnelled)));
                has_gateway = has_gateway || gateway().map(|attempt| attempts.push(attempt)).is_some();
            }
            // The kernel would repeat a lost SYN only after a second or two.
            up = paths_up.recv(), if has_time => {
                if up.is_ok_and(|up| up == peer) {
                    attempts.extend(gateway());
                }
            }
        }
    }
}

fn summary(failures: &[(SocketAddr, bool, Failure)]) -> OpenError {
    if failures.is_empty() {
        return OpenError::Unreachable("no address is known for it".into());
    }
    let line = |(address, is_tunnelled, failure): &(SocketAddr, bool, Failure)| match is_tunnelled {
        true => format!("through the tunnel: {failure}"),
        false => format!("{address}: {failure}"),
    };
    let mut lines: Vec<String> = failures.iter().map(line).collect();
    lines.dedup();
    match failures.iter().all(|(.., failure)| matches!(failure, Failure::Mistaken)) {
        true => OpenError::Mistaken(lines.join("; ")),
        false => OpenError::Unreachable(lines.join("; ")),
    }
}
