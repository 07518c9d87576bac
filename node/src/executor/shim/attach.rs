//! Serves clients that are attached to the task's standard streams.
//!
//! They receive new output and may send input. The shim never blocks on a client: it disconnects one that does not
//! read.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::libc;
use rialto_protocol::session::{Decoder, Frame, Open, Size};

use crate::executor::task::log_file::Stream;

/// The most output to buffer for a slow client.
const OUT_BYTES_MAX: usize = 1 << 20;
/// The most input to buffer for a task that does not read.
const INPUT_BYTES_MAX: usize = 256 << 10;
/// The write timeout for the final frames.
const FAREWELL: Duration = Duration::from_secs(1);

/// The attached clients and the task's standard input.
pub struct Guests {
    present: Vec<Guest>,
    /// `None` if the task's standard input is not open.
    input: Option<File>,
    pending: Vec<u8>,
    /// The task's terminal, if it has one.
    terminal: Option<OwnedFd>,
}

struct Guest {
    stream: UnixStream,
    decoder: Decoder,
    out: Vec<u8>,
    speaks: bool,
    gone: bool,
}

impl Guests {
    pub fn new(input: Option<OwnedFd>, terminal: Option<OwnedFd>) -> io::Result<Self> {
        if let Some(input) = &input {
            fcntl(input.as_fd(), FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        }
        Ok(Self { present: Vec::new(), input: input.map(File::from), pending: Vec::new(), terminal })
    }

    /// Adds a client that arrived through the control socket.
    pub fn admit(&mut self, stream: UnixStream) {
        self.present.push(Guest { stream, decoder: Decoder::default(), out: Vec::new(), speaks: false, gone: false });
    }

    /// Returns the descriptors to poll, each with whether to wait for reading and for writing.
    pub fn fds(&self) -> impl Iterator<Item = (BorrowedFd<'_>, bool, bool)> {
        let listens = self.pending.len() < INPUT_BYTES_MAX;
        let guests = self.present.iter().map(move |guest| (guest.stream.as_fd(), listens, !guest.out.is_empty()));
        let input = self.input.iter().filter(|_| !self.pending.is_empty()).map(|input| (input.as_fd(), false, true));
        guests.chain(input)
    }

    /// Sends the task's output to every client.
    pub fn show(&mut self, stream: Stream, bytes: &[u8]) {
        if self.present.is_empty() {
            return;
        }
        let bytes = bytes.to_vec();
        let frame = match stream {
            Stream::Stdout => Frame::Output(bytes),
            Stream::Stderr => Frame::ErrorOutput(bytes),
        };
        let said = frame.encode();
        self.present.iter_mut().for_each(|guest| guest.say(&said));
    }

    /// Reads from all clients and forwards their input. Returns the signals that they sent for the task.
    pub fn serve(&mut self) -> Vec<i32> {
        let mut signals = Vec::new();
        let mut present = std::mem::take(&mut self.present);
        for guest in &mut present {
            guest.flush();
            if self.pending.len() < INPUT_BYTES_MAX {
                for frame in guest.hear() {
                    self.take(guest, frame, &mut signals);
                }
            }
        }
        present.retain(|guest| !guest.gone);
        self.present = present;
        self.give();
        signals
    }

    fn take(&mut self, guest: &mut Guest, frame: Frame, signals: &mut Vec<i32>) {
        match frame {
            Frame::Open(Open::Attach { input, size }) => {
                guest.speaks = input;
                size.iter().for_each(|size| self.resize(*size));
            }
            Frame::Resize(size) => self.resize(size),
            Frame::Input(bytes) if guest.speaks && self.input.is_some() => self.pending.extend(bytes),
            Frame::Signal(number) => signals.push(i32::from(number.min(64))),
            // The task's input stays open for the next client.
            Frame::Input(_) | Frame::InputEnd => {}
            _ => guest.gone = true,
        }
    }

    fn resize(&self, size: Size) {
        let Some(terminal) = &self.terminal else { return };
        let size = libc::winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: the request reads one `winsize`.
        let _ = Errno::result(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) });
    }

    /// Writes as much buffered input as the task accepts.
    fn give(&mut self) {
        while let Some(input) = self.input.as_mut().filter(|_| !self.pending.is_empty()) {
            match input.write(&self.pending) {
                Ok(count) => drop(self.pending.drain(..count)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // The task closed its standard input.
                Err(_) => (self.input, self.pending) = (None, Vec::new()),
            }
        }
    }

    /// Sends the exit code to every client and disconnects them.
    pub fn farewell(&mut self, code: i32) {
        let said = Frame::Ended(code).encode();
        for guest in &mut self.present {
            guest.out.extend(&said);
            let _ = guest.stream.set_nonblocking(false);
            let _ = guest.stream.set_write_timeout(Some(FAREWELL));
            let _ = guest.stream.write_all(&guest.out);
        }
        self.present.clear();
    }
}

impl Guest {
    fn hear(&mut self) -> Vec<Frame> {
        let mut frames = Vec::new();
        let mut buffer = [0; 16 << 10];
        match self.stream.read(&mut buffer) {
            Ok(0) => self.gone = true,
            Ok(count) => self.decoder.push(&buffer[..count]),
            Err(error) => self.gone |= !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted),
        }
        loop {
            match self.decoder.pull() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => return frames,
                Err(_) => {
                    self.gone = true;
                    return frames;
                }
            }
        }
    }

    fn say(&mut self, said: &[u8]) {
        if self.out.len() + said.len() > OUT_BYTES_MAX {
            self.gone = true;
            return;
        }
        self.out.extend_from_slice(said);
        self.flush();
    }

    fn flush(&mut self) {
        while !self.out.is_empty() {
            match self.stream.write(&self.out) {
                Ok(count) => drop(self.out.drain(..count)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(_) => {
                    self.gone = true;
                    return;
                }
            }
        }
    }
}
