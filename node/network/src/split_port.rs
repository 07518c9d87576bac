//! Holds a published port at each address of the machine, where another program has it at some of them.
//!
//! A socket at all addresses cannot exist beside that program's, and would lock it out as soon as it restarts.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

/// The port of the host's resolver. systemd-resolved has it at 127.0.0.53 and 127.0.0.54, which no interface lists.
pub const RESOLVER_PORT: u16 = 53;
/// An address stays with another program for this long after it was last seen there, so that the program can restart.
const CEDED_FOR: Duration = Duration::from_secs(30);
/// The most addresses that get a socket. The kernel forwards IPv4 traffic at the others too.
const SOCKETS_MAX: usize = 64;

#[derive(Default)]
pub struct SplitPort {
    /// The proxy at each bound address. It owns the socket.
    pub proxies: BTreeMap<IpAddr, JoinHandle<()>>,
    /// When another program was last seen at each address.
    pub ceded: BTreeMap<IpAddr, Instant>,
}

impl SplitPort {
    /// Binds the port `number` at those of `addresses` that are free. `bind` yields a socket, and `serve` starts its proxy.
    pub fn update<S>(
        &mut self,
        number: u16,
        addresses: &[IpAddr],
        now: Instant,
        bind: impl Fn(IpAddr) -> io::Result<S>,
        serve: impl Fn(S) -> io::Result<JoinHandle<()>>,
    ) {
        self.proxies.iter().filter(|(ip, _)| !addresses.contains(ip)).for_each(|(_, proxy)| proxy.abort());
        self.proxies.retain(|ip, _| addresses.contains(ip));
        // A program may restart together with its interface.
        self.ceded.retain(|ip, seen| addresses.contains(ip) || now.duration_since(*seen) < CEDED_FOR);

        for ip in addresses {
            // The host and its tasks would lose their names, however long the resolver is away.
            let is_resolvers = number == RESOLVER_PORT && ip.is_loopback() && self.ceded.contains_key(ip);
            if is_resolvers || self.proxies.contains_key(ip) {
                continue;
            }

            let is_ceded = self.ceded.get(ip).is_some_and(|seen| now.duration_since(*seen) < CEDED_FOR);
            match bind(*ip) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    self.ceded.insert(*ip, now);
                }
                // Some addresses cannot be bound, such as an IPv6 address that is still tentative.
                Err(_) => {}
                Ok(_) if is_ceded => {}
                Ok(socket) => {
                    self.ceded.remove(ip);
                    if self.proxies.len() < SOCKETS_MAX {
                        self.proxies.extend(serve(socket).ok().map(|proxy| (*ip, proxy)));
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn another_program_keeps_its_address_while_it_restarts() {
        let [loopback, outer, free] = [[127, 0, 0, 1], [192, 0, 2, 1], [192, 0, 2, 2]].map(IpAddr::from);
        let start = Instant::now();
        for (number, at_last) in [(8080, vec![loopback, outer, free]), (RESOLVER_PORT, vec![outer, free])] {
            let mut port = SplitPort::default();
            let mut bound = |after: Duration, taken: &[IpAddr]| {
                let bind = |ip| if taken.contains(&ip) { Err(io::ErrorKind::AddrInUse.into()) } else { Ok(()) };
                let serve = |()| Ok(tokio::spawn(async {}));
                port.update(number, &[loopback, outer, free], start + after, bind, serve);
                port.proxies.keys().copied().collect::<Vec<_>>()
            };
            assert_eq!(bound(Duration::ZERO, &[loopback, outer]), [free]);
            assert_eq!(bound(CEDED_FOR / 2, &[]), [free]);
            assert_eq!(bound(CEDED_FOR, &[]), at_last);
        }
    }
}
