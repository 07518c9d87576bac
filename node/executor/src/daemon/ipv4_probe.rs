//! Finds out whether a listener on `::` also accepts IPv4. The socket tables do not say, and a kernel may lack `sock_diag`.
//!
//! The probe never completes its handshake, so the server has no connection to accept or to log.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use rialto_node_base::sys::process::Process;
use socket2::{Domain, Socket, Type};

/// The kernel answers at once, unless the listener's queue is full or a firewall drops the packet.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(50);

/// Whether the network namespace of `init` refuses connections at one of its own addresses. Only a refusal shows that a
/// task is unreachable, so a probe that fails in another way returns `false`.
pub fn is_refused(init: Process, address: SocketAddrV4) -> bool {
    let Some(init) = init.open() else { return false };
    let probe = move || -> io::Result<()> {
        setns(&init.0, CloneFlags::CLONE_NEWNET)?;
        begin_handshake(address)
    };

    // Use a dedicated thread: it cannot be reused after it has changed its network namespace.
    let thread = std::thread::Builder::new().name("ipv4-probe".into()).stack_size(128 << 10).spawn(probe);
    let result = thread.and_then(|thread| thread.join().unwrap_or_else(|_| Err(io::Error::other("it panicked"))));
    match result {
        Ok(()) => false,
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => true,
        Err(error) => {
            tracing::info!(%address, %error, "cannot tell whether a task's listener accepts IPv4");
            false
        }
    }
}

fn begin_handshake(address: SocketAddrV4) -> io::Result<()> {
    let socket = bound_socket(*address.ip())?;

    // The kernel then delays the handshake's last packet, and closing the socket sends a reset in its place.
    socket.set_tcp_quickack(false)?;
    socket.set_linger(Some(Duration::ZERO))?;
    socket.connect_timeout(&address.into(), CONNECT_TIMEOUT)
}

/// A machine behind NAT may advertise an address that it does not have. Binding fails then, so no probe leaves the machine.
fn bound_socket(address: Ipv4Addr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddrV4::new(address, 0).into())?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv6Addr, SocketAddrV6};

    use super::*;

    #[test]
    fn only_a_listener_without_ipv4_refuses() {
        if !rialto_test_support::require_root() {
            return;
        }
        let me = Process::of(std::process::id() as i32).unwrap();

        for is_ipv6_only in [false, true] {
            // Holding the IPv4 port keeps the listener of another test from answering there.
            let reserved = bound_socket(Ipv4Addr::LOCALHOST).unwrap();
            reserved.set_reuse_address(true).unwrap();
            let port = reserved.local_addr().unwrap().as_socket().unwrap().port();

            let Ok(listener) = Socket::new(Domain::IPV6, Type::STREAM, None) else {
                return rialto_test_support::skip("the kernel has no IPv6");
            };
            listener.set_reuse_address(true).unwrap();
            listener.set_only_v6(is_ipv6_only).unwrap();
            listener.bind(&SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, port, 0, 0).into()).unwrap();
            listener.listen(1).unwrap();

            assert_eq!(is_refused(me, SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)), is_ipv6_only);
        }
    }
}
