//! What the peer's workers share: the ways to the brain, and the signal that ends them.
//!
//! # Invariants
//!
//! - A worker that forwards messages loses none in a restart. It keeps a message in its state until the brain's queue has
//!   it, or it reserves room in that queue first.
//! - A worker that reports only changes remembers a value after it has sent it, never before.

#[cfg(test)]
pub mod tests;

use std::path::PathBuf;
use std::time::Duration;

use futures::future::BoxFuture;
use rialto_node_base::background::spawn_blocking;
use rialto_node_driver::handle::Handle;
use rialto_node_runner::{self as runner, Failure, Name, OrClosed, Worker, failed, joined, succeeded};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::view::View;
use rialto_protocol::{Event, Input};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::warnings::Warnings;

/// The interval at which a restarted peer checks for its first contact, and the time for the records that follow it.
const CONTACT_POLL: Duration = Duration::from_millis(100);

/// Work with a state that outlives its restarts.
type Work<S> = for<'a> fn(&'a Context, &'a mut S) -> BoxFuture<'a, Result<(), Failure>>;

/// A worker's access to its peer. The methods fail with [`Failure::Closed`] once the brain has stopped.
#[derive(Clone)]
pub struct Context {
    pub me: PeerId,
    /// The machine's name.
    pub machine: String,
    /// The data directory.
    pub data: PathBuf,
    pub handle: Handle,
    pub inputs: mpsc::Sender<Input>,
    pub events: mpsc::Sender<Event>,
    pub warnings: Warnings,
    /// Stops the listeners and the workers.
    pub closing: CancellationToken,
}

impl Context {
    /// A context for workers that go on while the last requests finish. They end with the brain.
    pub fn lasting(&self) -> Self {
        Self { closing: CancellationToken::new(), ..self.clone() }
    }

    /// See [`runner::start`].
    pub fn start<W: Worker>(&self, name: Name, build: impl Fn(Self) -> W + Send + 'static) {
        let cx = self.clone();
        runner::start(name, &self.closing, move || build(cx.clone()));
    }

    /// See [`runner::supervise`].
    pub fn supervise<S: Send + 'static>(&self, name: Name, state: S, run: Work<S>) -> JoinHandle<()> {
        runner::supervise(name, &self.closing, (self.clone(), state, run), |(cx, state, run)| run(cx, state))
    }

    /// Repeats `round`, and waits for `pause` before each one. An error does not shorten the pause.
    pub fn every<S: Send + 'static>(&self, name: Name, pause: Duration, state: S, round: Work<S>) {
        self.supervise(name, (pause, state, round), |cx, (pause, state, round)| {
            Box::pin(async move {
                succeeded();
                loop {
                    sleep(*pause).await;
                    match round(cx, state).await {
                        Ok(()) => succeeded(),
                        Err(Failure::Error(message)) => failed(message),
                        closed => return closed,
                    }
                }
            })
        });
    }

    /// See [`Handle::read`].
    pub async fn read<T: Send + 'static>(
        &self,
        look: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.handle.view(look).await.or_closed()
    }

    /// See [`Handle::watch`].
    pub async fn watch<T: Send + 'static>(
        &self,
        look: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.handle.watch_view(look).await.or_closed()
    }

    /// Queues an input for the brain.
    pub async fn send(&self, input: Input) -> Result<(), Failure> {
        self.inputs.send(input).await.or_closed()
    }

    /// Waits until the brain has taken the queued input. The queue holds one, so a free slot shows that.
    pub async fn flush(&self) -> Result<(), Failure> {
        self.inputs.reserve().await.map(drop).or_closed()
    }

    /// Waits until a restarted peer has the records that its disk may lack.
    pub async fn first_contact(&self) -> Result<(), Failure> {
        while self.read(|view| view.awaits_first_contact()).await? {
            sleep(CONTACT_POLL).await;
        }
        sleep(CONTACT_POLL).await;
        Ok(())
    }
}

/// Runs a worker's blocking work. A panic there becomes the worker's own.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Failure> {
    joined(spawn_blocking(work).await)
}
