//! Decides whether a task's listener is bound to an address at which its clients connect, and says why not.

use std::net::{IpAddr, Ipv4Addr};

use rialto_data::model::closed_ports;

/// The address at which clients connect to a port.
#[derive(Clone, Copy, Debug)]
pub enum Destination {
    /// Any address will do. On the host network, the clients may be the machine's own programs, or may use IPv6.
    Any,
    /// The task's own address.
    Task(IpAddr),
    /// For a route on the host network, the machine's advertised address. The proxies of other machines may use any of
    /// its other IPv4 addresses, except loopback.
    Machine(IpAddr),
}

/// Why clients do not reach a listener. Of several listeners at one port, the greatest is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Misbinding {
    Loopback,
    OtherAddress,
    Ipv6Only,
}

impl Destination {
    /// Checks a listener that is bound to `local`. `is_refused` tries an IPv4 connection, and is called only for `::`.
    pub fn check(self, local: IpAddr, is_refused: impl FnOnce(Ipv4Addr) -> bool) -> Result<(), Misbinding> {
        let (Self::Task(address) | Self::Machine(address)) = self else { return Ok(()) };

        // This includes a machine that advertises a loopback address.
        if local == address {
            return Ok(());
        }
        if local.is_loopback() {
            return Err(Misbinding::Loopback);
        }

        match (local, address) {
            (IpAddr::V6(_), IpAddr::V4(address)) => {
                let accepts_ipv4 = local.is_unspecified() && !is_refused(address);
                if accepts_ipv4 { Ok(()) } else { Err(Misbinding::Ipv6Only) }
            }
            _ if local.is_unspecified() => Ok(()),
            (IpAddr::V4(_), _) if matches!(self, Self::Machine(_)) => Ok(()),
            _ => Err(Misbinding::OtherAddress),
        }
    }
}

/// Describes unreachable ports in the form of [`closed_ports`]. A port without a misbinding has no listener.
pub fn describe(ports: &[(u16, Option<Misbinding>)]) -> Option<String> {
    let numbers = |wanted: Option<Misbinding>| -> Vec<u16> {
        ports.iter().filter(|(_, misbinding)| *misbinding == wanted).map(|(number, _)| *number).collect()
    };
    let mut text = closed_ports::describe(&numbers(None), &numbers(Some(Misbinding::Loopback)));

    let others =
        [(Misbinding::OtherAddress, "on an address that others do not use"), (Misbinding::Ipv6Only, "on IPv6")];
    for (misbinding, place) in others {
        let list: Vec<String> = numbers(Some(misbinding)).iter().map(u16::to_string).collect();
        if list.is_empty() {
            continue;
        }

        let start = text.map_or_else(|| "unreachable:".to_owned(), |text| format!("{text};"));
        text = Some(format!("{start} it listens only {place} at port {}, and must listen on 0.0.0.0", list.join(", ")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::Misbinding::{Ipv6Only, Loopback, OtherAddress};
    use super::*;

    #[test]
    fn a_listener_must_be_bound_where_clients_connect() {
        let task = Destination::Task("10.208.4.2".parse().unwrap());
        let machine = |address: &str| Destination::Machine(address.parse().unwrap());
        let cases = [
            (task, "0.0.0.0", Ok(())),
            (task, "10.208.4.2", Ok(())),
            (task, "127.0.0.1", Err(Loopback)),
            (task, "::1", Err(Loopback)),
            (task, "10.8.0.2", Err(OtherAddress)),
            (task, "fd00::2", Err(Ipv6Only)),
            (machine("192.0.2.1"), "127.0.0.1", Err(Loopback)),
            (machine("192.0.2.1"), "198.51.100.1", Ok(())),
            (machine("192.0.2.1"), "2001:db8::1", Err(Ipv6Only)),
            (machine("127.0.0.1"), "127.0.0.1", Ok(())),
            (machine("127.0.0.2"), "127.0.0.1", Err(Loopback)),
            (machine("2001:db8::1"), "::", Ok(())),
            (machine("2001:db8::1"), "0.0.0.0", Ok(())),
            (machine("2001:db8::1"), "2001:db8::2", Err(OtherAddress)),
            (Destination::Any, "127.0.0.1", Ok(())),
            (Destination::Any, "::", Ok(())),
        ];
        for (destination, local, expected) in cases {
            let actual = destination.check(local.parse().unwrap(), |_| panic!("{local} needs no probe"));
            assert_eq!(actual, expected, "{local} for {destination:?}");
        }

        for destination in [task, machine("192.0.2.1")] {
            assert_eq!(destination.check("::".parse().unwrap(), |_| false), Ok(()));
            assert_eq!(destination.check("::".parse().unwrap(), |_| true), Err(Ipv6Only));
        }
    }

    #[test]
    fn the_brain_finds_the_ports_in_a_description() {
        let alone = describe(&[(80, Some(Ipv6Only))]).unwrap();
        assert_eq!(alone, "unreachable: it listens only on IPv6 at port 80, and must listen on 0.0.0.0");
        assert!(closed_ports::names(&alone, 80));

        let all = describe(&[(1, None), (2, Some(Loopback)), (3, Some(OtherAddress)), (4, Some(Ipv6Only))]).unwrap();
        assert_eq!([1, 2, 3, 4, 6].map(|port| closed_ports::names(&all, port)), [true, true, true, true, false]);
        assert_eq!(describe(&[]), None);
    }
}
