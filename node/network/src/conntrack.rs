//! Deletes conntrack entries that still point to tasks that are gone, or that the rules would not have admitted.
//! Keeps those of half-closed connections.
//!
//! The kernel translates an address once per flow. A UDP sender would therefore reach a dead task forever, and a TCP
//! client would keep retransmitting its SYN to it. `departures` ends the established connections.
//! After an entry is deleted, the current rules translate the flow again.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::time::Duration;

use nix::libc::{self, NLM_F_ACK, NLM_F_DUMP};
use rialto_data::model::Ranges;

use super::access::{Access, Flow};
use super::nfnetlink::{self, NESTED, attribute, find, kind, request};
use super::ping::RoundTrip;

/// A live task on the local network answers a SYN within this time. A lost SYN is not retransmitted for a second.
const ANSWERED_WITHIN: Duration = Duration::from_millis(300);
/// The most flows that are read without a filter.
const FEW_FLOWS: usize = 2_000;

/// Message types and attributes from `linux/netfilter/nfnetlink_conntrack.h`.
const GET: u16 = kind(libc::NFNL_SUBSYS_CTNETLINK, 1);
const DELETE: u16 = kind(libc::NFNL_SUBSYS_CTNETLINK, 2);
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOCOL_INFO: u16 = 4;
const MARK: u16 = 8;
const FILTER: u16 = 25;
const STATUS_MASK: u16 = 26;
const FILTER_REPLY: u16 = 2;
const BY_PROTOCOL: u32 = 1 << 3;
/// The attributes of a tuple: its addresses and its protocol.
const ADDRESSES: u16 = 1;
const PROTOCOL: u16 = 2;
const SOURCE: u16 = 1;
const DESTINATION: u16 = 2;
const NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;
/// The attributes of a TCP connection's state, and values from `linux/netfilter/nf_conntrack_tcp.h`.
const TCP_INFO: u16 = 1;
const TCP_STATE: u16 = 1;
const TCP_REPLY_FLAGS: u16 = 5;
/// The states from `SYN_RECV` to `LAST_ACK`.
const OPEN_STATES: std::ops::RangeInclusive<u8> = 2..=6;
const SENT_FIRST_FIN: u8 = 0x04;
/// The status bit for a flow that has seen a reply, from `linux/netfilter/nf_conntrack_common.h`.
const ANSWERED: u32 = 1 << 1;
const TCP: u8 = libc::IPPROTO_TCP as u8;
const UDP: u8 = libc::IPPROTO_UDP as u8;

/// The least time for which the kernel must remember a silent, half-closed TCP connection. Its default is 60 s.
const HALF_CLOSED_SECONDS: u64 = 3600;

/// Raises the timeout of half-closed connections. Without its entry, a late response is not translated back, and never
/// reaches a client that has ended its request with a FIN. The setting exists once a rule uses conntrack.
pub fn keep_half_closed() -> io::Result<()> {
    const SETTING: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
    if std::fs::read_to_string(SETTING)?.trim().parse().is_ok_and(|seconds: u64| seconds >= HALF_CLOSED_SECONDS) {
        return Ok(());
    }
    std::fs::write(SETTING, HALF_CLOSED_SECONDS.to_string())
}

/// Deletes the UDP flows and unanswered TCP flows that were translated to a task that `is_stale`. Returns their
/// number.
pub fn forget_stale(range: Ranges, round_trip: &RoundTrip, is_stale: impl Fn(Ipv4Addr) -> bool) -> io::Result<usize> {
    let socket = nfnetlink::open()?;
    let unanswered = [attribute(STATUS, &[0; 4]), attribute(STATUS_MASK, &ANSWERED.to_be_bytes())].concat();
    let dump = |protocol: Option<u8>, status: &[u8]| -> io::Result<Vec<Vec<u8>>> {
        let wanted = [&protocol.map(protocol_filter).unwrap_or_default()[..], status].concat();
        let mut found = Vec::new();
        request(&socket, GET, NLM_F_DUMP, &wanted, |flow| {
            found.extend(flow_to_another(flow, range, &is_stale).map(<[u8]>::to_vec));
        })?;
        Ok(found)
    };
    let found = match has_few_flows() {
        true => dump(None, &[])?,
        false => [dump(Some(UDP), &[])?, dump(Some(TCP), &unanswered)?].concat(),
    };
    let (datagrams, mut begun): (Vec<_>, Vec<_>) = found.into_iter().partition(|flow| protocol_of(flow) == Some(UDP));
    forget(&socket, &datagrams)?;
    if !begun.is_empty() {
        // A stopping task may be about to answer. Wait, so that its connection is not broken.
        std::thread::sleep(round_trip.wait(ANSWERED_WITHIN, 2));
        let still = dump(Some(TCP), &unanswered)?;
        begun.retain(|flow| still.contains(flow));
        forget(&socket, &begun)?;
    }
    Ok(datagrams.len() + begun.len())
}

/// Returns the attributes that restrict a dump to one protocol.
fn protocol_filter(protocol: u8) -> Vec<u8> {
    let protocol = attribute(PROTOCOL | NESTED, &attribute(NUMBER, &[protocol]));
    let filter = attribute(FILTER | NESTED, &attribute(FILTER_REPLY, &BY_PROTOCOL.to_ne_bytes()));
    [attribute(REPLY | NESTED, &protocol), filter].concat()
}

/// Returns whether one dump of all flows is cheaper than two filtered ones, each of which visits every hash bucket.
fn has_few_flows() -> bool {
    let count = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count").unwrap_or_default();
    count.trim().parse().is_ok_and(|count: usize| count <= FEW_FLOWS)
}

/// Deletes the open TCP connections that were translated to a task that `is_gone`. Returns the client's address and the
/// address that it connected to, for each connection that the task has not closed.
pub fn forget_connections(
    range: Ranges,
    is_gone: impl Fn(Ipv4Addr) -> bool,
) -> io::Result<Vec<(SocketAddrV4, SocketAddrV4)>> {
    let socket = nfnetlink::open()?;
    let (mut flows, mut waiting) = (Vec::new(), Vec::new());
    let mut visit = |entry: &[u8]| {
        let (original, info) = (find(entry, ORIGINAL)?, find(find(entry, PROTOCOL_INFO)?, TCP_INFO)?);
        let end = |ip: u16, port: u16| {
            let port = u16::from_be_bytes(*find(find(original, PROTOCOL)?, port)?.first_chunk()?);
            Some(SocketAddrV4::new(address(original, ip)?, port))
        };
        let (client, server) = (end(SOURCE, SOURCE_PORT)?, end(DESTINATION, DESTINATION_PORT)?);
        let task = address(find(entry, REPLY)?, SOURCE)?;
        let is_open = OPEN_STATES.contains(find(info, TCP_STATE)?.first()?);
        if is_open && task != *server.ip() && range.contains(task) && is_gone(task) {
            flows.push(original.to_vec());
            // A reset could discard a complete response that the client has not read yet.
            let has_closed = find(info, TCP_REPLY_FLAGS)?.first()? & SENT_FIRST_FIN != 0;
            waiting.extend((!has_closed).then_some((client, server)));
        }
        Some(())
    };
    request(&socket, GET, NLM_F_DUMP, &[], |entry| visit(entry).unwrap_or_default())?;
    forget(&socket, &flows)?;
    Ok(waiting)
}

/// Deletes the flows that `access` rejects, so that the rules check their next packet. Returns their number.
pub fn forget_rejected(access: &Access) -> io::Result<usize> {
    forget_matching(|flow| access.rejects(flow))
}

/// Deletes the flows from and to these addresses. Returns their number.
pub fn forget_addresses(addresses: &BTreeSet<Ipv4Addr>) -> io::Result<usize> {
    forget_matching(|flow| addresses.contains(&flow.from) || addresses.contains(&flow.to))
}

/// Returns the addresses to which the current flows have been translated.
pub fn translated_targets() -> io::Result<BTreeSet<Ipv4Addr>> {
    let mut targets = BTreeSet::new();
    request(&nfnetlink::open()?, GET, NLM_F_DUMP, &[], |entry| {
        let asked = find(entry, ORIGINAL).and_then(|original| address(original, DESTINATION));
        targets.extend(flow(entry).map(|flow| flow.to).filter(|to| Some(*to) != asked));
    })?;
    Ok(targets)
}

fn forget_matching(matches: impl Fn(Flow) -> bool) -> io::Result<usize> {
    let socket = nfnetlink::open()?;
    let mut rejected = Vec::new();
    request(&socket, GET, NLM_F_DUMP, &[], |entry| {
        if flow(entry).is_some_and(&matches) {
            rejected.extend(find(entry, ORIGINAL).map(<[u8]>::to_vec));
        }
    })?;
    forget(&socket, &rejected)?;
    Ok(rejected.len())
}

fn flow(entry: &[u8]) -> Option<Flow> {
    let (original, reply) = (find(entry, ORIGINAL)?, find(entry, REPLY)?);
    let from = address(original, SOURCE)?;
    let mark = find(entry, MARK).and_then(<[u8]>::first_chunk).map_or(0, |mark| u32::from_be_bytes(*mark));
    Some(Flow { from, to: address(reply, SOURCE)?, masqueraded: address(reply, DESTINATION)? != from, mark })
}

fn protocol_of(tuple: &[u8]) -> Option<u8> {
    find(find(tuple, PROTOCOL)?, NUMBER)?.first().copied()
}

/// Returns the source or destination address of a tuple.
fn address(tuple: &[u8], which: u16) -> Option<Ipv4Addr> {
    let bytes: [u8; 4] = find(find(tuple, ADDRESSES)?, which)?.try_into().ok()?;
    Some(Ipv4Addr::from(bytes))
}

/// Deletes the flows with these original tuples.
fn forget(socket: &OwnedFd, flows: &[Vec<u8>]) -> io::Result<()> {
    for flow in flows {
        match request(socket, DELETE, NLM_F_ACK, &attribute(ORIGINAL | NESTED, flow), |_| {}) {
            // The flow has already expired.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
            done => done?,
        }
    }
    Ok(())
}

/// Returns a flow's original tuple if the flow was translated to a task that `is_stale`.
fn flow_to_another(flow: &[u8], range: Ranges, is_stale: impl Fn(Ipv4Addr) -> bool) -> Option<&[u8]> {
    let (original, reply) = (find(flow, ORIGINAL)?, find(flow, REPLY)?);
    // Filter here too: kernels before 5.8 ignore the filter, and those before 5.15 ignore the status mask.
    let may_move = match protocol_of(reply)? {
        UDP => true,
        TCP => u32::from_be_bytes(*find(flow, STATUS)?.first_chunk()?) & ANSWERED == 0,
        _ => false,
    };
    let (asked, answers) = (address(original, DESTINATION)?, address(reply, SOURCE)?);
    let is_gone = asked != answers && range.contains(answers) && !range.is_service(answers) && is_stale(answers);
    (may_move && is_gone).then_some(original)
}

#[cfg(test)]
mod tests {
    use rialto_data::model::Range;

    use super::*;

    fn direction(from: [u8; 4], to: [u8; 4], protocol: u8) -> Vec<u8> {
        let addresses = [attribute(SOURCE, &from), attribute(DESTINATION, &to)].concat();
        let protocol = attribute(NUMBER, &[protocol]);
        [attribute(ADDRESSES | NESTED, &addresses), attribute(PROTOCOL | NESTED, &protocol)].concat()
    }

    #[test]
    fn only_udp_and_unanswered_tcp_flows_to_removed_tasks_are_deleted() {
        let (client, service, task, other) = ([10, 208, 4, 9], [10, 216, 0, 9], [10, 208, 8, 2], [10, 208, 8, 3]);
        let is_stale = |address: Ipv4Addr| address.octets() != other;
        for (asked, answers, protocol, status, is_gone) in [
            (service, task, UDP, ANSWERED, true),
            (service, other, UDP, ANSWERED, false),
            (service, task, TCP, ANSWERED, false),
            (service, task, TCP, 0, true),
            // Flows to the task's own address and to an external one.
            (task, task, UDP, 0, false),
            (service, [192, 0, 2, 1], UDP, 0, false),
        ] {
            let original = direction(client, asked, protocol);
            let reply = direction(answers, client, protocol);
            let (began, answered) = (attribute(ORIGINAL | NESTED, &original), attribute(REPLY | NESTED, &reply));
            let flow = [began, answered, attribute(STATUS, &status.to_be_bytes())].concat();
            let found = flow_to_another(&flow, Range::DEFAULT.into(), is_stale);
            assert_eq!(found, is_gone.then_some(&original[..]), "{asked:?} {answers:?} {protocol} {status}");
            for length in 0..flow.len() {
                flow_to_another(&flow[..length], Range::DEFAULT.into(), is_stale);
            }
        }
    }
}
