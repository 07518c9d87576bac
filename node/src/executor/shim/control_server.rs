//! The server side of a shim's control socket. Its clients are daemons of any version and log followers.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

use crate::executor::task::control::{Answer, Ask, LINE_BYTES_MAX, State, line};
use crate::executor::task::dir::VERSION;

/// The connection limit. It is well above the number of daemons and log followers in normal use.
const VISITORS_MAX: usize = 128;

/// The control socket and its clients.
pub struct Visitors {
    door: UnixListener,
    present: Vec<Visitor>,
    state: State,
    /// The task has exited, and the exit is about to be reported.
    pub over: bool,
}

struct Visitor {
    stream: UnixStream,
    read: Vec<u8>,
    watches: bool,
    /// The client is waiting for the log to grow past this position.
    awaits: Option<u64>,
    /// The client has requested to attach to the task's streams.
    attaches: bool,
    gone: bool,
}

/// An action that a client requests on the container.
pub enum Order {
    Stop { grace_ms: u64 },
    Kill { signal: i32 },
    Renew { until_ms: u64 },
}

impl Visitors {
    pub fn new(door: UnixListener) -> Self {
        Self { door, present: Vec::new(), state: State::Starting, over: false }
    }

    /// Returns the descriptors to poll, starting with the listener.
    pub fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        std::iter::once(self.door.as_fd()).chain(self.present.iter().map(|visitor| visitor.stream.as_fd()))
    }

    /// Sets the task's state and sends it to the watching clients.
    pub fn set(&mut self, state: State) {
        self.state = state;
        let said = line(&Answer::State { state: self.state.clone() });
        for visitor in self.present.iter_mut().filter(|visitor| visitor.watches) {
            visitor.say(&said);
        }
        // After the exit, answer pending requests here. Before it, the event loop must read them, because it executes
        // their actions.
        if matches!(self.state, State::Ended { .. }) {
            drop(self.serve(None));
        }
    }

    /// Accepts new connections and handles all requests. Returns the requested actions.
    pub fn serve(&mut self, log_end: Option<u64>) -> Vec<Order> {
        while let Ok((stream, _)) = self.door.accept() {
            // Only root can reach the socket, but also verify the credentials of the process that connected.
            let is_root =
                getsockopt(&stream, PeerCredentials).is_ok_and(|peer| peer.uid() == nix::unistd::geteuid().as_raw());
            if is_root && self.present.len() < VISITORS_MAX && stream.set_nonblocking(true).is_ok() {
                self.present.push(Visitor {
                    stream,
                    read: Vec::new(),
                    watches: false,
                    awaits: None,
                    attaches: false,
                    gone: false,
                });
            }
        }
        let mut orders = Vec::new();
        for visitor in &mut self.present {
            for ask in visitor.hear() {
                if self.over && matches!(ask, Ask::Attach) {
                    visitor.say(&line(&Answer::Refused { reason: "the task is not running".into() }));
                    continue;
                }
                orders.extend(visitor.answer(ask, &self.state));
            }
            visitor.tell_of_output(log_end);
        }
        self.present.retain(|visitor| !visitor.gone);
        orders
    }

    /// Removes and returns the connections that requested to attach.
    pub fn leaving(&mut self) -> Vec<UnixStream> {
        let (leaving, staying) = std::mem::take(&mut self.present).into_iter().partition(|visitor| visitor.attaches);
        self.present = staying;
        leaving.into_iter().map(|visitor: Visitor| visitor.stream).collect()
    }

    /// Notifies the clients that are waiting for new output.
    pub fn tell_of_output(&mut self, log_end: u64) {
        self.present.iter_mut().for_each(|visitor| visitor.tell_of_output(Some(log_end)));
    }
}

impl Visitor {
    fn hear(&mut self) -> Vec<Ask> {
        let mut buffer = [0; 4096];
        loop {
            match self.stream.read(&mut buffer) {
                Ok(0) => self.gone = true,
                Ok(count) => {
                    self.read.extend(&buffer[..count]);
                    if self.read.len() < LINE_BYTES_MAX {
                        continue;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(_) => self.gone = true,
            }
            break;
        }
        let Some(last) = self.read.iter().rposition(|byte| *byte == b'\n') else {
            self.gone |= self.read.len() >= LINE_BYTES_MAX;
            return Vec::new();
        };
        let lines: Vec<u8> = self.read.drain(..=last).collect();
        let lines = lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        lines.map(|line| serde_json::from_slice(line).unwrap_or(Ask::Unknown)).collect()
    }

    fn answer(&mut self, ask: Ask, state: &State) -> Option<Order> {
        let ended = matches!(state, State::Ended { .. });
        let (answer, order) = match ask {
            Ask::Hello { version } => (Answer::Hello { version: version.min(VERSION) }, None),
            Ask::Watch => {
                self.watches = true;
                (Answer::State { state: state.clone() }, None)
            }
            Ask::Output { after } => {
                self.awaits = Some(after);
                return None;
            }
            Ask::Attach if matches!(state, State::Running { .. }) => {
                self.attaches = true;
                (Answer::Done, None)
            }
            Ask::Attach => (Answer::Refused { reason: "the task is not running".into() }, None),
            Ask::Stop { .. } | Ask::Kill { .. } | Ask::Renew { .. } if ended => (Answer::Done, None),
            Ask::Stop { grace_ms } => (Answer::Done, Some(Order::Stop { grace_ms })),
            Ask::Renew { until_ms } => (Answer::Done, Some(Order::Renew { until_ms })),
            Ask::Kill { signal } if (1..=64).contains(&signal) => (Answer::Done, Some(Order::Kill { signal })),
            Ask::Kill { signal } => (Answer::Refused { reason: format!("invalid signal number {signal}") }, None),
            Ask::Unknown => (Answer::Refused { reason: "the task's shim does not support this request".into() }, None),
        };
        self.say(&line(&answer));
        order
    }

    fn tell_of_output(&mut self, log_end: Option<u64>) {
        if let (Some(after), Some(end)) = (self.awaits, log_end)
            && end > after
        {
            self.awaits = None;
            self.say(&line(&Answer::Output { end }));
        }
    }

    /// Sends a response without blocking. A client that does not read is disconnected.
    fn say(&mut self, said: &[u8]) {
        self.gone |= !matches!(self.stream.write(said), Ok(count) if count == said.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_sent_before_the_task_runs_are_not_lost() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("control.sock");
        let door = UnixListener::bind(&path).unwrap();
        door.set_nonblocking(true).unwrap();
        let mut client = UnixStream::connect(&path).unwrap();
        client.write_all(&[line(&Ask::Watch), line(&Ask::Stop { grace_ms: 7 })].concat()).unwrap();
        let mut visitors = Visitors::new(door);
        let state = State::Running { started_at: 1, digest: None };
        visitors.set(state.clone());
        assert!(matches!(visitors.serve(None)[..], [Order::Stop { grace_ms: 7 }]));
        let told = [line(&Answer::State { state }), line(&Answer::Done)].concat();
        let mut heard = vec![0; told.len()];
        client.read_exact(&mut heard).unwrap();
        assert_eq!(heard, told);
    }
}
