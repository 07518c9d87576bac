//! The protocol in which the daemon asks the fork server for a shim.
//!
//! Both run the same binary, so the protocol has no version. They share a `SOCK_SEQPACKET` pair. A request is the name of
//! the task's directory, with the shim's descriptors as ancillary data. The response is the shim's PID or a negated errno.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recv, recvmsg, send, sendmsg};
use nix::unistd::Pid;

/// The name of a task's directory: the claim ID in hexadecimal.
pub type Name = [u8; 32];

/// Stands for the task's directory in the server's command line. Each shim overwrites it with the real name.
pub const PLACEHOLDER: &Name = b"fork-server---------------------";

/// A request for one shim.
pub struct ForkRequest {
    pub name: Name,
    /// The shim's standard input, output and error.
    pub streams: [OwnedFd; 3],
    /// The shim's end of the start gate.
    pub gate: OwnedFd,
    /// The shim's network namespace. With `None`, it stays in that of the server.
    pub network: Option<OwnedFd>,
}

impl ForkRequest {
    pub fn send(&self, socket: &OwnedFd) -> nix::Result<()> {
        let descriptors = self.streams.iter().chain([&self.gate]).chain(&self.network);
        let descriptors: Vec<RawFd> = descriptors.map(AsRawFd::as_raw_fd).collect();
        let (data, rights) = ([IoSlice::new(&self.name)], [ControlMessage::ScmRights(&descriptors)]);
        retry(|| sendmsg::<()>(socket.as_raw_fd(), &data, &rights, MsgFlags::MSG_NOSIGNAL, None)).map(drop)
    }

    /// Waits for a request. Returns `None` if no more can arrive.
    pub fn receive(socket: &OwnedFd) -> io::Result<Option<Self>> {
        let (mut name, mut control) = (Name::default(), nix::cmsg_space!([RawFd; 5]));
        let (length, descriptors) = retry(|| {
            let mut data = [IoSliceMut::new(&mut name)];
            // Truncated ancillary data is an error, so a shim cannot lose its network namespace.
            let message = recvmsg::<()>(socket.as_raw_fd(), &mut data, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
            let rights = message.cmsgs()?.find_map(|part| match part {
                ControlMessageOwned::ScmRights(descriptors) => Some(descriptors),
                _ => None,
            });
            Ok((message.bytes, rights.unwrap_or_default()))
        })?;
        // SAFETY: the kernel has just created these descriptors, and nothing else refers to them.
        let mut descriptors: Vec<_> = descriptors.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }).collect();
        let network = if descriptors.len() > 4 { descriptors.pop() } else { None };
        match <[OwnedFd; 4]>::try_from(descriptors) {
            _ if length == 0 => Ok(None),
            Ok([streams @ .., gate]) if length == name.len() => Ok(Some(Self { name, streams, gate, network })),
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the request for a shim is incomplete")),
        }
    }
}

/// Sends the result of a fork.
pub fn respond(socket: &OwnedFd, forked: nix::Result<Pid>) -> nix::Result<()> {
    let number = forked.map_or_else(|errno| -(errno as i32), Pid::as_raw);
    retry(|| send(socket.as_raw_fd(), &number.to_ne_bytes(), MsgFlags::MSG_NOSIGNAL)).map(drop)
}

/// Waits for the result of a fork. Fails with `ECONNRESET` if the server has exited without reading the request, and
/// with `ENODATA` if it has exited afterwards.
pub fn response(socket: &OwnedFd) -> nix::Result<nix::Result<Pid>> {
    let mut bytes = [0; 4];
    if retry(|| recv(socket.as_raw_fd(), &mut bytes, MsgFlags::empty()))? != bytes.len() {
        return Err(Errno::ENODATA);
    }
    let number = i32::from_ne_bytes(bytes);
    Ok(if number > 0 { Ok(Pid::from_raw(number)) } else { Err(Errno::from_raw(-number)) })
}

/// Repeats a call that a signal has interrupted.
fn retry<T>(mut call: impl FnMut() -> nix::Result<T>) -> nix::Result<T> {
    loop {
        match call() {
            Err(Errno::EINTR) => {}
            result => return result,
        }
    }
}
