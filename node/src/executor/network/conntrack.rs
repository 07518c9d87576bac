//! Deletes conntrack entries that still point to tasks that are gone.
//!
//! The kernel translates an address once per flow. A UDP sender would therefore reach a dead task forever, and a TCP
//! client would keep retransmitting its SYN to it. An established connection needs no help, because the client sees it
//! end. After an entry is deleted, the current rules translate the flow again.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::libc::{self, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};
use rialto_protocol::model::Range;

/// The receive timeout. The kernel responds at once or not at all.
const WAIT_SECONDS: i64 = 5;
/// A live task answers a SYN within this time. A lost SYN is not retransmitted for a second.
const ANSWERED_WITHIN: Duration = Duration::from_millis(300);
/// The largest buffer that the kernel fills.
const BUFFER: usize = 32 << 10;
/// The sizes of the netlink header (see netlink(7)) and of the netfilter header.
const HEAD: usize = 16;
const FAMILY: usize = 4;

/// Message types and attributes from `linux/netfilter/nfnetlink_conntrack.h`.
const GET: u16 = 1;
const DELETE: u16 = 2;
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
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
/// The status bit for a flow that has seen a reply, from `linux/netfilter/nf_conntrack_common.h`.
const ANSWERED: u32 = 1 << 1;
const TCP: u8 = libc::IPPROTO_TCP as u8;
const UDP: u8 = libc::IPPROTO_UDP as u8;
/// Marks an attribute that contains other attributes.
const NESTED: u16 = 0x8000;

/// Deletes the UDP flows and unanswered TCP flows that were translated to a task that is not in `there`. Returns their
/// number.
pub fn forget_others(range: Range, there: &BTreeSet<Ipv4Addr>) -> io::Result<usize> {
    let socket = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkNetFilter)?;
    setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::seconds(WAIT_SECONDS))?;
    let unanswered = [attribute(STATUS, &[0; 4]), attribute(STATUS_MASK, &ANSWERED.to_be_bytes())].concat();
    let dump = |protocol, status: &[u8]| -> io::Result<Vec<Vec<u8>>> {
        let protocol = attribute(PROTOCOL | NESTED, &attribute(NUMBER, &[protocol]));
        let filter = attribute(FILTER | NESTED, &attribute(FILTER_REPLY, &BY_PROTOCOL.to_ne_bytes()));
        let wanted = [&attribute(REPLY | NESTED, &protocol)[..], &filter, status].concat();
        let mut found = Vec::new();
        request(&socket, GET, NLM_F_DUMP, &wanted, |flow| {
            found.extend(flow_to_another(flow, range, there).map(<[u8]>::to_vec));
        })?;
        Ok(found)
    };
    let datagrams = dump(UDP, &[])?;
    forget(&socket, &datagrams)?;
    let mut begun = dump(TCP, &unanswered)?;
    if !begun.is_empty() {
        // A stopping task may be about to answer. Wait, so that its connection is not broken.
        std::thread::sleep(ANSWERED_WITHIN);
        let still = dump(TCP, &unanswered)?;
        begun.retain(|flow| still.contains(flow));
        forget(&socket, &begun)?;
    }
    Ok(datagrams.len() + begun.len())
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

/// Returns a flow's original tuple if the flow was translated to a task that is not in `there`.
fn flow_to_another<'a>(flow: &'a [u8], range: Range, there: &BTreeSet<Ipv4Addr>) -> Option<&'a [u8]> {
    let (original, reply) = (find(flow, ORIGINAL)?, find(flow, REPLY)?);
    // Filter here too: kernels before 5.8 ignore the filter, and those before 5.15 ignore the status mask.
    let may_move = match *find(find(reply, PROTOCOL)?, NUMBER)? {
        [UDP] => true,
        [TCP] => u32::from_be_bytes(*find(flow, STATUS)?.first_chunk()?) & ANSWERED == 0,
        _ => false,
    };
    let address = |direction, which| {
        let bytes: [u8; 4] = find(find(direction, ADDRESSES)?, which)?.try_into().ok()?;
        Some(Ipv4Addr::from(bytes))
    };
    let (asked, answers) = (address(original, DESTINATION)?, address(reply, SOURCE)?);
    let is_gone =
        asked != answers && range.contains(answers) && !range.is_service(answers) && !there.contains(&answers);
    (may_move && is_gone).then_some(original)
}

/// Sends one request and passes each response message to the callback.
fn request(
    socket: &OwnedFd,
    what: u16,
    flags: i32,
    attributes: &[u8],
    mut on_message: impl FnMut(&[u8]),
) -> io::Result<()> {
    let kind = (libc::NFNL_SUBSYS_CTNETLINK as u16) << 8 | what;
    let length = (HEAD + FAMILY + attributes.len()) as u32;
    let mut message = Vec::with_capacity(length as usize);
    message.extend(length.to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend(((NLM_F_REQUEST | flags) as u16).to_ne_bytes());
    message.extend([0; 8]);
    message.extend([libc::AF_INET as u8, 0, 0, 0]);
    message.extend(attributes);
    send(socket.as_raw_fd(), &message, MsgFlags::empty())?;
    let mut buffer = vec![0; BUFFER];
    loop {
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        let mut rest = &buffer[..length];
        while let Some((head, _)) = rest.split_at_checked(HEAD) {
            let length = u32::from_ne_bytes([head[0], head[1], head[2], head[3]]) as usize;
            let body = rest.get(HEAD..length).ok_or(io::ErrorKind::InvalidData)?;
            match i32::from(u16::from_ne_bytes([head[4], head[5]])) {
                NLMSG_DONE => return Ok(()),
                NLMSG_ERROR => {
                    let code = body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
                    return if code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(-code)) };
                }
                _ => on_message(body.get(FAMILY..).unwrap_or_default()),
            }
            rest = rest.get(aligned(length)..).unwrap_or_default();
        }
    }
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len();
    let mut bytes = Vec::with_capacity(aligned(length));
    bytes.extend((length as u16).to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(aligned(length), 0);
    bytes
}

/// Returns the value of the first attribute of this type.
fn find(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let [low, high, kind_low, kind_high] = *attributes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([low, high]));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes([kind_low, kind_high]) & !NESTED == kind {
            return Some(value);
        }
        attributes = attributes.get(aligned(length)..)?;
    }
}

/// Netlink aligns messages and attributes to four bytes.
fn aligned(length: usize) -> usize {
    length.next_multiple_of(4)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn direction(from: [u8; 4], to: [u8; 4], protocol: u8) -> Vec<u8> {
        let addresses = [attribute(SOURCE, &from), attribute(DESTINATION, &to)].concat();
        let protocol = attribute(NUMBER, &[protocol]);
        [attribute(ADDRESSES | NESTED, &addresses), attribute(PROTOCOL | NESTED, &protocol)].concat()
    }

    #[test]
    fn only_udp_and_unanswered_tcp_flows_to_removed_tasks_are_deleted() {
        let (client, service, task, other) = ([10, 208, 4, 9], [10, 216, 0, 9], [10, 208, 8, 2], [10, 208, 8, 3]);
        let there = BTreeSet::from([Ipv4Addr::from(other)]);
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
            let found = flow_to_another(&flow, Range::DEFAULT, &there);
            assert_eq!(found, is_gone.then_some(&original[..]), "{asked:?} {answers:?} {protocol} {status}");
            for length in 0..flow.len() {
                flow_to_another(&flow[..length], Range::DEFAULT, &there);
            }
        }
    }
}
