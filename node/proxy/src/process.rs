//! `rialtod proxy DIR PROGRAM`: the process that serves the routes. It outlives the daemon.
//!
//! Descriptor 0 is its bound control socket. The main thread serves that socket and accepts connections. Each connection
//! then stays on one worker thread.
//!
//! | Module | Purpose |
//! |---|---|
//! | `acceptor` | Limits the connections, and distributes them among the workers |
//! | `balancer` | The PROXY protocol |
//! | `tls` | Certificates and handshakes |
//! | `challenges` | Finds the answers to ACME challenges |
//! | `expiry` | Withdraws the backends when no daemon confirms them |
//! | `outbox` | Messages to the daemon, including the log |
//! | `access_log` | The file of the access log |

mod acceptor;
mod access_log;
mod balancer;
mod challenges;
mod expiry;
mod outbox;
mod server_name;
mod tls;

use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use rialto_node_process::{confinement, inside};
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::control::{Channel, Command, Listener, Notice, VERSION};
use crate::counters::Counters;
use crate::http::{self, Hooks, Limits};
use acceptor::Acceptor;
use access_log::AccessLog;
use challenges::Challenges;
use expiry::{Expiry, TABLE_LIFE};
use outbox::Outbox;
use tls::Names;

/// The most worker threads.
const WORKERS_MAX: usize = 16;
/// The interval at which a process without a daemon checks that its directory exists.
const ORPHAN_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a failed accept, which usually means that descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The time in which the last messages leave before the exit.
const FAREWELL: Duration = Duration::from_millis(50);

/// Runs the proxy and exits. `args` are the arguments after `proxy`.
///
/// Call it before the process starts a second thread or keeps a file open.
pub fn proxy_main(args: impl Iterator<Item = OsString>) -> ! {
    inside::run("proxy", args, run)
}

fn run(dir: &Path, program: String) -> io::Result<()> {
    let control = inside::detach(c"rialto-proxy")?;
    control.set_nonblocking(true)?;
    let (outbox, notices) = Outbox::for_logs();
    let (directory, access_log) = (File::open(dir)?, AccessLog::open(dir));
    let workers = std::thread::available_parallelism().map_or(1, usize::from).min(WORKERS_MAX);
    let connections_max = acceptor::connections_max(confinement::raise_descriptor_limit()?);
    confinement::apply(dir)?;

    let names = Arc::<Names>::default();
    let challenges = Arc::new(Challenges::new(names.clone(), outbox.clone()));
    let hooks = Arc::new(Shared { outbox, challenges: challenges.clone(), access_log: access_log.start()? });
    let mut limits = Limits::default();
    limits.requests = limits.requests.min(connections_max as u64);
    let proxy = http::Proxy::new(hooks.clone(), limits);
    let tls = tls::Tls::new(names.clone(), challenges).map_err(io::Error::other)?;
    let acceptor = Acceptor::start(&proxy, tls, workers, connections_max)?;
    let served = proxy.clone();
    let expiry = Expiry::new(TABLE_LIFE, move |table| served.set_table(table));
    let server =
        Server { program, proxy, expiry, shared: hooks, names, acceptor, listeners: Vec::new(), is_wanted: false };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { server.serve(UnixListener::from_std(control)?, &directory, notices).await })
}

/// The parts that the workers and the main thread use.
struct Shared {
    outbox: Outbox,
    challenges: Arc<Challenges>,
    access_log: Arc<AccessLog>,
}

impl Hooks for Shared {
    fn need(&self, service: &str) {
        self.outbox.ask(Notice::Need { service: service.into() });
    }

    fn challenge(&self, host: &str, token: &str) -> BoxFuture<'static, Option<String>> {
        let (challenges, host, token) = (self.challenges.clone(), host.to_owned(), token.to_owned());
        async move { challenges.key_authorization(&host, &token).await }.boxed()
    }

    fn log(&self, line: String) {
        self.access_log.push(&line);
    }
}

/// The state of the main thread.
struct Server {
    program: String,
    proxy: Arc<http::Proxy>,
    expiry: Expiry,
    shared: Arc<Shared>,
    names: Arc<Names>,
    acceptor: Arc<Acceptor>,
    listeners: Vec<(Listener, Option<u16>, AbortOnDropHandle<()>)>,
    /// Whether a daemon has ever sent listeners.
    is_wanted: bool,
}

impl Server {
    /// Serves one daemon after the other. Returns when no daemon can find the process any more.
    async fn serve(
        mut self,
        control: UnixListener,
        directory: &File,
        mut notices: mpsc::Receiver<Notice>,
    ) -> io::Result<()> {
        loop {
            match timeout(ORPHAN_INTERVAL, control.accept()).await {
                Ok(Ok((stream, _))) => {
                    self.shared.outbox.set_connected(true);
                    let _ = self.session(&Channel(stream), &mut notices).await;
                    self.shared.outbox.set_connected(false);
                    self.expiry.end_session();
                    if !self.is_wanted {
                        return Ok(());
                    }
                }
                Ok(Err(_)) => sleep(ACCEPT_PAUSE).await,
                Err(_) if directory.metadata().is_ok_and(|directory| directory.nlink() == 0) => return Ok(()),
                Err(_) => {}
            }
        }
    }

    async fn session(&mut self, channel: &Channel, notices: &mut mpsc::Receiver<Notice>) -> io::Result<Infallible> {
        let listeners: Vec<Listener> = self.listeners.iter().map(|(listener, ..)| listener.clone()).collect();
        channel.send(&Notice::Hello { version: VERSION, program: self.program.clone() }, &listeners).await?;
        drop(listeners);
        let write = async {
            loop {
                let notice = notices.recv().await.ok_or(io::ErrorKind::BrokenPipe)?;
                channel.send(&notice, &[]).await?;
            }
        };
        let read = async {
            loop {
                let (command, listeners) = channel.receive().await?;
                self.perform(command, listeners).await;
            }
        };
        tokio::select! {
            failed = write => failed,
            failed = read => failed,
        }
    }

    async fn perform(&mut self, command: Command, listeners: Vec<Listener>) {
        match command {
            Command::Table(table) => {
                self.names.set_routes(&table);
                self.expiry.set(table);
            }
            Command::Certificates(certificates) => {
                // This thread also accepts the connections of all namespaces.
                let names = self.names.clone();
                let _ = tokio::task::spawn_blocking(move || names.set_certificates(certificates)).await;
            }
            Command::Listen { https_port } => {
                self.is_wanted = true;
                self.listen(listeners, https_port).await;
            }
            Command::Retire { within_ms } => {
                self.listen(Vec::new(), None).await;
                self.retire(Duration::from_millis(within_ms));
            }
            Command::Count => {
                self.expiry.confirm();
                let counters = Counters { connections: self.acceptor.connections() as u64, ..self.proxy.counters() };
                self.shared.outbox.respond(Notice::Counters(counters)).await;
            }
            Command::Answers { id, answers } => self.shared.challenges.answer(id, answers),
        }
    }

    async fn listen(&mut self, listeners: Vec<Listener>, https_port: Option<u16>) {
        let accept = |listener: Listener| {
            let accepting = tokio::spawn(self.acceptor.clone().accept(listener.clone(), https_port));
            (listener, https_port, AbortOnDropHandle::new(accepting))
        };
        let listeners = listeners.into_iter().map(accept).collect();
        for (listener, https_port, accepting) in std::mem::replace(&mut self.listeners, listeners) {
            accepting.abort();
            let _ = accepting.await;
            // Closing the socket's last descriptor would reset the connections in its queue.
            self.acceptor.accept_queued(&listener, https_port);
        }
    }

    /// If it is called again, the earlier end of the time applies.
    fn retire(&self, within: Duration) {
        self.proxy.drain();
        let (proxy, shared, acceptor) = (self.proxy.clone(), self.shared.clone(), self.acceptor.clone());
        tokio::spawn(async move {
            if timeout(within, acceptor.until_idle()).await.is_err() {
                tracing::info!("the time for finishing requests is over; closing the remaining connections");
            }
            shared.outbox.ask(Notice::Counters(proxy.counters()));
            sleep(FAREWELL).await;
            shared.access_log.flush();
            std::process::exit(0);
        });
    }
}
