//! Reads the machine's name servers as its C library does.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};

use nix::net::if_::if_nametoindex;

/// Maximum number of name servers, as in resolv.conf(5).
const SERVERS_MAX: usize = 3;
pub const PORT: u16 = 53;

/// The name servers to which queries go.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resolvers {
    pub servers: Vec<SocketAddr>,
    /// Whether they are asked over TCP only.
    pub needs_tcp: bool,
    /// The entries that are no usable address.
    pub skipped: Vec<String>,
}

impl Resolvers {
    /// Parses a `resolv.conf`. It omits `own`, the address of this server, which must never forward to itself.
    pub fn parse(text: &str, own: IpAddr) -> Self {
        let mut found = Self::default();
        for line in text.lines() {
            let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    let word = words.next().unwrap_or_default();
                    match server_at(word) {
                        Some(server) => found.servers.push(server),
                        None => found.skipped.push(word.into()),
                    }
                }
                Some("options") => found.needs_tcp |= words.any(|option| option == "use-vc"),
                _ => {}
            }
        }

        // Without an entry, the C library asks a server on the machine itself.
        if found.servers.is_empty() {
            found.servers.push((Ipv4Addr::LOCALHOST, PORT).into());
        }
        found.servers.retain(|server| server.ip() != own);
        found.servers.truncate(SERVERS_MAX);
        found
    }
}

/// Parses an address. A link-local one has the name or number of its interface after `%`.
fn server_at(text: &str) -> Option<SocketAddr> {
    let Some((address, interface)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse().ok()?, PORT));
    };
    let scope = if_nametoindex(interface).ok().or_else(|| interface.parse().ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, PORT, 0, scope).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Resolvers {
        Resolvers::parse(text, "10.208.4.1".parse().unwrap())
    }

    fn servers(text: &str) -> Vec<String> {
        parse(text).servers.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn upstream_servers_exclude_this_server() {
        let text = "# a comment\nsearch example\nnameserver 192.0.2.1\n  nameserver 10.208.4.1\nnameserver fd00::1 # x\nnameserver x\n";
        assert_eq!(servers(text), ["192.0.2.1:53", "[fd00::1]:53"]);
        assert_eq!(parse(text).skipped, ["x"]);
        assert!(servers("nameserver 10.208.4.1").is_empty());
    }

    #[test]
    fn the_file_means_what_it_means_to_the_c_library() {
        assert_eq!(servers("nameserver fe80::53%lo\nnameserver fe80::54%7"), ["[fe80::53%1]:53", "[fe80::54%7]:53"]);
        assert_eq!(servers(""), ["127.0.0.1:53"]);
        assert!(parse("options edns0 use-vc").needs_tcp && !parse("options edns0 # use-vc").needs_tcp);
    }
}
