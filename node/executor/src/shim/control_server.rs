//! The server side of a shim's control socket. Its clients are daemons of any version and log followers.

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Instant;

use nix::sys::socket::{ControlMessage, MsgFlags, getsockopt, sendmsg, sockopt::PeerCredentials};
use rialto_node_task::control::{LINE_BYTES_MAX, Request, Response, State, line};
use rialto_node_task::dir::VERSION;

use super::freeze::Pause;

/// The connection limit. It is well above the number of daemons and log followers in normal use.
const CLIENTS_MAX: usize = 128;

/// The control socket and its clients.
pub struct ControlServer {
    listener: UnixListener,
    clients: Vec<ControlClient>,
    state: State,
    /// The task has exited, and the exit is about to be reported.
    pub over: bool,
    /// A client has asked the task to stop.
    pub stop_requested: bool,
    /// The task's socket for the Docker API. The daemon accepts its connections.
    pub docker_socket: Option<UnixListener>,
    pub pause: Pause,
}

struct ControlClient {
    stream: UnixStream,
    read: Vec<u8>,
    watches: bool,
    /// The client is waiting for the log to grow past this position.
    awaits: Option<u64>,
    /// The client has requested to attach to the task's streams.
    attaches: bool,
    /// The deadline of the pause that the client has begun.
    pause: Option<Instant>,
    gone: bool,
}

/// An action that a client requests on the container.
pub enum Action {
    Stop { grace_ms: u64 },
    Kill { signal: i32 },
    Renew { until_ms: u64 },
}

impl ControlServer {
    pub fn new(listener: UnixListener) -> Self {
        Self {
            listener,
            clients: Vec::new(),
            state: State::Starting,
            over: false,
            stop_requested: false,
            docker_socket: None,
            pause: Pause::default(),
        }
    }

    /// Returns the descriptors to poll, starting with the listener.
    pub fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        std::iter::once(self.listener.as_fd()).chain(self.clients.iter().map(|client| client.stream.as_fd()))
    }

    /// Whether a daemon follows the task's state. Call it only after the exit, because it drops requested actions.
    pub fn is_watched(&mut self) -> bool {
        drop(self.serve(None));
        self.clients.iter().any(|client| client.watches && !client.gone)
    }

    /// Sets the task's state and sends it to the watching clients.
    pub fn set(&mut self, state: State) {
        self.state = state;
        let encoded = line(&Response::State { state: self.state.clone() });
        for client in self.clients.iter_mut().filter(|client| client.watches) {
            client.send(&encoded);
        }
        // After the exit, answer pending requests here. Before it, the event loop must read them, because it executes
        // their actions.
        if matches!(self.state, State::Ended { .. }) {
            drop(self.serve(None));
        }
    }

    /// Accepts new connections and handles all requests. Returns the requested actions.
    pub fn serve(&mut self, log_end: Option<u64>) -> Vec<Action> {
        while let Ok((stream, _)) = self.listener.accept() {
            // Only root can reach the socket, but also verify the credentials of the process that connected.
            let is_root =
                getsockopt(&stream, PeerCredentials).is_ok_and(|peer| peer.uid() == nix::unistd::geteuid().as_raw());
            if is_root && self.clients.len() < CLIENTS_MAX && stream.set_nonblocking(true).is_ok() {
                self.clients.push(ControlClient {
                    stream,
                    read: Vec::new(),
                    watches: false,
                    awaits: None,
                    attaches: false,
                    pause: None,
                    gone: false,
                });
            }
        }
        let mut actions = Vec::new();
        for client in &mut self.clients {
            for request in client.receive() {
                if self.over && matches!(request, Request::Attach) {
                    client.send(&line(&Response::Refused { reason: "the task is not running".into() }));
                    continue;
                }
                if let (Request::DockerSocket, Some(socket)) = (&request, &self.docker_socket) {
                    client.pass(socket);
                    continue;
                }
                actions.extend(client.respond(request, &self.state, &mut self.pause));
            }
            client.notify_output(log_end);
        }
        self.clients.retain(|client| !client.gone);
        let is_wanted =
            |deadline| deadline > Instant::now() && self.clients.iter().any(|one| one.pause == Some(deadline));
        let is_signalled = actions.iter().any(|action| !matches!(action, Action::Renew { .. }));
        if self.over || is_signalled || !self.pause.deadline().is_some_and(is_wanted) {
            self.pause.end();
        }
        self.stop_requested |= actions.iter().any(|action| matches!(action, Action::Stop { .. }));
        actions
    }

    /// Removes and returns the connections that requested to attach.
    pub fn leaving(&mut self) -> Vec<UnixStream> {
        let (leaving, staying) = std::mem::take(&mut self.clients).into_iter().partition(|client| client.attaches);
        self.clients = staying;
        leaving.into_iter().map(|client: ControlClient| client.stream).collect()
    }

    /// Notifies the clients that are waiting for new output.
    pub fn notify_output(&mut self, log_end: u64) {
        self.clients.iter_mut().for_each(|client| client.notify_output(Some(log_end)));
    }
}

impl ControlClient {
    fn receive(&mut self) -> Vec<Request> {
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
        lines.map(|line| serde_json::from_slice(line).unwrap_or(Request::Unknown)).collect()
    }

    fn respond(&mut self, request: Request, state: &State, pause: &mut Pause) -> Option<Action> {
        let ended = matches!(state, State::Ended { .. });
        let (response, action) = match request {
            Request::Hello { version } => (Response::Hello { version: version.min(VERSION) }, None),
            Request::Watch => {
                self.watches = true;
                (Response::State { state: state.clone() }, None)
            }
            Request::Output { after } => {
                self.awaits = Some(after);
                return None;
            }
            Request::Attach if matches!(state, State::Running { .. }) => {
                self.attaches = true;
                (Response::Done, None)
            }
            Request::Attach => (Response::Refused { reason: "the task is not running".into() }, None),
            Request::Stop { .. } | Request::Kill { .. } | Request::Renew { .. } if ended => (Response::Done, None),
            Request::Stop { grace_ms } => (Response::Done, Some(Action::Stop { grace_ms })),
            Request::Renew { until_ms } => (Response::Done, Some(Action::Renew { until_ms })),
            Request::Kill { signal } if (1..=64).contains(&signal) => (Response::Done, Some(Action::Kill { signal })),
            Request::Kill { signal } => (Response::Refused { reason: format!("invalid signal number {signal}") }, None),
            Request::DockerSocket => (Response::Refused { reason: "the task has no Docker socket".into() }, None),
            Request::Freeze if matches!(state, State::Running { .. }) => {
                let begun = pause.begin().map(|deadline| self.pause = Some(deadline));
                (begun.map_or_else(|error| Response::Refused { reason: error.to_string() }, |()| Response::Done), None)
            }
            Request::Freeze => (Response::State { state: state.clone() }, None),
            // The caller ends a pause that no client wants.
            Request::Thaw => match self.pause.take().is_some_and(|own| Some(own) == pause.deadline()) {
                true => (Response::Done, None),
                false => (Response::Refused { reason: "the task was thawed earlier".into() }, None),
            },
            Request::Unknown => {
                (Response::Refused { reason: "the task's shim does not support this request".into() }, None)
            }
        };
        self.send(&line(&response));
        action
    }

    fn notify_output(&mut self, log_end: Option<u64>) {
        if let (Some(after), Some(end)) = (self.awaits, log_end)
            && end > after
        {
            self.awaits = None;
            self.send(&line(&Response::Output { end }));
        }
    }

    /// Sends a copy of a socket's descriptor.
    fn pass(&mut self, socket: &UnixListener) {
        let (done, descriptors) = (line(&Response::Done), [socket.as_raw_fd()]);
        let (data, rights) = ([IoSlice::new(&done)], [ControlMessage::ScmRights(&descriptors)]);
        self.gone |= sendmsg::<()>(self.stream.as_raw_fd(), &data, &rights, MsgFlags::MSG_NOSIGNAL, None).is_err();
    }

    /// Sends a response without blocking. A client that does not read is disconnected.
    fn send(&mut self, encoded: &[u8]) {
        self.gone |= !matches!(self.stream.write(encoded), Ok(count) if count == encoded.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_sent_before_the_task_runs_are_not_lost() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("control.sock");
        let listener = UnixListener::bind(&path).unwrap();
        listener.set_nonblocking(true).unwrap();
        let mut client = UnixStream::connect(&path).unwrap();
        client.write_all(&[line(&Request::Watch), line(&Request::Stop { grace_ms: 7 })].concat()).unwrap();
        let mut control = ControlServer::new(listener);
        let state = State::Running { started_at: 1, digest: None };
        control.set(state.clone());
        assert!(matches!(control.serve(None)[..], [Action::Stop { grace_ms: 7 }]));
        let expected = [line(&Response::State { state }), line(&Response::Done)].concat();
        let mut received = vec![0; expected.len()];
        client.read_exact(&mut received).unwrap();
        assert_eq!(received, expected);
    }
}
