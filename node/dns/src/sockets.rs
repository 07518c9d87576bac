//! Binds several sockets to one port. The kernel distributes datagrams among them by client (`SO_REUSEPORT`,
//! socket(7)).

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;

use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};
use tokio::net::{TcpListener, TcpSocket, UdpSocket};

/// Maximum number of UDP sockets. More would only add contention.
const SOCKETS_MAX: usize = 16;
/// The TCP listen backlog.
const BACKLOG: u32 = 1_024;
/// Attempts to find an ephemeral port that is free for both UDP and TCP.
const TRIES: usize = 16;

/// Checks that no other server uses the port; sharing it would take half of that server's queries. Port 0 picks a port
/// that is free for both UDP and TCP.
///
/// # Errors
///
/// Fails if the port is in use or the address is not local.
pub async fn check_free(address: SocketAddr) -> io::Result<SocketAddr> {
    let mut tries = if address.port() == 0 { TRIES } else { 1 };
    loop {
        tries -= 1;
        let udp = std::net::UdpSocket::bind(address)?;
        let at = udp.local_addr()?;
        match TcpListener::bind(at).await {
            Ok(_) => return Ok(at),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && tries > 0 => {}
            Err(error) => return Err(error),
        }
    }
}

/// Binds `count` UDP sockets and one TCP socket to an address. Another server of the same user may have the port on the
/// wildcard address; these sockets take precedence for `at`.
pub fn share(at: SocketAddr, count: usize) -> io::Result<(Vec<UdpSocket>, TcpListener)> {
    let sockets = (0..count.clamp(1, SOCKETS_MAX)).map(|_| datagrams(at)).collect::<io::Result<Vec<_>>>()?;
    let connections = if at.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Connections of a previous server may still be closing.
    connections.set_reuseaddr(true)?;
    connections.set_reuseport(true)?;
    connections.bind(at)?;
    Ok((sockets, connections.listen(BACKLOG)?))
}

fn datagrams(address: SocketAddr) -> io::Result<UdpSocket> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket::socket(family, SockType::Datagram, flags, None)?;
    socket::setsockopt(&socket, sockopt::ReusePort, &true)?;
    socket::bind(socket.as_raw_fd(), &SockaddrStorage::from(address))?;
    UdpSocket::from_std(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn port_is_shared_only_within_one_server() {
        let address = check_free("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let (sockets, tcp) = share(address, 3).unwrap();
        assert_eq!(tcp.local_addr().unwrap(), address);
        assert!(sockets.len() == 3 && sockets.iter().all(|socket| socket.local_addr().unwrap() == address));
        let taken = check_free(address).await.unwrap_err();
        assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
        // One of the sockets receives the query.
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        client.send_to(b"?", address).await.unwrap();
        let mut receivers = tokio::task::JoinSet::new();
        for socket in sockets {
            receivers.spawn(async move { socket.recv_from(&mut [0; 8]).await.unwrap().1 });
        }
        assert_eq!(receivers.join_next().await.unwrap().unwrap(), client.local_addr().unwrap());
    }

    #[tokio::test]
    async fn specific_address_takes_precedence_over_the_wildcard() {
        for all in ["0.0.0.0:0", "[::]:0"] {
            let all = check_free(all.parse().unwrap()).await.unwrap();
            let (everywhere, general) = share(all, 2).unwrap();
            let one = SocketAddr::from(([127, 0, 0, 2], all.port()));
            let (here, particular) = share(one, 2).unwrap();
            let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            client.send_to(b"?", one).await.unwrap();
            let mut receivers = tokio::task::JoinSet::new();
            for (socket, is_meant) in everywhere.into_iter().zip([false; 2]).chain(here.into_iter().zip([true; 2])) {
                receivers.spawn(async move { socket.recv_from(&mut [0; 8]).await.map(|_| is_meant).unwrap() });
            }
            assert!(receivers.join_next().await.unwrap().unwrap(), "{all}");
            let _connection = tokio::net::TcpStream::connect(one).await.unwrap();
            tokio::select! {
                accepted = particular.accept() => drop(accepted.unwrap()),
                _ = general.accept() => panic!("{all}"),
            }
        }
    }
}
