//! Serves clients that are attached to the task's standard streams.
//!
//! They receive new output and may send input. The shim never blocks on a client: it disconnects one that does not
//! read.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use rialto_data::api::session::{Decoder, Frame, Open, Size};
use rialto_node_task::log_file::Stream;

use crate::enter::terminal;

/// The most output to buffer for a slow client.
const OUT_BYTES_MAX: usize = 1 << 20;
/// The most input to buffer for a task that does not read.
const INPUT_BYTES_MAX: usize = 256 << 10;
/// The write timeout for the final frames.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The attached clients and the task's standard input.
pub struct AttachedClients {
    clients: Vec<AttachedClient>,
    /// `None` if the task's standard input is not open.
    input: Option<File>,
    pending: Vec<u8>,
    /// The task's terminal, if it has one.
    terminal: Option<OwnedFd>,
    mode: InputMode,
}

/// Who may write to the task's standard input, and when it closes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InputMode {
    /// Any client may write, and the input stays open for the next one.
    Shared,
    /// The first client that offers input will own it.
    Reserved,
    /// One client owns the input. That client reads the output from the log, so slow reading cannot cut its input off.
    Owned,
    /// The owner has finished. The input closes once the task has accepted all of it.
    Closing,
}

struct AttachedClient {
    stream: UnixStream,
    decoder: Decoder,
    out: Vec<u8>,
    sends_input: bool,
    owns_input: bool,
    gone: bool,
}

impl AttachedClients {
    /// With `is_once`, the input closes when that of the first client ends.
    pub fn new(input: Option<OwnedFd>, terminal: Option<OwnedFd>, is_once: bool) -> io::Result<Self> {
        if let Some(input) = &input {
            fcntl(input.as_fd(), FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        }
        let mode = if is_once { InputMode::Reserved } else { InputMode::Shared };
        Ok(Self { clients: Vec::new(), input: input.map(File::from), pending: Vec::new(), terminal, mode })
    }

    /// Adds a client that arrived through the control socket.
    pub fn admit(&mut self, stream: UnixStream) {
        self.clients.push(AttachedClient {
            stream,
            decoder: Decoder::default(),
            out: Vec::new(),
            sends_input: false,
            owns_input: false,
            gone: false,
        });
    }

    /// Returns the descriptors to poll, each with whether to wait for reading and for writing.
    pub fn fds(&self) -> impl Iterator<Item = (BorrowedFd<'_>, bool, bool)> {
        let listens = self.pending.len() < INPUT_BYTES_MAX;
        let attached = self.clients.iter().map(move |client| (client.stream.as_fd(), listens, !client.out.is_empty()));
        let input = self.input.iter().filter(|_| !self.pending.is_empty()).map(|input| (input.as_fd(), false, true));
        attached.chain(input)
    }

    /// Sends the task's output to every client.
    pub fn show(&mut self, stream: Stream, bytes: &[u8]) {
        if self.clients.is_empty() {
            return;
        }
        let bytes = bytes.to_vec();
        let frame = match stream {
            Stream::Stdout => Frame::Output(bytes),
            Stream::Stderr => Frame::ErrorOutput(bytes),
        };
        let encoded = frame.encode();
        self.clients.iter_mut().filter(|client| !client.owns_input).for_each(|client| client.send(&encoded));
    }

    /// Reads from all clients and forwards their input. Returns the signals that they sent for the task.
    pub fn serve(&mut self) -> Vec<i32> {
        let mut signals = Vec::new();
        let mut clients = std::mem::take(&mut self.clients);
        for client in &mut clients {
            client.flush();
            if self.pending.len() < INPUT_BYTES_MAX {
                for frame in client.receive() {
                    self.take(client, frame, &mut signals);
                }
            }
        }
        if clients.iter().any(|client| client.owns_input && client.gone) {
            self.end_input();
        }
        clients.retain(|client| !client.gone);
        self.clients = clients;
        self.write_input();
        if self.mode == InputMode::Closing && self.pending.is_empty() {
            self.input = None;
        }
        signals
    }

    fn take(&mut self, client: &mut AttachedClient, frame: Frame, signals: &mut Vec<i32>) {
        match frame {
            Frame::Open(Open::Attach { input, size }) => {
                client.sends_input = input && matches!(self.mode, InputMode::Shared | InputMode::Reserved);
                if input && self.mode == InputMode::Reserved {
                    (self.mode, client.owns_input) = (InputMode::Owned, true);
                }
                size.iter().for_each(|size| self.resize(*size));
            }
            Frame::Resize(size) => self.resize(size),
            Frame::Input(bytes) if client.sends_input && self.input.is_some() => self.pending.extend(bytes),
            Frame::Signal(number) => signals.push(i32::from(number.min(64))),
            Frame::InputEnd if client.owns_input => self.end_input(),
            Frame::Input(_) | Frame::InputEnd => {}
            _ => client.gone = true,
        }
    }

    /// Handles the end of the owner's input. A terminal has no end of file, so it stays open for other clients.
    fn end_input(&mut self) {
        self.mode = if self.terminal.is_some() { InputMode::Shared } else { InputMode::Closing };
    }

    fn resize(&self, size: Size) {
        let Some(terminal) = &self.terminal else { return };
        let _ = terminal::resize(terminal, size);
    }

    /// Writes as much buffered input as the task accepts.
    fn write_input(&mut self) {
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
    pub fn send_exit(&mut self, code: i32) {
        let encoded = Frame::Ended(code).encode();
        for client in &mut self.clients {
            client.out.extend(&encoded);
            let _ = client.stream.set_nonblocking(false);
            let _ = client.stream.set_write_timeout(Some(FINAL_WRITE_TIMEOUT));
            let _ = client.stream.write_all(&client.out);
        }
        self.clients.clear();
    }
}

impl AttachedClient {
    fn receive(&mut self) -> Vec<Frame> {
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

    fn send(&mut self, encoded: &[u8]) {
        if self.out.len() + encoded.len() > OUT_BYTES_MAX {
            self.gone = true;
            return;
        }
        self.out.extend_from_slice(encoded);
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
