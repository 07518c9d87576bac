//! Gets a request a connection to a task. It races slow tasks, and holds the request while no task can take it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use nix::errno::Errno;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::backend::{Backend, Fault, Rank};
use super::pool::{Connection, Reuse};
use super::response::Refusal;
use super::routes::Route;
use super::stats::Held;
use super::{TICK, Worker};

/// The pause between connections to tasks that refuse them.
const SCOUT_INTERVAL: Duration = Duration::from_millis(4);
/// The longest hold that a route can ask for.
const MAX_HOLD: Duration = Duration::from_secs(3_600);

/// A request's search for a task, over all its attempts.
pub(super) struct Search<'a> {
    pub worker: &'a Worker,
    pub route: Arc<Route>,
    pub is_h2: bool,
    pub reuse: Reuse,
    /// Whether the request signs in its connection, which it therefore cannot share with the streams of others.
    pub signs_in: bool,
    /// The task that the client's cookie names.
    pub ticket: Option<u64>,
    /// The tasks that have failed the request.
    pub tried: Vec<u64>,
}

/// The state of a held request.
#[derive(Default)]
struct Hold {
    slot: Option<Held>,
    /// One request at a time tests tasks that refuse connections. The others queue behind it.
    scout: Option<OwnedSemaphorePermit>,
}

impl Search<'_> {
    pub async fn connect(&mut self) -> Result<Connection, Refusal> {
        if !self.tried.is_empty() {
            self.refresh()?;
        }
        let chosen = self.choose(&[], Rank::Unresponsive);
        match chosen.as_ref().and_then(|backend| self.take_pooled(backend)) {
            Some(connection) => Ok(connection),
            None => Box::pin(self.open(chosen)).await,
        }
    }

    /// Whether a request that waits for a dead task has somewhere else to go.
    pub fn has_alternative(&mut self, dead: &Backend) -> bool {
        let is_other = |backend: &Arc<Backend>| backend.task.id != dead.task.id && backend.task.fault().is_none();
        self.refresh().is_ok() && (dead.task.is_removed.load(Relaxed) || self.route.backends.all.iter().any(is_other))
    }

    fn take_pooled(&self, backend: &Arc<Backend>) -> Option<Connection> {
        if self.signs_in && self.is_h2 {
            return None;
        }
        self.worker.pools.take(backend, self.is_h2, self.reuse)
    }

    fn refresh(&mut self) -> Result<(), Refusal> {
        self.route = self.worker.routes().successor(&self.route).ok_or(Refusal::NO_TASK)?;
        Ok(())
    }

    fn choose(&self, excluded: &[u64], worst: Rank) -> Option<Arc<Backend>> {
        let backends = &self.route.backends;
        let own = self.ticket.and_then(|ticket| backends.with_ticket(ticket, &self.tried));
        let own = own.filter(|backend| !excluded.contains(&backend.task.id)).cloned();
        own.or_else(|| backends.choose(&self.route.stats.turn, &self.tried, excluded, worst))
    }

    /// The wait for a connection before another task joins the race. A client's own task gets the time to repeat a packet.
    fn head_start(&self, backend: &Backend) -> Duration {
        if self.ticket.is_some() && self.ticket == backend.ticket { backend.timeout * 3 } else { backend.timeout / 2 }
    }

    /// A route that states a long wait for a response also waits that long for a task.
    fn hold_time(&self) -> Duration {
        let usual = self.worker.proxy.limits.hold;
        self.route.response_timeout(Some(usual)).unwrap_or(MAX_HOLD).min(MAX_HOLD).max(usual)
    }

    /// Describes why the search has failed.
    pub fn cause(&self) -> String {
        let error = self.route.backends.all.iter().find_map(|backend| backend.task.error());
        error.unwrap_or_else(|| "no task accepts a connection".into())
    }

    async fn open(&mut self, mut chosen: Option<Arc<Backend>>) -> Result<Connection, Refusal> {
        let deadline = Instant::now() + self.hold_time();
        let mut hold = Hold::default();
        let mut attempts = FuturesUnordered::new();
        let mut racing: Vec<Arc<Backend>> = Vec::new();
        let mut refusal = Refusal::REFUSED;
        loop {
            if let Some(backend) = chosen {
                if backend.task.fault().is_none() {
                    hold.scout = None;
                }
                racing.push(backend.clone());
                attempts.push(dial(backend, self.is_h2));
            }
            if let Some(latest) = racing.last() {
                match timeout(self.head_start(latest), attempts.next()).await {
                    Ok(Some((backend, result))) => {
                        racing.retain(|other| other.task.id != backend.task.id);
                        match result {
                            Ok(connection) if !backend.task.is_removed.load(Relaxed) => {
                                return Ok(self.opened(connection));
                            }
                            Ok(_) => {}
                            Err(error) => refusal = blame(&backend, error)?,
                        }
                        if hold.scout.is_some() {
                            sleep(SCOUT_INTERVAL).await;
                        }
                    }
                    Ok(None) | Err(_) => {
                        hold.scout = None;
                        racing.iter().for_each(|backend| backend.task.failed(Fault::Slow));
                        racing.retain(|backend| !backend.task.is_removed.load(Relaxed));
                    }
                }
            } else {
                self.wait(&mut hold, deadline, refusal).await?;
            }
            self.refresh()?;
            if Instant::now() >= deadline {
                return Err(if self.route.backends.all.is_empty() { Refusal::NO_TASK } else { refusal });
            }
            let is_scout = hold.scout.is_some() && self.awaits_task();
            let excluded: Vec<_> = racing.iter().map(|backend| backend.task.id).collect();
            chosen = self.choose(&excluded, if is_scout { Rank::Refusing } else { Rank::Unresponsive });
            if let Some(connection) = chosen.as_ref().and_then(|next| self.take_pooled(next)) {
                return Ok(connection);
            }
        }
    }

    fn opened(&self, connection: Connection) -> Connection {
        connection.backend.task.answered();
        self.route.stats.expects_listener.store(true, Relaxed);
        if !self.signs_in {
            self.worker.pools.share(&connection);
        }
        connection
    }

    /// Whether a task that refuses connections may soon accept them.
    fn awaits_task(&self) -> bool {
        let limits = &self.worker.proxy.limits;
        let starting = if self.route.stats.expects_listener.load(Relaxed) { self.hold_time() } else { limits.refusal };
        self.route.backends.all.iter().any(|backend| backend.task.is_awaited(starting, limits.refusal))
    }

    /// Holds the request until the table changes, or until it may test the tasks.
    async fn wait(&mut self, hold: &mut Hold, deadline: Instant, refusal: Refusal) -> Result<(), Refusal> {
        let proxy = &self.worker.proxy;
        let changed = self.worker.changed.notified();
        self.refresh()?;
        let is_empty = self.route.backends.all.is_empty();
        match is_empty {
            true if !self.route.rules.hold => return Err(Refusal::NO_TASK),
            false if !self.awaits_task() => return Err(refusal),
            _ => {}
        }
        if hold.slot.is_none() {
            hold.slot = Some(Held::new(proxy, &self.route.service).ok_or(Refusal::BUSY)?);
        }
        if is_empty {
            hold.scout = None;
            self.route.stats.expects_listener.store(true, Relaxed);
            self.route.service.need(&*proxy.hooks);
            let _ = timeout_at(deadline.min(Instant::now() + TICK), changed).await;
        } else if hold.scout.is_none() {
            hold.scout =
                timeout_at(deadline, self.route.stats.scout.clone().acquire_owned()).await.ok().and_then(Result::ok);
        }
        Ok(())
    }
}

async fn dial(backend: Arc<Backend>, is_h2: bool) -> (Arc<Backend>, io::Result<Connection>) {
    let result = timeout(backend.patience(), Connection::open(backend.clone(), is_h2)).await;
    (backend, result.unwrap_or_else(|elapsed| Err(elapsed.into())))
}

/// Records a failed connection and returns the answer if no other succeeds. A lack of local resources ends the search.
fn blame(backend: &Backend, error: io::Error) -> Result<Refusal, Refusal> {
    if let Some(Errno::EMFILE | Errno::ENFILE | Errno::ENOMEM | Errno::ENOBUFS) =
        error.raw_os_error().map(Errno::from_raw)
    {
        return Err(Refusal::BUSY);
    }
    let refusal = if error.kind() == io::ErrorKind::TimedOut { Refusal::TIMEOUT } else { Refusal::REFUSED };
    backend.task.refused(error);
    Ok(refusal)
}
