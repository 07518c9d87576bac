//! `rialtod tunnel DIR PROGRAM`: the process that carries the packets. It has one thread, and outlives the daemon.
//!
//! Descriptor 0 is its bound control socket. It writes no log, so no packet can flood one. It counts instead.
//!
//! | Module | Purpose |
//! |---|---|
//! | `events` | Waits for descriptors, and for changes of the machine's addresses |
//! | `engine` | Moves packets between the device and the links, as `rialto-paths` decides |
//! | `device` | Writes to the device |
//! | `sessions` | WireGuard |
//! | `links` | Collects outgoing datagrams in batches |
//! | `udp`, `tcp` | The two kinds of links |
//! | `tally` | The counters |

mod device;
mod engine;
mod events;
mod links;
mod sessions;
mod tally;
mod tcp;
mod udp;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::rc::Rc;
use std::time::Instant;

use rialto_node_process::framing::Outbox;
use rialto_node_process::{confinement, inside};
use rialto_paths::Micros;

use crate::control::{Command, Inbox, Notice, Setup, State, VERSION};
use engine::Engine;
use events::{AddressMonitor, Poller, Source};

const SECOND: Micros = 1_000_000;
/// A report follows a change of a path after this time, which grows by the second constant with each reported path.
const REPORT_DELAY: Micros = 50_000;
const REPORT_DELAY_PER_PATH: Micros = 1_000;
/// The most commands between two rounds of packets.
const COMMANDS_MAX: usize = 16;

/// Runs the tunnel and exits. `args` are the arguments after `tunnel`.
///
/// Call it before the process starts a second thread or keeps a file open.
pub fn tunnel_main(args: impl Iterator<Item = OsString>) -> ! {
    inside::run("tunnel", args, |dir, program| Server::start(dir, program)?.run())
}

fn return_free_memory() {
    // SAFETY: the call takes only an integer.
    #[cfg(target_env = "gnu")]
    unsafe {
        nix::libc::malloc_trim(0)
    };
}

/// The session with a daemon.
struct Daemon {
    stream: UnixStream,
    inbox: Inbox,
    outbox: Outbox,
    /// The state that it has been sent.
    told: Option<State>,
}

impl Daemon {
    fn greet(stream: UnixStream, program: &str, setup: Option<Setup>) -> Self {
        let mut outbox = Outbox::default();
        outbox.push(&Notice::Hello { version: VERSION, program: program.into(), setup }, Vec::new());
        Self { stream, inbox: Inbox::default(), outbox, told: None }
    }
}

struct Server {
    program: String,
    setup: Setup,
    directory: File,
    control: UnixListener,
    daemon: Option<Daemon>,
    poller: Rc<Poller>,
    addresses: AddressMonitor,
    engine: Engine,
    started: Instant,
    next_report: Micros,
    report_delay: Micros,
    /// Whether a table was parsed in this second, which takes megabytes in a large cluster.
    has_garbage: bool,
}

impl Server {
    /// Waits for the first command. It fails if the daemon ends before, so that no process stays without a name.
    fn start(dir: &Path, program: String) -> io::Result<Self> {
        let control = inside::detach(c"rialto-tunnel")?;
        confinement::raise_descriptor_limit()?;
        let (directory, addresses) = (File::open(dir)?, AddressMonitor::open()?);
        confinement::apply(dir)?;
        let mut daemon = Daemon::greet(control.accept()?.0, &program, None);
        daemon.outbox.flush(&daemon.stream)?;
        let (command, descriptors) = daemon.inbox.pull_json(&daemon.stream)?;
        let (Command::Start { setup, table, legacy }, Ok([socket, device])) =
            (command, <[_; 2]>::try_from(descriptors))
        else {
            return Err(io::Error::other("the daemon sent no socket and no device"));
        };
        let (poller, started) = (Rc::new(Poller::new()?), Instant::now());
        let mut engine = Engine::new((&table, &setup), legacy, socket.into(), poller.clone())?;
        engine.set_device(device.into())?;
        control.set_nonblocking(true)?;
        poller.add(&control, Source::Control)?;
        poller.add(&addresses.socket, Source::Addresses)?;
        let mut server = Self {
            program,
            setup,
            directory,
            control,
            daemon: None,
            poller,
            addresses,
            engine,
            started,
            next_report: 0,
            report_delay: REPORT_DELAY,
            has_garbage: true,
        };
        server.attach(daemon)?;
        Ok(server)
    }

    fn now(&self) -> Micros {
        self.started.elapsed().as_micros() as Micros
    }

    /// Returns when no daemon can find the process any more.
    fn run(mut self) -> io::Result<()> {
        let (mut buffer, mut next_second) = (vec![0; udp::BUFFERS * udp::BUFFER], 0);
        loop {
            let due = self.engine.deadline().unwrap_or(Micros::MAX).min(next_second).min(self.next_report);
            for source in self.poller.wait(due.saturating_sub(self.now()))? {
                self.engine.now = self.now();
                match source {
                    Source::Device => self.engine.read_device(&mut buffer),
                    Source::Udp => self.engine.read_udp(&mut buffer),
                    Source::Tcp(connection) => self.engine.serve_tcp(connection, &mut buffer),
                    Source::Addresses if self.addresses.has_news() => self.engine.network_changed(),
                    Source::Addresses => {}
                    Source::Control => drop(self.accept()),
                    Source::Daemon => self.serve_daemon(),
                }
            }
            let now = self.now();
            self.engine.now = now;
            if now >= next_second {
                next_second = now + SECOND;
                self.engine.each_second();
                if std::mem::take(&mut self.has_garbage) {
                    return_free_memory();
                }
                if self.directory.metadata().is_ok_and(|directory| directory.nlink() == 0) {
                    return Ok(());
                }
            }
            if self.engine.finish_round() {
                self.next_report = self.next_report.min(now + self.report_delay);
            }
            if now >= self.next_report {
                self.next_report = next_second;
                self.report();
            }
        }
    }

    /// Only one daemon can hold the data directory, so the newest session replaces the one before.
    fn accept(&mut self) -> io::Result<()> {
        self.attach(Daemon::greet(self.control.accept()?.0, &self.program, Some(self.setup.clone())))
    }

    fn attach(&mut self, daemon: Daemon) -> io::Result<()> {
        daemon.stream.set_nonblocking(true)?;
        self.poller.add(&daemon.stream, Source::Daemon)?;
        (self.daemon, self.next_report) = (Some(daemon), 0);
        self.serve_daemon();
        Ok(())
    }

    /// A daemon that does not read gets no reports.
    fn report(&mut self) {
        let Some(daemon) = self.daemon.as_mut().filter(|daemon| daemon.outbox.is_empty()) else { return };
        let (state, report) = (self.engine.state(), self.engine.report());
        if daemon.told.replace(state.clone()).as_ref() != Some(&state) {
            daemon.outbox.push(&Notice::State(state), Vec::new());
        }
        self.report_delay = REPORT_DELAY + REPORT_DELAY_PER_PATH * report.paths.len() as Micros;
        daemon.outbox.push(&Notice::Report(report), Vec::new());
        self.serve_daemon();
    }

    fn serve_daemon(&mut self) {
        let Some(mut daemon) = self.daemon.take() else { return };
        let read = (0..COMMANDS_MAX).try_for_each(|_| {
            let (command, descriptors) = daemon.inbox.pull_json(&daemon.stream)?;
            self.perform(command, descriptors, &mut daemon.outbox)
        });
        let written = daemon.outbox.flush(&daemon.stream);
        self.poller.set_writing(&daemon.stream, Source::Daemon, written.is_err());
        if [read, written].into_iter().filter_map(Result::err).all(|error| error.kind() == ErrorKind::WouldBlock) {
            self.daemon = Some(daemon);
        }
    }

    fn perform(&mut self, command: Command, mut descriptors: Vec<OwnedFd>, outbox: &mut Outbox) -> io::Result<()> {
        match (command, descriptors.pop()) {
            (Command::Table(table), _) => {
                self.engine.configure(&table);
                self.has_garbage = true;
            }
            (Command::Device, Some(device)) => self.engine.set_device(device.into())?,
            (Command::Connection, Some(stream)) => self.engine.accept(stream.into()),
            (Command::Probe(peers), _) => self.engine.probe(&peers),
            (Command::HandOver, _) => {
                let (legacy, descriptors) = self.engine.legacy()?;
                outbox.push(&Notice::Legacy(legacy.into()), descriptors);
            }
            (Command::Start { .. } | Command::Device | Command::Connection, _) => {}
        }
        Ok(())
    }
}
