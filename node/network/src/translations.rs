//! Records the addresses to which the kernel has translated a flow, so that removing any other task needs no conntrack
//! dump. A dump takes milliseconds even without flows.
//!
//! A rule adds the low bits of each such address to a set in the main table. Nothing removes them until the table is
//! reloaded, so the set may list too many addresses but never too few.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

use nix::libc::{self, NLM_F_ACK};

use super::nfnetlink::{self, NESTED, attribute, kind};

const SET: &str = "translated";
/// The bits of an address that the set stores. They bound its size.
const MASK: Ipv4Addr = Ipv4Addr::new(0, 0, 63, 255);
/// The element which shows that the set also covers the flows that are older than its rule.
const COMPLETE: Ipv4Addr = Ipv4Addr::BROADCAST;

/// The message type and attributes from `linux/netfilter/nf_tables.h`.
const GET_ELEMENT: u16 = kind(libc::NFNL_SUBSYS_NFTABLES, 13);
const LIST_TABLE: u16 = 1;
const LIST_SET: u16 = 2;
const LIST_ELEMENTS: u16 = 3;
const ELEMENT: u16 = 1;
const KEY: u16 = 1;
const VALUE: u16 = 1;

/// Returns the script that starts the recording in a new main table.
pub fn start(table: &str) -> String {
    format!(
        "add set ip {table} {SET} {{ type ipv4_addr; flags dynamic; size 65535; }}
add rule ip {table} fitting ct state new ct status dnat add @{SET} {{ ip daddr & {MASK} }}
"
    )
}

/// Returns the script that adds the targets of the flows that existed after [`start`].
pub fn complete(table: &str, targets: &BTreeSet<Ipv4Addr>) -> String {
    let keys: BTreeSet<Ipv4Addr> = targets.iter().map(|target| target & MASK).chain([COMPLETE]).collect();
    let keys: Vec<String> = keys.iter().map(Ipv4Addr::to_string).collect();
    format!("add element ip {table} {SET} {{ {} }}\n", keys.join(", "))
}

/// Returns `false` only if no flow has been translated to any of these tasks.
///
/// It blocks: closing the socket waits until the kernel has freed the rules that were just deleted.
pub fn may_have_flows(table: &str, tasks: &BTreeSet<Ipv4Addr>) -> bool {
    let has_none = || -> io::Result<bool> {
        let socket = nfnetlink::open()?;
        let has = |key: Ipv4Addr| match nfnetlink::request(&socket, GET_ELEMENT, NLM_F_ACK, &query(table, key), |_| {})
        {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            found => found.map(|()| true),
        };
        // The table may be reloaded at any time.
        Ok(has(COMPLETE)? && tasks.iter().all(|task| matches!(has(task & MASK), Ok(false))) && has(COMPLETE)?)
    };
    !has_none().unwrap_or(false)
}

fn query(table: &str, key: Ipv4Addr) -> Vec<u8> {
    let name = |kind: u16, name: &str| attribute(kind, &[name.as_bytes(), b"\0"].concat());
    let element = attribute(ELEMENT | NESTED, &attribute(KEY | NESTED, &attribute(VALUE, &key.octets())));
    [name(LIST_TABLE, table), name(LIST_SET, SET), attribute(LIST_ELEMENTS | NESTED, &element)].concat()
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::super::namespace::Namespace;
    use super::super::{conntrack, nft};
    use super::*;

    const TABLE: &str = "table ip t {
  chain fitting { type filter hook postrouting priority -150; }
  chain output {
    type nat hook output priority -100;
    ip daddr 127.1.0.1 dnat to 127.0.0.11
    ip daddr 127.1.0.2 dnat to 127.0.0.12
  }
}
";

    #[tokio::test]
    async fn only_tasks_without_translated_flows_are_ruled_out() {
        let namespace = match nft::probe().and(Namespace::with_loopback().await) {
            Ok(namespace) => namespace,
            Err(error) => return rialto_test_support::skip(format!("cannot load nftables rules: {error}")),
        };
        let checks = async |_| {
            let send = |to: &str| UdpSocket::bind("127.0.0.1:0")?.send_to(b"x", (to, 9));
            let state = || [11, 12, 13].map(|last| may_have_flows("t", &[Ipv4Addr::new(127, 0, 0, last)].into()));
            let mut states = vec![state()];
            nft::run(TABLE).await?;
            send("127.1.0.1")?;
            nft::run(&start("t")).await?;
            states.push(state());
            nft::run(&complete("t", &conntrack::translated_targets()?)).await?;
            states.push(state());
            send("127.1.0.2")?;
            send("127.0.0.13")?;
            states.push(state());
            nft::run("flush set ip t translated").await?;
            states.push(state());
            Ok(states)
        };
        let states = namespace.configure(checks).await.unwrap();
        assert_eq!(states, [[true; 3], [true; 3], [true, false, false], [true, true, false], [true; 3]]);
    }
}
