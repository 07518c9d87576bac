//! Accepts connections on the mesh's port, and sorts them by their first byte.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rialto_data::model::floating::is_floating_label;
use socket2::{Domain, Type};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::context::Shared;
use super::forward;
use super::handshake::{self, HANDSHAKE_MAX, Preamble, Purpose};
use super::socket::{Lane, Origin, Socket, limit_packets};

const BACKLOG: i32 = 1024;
/// Maximum number of handshakes in progress on one listener.
const PENDING_MAX: usize = 256;
/// A source's only handshake is not displaced while it is this young. Otherwise none would finish in a stampede.
const PROTECTED: Duration = Duration::from_secs(2);
/// Timeout for a connection's first bytes. They may need several retransmissions.
const FIRST_BYTES_MAX: Duration = HANDSHAKE_MAX.saturating_mul(2);
/// The pause after a failed `accept`, for example without free descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Binds the listen address. `::` also covers IPv4, unless that port is taken.
pub(super) fn bind_all(listen: SocketAddr, mtu: Option<u32>) -> io::Result<Vec<TcpListener>> {
    let mut listeners = vec![bind(listen, false, mtu)?];
    if listen.ip() == Ipv6Addr::UNSPECIFIED {
        match bind((Ipv4Addr::UNSPECIFIED, listeners[0].local_addr()?.port()).into(), false, mtu) {
            Ok(listener) => listeners.push(listener),
            Err(error) => tracing::debug!(%error, "cannot listen on IPv4; accepting only IPv6 connections"),
        }
    }
    Ok(listeners)
}

/// With `is_early`, the machine need not have the address yet.
pub(super) fn bind(address: SocketAddr, is_early: bool, mtu: Option<u32>) -> io::Result<TcpListener> {
    let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    } else if is_early {
        socket.set_freebind_v4(true)?;
    }
    socket.set_reuse_address(true)?;
    limit_packets((&socket).into(), address, mtu)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Returns the addresses of a listener. A wildcard address expands to one per interface, and there may be none yet.
pub(super) fn addresses(listen: SocketAddr) -> io::Result<Vec<SocketAddr>> {
    if !listen.ip().is_unspecified() {
        return Ok(vec![listen]);
    }
    let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|interface| {
        let address = interface.address.filter(|_| !is_floating_label(&interface.interface_name))?;
        let v4 = address.as_sockaddr_in().map(|v4| SocketAddr::new(v4.ip().into(), listen.port()));
        let v6 = address.as_sockaddr_in6().map(|v6| SocketAddr::new(v6.ip().into(), listen.port()));
        v4.or(v6).filter(|one| one.is_ipv4() == listen.is_ipv4())
    });
    Ok(addresses.collect())
}

/// Accepts connections until it is dropped.
pub(super) async fn serve(shared: Arc<Shared>, listener: TcpListener) {
    let (mut handshakes, mut pending) = (JoinSet::new(), VecDeque::<(IpAddr, Instant, AbortHandle)>::new());
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = handshakes.join_next() => continue,
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                if shared.log_limits.handshake.allows() {
                    tracing::warn!(%error, "cannot accept a connection");
                }
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        pending.retain(|(.., task)| !task.is_finished());
        if pending.len() >= PENDING_MAX {
            shared.counters.handshakes_failed.add(1);
            let sources: Vec<_> = pending.iter().map(|(source, since, _)| (*source, since.elapsed())).collect();
            let Some((.., task)) = to_displace(&sources).and_then(|at| pending.remove(at)) else { continue };
            task.abort();
        }
        let shared = shared.clone();
        let task = handshakes.spawn(async move {
            if let Err(error) = sort(&shared, stream, from).await {
                shared.counters.handshakes_failed.add(1);
                if shared.log_limits.handshake.allows() {
                    tracing::info!(address = %from, %error, "inbound connection failed the peer handshake");
                }
            }
        });
        pending.push_back((from.ip(), Instant::now(), task));
    }
}

/// Chooses the oldest handshake of the source that has the most, given their sources and ages, oldest first.
fn to_displace(pending: &[(IpAddr, Duration)]) -> Option<usize> {
    let mut counts: HashMap<IpAddr, usize> = HashMap::new();
    pending.iter().for_each(|(source, _)| *counts.entry(*source).or_default() += 1);
    let most = *counts.values().max()?;
    pending.iter().position(|(source, age)| counts[source] == most && (most > 1 || *age > PROTECTED))
}

async fn sort(shared: &Arc<Shared>, mut stream: TcpStream, from: SocketAddr) -> io::Result<()> {
    let mut first = [0];
    if timeout(FIRST_BYTES_MAX, stream.peek(&mut first)).await?? == 0 {
        // A peer that dials several addresses abandons all but one.
        return Ok(());
    }
    let tunnel = shared.paths.tunnel_for(first[0]);
    if let Some(tunnel) = tunnel {
        let _ = tunnel.try_send(stream.into_std()?);
        return Ok(());
    }
    let mut preamble = None;
    if first[0] == Preamble::MAGIC[0] {
        let mut bytes = [0; Preamble::BYTES];
        timeout(FIRST_BYTES_MAX, stream.read_exact(&mut bytes)).await??;
        preamble = Some(Preamble::decode(&bytes).ok_or_else(|| io::Error::other("unknown preamble"))?);
    }
    let (purpose, is_tunnelled, to) = preamble
        .map_or((Purpose::Connection(Lane::Main), false, shared.me), |one| (one.purpose, one.is_tunnelled, one.to));
    let lane = match purpose {
        Purpose::Join => return timeout(FIRST_BYTES_MAX, forward::relay(shared, stream, to)).await?,
        _ if to != shared.me => return Ok(()),
        Purpose::Connection(lane) => lane,
        Purpose::Proof => Lane::Main,
    };
    let socket = Socket::new(stream, Origin { lane, is_dialled: false, is_tunnelled }, shared.stalls.clone())?;
    let connection = match handshake::secure(shared, socket, preamble).await {
        Err(error) if preamble.is_some() && error.kind() != io::ErrorKind::TimedOut => {
            // The dialler has found a faster path.
            tracing::debug!(address = %from, %error, "inbound handshake ended");
            return Ok(());
        }
        connection => connection?,
    };
    let peer = connection.peer;
    if purpose != Purpose::Proof && peer != shared.me {
        shared.establish(connection);
    }
    if !is_tunnelled && peer != shared.me && shared.access.is_member(&peer) {
        shared.paths.called(peer, from.ip());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_listener_limits_the_segments_of_both_directions() {
        for (mtu, most) in [(None, 1_220), (Some(1_000), 940)] {
            let listener = bind((Ipv4Addr::UNSPECIFIED, 0).into(), false, mtu).unwrap();
            let near = TcpStream::connect((Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port())).await.unwrap();
            for end in [&listener.accept().await.unwrap().0, &near] {
                assert!((most - 40..=most).contains(&socket2::SockRef::from(end).tcp_mss().unwrap()));
            }
        }
    }

    #[test]
    fn the_busiest_source_loses_its_oldest_handshake() {
        let of = |host: u8, seconds: u64| (IpAddr::from([10, 0, 0, host]), Duration::from_secs(seconds));
        assert_eq!(to_displace(&[of(1, 3), of(2, 1), of(3, 1), of(2, 0)]), Some(1));
        assert_eq!(to_displace(&[of(1, 3), of(2, 1)]), Some(0));
        assert_eq!(to_displace(&[of(1, 1), of(2, 0)]), None);
    }
}
