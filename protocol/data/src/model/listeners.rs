//! The addresses and ports at which a machine can be reached. Other machines use them to confine their tasks, and to
//! recognise the machine as a client.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use serde::{Deserialize, Serialize};

use super::proxy::ProxyState;

/// The maximum length of each list.
const ENTRIES_MAX: usize = 256;

/// The value of a `listeners` record. A machine writes it if it has a task network, if it serves the API without TLS,
/// if its proxy has settings or runs, or if the cluster separates namespaces.
///
/// The lists have IPv4 addresses only, as tasks do. A listener at `0.0.0.0` serves every address of the machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct Listeners {
    /// The addresses of the machine's interfaces, including those that it does not advertise.
    pub addresses: Vec<Ipv4Addr>,
    /// The listeners that every task may reach: those of the API, which authenticate each request, and of the proxy.
    pub open: Vec<SocketAddrV4>,
    /// The listeners of DNS and etcd. They show the default namespace to other hosts, so only its tasks may reach them.
    pub closed: Vec<SocketAddrV4>,
    /// The API's listener without TLS, for service discovery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plain_api: Option<SocketAddr>,
    #[serde(skip_serializing_if = "ProxyState::is_default")]
    pub proxy: ProxyState,
}

impl Listeners {
    /// Truncates each list to its maximum length.
    #[doc(hidden)]
    pub fn bounded(mut self) -> Self {
        self.addresses.truncate(ENTRIES_MAX);
        self.open.truncate(ENTRIES_MAX);
        self.closed.truncate(ENTRIES_MAX);
        self.proxy.bound();
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::{decode, encode};

    #[test]
    fn the_record_keeps_its_bytes() {
        let address = Ipv4Addr::new(10, 0, 0, 7);
        let open = vec![SocketAddrV4::new(address, 7480)];
        let listeners = Listeners { addresses: vec![address], open, ..Listeners::default() };
        let bytes = b"\xa3\x69addresses\x81\x84\x0a\0\0\x07\x64open\x81\x82\x84\x0a\0\0\x07\x19\x1d\x38\x66closed\x80";
        assert_eq!(encode(&listeners), bytes);
        assert_eq!(decode::<Listeners>(bytes).unwrap(), listeners);
    }
}
