//! Reads the TCP sockets of a task's network namespace. The kernel's `proc_net_tcp.rst` describes the format.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rialto_node_base::sys::process::Process;

pub const ESTABLISHED: u8 = 1;
pub const LISTEN: u8 = 10;

#[derive(Debug, PartialEq, Eq)]
pub struct Socket {
    pub local: IpAddr,
    /// The local port.
    pub port: u16,
    pub remote: IpAddr,
    pub state: u8,
}

/// The sockets in the network namespace of `init`. There are none once it has ended.
pub fn of(init: Process) -> Vec<Socket> {
    let sockets = used_tables(init).flat_map(|name| parse(&read(init, name))).collect();
    // Verify the process last: its PID may have been reused while the tables were read.
    if Process::of(init.pid) == Some(init) { sockets } else { Vec::new() }
}

/// Whether the network namespace of `init` may have a socket. This is much cheaper than [`of`].
pub fn is_used(init: Process) -> bool {
    used_tables(init).next().is_some()
}

/// Returns the names of the socket tables that may have entries. Reading even an empty one takes milliseconds, because
/// the kernel visits a hash table that all network namespaces share.
fn used_tables(init: Process) -> impl Iterator<Item = &'static str> {
    let tables = [("tcp", "sockstat", "TCP: inuse 0 "), ("tcp6", "sockstat6", "TCP6: inuse 0\n")];
    tables.into_iter().filter_map(move |(table, counters, unused)| {
        let counters = read(init, counters);
        (!counters.is_empty() && !counters.contains(unused)).then_some(table)
    })
}

fn read(init: Process, name: &str) -> String {
    std::fs::read_to_string(format!("/proc/{}/net/{name}", init.pid)).unwrap_or_default()
}

fn parse(table: &str) -> Vec<Socket> {
    let socket = |line: &str| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let (local, remote, state) = (fields.next()?, fields.next()?, fields.next()?);
        Some(Socket {
            local: address(local.split_once(':')?.0)?,
            port: u16::from_str_radix(local.rsplit_once(':')?.1, 16).ok()?,
            remote: address(remote.split_once(':')?.0)?,
            state: u8::from_str_radix(state, 16).ok()?,
        })
    };
    table.lines().filter_map(socket).collect()
}

/// The kernel prints an address as 32-bit words in the machine's byte order.
fn address(hex: &str) -> Option<IpAddr> {
    let word = |at: usize| u32::from_str_radix(hex.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    if hex.len() == 8 {
        return Some(Ipv4Addr::from(word(0)?).into());
    }
    let bytes: [u8; 16] = [word(0)?, word(8)?, word(16)?, word(24)?].concat().try_into().ok()?;
    Some(Ipv6Addr::from(bytes).to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_of_both_families_are_parsed() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n   \
            0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0\n   \
            1: 0100007F:1F91 070200C0:1F90 01 00000000:00000000 00:00000000 00000000     0\n   \
            2: 00000000000000000000000000000000:0050 0000000000000000FFFF0000080200C0:0009 01 0:0 0:0 0\n   \
            3: nonsense\n";
        let socket = |local: &str, port, remote: &str, state| Socket {
            local: local.parse().unwrap(),
            port,
            remote: remote.parse().unwrap(),
            state,
        };
        let expected = [
            socket("127.0.0.1", 8080, "0.0.0.0", LISTEN),
            socket("127.0.0.1", 8081, "192.0.2.7", ESTABLISHED),
            socket("::", 80, "192.0.2.8", ESTABLISHED),
        ];
        assert_eq!(parse(table), expected);
    }
}
