//! Binds the listening sockets that the settings name.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use nix::libc;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};

use super::Settings;
use crate::control::{Binding, Listener};

/// The connections that wait while no process accepts. `net.core.somaxconn` may lower it.
const BACKLOG: i32 = 16_384;
/// A client that has vanished loses its connection after two minutes.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(15)).with_retries(4);

/// Returns the listeners for the settings, which reuse those in `held`, and a sentence for each that is missing.
pub(super) fn open(settings: &Settings, mut held: Vec<Listener>) -> (Vec<Listener>, Vec<String>) {
    let wanted = [(false, settings.http), (true, settings.https)];
    let wanted = wanted.into_iter().filter_map(|(is_https, address)| Some(Binding { is_https, address: address? }));
    let mut take = |binding: Binding| {
        let at = held.iter().position(|listener| listener.binding.address == binding.address);
        (binding, at.map(|at| held.remove(at).socket))
    };
    let found: Vec<_> = wanted.map(&mut take).collect();
    let (mut listeners, mut troubles) = (Vec::new(), Vec::new());
    for (binding, socket) in found {
        match socket.map_or_else(|| bind(binding.address, &held).map(|socket| Arc::new(socket.into())), Ok) {
            Ok(socket) => listeners.push(Listener { binding, socket }),
            Err(error) => troubles.push(explain(binding, &error)),
        }
    }
    (listeners, troubles)
}

/// Binds an address, even if it overlaps one of the listeners that it replaces.
fn bind(address: SocketAddr, replaced: &[Listener]) -> io::Result<Socket> {
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None) {
        Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) && address.ip().is_unspecified() => {
            return match address {
                SocketAddr::V6(_) => bind((Ipv4Addr::UNSPECIFIED, address.port()).into(), replaced),
                SocketAddr::V4(_) => Err(error),
            };
        }
        socket => socket?,
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    // A floating address may come later. The option applies to both families.
    socket.set_freebind_v4(true)?;
    // Accepted connections inherit these two.
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    for listener in
        replaced.iter().filter(|listener| listener.socket.local_addr().is_ok_and(|held| held.port() == address.port()))
    {
        SockRef::from(&*listener.socket).set_reuse_port(true)?;
        socket.set_reuse_port(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    socket.set_reuse_port(false)?;
    Ok(socket)
}

fn explain(Binding { is_https, address }: Binding, error: &io::Error) -> String {
    let flag = if is_https { "--https" } else { "--http" };
    let cure = match error.kind() {
        io::ErrorKind::AddrInUse => format!("stop the program that `ss -ltnp sport = {}` shows, or ", address.port()),
        _ => String::new(),
    };
    format!("cannot listen on {address}: {error}; {cure}choose another address with {flag}")
}
