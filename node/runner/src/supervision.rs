//! Restarts work after an error or a panic.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use futures::FutureExt;
use futures::future::BoxFuture;
use rialto_primitives::Backoff;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use crate::Name;
use crate::status::{CURRENT, Instance};

/// The delays after errors and panics.
pub(crate) const RETRY: Backoff = Backoff::from_ms(250, 30_000);
/// After a run of this length, the delays start again. A success is not enough, because a panic may follow each one.
const STABLE: Duration = Duration::from_secs(60);

/// Why work has stopped. Any error or message converts to it.
#[derive(Debug)]
#[non_exhaustive]
pub enum Failure {
    /// The brain or a channel has closed. The worker ends, and no error is recorded.
    Closed,
    /// A sentence for the operator. It must contain no secret.
    Error(String),
}

impl<E: Display> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Error(error.to_string())
    }
}

/// Ends a worker without an error when a channel has closed.
pub trait OrClosed<T> {
    fn or_closed(self) -> Result<T, Failure>;
}

impl<T> OrClosed<T> for Option<T> {
    fn or_closed(self) -> Result<T, Failure> {
        self.ok_or(Failure::Closed)
    }
}

impl<T, E> OrClosed<T> for Result<T, E> {
    fn or_closed(self) -> Result<T, Failure> {
        self.ok().or_closed()
    }
}

impl OrClosed<()> for bool {
    fn or_closed(self) -> Result<(), Failure> {
        self.then_some(()).or_closed()
    }
}

/// The result of a task that a worker has started. That task's panic becomes the worker's own.
pub fn joined<T>(result: Result<T, JoinError>) -> Result<T, Failure> {
    result.map_err(|error| match error.try_into_panic() {
        Ok(panic) => resume_unwind(panic),
        Err(_) => Failure::Closed,
    })
}

/// Runs `run` until it returns `Ok` or [`Failure::Closed`], or until `closing` is cancelled.
///
/// `state` outlives a restart, so it holds what cannot be rebuilt, such as the receiver of a channel. `run` calls
/// [`crate::succeeded`] once it is ready, and after each round of its work. Dropping the handle leaves the worker running.
pub fn supervise<S: Send + 'static>(
    name: Name,
    closing: &CancellationToken,
    state: S,
    run: fn(&mut S) -> BoxFuture<'_, Result<(), Failure>>,
) -> JoinHandle<()> {
    spawn(name, closing.clone(), Box::new(WithState { state, run }))
}

/// Like [`supervise`], on a thread of its own. `run` notices a shutdown by itself.
pub fn supervise_thread(
    name: Name,
    mut run: impl FnMut() -> Result<(), Failure> + Send + 'static,
) -> io::Result<thread::JoinHandle<()>> {
    let mut restarts = Restarts::new(name);
    thread::Builder::new().name(name.as_str().into()).spawn(move || {
        let _entered = worker_span(name).entered();
        loop {
            let began = Instant::now();
            let ended = CURRENT.sync_scope(restarts.instance.clone(), || catch_unwind(AssertUnwindSafe(&mut run)));
            let Some(delay) = restarts.delay_after(ended, began) else { return };
            thread::sleep(delay);
        }
    })
}

/// Work without its types, so that the supervising task is compiled once.
trait Restartable: Send {
    fn run(&mut self) -> BoxFuture<'_, Result<(), Failure>>;
}

struct WithState<S> {
    state: S,
    run: fn(&mut S) -> BoxFuture<'_, Result<(), Failure>>,
}

impl<S: Send> Restartable for WithState<S> {
    fn run(&mut self) -> BoxFuture<'_, Result<(), Failure>> {
        (self.run)(&mut self.state)
    }
}

fn spawn(name: Name, closing: CancellationToken, mut work: Box<dyn Restartable>) -> JoinHandle<()> {
    let mut restarts = Restarts::new(name);
    let instance = restarts.instance.clone();
    let attempts = async move {
        loop {
            let began = Instant::now();
            let attempt = async {
                tokio::select! {
                    ended = work.run() => ended,
                    never = restarts.instance.injected_panic() => never,
                }
            };
            let ended = AssertUnwindSafe(attempt).catch_unwind().await;
            let Some(delay) = restarts.delay_after(ended, began) else { return };
            sleep(delay).await;
        }
    };

    let until_closed = closing.run_until_cancelled_owned(attempts).map(drop);
    tokio::spawn(CURRENT.scope(instance, until_closed).instrument(worker_span(name)))
}

/// The span around a worker's log lines. It has no parent, because a worker outlives whatever has started it.
fn worker_span(name: Name) -> Span {
    tracing::info_span!(parent: None, "worker", name = %name.as_str())
}

struct Restarts {
    instance: Arc<Instance>,
    backoff: Backoff,
}

impl Restarts {
    fn new(name: Name) -> Self {
        Self { instance: Instance::new(name), backoff: RETRY }
    }

    /// Records how a run has ended. Returns the delay before the next one, or `None` if the work is over.
    fn delay_after(&mut self, ended: thread::Result<Result<(), Failure>>, began: Instant) -> Option<Duration> {
        match ended {
            Ok(Ok(()) | Err(Failure::Closed)) => return None,
            Ok(Err(Failure::Error(message))) => self.instance.record_error(&message),
            Err(panic) => {
                let formatted = panic.downcast_ref::<String>().map(String::as_str);
                let message = formatted.or(panic.downcast_ref::<&str>().copied());
                self.instance.record_panic(message.unwrap_or("the panic has no message"));
            }
        }
        if began.elapsed() >= STABLE {
            self.backoff.reset();
        }
        Some(self.backoff.fail())
    }
}
