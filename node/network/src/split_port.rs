//! Holds a published port at each address of the machine, where another program has it at some of them.
//!
//! A socket at all addresses cannot exist beside that program's, and would lock it out as soon as it restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use super::netlink::Address;

/// The port of the host's resolver. systemd-resolved has it at 127.0.0.53 and 127.0.0.54, which no interface lists.
pub const RESOLVER_PORT: u16 = 53;
/// An address stays with another program for this long after it was last seen there, so that the program can restart.
const CEDED_FOR: Duration = Duration::from_secs(30);
/// The most addresses that get a socket. The kernel forwards IPv4 traffic at the others too.
const SOCKETS_MAX: usize = 64;

/// The addresses at which a port of this machine can be reached.
pub struct OwnAddresses {
    pub ips: Vec<IpAddr>,
    /// The interface of each link-local address, without which it cannot be bound.
    scopes: BTreeMap<IpAddr, u32>,
}

impl OwnAddresses {
    /// `own` lacks the floating addresses, although another program may listen at one.
    pub fn new(own: &[Address], floating: &[Ipv4Addr]) -> Self {
        let is_scoped = |one: &&Address| matches!(one.ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let (scoped, plain): (Vec<&Address>, Vec<&Address>) = own.iter().partition(is_scoped);

        // The link of a container has only a link-local address, and many of them would use up the sockets.
        let links: BTreeSet<u32> = plain.iter().map(|one| one.link).collect();
        let mut scopes = BTreeMap::new();
        for one in scoped.iter().filter(|one| links.contains(&one.link)) {
            scopes.entry(one.ip).or_insert(one.link);
        }

        let mut ips: Vec<IpAddr> = plain.iter().map(|one| one.ip).collect();
        ips.extend(scopes.keys().copied());
        ips.extend(floating.iter().copied().map(IpAddr::V4));
        Self { ips, scopes }
    }

    /// What a socket binds to get the port `number` at `ip`.
    pub fn at(&self, ip: IpAddr, number: u16) -> SocketAddr {
        let mut address = SocketAddr::new(ip, number);
        if let (SocketAddr::V6(address), Some(link)) = (&mut address, self.scopes.get(&ip)) {
            address.set_scope_id(*link);
        }
        address
    }
}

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
                _ if is_ceded => {}
                // Some addresses cannot be bound, such as a tentative one, or a floating one at another machine.
                Err(_) => {
                    self.ceded.remove(ip);
                }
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

    #[test]
    fn link_local_and_floating_addresses_count_but_those_of_containers_do_not() {
        let address = |ip: &str, link| Address { ip: ip.parse().unwrap(), prefix: 24, link, has_hops: false };
        let own = [address("192.0.2.1", 2), address("fe80::1", 2), address("fe80::7", 7)];
        let own = OwnAddresses::new(&own, &[Ipv4Addr::new(192, 0, 2, 9)]);
        let bound: Vec<String> = own.ips.iter().map(|ip| own.at(*ip, 53).to_string()).collect();
        assert_eq!(bound, ["192.0.2.1:53", "[fe80::1%2]:53", "192.0.2.9:53"]);
    }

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
