//! The loop around a worker that looks at the current state, acts, and waits.

use std::future::pending;
use std::time::Duration;

use futures::future::BoxFuture;
use rialto_primitives::Backoff;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::supervision::RETRY;
use crate::{Failure, Name, OrClosed, failed, succeeded, supervise};

/// When a worker wants its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Next {
    /// After [`Worker::changes`], with no timer.
    OnChange,
    /// After this time, whatever changes.
    After(Duration),
    /// After [`Worker::changes`], and at the latest after this time.
    Within(Duration),
    /// Never, because the work is done.
    Done,
}

/// Work that proceeds in steps.
pub trait Worker: Send + 'static {
    /// Completes at the first change after this call, or with `false` if none can follow. The runner calls it before each
    /// step, so it misses no change during the step.
    fn changes(&self) -> BoxFuture<'static, bool> {
        Box::pin(pending())
    }

    /// After an error, the runner backs off and repeats the step.
    fn step(&mut self) -> impl Future<Output = Result<Next, Failure>> + Send;
}

/// Steps the worker that `build` returns, until `closing` is cancelled. After a panic, it builds a new one.
pub fn start<W: Worker>(
    name: Name,
    closing: &CancellationToken,
    build: impl FnMut() -> W + Send + 'static,
) -> JoinHandle<()> {
    supervise(name, closing, build, |build| Box::pin(step_until_done(build())))
}

async fn step_until_done(mut worker: impl Worker) -> Result<(), Failure> {
    let mut backoff = RETRY;
    loop {
        let changed = worker.changes();
        let stepped = worker.step().await;
        wait(stepped, changed, &mut backoff).await?;
    }
}

/// Records a step's result, and waits until the next step is due.
async fn wait(
    stepped: Result<Next, Failure>,
    changed: BoxFuture<'static, bool>,
    backoff: &mut Backoff,
) -> Result<(), Failure> {
    let next = match stepped {
        Ok(next) => {
            succeeded();
            backoff.reset();
            next
        }
        Err(Failure::Error(message)) => {
            failed(message);
            Next::After(backoff.fail())
        }
        Err(Failure::Closed) => Next::Done,
    };
    let goes_on = match next {
        Next::OnChange => changed.await,
        Next::After(time) => {
            drop(changed);
            sleep(time).await;
            true
        }
        Next::Within(time) => timeout(time, changed).await.unwrap_or(true),
        Next::Done => false,
    };
    goes_on.or_closed()
}
