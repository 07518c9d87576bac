//! A TLS connection to another copy, which carries frames.
//!
//! A sender never blocks. It writes to the socket itself, which saves a context switch, and leaves the rest to the thread
//! in [`Link::write_backlog`].

use std::io::{self, BufRead, IoSlice, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, sendmsg};
use rialto_data::base::time::wait_ms;
use rustls::Connection;

use crate::lock;

/// The timeouts of a connection and of its handshake on a LAN, in ms.
const CONNECT_MS: u64 = 2_000;
const HANDSHAKE_MS: u64 = 5_000;
/// The maximum length of a frame, in bytes.
const FRAME_BYTES_MAX: usize = 40 << 20;
/// A link with this many unsent bytes is closed. The senders' own windows are far smaller.
const BACKLOG_BYTES_MAX: usize = 128 << 20;
const READ_BYTES: usize = 256 << 10;
/// The server's first byte. In TLS 1.3, only it tells the client that its certificate was accepted.
const WELCOME: u8 = 1;

pub(super) struct Link {
    socket: TcpStream,
    session: Mutex<Session>,
    /// Signals a change of `is_congested` or `is_closed`.
    changed: Condvar,
}

struct Session {
    tls: Connection,
    /// The approximate number of unsent bytes.
    backlog: usize,
    /// Whether the socket's buffer is full.
    is_congested: bool,
    is_closed: bool,
}

impl Link {
    pub fn dial(address: SocketAddr, greeting: &[u8], tls: Connection, round_trip_ms: u64) -> io::Result<Self> {
        let mut socket =
            TcpStream::connect_timeout(&address, Duration::from_millis(wait_ms(CONNECT_MS, 12, round_trip_ms)))?;
        socket.write_all(greeting)?;
        Self::establish(socket, tls, round_trip_ms)
    }

    /// Completes the handshake on a socket that has carried the greeting.
    pub fn establish(socket: TcpStream, mut tls: Connection, round_trip_ms: u64) -> io::Result<Self> {
        socket.set_nonblocking(false)?;
        socket.set_nodelay(true)?;
        let deadline = Instant::now() + Duration::from_millis(wait_ms(HANDSHAKE_MS, 24, round_trip_ms));
        let mut timed = Timed { socket: &socket, deadline };
        while tls.is_handshaking() {
            tls.complete_io(&mut timed)?;
        }
        match &mut tls {
            Connection::Client(client) => rustls::Stream::new(client, &mut timed).read_exact(&mut [0])?,
            Connection::Server(server) => rustls::Stream::new(server, &mut timed).write_all(&[WELCOME])?,
        }
        socket.set_read_timeout(None)?;
        tls.set_buffer_limit(None);
        let session = Session { tls, backlog: 0, is_congested: false, is_closed: false };
        Ok(Self { socket, session: Mutex::new(session), changed: Condvar::new() })
    }

    /// Appends the frame that consists of `parts`. [`Self::push`] sends it.
    pub fn queue(&self, parts: [&[u8]; 3]) {
        let mut session = lock(&self.session);
        if session.is_closed {
            return;
        }
        let length: usize = parts.iter().map(|part| part.len()).sum();
        session.backlog += length;
        let prefix = (length as u32).to_le_bytes();
        let parts = [&prefix, parts[0], parts[1], parts[2]].map(IoSlice::new);
        let fits = length <= FRAME_BYTES_MAX && session.backlog <= BACKLOG_BYTES_MAX;
        if !fits || session.tls.writer().write_vectored(&parts).ok() != Some(prefix.len() + length) {
            self.end(&mut session);
        }
    }

    /// Sends as much as the socket takes at once.
    pub fn push(&self) {
        let mut session = lock(&self.session);
        while session.tls.wants_write() && !session.is_congested && !session.is_closed {
            match session.tls.write_tls(&mut Impatient(&self.socket)) {
                Ok(sent) => session.backlog = session.backlog.saturating_sub(sent),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    session.is_congested = true;
                    self.changed.notify_all();
                }
                Err(_) => self.end(&mut session),
            }
        }
    }

    /// Sends what [`Self::push`] has left, until the link closes.
    pub fn write_backlog(&self) {
        loop {
            let idle = |session: &mut Session| !session.is_congested && !session.is_closed;
            if self.changed.wait_while(lock(&self.session), idle).unwrap_or_else(PoisonError::into_inner).is_closed {
                return;
            }
            let _ = poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLOUT)], PollTimeout::NONE);
            lock(&self.session).is_congested = false;
            self.push();
        }
    }

    /// Passes on the frames that each read completes, until the link closes or `deliver` fails.
    pub fn receive(&self, mut deliver: impl FnMut(&mut Vec<Bytes>) -> io::Result<()>) -> io::Result<()> {
        let (mut sealed, mut plain, mut frames) = (vec![0; READ_BYTES], BytesMut::new(), Vec::new());
        // The handshake may have read more than it needed.
        let mut length = 0;
        loop {
            self.decrypt(&sealed[..length], &mut plain)?;
            while let Some(prefix) = plain.first_chunk() {
                let length = u32::from_le_bytes(*prefix) as usize;
                if length > FRAME_BYTES_MAX {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "a frame exceeds the size limit"));
                }
                if plain.len() < 4 + length {
                    plain.reserve(4 + length + READ_BYTES - plain.len());
                    break;
                }
                frames.push(plain.split_to(4 + length).freeze().slice(4..));
            }
            if !frames.is_empty() {
                deliver(&mut frames)?;
                frames.clear();
            }
            if plain.is_empty() {
                // An idle link keeps no large buffer.
                plain = BytesMut::new();
            }
            length = match (&self.socket).read(&mut sealed) {
                Ok(0) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
                read => read?,
            };
        }
    }

    fn decrypt(&self, mut sealed: &[u8], plain: &mut BytesMut) -> io::Result<()> {
        plain.reserve(sealed.len());
        let tls = &mut lock(&self.session).tls;
        loop {
            let mut available = tls.process_new_packets().map_err(io::Error::other)?.plaintext_bytes_to_read();
            while available > 0 {
                let mut reader = tls.reader();
                let chunk = reader.fill_buf()?;
                let length = chunk.len();
                plain.extend_from_slice(chunk);
                reader.consume(length);
                available -= length;
            }
            if sealed.is_empty() {
                return Ok(());
            }
            if tls.read_tls(&mut sealed)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Ends both of the link's threads.
    pub fn close(&self) {
        self.end(&mut lock(&self.session));
    }

    fn end(&self, session: &mut Session) {
        session.is_closed = true;
        let _ = self.socket.shutdown(Shutdown::Both);
        self.changed.notify_all();
    }
}

/// A socket whose reads share one deadline, so that a slow sender cannot prolong a handshake.
struct Timed<'a> {
    socket: &'a TcpStream,
    deadline: Instant,
}

impl Read for Timed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.deadline.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?;
        self.socket.set_read_timeout(Some(left))?;
        self.socket.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
            _ => error,
        })
    }
}

impl Write for Timed<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Impatient(self.socket).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes to a blocking socket without waiting.
struct Impatient<'a>(&'a TcpStream);

impl Write for Impatient<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(sendmsg::<()>(self.0.as_raw_fd(), parts, &[], MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL, None)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::process::identity::{Fingerprint, Identity};

    fn identity() -> Identity {
        Identity::open(tempfile::tempdir().unwrap().path()).unwrap()
    }

    /// Each side has its identity and the fingerprint that it expects.
    fn connect(client: (&Identity, Fingerprint), server: (&Identity, Fingerprint)) -> [io::Result<Link>; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        std::thread::scope(|scope| {
            let accept = || Link::establish(listener.accept()?.0, server.0.session(server.1, false).unwrap(), 0);
            let accepted = scope.spawn(accept);
            let dialed = Link::dial(listener.local_addr().unwrap(), &[], client.0.session(client.1, true).unwrap(), 0);
            [dialed, accepted.join().unwrap()]
        })
    }

    #[test]
    fn each_side_accepts_only_the_pinned_certificate() {
        let (one, other, stranger) = (identity(), identity(), identity());
        let results = connect((&stranger, other.fingerprint()), (&other, one.fingerprint()));
        assert!(results.iter().all(Result::is_err), "the client is a stranger");
        let results = connect((&one, other.fingerprint()), (&stranger, one.fingerprint()));
        assert!(results.iter().all(Result::is_err), "the server is a stranger");
    }

    #[test]
    fn frames_arrive_in_order_although_nobody_read_while_they_were_sent() {
        let (one, other) = (identity(), identity());
        let [sender, receiver] = connect((&one, other.fingerprint()), (&other, one.fingerprint())).map(Result::unwrap);
        let body = |number: u8| vec![number; [0, 1, 4096, 1 << 20][usize::from(number) % 4]];
        for number in 0..64 {
            sender.queue([&[], &[number], &body(number)]);
            sender.push();
        }
        let mut received = Vec::new();
        std::thread::scope(|scope| {
            scope.spawn(|| sender.write_backlog());
            let ended = receiver.receive(|frames| {
                received.append(frames);
                if received.len() == 64 {
                    sender.close();
                }
                Ok(())
            });
            ended.unwrap();
        });
        assert!(received.into_iter().eq((0..64).map(|number| [vec![number], body(number)].concat())));
    }
}
