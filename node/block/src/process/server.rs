//! Serves the control socket. Only root can reach it.

use std::io::{self, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rialto_data::base::codec;
use rialto_node_mirror::Input;
use rialto_node_process::launch::Program;
use tracing::warn;

use super::{Driver, spawn};
use crate::control::{self, Command, Inbox, Notice, Request, Response, VERSION};

const CONNECTIONS_MAX: usize = 256;
/// The pause after a failed `accept`, for example without free descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl Driver {
    pub fn serve(&'static self, listener: &UnixListener) {
        static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);
        loop {
            let Ok((stream, _)) = listener.accept() else {
                std::thread::sleep(ACCEPT_PAUSE);
                continue;
            };
            let serve = move || {
                // An error means that the other side has gone.
                let _ = self.serve_connection(&Arc::new(stream));
                CONNECTIONS.fetch_sub(1, Ordering::Relaxed);
            };
            if CONNECTIONS.fetch_add(1, Ordering::Relaxed) >= CONNECTIONS_MAX || spawn("volume-serve", serve).is_err() {
                CONNECTIONS.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }

    fn serve_connection(&'static self, stream: &Arc<UnixStream>) -> io::Result<()> {
        let (request, mut sockets) = Inbox::default().pull(stream)?;
        let respond = |response: io::Result<Response>| {
            (&**stream).write_all(&control::encode(&response.unwrap_or_else(|error| Response::refusal(&error))))
        };
        let Ok(request) = codec::decode(&request) else {
            return respond(Err(io::Error::other("the copy's process is too old for this; restart the volume's task")));
        };
        match request {
            Request::Watch { version } => {
                let hello = Notice::Hello { version: version.min(VERSION), program: own_program()? };
                (&**stream).write_all(&control::encode(&hello))?;
                self.outbox.begin(stream);
                let ended = self.watch(stream);
                self.outbox.end(stream);
                ended
            }
            Request::Link { from } => self.accept(from, sockets.pop().ok_or(io::ErrorKind::InvalidInput)?.into()),
            Request::Attach { cgroup, size } => respond(self.attach(cgroup, size).map(|()| Response::Done)),
            Request::Snapshot { label } => respond(self.snapshot(label).map(|id| Response::Snapshot { id })),
            Request::DeleteSnapshot { id } => respond(self.delete_snapshot(id).map(|()| Response::Done)),
            Request::MountSnapshot { id } => {
                let hold = |name: &str| {
                    let _ = respond(Ok(Response::Mounted { name: name.into() }));
                    let _ = io::copy(&mut &**stream, &mut io::sink());
                };
                self.with_snapshot(id, hold).or_else(|error| respond(Err(error)))
            }
            Request::Revert { id } => respond(self.revert(id).map(|()| Response::Done)),
            Request::Exit { if_unused } => respond(self.exit(if_unused).map(|()| Response::Done)),
        }
    }

    fn watch(&'static self, stream: &Arc<UnixStream>) -> io::Result<()> {
        let writer = stream.clone();
        spawn("volume-report", move || {
            let _ = self.outbox.write_to(&writer);
            self.outbox.end(&writer);
        })?;
        loop {
            let (command, _) = Inbox::default().pull(stream)?;
            match codec::decode(&command) {
                Ok(Command::Order(order)) => {
                    self.links.set_members(&order.others);
                    self.step(|state| state.order(*order));
                }
                Ok(Command::Register { id, reply: Some(reply) }) => self.input(Input::Register { id, reply }),
                Ok(Command::Register { reply: None, .. }) => {}
                Err(error) => warn!(%error, "the copy's process is too old for an order; restart the volume's task"),
            }
        }
    }
}

fn own_program() -> io::Result<Program> {
    Program::at(Path::new("/proc/self/exe"))
}
