//! Accepts connections within the limits, and gives each to the worker that has the fewest.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rialto_node_process::inside::exit;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Builder;
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::tls::{Handshake, Tls};
use super::{ACCEPT_PAUSE, balancer};
use crate::control::Listener;
use crate::http::{self, Accepted, Worker, share};
use crate::lock;

/// The most connections of clients.
const CONNECTIONS_MAX: usize = 40_000;
/// The most connections that are taken from the queue of a closing socket.
const QUEUED_MAX: usize = 16_384;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
const IDLE_POLL: Duration = Duration::from_millis(20);

/// Leaves a third of the descriptors to the backends.
pub(super) fn connections_max(descriptors: u64) -> usize {
    (descriptors as usize / 3 * 2).min(CONNECTIONS_MAX)
}

pub(super) struct Acceptor {
    proxy: Arc<http::Proxy>,
    /// The limit on connections bounds these queues.
    workers: Vec<mpsc::UnboundedSender<Job>>,
    load: Arc<Mutex<Load>>,
    warned: Mutex<Option<Instant>>,
}

/// The number of connections of each worker and of each client.
struct Load {
    max: usize,
    workers: Vec<usize>,
    clients: HashMap<IpAddr, usize>,
}

/// Counts one connection until it is dropped.
struct Slot {
    load: Arc<Mutex<Load>>,
    worker: usize,
    client: IpAddr,
}

struct Job {
    stream: TcpStream,
    client: SocketAddr,
    is_trusted: bool,
    is_https: bool,
    https_port: Option<u16>,
    slot: Slot,
}

impl Slot {
    /// A trusted proxy stands for many clients, so it may take every free slot.
    fn take(shared: &Arc<Mutex<Load>>, client: IpAddr, is_trusted: bool) -> Option<Self> {
        Self::take_at(shared, client, is_trusted, None)
    }

    /// Without `worker`, the slot is at the one with the fewest connections.
    fn take_at(shared: &Arc<Mutex<Load>>, client: IpAddr, is_trusted: bool, worker: Option<usize>) -> Option<Self> {
        let (client, mut load) = (share::client_of(client), lock(shared));
        let held = load.clients.get(&client).filter(|_| !is_trusted).copied().unwrap_or(0);
        if !share::has_room(held as u64, (load.max - load.workers.iter().sum::<usize>()) as u64) {
            return None;
        }
        let worker = worker.or_else(|| (0..load.workers.len()).min_by_key(|worker| load.workers[*worker]))?;
        load.workers[worker] += 1;
        *load.clients.entry(client).or_default() += 1;
        Some(Self { load: shared.clone(), worker, client })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut load = lock(&self.load);
        load.workers[self.worker] -= 1;
        match load.clients.get_mut(&self.client) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(load.clients.remove(&self.client)),
        }
    }
}

impl Acceptor {
    /// Starts the worker threads.
    pub fn start(proxy: &Arc<http::Proxy>, tls: Tls, workers: usize, max: usize) -> io::Result<Arc<Self>> {
        let tls = Arc::new(tls);
        let start = |_| {
            let ((sender, jobs), proxy, tls) = (mpsc::unbounded_channel(), proxy.clone(), tls.clone());
            let (report, started) = std::sync::mpsc::sync_channel(1);
            // Unlike a `LocalSet`, this runtime wakes its tasks without a system call. It cannot move between threads.
            let run = move || match Builder::new_current_thread().enable_all().build_local(Default::default()) {
                Ok(runtime) => {
                    drop(report);
                    runtime.block_on(work(proxy, tls, jobs));
                }
                Err(error) => drop(report.send(error)),
            };
            std::thread::Builder::new().name("proxy-worker".into()).spawn(run)?;
            started.recv().map_or(Ok(sender), Err)
        };
        let load = Arc::new(Mutex::new(Load { max, workers: vec![0; workers], clients: HashMap::new() }));
        let workers = (0..workers).map(start).collect::<io::Result<_>>()?;
        Ok(Arc::new(Self { proxy: proxy.clone(), workers, load, warned: None.into() }))
    }

    pub async fn accept(self: Arc<Self>, listener: Listener, https_port: Option<u16>) {
        // SAFETY: the reference keeps the descriptor open.
        let socket = match unsafe { AsyncFd::register_with_interest(listener.socket.clone(), Interest::READABLE) } {
            Ok(socket) => socket,
            Err(error) => exit(1, format_args!("cannot watch a listening socket: {error}")),
        };
        loop {
            match socket.async_io(Interest::READABLE, |_| self.accept_one(&listener, https_port)).await {
                // A flood of connections must not starve the session with the daemon.
                Ok(()) => tokio::task::coop::consume_budget().await,
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    self.warn(format_args!("cannot accept a connection: {error}"));
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    pub fn accept_queued(&self, listener: &Listener, https_port: Option<u16>) {
        (0..QUEUED_MAX).all(|_| self.accept_one(listener, https_port).is_ok());
    }

    /// A connection beyond the limits is closed at once, so that its client can try another machine.
    fn accept_one(&self, listener: &Listener, https_port: Option<u16>) -> io::Result<()> {
        let (stream, client) = listener.socket.accept()?;
        let client = SocketAddr::new(client.ip().to_canonical(), client.port());
        let is_trusted = self.proxy.trusts(client.ip());
        let Some(slot) = Slot::take(&self.load, client.ip(), is_trusted) else {
            self.warn(format_args!("too many connections are open; refusing {}", client.ip()));
            return Ok(());
        };
        let worker = &self.workers[slot.worker];
        let is_https = listener.binding.is_https;
        if worker.send(Job { stream, client, is_trusted, is_https, https_port, slot }).is_err() {
            exit(1, "a worker thread has ended");
        }
        Ok(())
    }

    fn warn(&self, text: std::fmt::Arguments<'_>) {
        let mut warned = lock(&self.warned);
        if warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned = Some(Instant::now());
            tracing::warn!("{text}");
        }
    }

    pub fn connections(&self) -> usize {
        lock(&self.load).workers.iter().sum()
    }

    /// Waits until no connection is open.
    pub async fn until_idle(&self) {
        while self.connections() > 0 {
            sleep(IDLE_POLL).await;
        }
    }
}

async fn work(proxy: Arc<http::Proxy>, tls: Arc<Tls>, mut jobs: mpsc::UnboundedReceiver<Job>) {
    let worker = Worker::new(proxy.clone());
    while let Some(Job { stream, client, is_trusted, is_https, https_port, slot }) = jobs.recv().await {
        let Ok(stream) = stream.set_nonblocking(true).and_then(|()| tokio::net::TcpStream::from_std(stream)) else {
            continue;
        };
        let connection = Connection { stream, client, is_trusted, https_port, slot };
        if is_https {
            spawn_local(connection.serve_https(Rc::clone(&worker), proxy.clone(), tls.clone()));
        } else {
            spawn_local(connection.serve_http(Rc::clone(&worker), proxy.clone()));
        }
    }
}

/// A connection on its worker's thread.
struct Connection {
    stream: tokio::net::TcpStream,
    client: SocketAddr,
    is_trusted: bool,
    https_port: Option<u16>,
    slot: Slot,
}

impl Connection {
    /// Lets a trusted balancer name the client, whose rights and limits then apply. `None` ends the connection.
    async fn identify(&mut self, proxy: &http::Proxy) -> Option<()> {
        if self.is_trusted
            && let Some(client) = Box::pin(balancer::read_client(&mut self.stream)).await.ok()?
        {
            self.client = client;
            self.is_trusted = proxy.trusts(client.ip());
            self.slot = Slot::take_at(&self.slot.load, client.ip(), self.is_trusted, Some(self.slot.worker))?;
        }
        Some(())
    }

    async fn serve_http(mut self, worker: Rc<Worker>, proxy: Arc<http::Proxy>) -> Option<()> {
        self.identify(&proxy).await?;
        worker.serve(self.stream, Accepted { client: self.client, tls: None, https_port: self.https_port }).await;
        Some(())
    }

    async fn serve_https(mut self, worker: Rc<Worker>, proxy: Arc<http::Proxy>, tls: Arc<Tls>) -> Option<()> {
        self.identify(&proxy).await?;
        let client = self.client;
        match tls.accept(self.stream, self.is_trusted, &worker).await? {
            Handshake::Done(stream) => {
                let session = stream.get_ref().1;
                let server_name = session.server_name().map(Into::into);
                let tls = Some(http::Tls { server_name, is_h2: session.alpn_protocol() == Some(b"h2") });
                worker.serve(stream, Accepted { client, tls, https_port: self.https_port }).await;
                Some(())
            }
            Handshake::Unopened { passage, stream, mut hello } => {
                if passage.names_client() {
                    hello.splice(..0, balancer::header(client, stream.local_addr().ok()?));
                }
                Box::pin(passage.run(&worker, stream, client.ip(), hello)).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_take_all_connections() {
        let load = Arc::new(Mutex::new(Load { max: 80, workers: vec![0; 2], clients: HashMap::new() }));
        let take = |prefix: &str| -> Vec<Slot> {
            (0..100).filter_map(|last| Slot::take(&load, format!("{prefix}{last}").parse().unwrap(), false)).collect()
        };
        let (heavy, light) = (take("2001:db8::"), take("192.0.2."));
        assert_eq!((heavy.len(), light.len()), (64, 16));
        drop(light);
        let trusted: Vec<Slot> = (0..99).filter_map(|_| Slot::take(&load, heavy[0].client, true)).collect();
        assert_eq!(trusted.len(), 16);
        assert_eq!(lock(&load).workers, [40, 40]);
        drop((heavy, trusted));
        assert!(lock(&load).clients.is_empty());
    }
}
