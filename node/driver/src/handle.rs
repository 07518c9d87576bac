//! The handle through which the API, DNS and mesh admission reach the brain's thread.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::base::time::wait_ms;
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::view::View;
use rialto_protocol::{Brain, Now, intake};
use tokio::sync::{mpsc, oneshot, watch};

use crate::clock;
use crate::news::NewsBox;
use crate::updates::Updates;

/// The round trips of one exchange with another machine: a dial, a request that may be forwarded, and retransmissions.
const EXCHANGE_ROUND_TRIPS: u64 = 24;
/// The longest timeout that slow links can cause, in ms. Clients wait 30 s for a response.
const WAIT_MS_MAX: u64 = 20_000;

tokio::task_local! {
    /// Set while a task prepares a change.
    static PREPARES_CHANGE: ();
}

/// A closure that reads the brain's current state.
pub type ReadFn = Box<dyn FnOnce(&Brain, Now) + Send>;

/// A request or read that a [`Handle`] sends to the driver.
#[allow(clippy::large_enum_variant, reason = "the type is released, so its request cannot be boxed")]
pub enum Call {
    /// A request. The brain may reply much later.
    Request(Request, oneshot::Sender<Result<Reply, RequestError>>),
    /// A read of the current state.
    Read(ReadFn),
    /// A watcher's read. Its cost delays the next change notification.
    Watch(ReadFn),
}

/// A reader's result, of any type.
type Reading = Box<dyn Any + Send>;
type Reader = Box<dyn FnOnce(&Brain, Now) -> Reading + Send>;

fn erase<T: Send + 'static>(reader: impl FnOnce(&Brain, Now) -> T + Send + 'static) -> Reader {
    Box::new(move |brain, now| Box::new(reader(brain, now)))
}

fn restore<T: 'static>(reading: Reading) -> T {
    *reading.downcast().expect("a reading has the type that its reader returns")
}

/// A request that [`Call`], which is closed, cannot carry.
pub(crate) type Submission = (ClientRequest, oneshot::Sender<Result<Reply, RequestError>>);

/// A cheaply cloneable handle to the brain's thread.
#[derive(Clone)]
pub struct Handle {
    calls: mpsc::Sender<Call>,
    /// `None` if the handle was created without the daemon's driver.
    submissions: Option<mpsc::Sender<Submission>>,
    /// The queue for the reads that prepare a change. `None` like `submissions`.
    preparations: Option<mpsc::Sender<Call>>,
    changes: watch::Receiver<Updates>,
    pub(crate) readings: Arc<Readings>,
}

/// What a handle knows without waiting for the brain. The driver keeps it current.
#[derive(Default)]
pub(crate) struct Readings {
    round_trip_ms: AtomicU64,
    confines_runs: AtomicBool,
    delay_ms: AtomicU64,
    is_overloaded: AtomicBool,
    /// When the driver last began a round of its loop, in monotonic ms. It is 0 before the first.
    round_ms: AtomicU64,
    pub(crate) news: NewsBox,
}

impl Readings {
    pub(crate) fn update(&self, view: View<'_>) {
        self.round_trip_ms.store(view.slowest_round_trip_ms(), Ordering::Relaxed);
        self.confines_runs.store(view.confines_runs(), Ordering::Relaxed);
    }

    pub(crate) fn note_round(&self, now_ms: u64) {
        self.round_ms.store(now_ms, Ordering::Relaxed);
    }

    pub(crate) fn set_load(&self, delay_ms: u64, is_overloaded: bool) {
        self.delay_ms.store(delay_ms, Ordering::Relaxed);
        self.is_overloaded.store(is_overloaded, Ordering::Relaxed);
    }
}

impl Handle {
    /// Creates a handle from the driver's channels.
    pub fn new(calls: mpsc::Sender<Call>, changes: watch::Receiver<Updates>) -> Self {
        Self { calls, submissions: None, preparations: None, changes, readings: Arc::default() }
    }

    /// The longest round trip to another machine, in ms. It is 0 on a LAN.
    #[doc(hidden)]
    pub fn round_trip_ms(&self) -> u64 {
        self.readings.round_trip_ms.load(Ordering::Relaxed)
    }

    /// What has changed since the history last looked.
    #[doc(hidden)]
    pub fn news(&self) -> &NewsBox {
        &self.readings.news
    }

    /// The latest value of [`View::confines_runs`].
    #[doc(hidden)]
    pub fn confines_runs(&self) -> bool {
        self.readings.confines_runs.load(Ordering::Relaxed)
    }

    /// How long messages, calls or due apps wait for the brain, whichever is longest.
    #[doc(hidden)]
    pub fn delay(&self) -> Duration {
        Duration::from_millis(self.readings.delay_ms.load(Ordering::Relaxed))
    }

    /// Whether the brain has been behind with its work for so long that it should get no more.
    #[doc(hidden)]
    pub fn is_overloaded(&self) -> bool {
        self.readings.is_overloaded.load(Ordering::Relaxed)
    }

    /// Whether the brain's thread has made no progress for so long that it no longer speaks for this machine.
    #[doc(hidden)]
    pub fn hangs(&self) -> bool {
        let round_ms = self.readings.round_ms.load(Ordering::Relaxed);
        intake::hangs((round_ms > 0).then_some(round_ms), clock::now().ms)
    }

    /// A handle to the same brain whose readings are those of an overloaded peer, and stay so. It is for tests.
    #[doc(hidden)]
    pub fn as_overloaded(&self, delay_ms: u64) -> Self {
        let readings = Readings::default();
        readings.set_load(delay_ms, true);
        Self { readings: Arc::new(readings), ..self.clone() }
    }

    /// How long to wait for another machine: `round_trips` of the longest round trip, and at least `least`.
    #[doc(hidden)]
    pub fn wait_time(&self, least: Duration, round_trips: u64) -> Duration {
        least.max(Duration::from_millis(wait_ms(0, round_trips, self.round_trip_ms()).min(WAIT_MS_MAX)))
    }

    /// The timeout of one exchange with another machine, given its timeout on a LAN.
    #[doc(hidden)]
    pub fn exchange_time(&self, least: Duration) -> Duration {
        self.wait_time(least, EXCHANGE_ROUND_TRIPS)
    }

    pub(crate) fn with_queues(self, submissions: mpsc::Sender<Submission>, preparations: mpsc::Sender<Call>) -> Self {
        Self { submissions: Some(submissions), preparations: Some(preparations), ..self }
    }

    /// Runs `work`, whose reads then have a queue of their own. A change takes many reads in a row, and would time out
    /// if each waited behind a crowd of other readers. Requests keep their one queue, and so their order.
    #[doc(hidden)]
    pub fn preparing_change<F: Future>(work: F) -> impl Future<Output = F::Output> {
        PREPARES_CHANGE.scope((), work)
    }

    /// Like [`Handle::request`], for any request. It is not ordered with the other calls.
    #[doc(hidden)]
    pub async fn submit(&self, request: ClientRequest) -> Result<Reply, RequestError> {
        let unsupported = || RequestError::Invalid("this peer's driver does not support the request".into());
        let (submissions, (answer, answered)) =
            (self.submissions.as_ref().ok_or_else(unsupported)?, oneshot::channel());
        submissions.send((request, answer)).await.map_err(|_| RequestError::Busy)?;
        answered.await.unwrap_or(Err(RequestError::Busy))
    }

    /// Sends a request and waits for the reply.
    pub async fn request(&self, request: Request) -> Result<Reply, RequestError> {
        let (answer, answered) = oneshot::channel();
        self.calls.send(Call::Request(request, answer)).await.map_err(|_| RequestError::Busy)?;
        answered.await.unwrap_or(Err(RequestError::Busy))
    }

    /// Sends a request and returns once the brain has received it, without waiting for durability.
    pub async fn tell(&self, request: Request) {
        let (answer, _) = oneshot::channel();
        if self.calls.send(Call::Request(request, answer)).await.is_ok() {
            // Calls are processed in order.
            Self::run(&self.calls, erase(|_, _| ()), Call::Read).await;
        }
    }

    /// Runs a closure on the brain's thread. Returns `None` if the peer is shutting down.
    pub async fn read<T: Send + 'static>(&self, reader: impl FnOnce(&Brain, Now) -> T + Send + 'static) -> Option<T> {
        Self::run(self.queue_for_reads(), erase(reader), Call::Read).await.map(restore)
    }

    /// Like [`Handle::read`], for callers that read again after every change.
    pub async fn watch<T: Send + 'static>(&self, reader: impl FnOnce(&Brain, Now) -> T + Send + 'static) -> Option<T> {
        Self::run(&self.calls, erase(reader), Call::Watch).await.map(restore)
    }

    /// Like [`Handle::read`], for a reader that needs only the view.
    #[doc(hidden)]
    pub async fn view<T: Send + 'static>(&self, reader: impl FnOnce(View<'_>) -> T + Send + 'static) -> Option<T> {
        self.read(move |brain, now| reader(brain.view(now))).await
    }

    /// Like [`Handle::watch`], for a reader that needs only the view.
    #[doc(hidden)]
    pub async fn watch_view<T: Send + 'static>(
        &self,
        reader: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Option<T> {
        self.watch(move |brain, now| reader(brain.view(now))).await
    }

    fn queue_for_reads(&self) -> &mpsc::Sender<Call> {
        let prepares_change = PREPARES_CHANGE.try_with(|()| ()).is_ok();
        self.preparations.as_ref().filter(|_| prepares_change).unwrap_or(&self.calls)
    }

    /// This function is not generic, because it would be compiled again for each of hundreds of readers.
    async fn run(queue: &mpsc::Sender<Call>, reader: Reader, kind: fn(ReadFn) -> Call) -> Option<Reading> {
        let (answer, answered) = oneshot::channel();
        let reader = Box::new(move |brain: &Brain, now: Now| drop(answer.send(reader(brain, now))));
        queue.send(kind(reader)).await.ok()?;
        answered.await.ok()
    }

    /// Waits until a machine is removed from the cluster. Returns `false` if this peer shuts down first.
    pub async fn departure(&self, peer: PeerId) -> bool {
        loop {
            let changed = self.cluster_change();
            match self.watch(move |brain, now| brain.view(now).has_departed(&peer)).await {
                Some(false) => {}
                has_gone => return has_gone.is_some(),
            }
            // A change that affects only apps cannot remove a machine.
            if !changed.await {
                return false;
            }
        }
    }

    /// Completes at the first change after this call that affects more than apps, such as a change to a machine or a
    /// namespace. It yields `false` if the brain stops first.
    #[doc(hidden)]
    pub fn cluster_change(&self) -> impl Future<Output = bool> + Send + use<> {
        let (mut changes, calls) = (self.changes.borrow().cluster_changes(), self.calls.clone());
        async move {
            tokio::select! {
                changed = changes.changed() => changed.is_ok(),
                () = calls.closed() => false,
            }
        }
    }

    /// Returns a channel that signals changes to user-visible state.
    pub fn changes(&self) -> watch::Receiver<Updates> {
        self.changes.clone()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_the_reads_of_a_change_take_its_queue() {
        let (calls, calls_in) = mpsc::channel(8);
        let (preparations, preparations_in) = mpsc::channel(8);
        let changes = watch::channel(Updates::default()).1;
        let handle = Handle::new(calls, changes).with_queues(mpsc::channel(1).0, preparations);

        assert!(handle.read(|_, _| ()).now_or_never().is_none());
        assert_eq!((calls_in.len(), preparations_in.len()), (1, 0));

        assert!(Handle::preparing_change(handle.read(|_, _| ())).now_or_never().is_none());
        assert_eq!((calls_in.len(), preparations_in.len()), (1, 1));

        assert!(Handle::preparing_change(handle.watch(|_, _| ())).now_or_never().is_none());
        assert_eq!((calls_in.len(), preparations_in.len()), (2, 1));
    }
}
