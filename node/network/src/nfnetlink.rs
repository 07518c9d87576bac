//! The message format of the kernel's netfilter socket, which serves both conntrack and nftables.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::libc::{self, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};

/// The receive timeout. The kernel responds at once or not at all.
const WAIT_SECONDS: i64 = 5;
/// The largest buffer that the kernel fills.
pub const BUFFER: usize = 32 << 10;
/// The sizes of the netlink header (see netlink(7)) and of the netfilter header.
const HEAD: usize = 16;
const FAMILY: usize = 4;
/// Marks an attribute that contains other attributes.
pub const NESTED: u16 = 0x8000;

/// Opens a socket in the current network namespace.
pub fn open() -> io::Result<OwnedFd> {
    let socket = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkNetFilter)?;
    setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::seconds(WAIT_SECONDS))?;
    Ok(socket)
}

/// Returns the type of the message `number` of a netfilter subsystem.
pub const fn kind(subsystem: i32, number: u16) -> u16 {
    (subsystem as u16) << 8 | number
}

/// Sends one request and passes the attributes of each response message to the callback.
pub fn request(
    socket: &OwnedFd,
    kind: u16,
    flags: i32,
    attributes: &[u8],
    mut on_message: impl FnMut(&[u8]),
) -> io::Result<()> {
    send(socket.as_raw_fd(), &message(kind, NLM_F_REQUEST | flags, attributes), MsgFlags::empty())?;
    let mut buffer = vec![0; BUFFER];
    loop {
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        for (kind, body) in messages(&buffer[..length]) {
            match i32::from(kind) {
                NLMSG_DONE => return Ok(()),
                NLMSG_ERROR => {
                    let code = body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
                    return if code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(-code)) };
                }
                _ => on_message(attributes_of(body)),
            }
        }
    }
}

/// Encodes a message about IPv4.
pub fn message(kind: u16, flags: i32, attributes: &[u8]) -> Vec<u8> {
    let length = HEAD + FAMILY + attributes.len();
    let mut message = Vec::with_capacity(length);
    message.extend((length as u32).to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend((flags as u16).to_ne_bytes());
    message.extend([0; 8]);
    message.extend([libc::AF_INET as u8, 0, 0, 0]);
    message.extend(attributes);
    message
}

/// Returns the type and body of each complete message in a datagram.
pub fn messages(mut datagram: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let head: &[u8; HEAD] = datagram.first_chunk()?;
        let length = u32::from_ne_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let body = datagram.get(HEAD..length)?;
        datagram = datagram.get(aligned(length)..).unwrap_or_default();
        Some((u16::from_ne_bytes([head[4], head[5]]), body))
    })
}

/// Returns the attributes in a message's body.
pub fn attributes_of(body: &[u8]) -> &[u8] {
    body.get(FAMILY..).unwrap_or_default()
}

/// Encodes an attribute.
pub fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len();
    let mut bytes = Vec::with_capacity(aligned(length));
    bytes.extend((length as u16).to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(aligned(length), 0);
    bytes
}

/// Returns the value of the first attribute of this type.
pub fn find(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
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
