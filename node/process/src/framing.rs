//! Messages on a Unix socket. A frame is a length in four big-endian bytes, and then the message. Descriptors travel with
//! its first byte.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::Interest;
use tokio::net::UnixStream;

/// The number of bytes that hold a message's length.
pub const PREFIX: usize = 4;
const DESCRIPTORS_MAX: usize = 16;

pub fn frame(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u32).to_be_bytes(), message].concat()
}

/// Sends one [`frame`]. It is not cancel-safe.
pub async fn send(stream: &UnixStream, mut frame: &[u8], mut descriptors: &[impl AsFd]) -> io::Result<()> {
    while !frame.is_empty() {
        let sent = stream.async_io(Interest::WRITABLE, || write(stream, frame, descriptors)).await?;
        frame = &frame[sent..];
        descriptors = &[];
    }
    Ok(())
}

fn write(socket: &impl AsRawFd, bytes: &[u8], descriptors: &[impl AsFd]) -> io::Result<usize> {
    let numbers: Vec<RawFd> = descriptors.iter().map(|descriptor| descriptor.as_fd().as_raw_fd()).collect();
    let rights = (!numbers.is_empty()).then(|| ControlMessage::ScmRights(&numbers));
    Ok(sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(bytes)], rights.as_slice(), MsgFlags::MSG_NOSIGNAL, None)?)
}

/// The JSON messages that wait for a socket. Its owner bounds it, by adding no further ones until it is empty.
#[derive(Default)]
#[non_exhaustive]
pub struct Outbox {
    frames: VecDeque<(Vec<u8>, Vec<OwnedFd>)>,
    /// The bytes of the first frame that have left.
    sent: usize,
}

impl Outbox {
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub fn push(&mut self, message: &impl Serialize, descriptors: Vec<OwnedFd>) {
        let message = serde_json::to_vec(message).expect("the keys of all maps are strings");
        self.frames.push_back((frame(&message), descriptors));
    }

    /// Sends all messages, or fails with `WouldBlock` and continues at the next call.
    pub fn flush(&mut self, socket: &impl AsRawFd) -> io::Result<()> {
        while let Some((frame, descriptors)) = self.frames.front_mut() {
            self.sent += write(socket, &frame[self.sent..], descriptors)?;
            descriptors.clear();
            if self.sent == frame.len() {
                self.sent = 0;
                self.frames.pop_front();
            }
        }
        Ok(())
    }
}

/// The message that is arriving, which may have up to `MAX` bytes. It never reads beyond that message.
#[derive(Default)]
#[non_exhaustive]
pub struct Inbox<const MAX: usize> {
    bytes: Vec<u8>,
    received: usize,
    descriptors: Vec<OwnedFd>,
}

impl<const MAX: usize> Inbox<MAX> {
    /// Returns the next message, or fails with `WouldBlock` and continues at the next call. A process without free
    /// descriptors gets the message without them.
    pub fn pull(&mut self, socket: &impl AsRawFd) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
        loop {
            let prefix = self.bytes[..self.received].first_chunk();
            let length = prefix.map_or(0, |prefix| u32::from_be_bytes(*prefix) as usize);
            if length > MAX {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a control message is too long"));
            }
            if self.received == PREFIX + length {
                let Self { mut bytes, descriptors, .. } = std::mem::take(self);
                bytes.drain(..PREFIX);
                return Ok((bytes, descriptors));
            }
            self.bytes.resize(PREFIX + length, 0);
            self.read(socket.as_raw_fd())?;
        }
    }

    /// Like [`Self::pull`]. It skips the messages that this version does not know.
    pub fn pull_json<T: DeserializeOwned>(&mut self, socket: &impl AsRawFd) -> io::Result<(T, Vec<OwnedFd>)> {
        loop {
            let (bytes, descriptors) = self.pull(socket)?;
            match serde_json::from_slice(&bytes) {
                Ok(message) => return Ok((message, descriptors)),
                // The parser's error could quote a key.
                Err(_) => tracing::warn!(length = bytes.len(), "skipped a control message of another version"),
            }
        }
    }

    fn read(&mut self, socket: RawFd) -> io::Result<()> {
        let mut parts = [IoSliceMut::new(&mut self.bytes[self.received..])];
        let mut space = nix::cmsg_space!([RawFd; DESCRIPTORS_MAX]);
        let received = match recvmsg::<()>(socket, &mut parts, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC) {
            Err(Errno::EINTR) => return Ok(()),
            received => received?,
        };
        for message in received.cmsgs().into_iter().flatten() {
            if let ControlMessageOwned::ScmRights(numbers) = message {
                // SAFETY: the kernel has just created these descriptors for this process.
                self.descriptors.extend(numbers.into_iter().map(|number| unsafe { OwnedFd::from_raw_fd(number) }));
            }
        }
        self.descriptors.truncate(DESCRIPTORS_MAX);
        self.received += received.bytes;
        if received.bytes == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }
}
