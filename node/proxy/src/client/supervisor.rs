//! Keeps one up-to-date process running while routes exist, and lets all others finish their requests.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use rialto_node_process::child::unless_hung;
use rialto_node_runner::{Failure, failed, succeeded};
use rialto_primitives::Backoff;
use tokio::time::{Instant, sleep, timeout};

use super::link::Process;
use super::{COUNT_TIMEOUT, Shared, Status, sockets};
use crate::control::{Command, Listener};
use crate::lock;

/// How long a replaced process may finish its requests, and how many may do so at once.
const FINISH_WITHIN: Duration = Duration::from_secs(300);
const FINISHING_MAX: usize = 4;
/// How long requests may take when the machine stops its tasks.
const STOP_WITHIN: Duration = Duration::from_secs(3);
/// The pause before the next attempt to bind an address.
const BIND_INTERVAL: Duration = Duration::from_secs(2);
/// The first restart is immediate. These are the pauses before further ones.
const BACKOFF: Backoff = Backoff::from_ms(100, 5_000);
/// A process that has run this long resets the back-off.
const STABLE_AFTER: Duration = Duration::from_secs(30);

pub(super) struct Supervisor {
    shared: Arc<Shared>,
    listeners: Vec<Listener>,
    /// The process that accepts connections.
    current: Option<Process>,
    /// Whether `current` has `listeners`.
    is_listening: bool,
    finishing: Vec<Process>,
    bind_troubles: Vec<String>,
    start_trouble: Option<String>,
    failures: u32,
    next_start: Instant,
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        lock(&self.shared.totals).links.clear();
        self.shared.stopped.cancel();
    }
}

impl Supervisor {
    pub fn new(shared: Arc<Shared>) -> Self {
        let (listeners, current, is_listening, finishing, bind_troubles, start_trouble, failures) = Default::default();
        let next_start = Instant::now();
        Self { shared, listeners, current, is_listening, finishing, bind_troubles, start_trouble, failures, next_start }
    }

    pub async fn run(&mut self) -> Result<(), Failure> {
        self.adopt().await;
        while !self.shared.stop.is_cancelled() {
            let retry = self.reconcile().await;
            self.publish();
            if self.start_trouble.is_none() {
                succeeded();
            }
            tokio::select! {
                () = self.shared.changed.notified() => {}
                () = sleep(retry.unwrap_or_default()), if retry.is_some() => {}
                () = self.shared.stop.cancelled() => {}
            }
        }
        self.stop().await;
        self.publish();
        Ok(())
    }

    /// A panic may have interrupted a replacement, so all sessions begin again. The listeners stay open.
    async fn adopt(&mut self) {
        self.current = None;
        self.finishing.clear();
        self.is_listening = false;
        self.start_trouble = None;
        lock(&self.shared.totals).links.clear();
        let mut adopted = Process::adopt_all(&self.shared).await;
        // Two processes have listeners if a daemon has died during a replacement.
        adopted.sort_by_key(|(process, listeners)| (listeners.is_empty(), process.is_outdated));
        for (process, listeners) in adopted {
            self.count_with(&process);
            if self.current.is_none() && !listeners.is_empty() {
                (self.current, self.listeners) = (Some(process), listeners);
            } else {
                self.retire(process).await;
            }
        }
    }

    /// Returns the time after which a failed step is due again.
    async fn reconcile(&mut self) -> Option<Duration> {
        while let Some(at) = self.finishing.iter().position(|process| process.link.ended.is_cancelled()) {
            self.finishing.remove(at).ended().await;
        }
        if let Some(process) = self.current.take_if(|process| process.link.ended.is_cancelled()) {
            if process.since.elapsed() >= STABLE_AFTER {
                self.failures = 0;
            }
            self.fail("has ended", process.ended().await);
        }
        let has_routes = !self.shared.table.borrow().as_ref()?.routes.is_empty();
        let before: Vec<_> = self.listeners.iter().map(|listener| listener.binding).collect();
        (self.listeners, self.bind_troubles) = match has_routes {
            true => sockets::open(&self.shared.settings, std::mem::take(&mut self.listeners)),
            false => Default::default(),
        };
        self.is_listening &= self.listeners.iter().map(|listener| listener.binding).eq(before);
        let rebind = (!self.bind_troubles.is_empty()).then_some(BIND_INTERVAL);
        if self.listeners.is_empty() {
            self.start_trouble = None;
            if let Some(process) = self.current.take() {
                self.retire(process).await;
            }
            return rebind;
        }
        if self.needs_process() && Instant::now() >= self.next_start {
            match self.start().await {
                Ok(()) => self.start_trouble = None,
                Err(cause) => self.fail("cannot start", cause),
            }
        }
        if let Some(process) = self.current.as_ref().filter(|_| !self.is_listening) {
            process.link.send(Command::Listen { https_port: self.https_port() }, self.listeners.clone()).await;
            self.is_listening = true;
        }
        let restart = self.needs_process().then(|| self.next_start.saturating_duration_since(Instant::now()));
        restart.into_iter().chain(rebind).min()
    }

    /// An outdated process serves until its successor can have the certificates too.
    fn needs_process(&self) -> bool {
        self.current.as_ref().is_none_or(|process| process.is_outdated && self.shared.certificates.borrow().is_some())
    }

    /// Starts a process. The one before retires only after the new one has its table and accepts connections.
    async fn start(&mut self) -> Result<(), String> {
        let process = Process::start(&self.shared).await.map_err(|error| error.to_string())?;
        process.link.send(Command::Listen { https_port: self.https_port() }, self.listeners.clone()).await;
        if unless_hung(process.link.count()).await != Some(true) {
            process.link.child.kill();
            return Err(process.ended().await);
        }
        tracing::info!(listening = ?self.addresses(), "started the proxy");
        self.count_with(&process);
        self.is_listening = true;
        if let Some(replaced) = self.current.replace(process) {
            self.retire(replaced).await;
        }
        Ok(())
    }

    fn fail(&mut self, what: &str, cause: String) {
        let trouble = format!("{what}: {cause}");
        failed(format_args!("the proxy {trouble}; starting it again"));
        self.start_trouble = Some(trouble);
        let pause = if self.failures == 0 { Duration::ZERO } else { BACKOFF.delay(self.failures - 1) };
        self.next_start = Instant::now() + pause;
        self.failures = self.failures.saturating_add(1);
    }

    fn count_with(&self, process: &Process) {
        let mut totals = lock(&self.shared.totals);
        if !process.link.ended.is_cancelled() {
            totals.links.push(process.link.clone());
        }
    }

    async fn retire(&mut self, process: Process) {
        process.link.send(Command::Retire { within_ms: FINISH_WITHIN.as_millis() as u64 }, Vec::new()).await;
        // The response shows that the process has closed its listeners.
        let _ = timeout(COUNT_TIMEOUT, process.link.count()).await;
        self.finishing.push(process);
        self.finishing.iter().rev().skip(FINISHING_MAX).for_each(|process| process.link.child.kill());
    }

    async fn stop(&mut self) {
        (self.listeners, self.bind_troubles, self.start_trouble) = Default::default();
        let stop = |process: Process| async move {
            process.link.tell(Command::Retire { within_ms: STOP_WITHIN.as_millis() as u64 });
            let _ = timeout(STOP_WITHIN + COUNT_TIMEOUT, process.link.ended.cancelled()).await;
            process.link.child.kill();
            process.ended().await;
        };
        join_all(self.finishing.drain(..).chain(self.current.take()).map(stop)).await;
    }

    fn addresses(&self) -> Vec<std::net::SocketAddr> {
        self.listeners.iter().flat_map(|listener| listener.socket.local_addr()).collect()
    }

    /// While another program holds the port, requests are still redirected, and not served without TLS.
    fn https_port(&self) -> Option<u16> {
        let bound = self.listeners.iter().find(|listener| listener.binding.is_https);
        let address = bound.and_then(|listener| listener.socket.local_addr().ok()).or(self.shared.settings.https);
        address.map(|address| address.port())
    }

    fn publish(&self) {
        let troubles = self.bind_troubles.iter().chain(&self.start_trouble).map(String::as_str);
        let troubles: Vec<&str> = troubles.chain(*lock(&self.shared.table_trouble)).collect();
        let status = Status {
            is_known: true,
            is_running: self.current.is_some() || !self.finishing.is_empty(),
            listening: self.addresses(),
            https_port: self.https_port(),
            trouble: (!troubles.is_empty()).then(|| troubles.join("; it also ")),
        };
        self.shared.status.send_if_modified(|shown| {
            let is_new = |trouble: &&String| !shown.trouble.as_ref().is_some_and(|shown| shown.contains(*trouble));
            self.bind_troubles.iter().filter(is_new).for_each(|trouble| tracing::warn!("the proxy {trouble}"));
            std::mem::replace(shown, status) != *shown
        });
    }
}
