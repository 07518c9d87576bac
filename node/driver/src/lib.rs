//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Runs the [`Brain`] on its own thread: feeds it triggers and performs its actions.
//!
//! There are four inputs: durability reports from the store, [`Event`]s from the mesh and the executor, [`Call`]s from
//! the API, and the brain's own deadline. The driver drains the queued input, performs the actions in order, and only
//! then waits again. It checks the deadline after draining, so a peer that was paused reads its neighbours' heartbeats
//! before it suspects them. It also starts a flush only then, so that one commit serves all the drained input.
//! The actions of that input are performed together too, so the threads that receive them wake once.
//!
//! On an overloaded peer, turns and drains also end after a time, and heartbeats overtake other messages in the `inbox`.
//! The reports of tasks and leases have a queue of their own, so they never wait for a backlog of messages or calls.
//! [`rialto_protocol::intake`] has these rules, and detects the overload.
//!
//! The driver verifies signatures only for messages that the brain reports as new, so duplicates cost no cryptography.
//!
//! [`ports`] defines the outputs and `perform` dispatches actions to them. `pending` tracks requests, `changes`
//! notifies watchers, [`counters`] counts rejected input, [`clock`] reads the time, and `wait` blocks the thread.
//! `liveness_log` logs the machines that are marked down or return.
//!
//! `released` converts the released ports to the current ones.
//!
//! Other threads reach the brain through [`handle`], and follow it through [`updates`] and [`events`]. [`store`] keeps the
//! ledger on disk, and [`news`] feeds the history.

mod changes;
pub mod clock;
pub mod counters;
pub mod events;
pub mod handle;
mod inbox;
mod liveness_log;
pub mod news;
mod pending;
mod perform;
pub mod ports;
mod released;
pub mod store;
pub mod updates;
mod wait;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use rialto_protocol::effect::BadInput;
use rialto_protocol::event::Request;
use rialto_protocol::intake::{
    DRAIN_MAX_MS, OVERTAKE_AFTER_MS, Overload, QueueDelay, REST_MAX_MS, ROUNDS_MAX, TURN_MAX, TURN_MAX_MS,
};
use rialto_protocol::{Action, Brain, Config, Event, Input, Now, Restored, Trigger};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::handle::{Call, Handle, Readings, Submission};
use crate::store::{Done, Store, StoreError};
use crate::updates::Updates;

use changes::Changes;
use inbox::{Early, Inbox};
use liveness_log::LivenessLog;
use pending::Pending;
use ports::{DriverPorts, Ports};
use wait::Waiter;

/// Maximum number of events, and of inputs from the mesh, queued for the brain. Senders wait when a queue is full.
pub const EVENTS_QUEUED_MAX: usize = 1_024;
/// Maximum number of requests and reads queued for the brain. Callers wait when the queue is full.
const CALLS_QUEUED_MAX: usize = 1_024;
/// How long actions wait for further input to be drained. The time is checked after each round of turns.
const ACTIONS_WAIT: Duration = Duration::from_millis(4);

/// The reason why the brain's thread ended.
#[derive(Debug)]
pub enum Ended {
    /// The peer requested the stop.
    Stopped,
    /// The identity was retired and must not write again.
    Retired(String),
    /// The disk is full or broken.
    StoreFailed(StoreError),
}

/// The driver's input channels. They are created first, because the mesh and the executor need them before the brain
/// exists.
pub struct Channels {
    /// Sends requests and reads.
    pub handle: Handle,
    /// Sends events. Send [`Event::Received`] with `verified: false`; the driver verifies it.
    pub events: mpsc::Sender<Event>,
    /// Sends the inputs that are newer than [`Event`]. It holds one, so a free slot shows that the brain has taken it.
    #[doc(hidden)]
    pub inputs: mpsc::Sender<Input>,
    /// Sends the mesh's events and its newer messages. They share a queue, because a peer's messages must keep their order.
    #[doc(hidden)]
    pub mesh: mpsc::Sender<Input>,
    receivers: Receivers,
}

/// The driver's ends of the channels.
struct Receivers {
    queues: Queues,
    changes: watch::Sender<Updates>,
}

/// The queues from which the driver takes input.
struct Queues {
    inputs: mpsc::Receiver<Input>,
    mesh: Inbox,
    events: mpsc::Receiver<Event>,
    calls: mpsc::Receiver<Call>,
    /// The reads that prepare a change.
    preparations: mpsc::Receiver<Call>,
    submissions: mpsc::Receiver<Submission>,
}

impl Channels {
    pub fn new() -> Self {
        let (events, events_in) = mpsc::channel(EVENTS_QUEUED_MAX);
        let (calls, calls_in) = mpsc::channel(CALLS_QUEUED_MAX);
        let (preparations, preparations_in) = mpsc::channel(CALLS_QUEUED_MAX);
        let (changes, changes_seen) = watch::channel(Updates::default());
        let (inputs, inputs_in) = mpsc::channel(1);
        let (submissions, submissions_in) = mpsc::channel(CALLS_QUEUED_MAX);
        let (mesh, mesh_in) = mpsc::channel(EVENTS_QUEUED_MAX);
        let queues = Queues {
            inputs: inputs_in,
            mesh: Inbox::new(mesh_in),
            events: events_in,
            calls: calls_in,
            preparations: preparations_in,
            submissions: submissions_in,
        };
        let receivers = Receivers { queues, changes };
        let handle = Handle::new(calls, changes_seen).with_queues(submissions, preparations);
        Self { handle, events, inputs, mesh, receivers }
    }

    /// Like [`Channels::start_with`], with the released ports.
    pub fn start(
        self,
        config: Config,
        restored: Restored,
        store: Store,
        ports: Ports,
        stop: CancellationToken,
    ) -> tokio::sync::oneshot::Receiver<Ended> {
        self.start_with(config, restored, store, ports.into(), stop)
    }

    /// Starts the brain on its thread. The returned channel yields the reason why it ended. If the channel closes
    /// without a value, the brain has panicked and the process must exit, because its state can no longer be trusted.
    pub fn start_with(
        self,
        config: Config,
        restored: Restored,
        store: Store,
        ports: DriverPorts,
        stop: CancellationToken,
    ) -> tokio::sync::oneshot::Receiver<Ended> {
        let (ended, has_ended) = tokio::sync::oneshot::channel();
        let (done, done_in) = mpsc::unbounded_channel();
        let writer = store.start(ports.sign.clone(), done);
        let (receivers, readings) = (self.receivers, self.handle.readings.clone());
        let runtime = tokio::runtime::Handle::try_current().ok();
        std::thread::Builder::new()
            .name("brain".into())
            .stack_size(4 << 20)
            .spawn(move || {
                // The ports may spawn tasks.
                let _entered = runtime.as_ref().map(tokio::runtime::Handle::enter);
                let (brain, first) = Brain::boot(config, restored, clock::now());
                let mut driver = Driver {
                    brain,
                    ports,
                    writer,
                    awaited: FuturesUnordered::new(),
                    actions: first,
                    pending: Pending::default(),
                    changes: Changes::new(receivers.changes),
                    liveness_log: LivenessLog::default(),
                    mesh_backlog_since: None,
                    mesh_delay: QueueDelay::default(),
                    calls_delay: QueueDelay::default(),
                    preparations_delay: QueueDelay::default(),
                    overload: Overload::default(),
                    readings,
                };
                let why = driver.run(receivers.queues, done_in, stop);
                // Flush the store before reporting the end.
                drop(driver);
                let _ = ended.send(why);
            })
            .expect("the thread can be spawned");
        has_ended
    }
}

impl Default for Channels {
    fn default() -> Self {
        Self::new()
    }
}

/// The brain with its outputs.
struct Driver {
    brain: Brain,
    ports: DriverPorts,
    writer: crate::store::Writer,
    /// The results of the executor's preparations and waits. A discarded one yields no trigger.
    awaited: FuturesUnordered<BoxFuture<'static, Option<Trigger>>>,
    /// The actions that have not been performed yet, in order.
    actions: Vec<Action>,
    pending: Pending,
    changes: Changes,
    liveness_log: LivenessLog,
    /// Since when every turn of the mesh's queue has left input behind.
    mesh_backlog_since: Option<Instant>,
    mesh_delay: QueueDelay,
    calls_delay: QueueDelay,
    preparations_delay: QueueDelay,
    overload: Overload,
    readings: Arc<Readings>,
}

impl Driver {
    fn run(&mut self, mut queues: Queues, mut done: mpsc::UnboundedReceiver<Done>, stop: CancellationToken) -> Ended {
        if let Err(end) = self.perform() {
            return end;
        }
        let waiter = Waiter::new();
        loop {
            let now = clock::now();
            self.readings.note_round(now.ms);
            self.readings.update(self.brain.view(now));
            self.measure_load(now, &queues);
            self.liveness_log.summarize(now.ms);

            let timeout = self.timeout();
            let input = async {
                tokio::select! {
                    biased;
                    () = stop.cancelled() => return Err(Ended::Stopped),
                    report = done.recv() => self.on_durable(report.unwrap_or_else(writer_is_gone))?,
                    Some(submission) = queues.submissions.recv() => self.on_submission(submission),
                    Some(result) = self.awaited.next() => result.into_iter().for_each(|input| self.take(input)),
                    Some(input) = queues.inputs.recv() => self.take(input),
                    Some(input) = queues.mesh.recv() => self.on_mesh(input),
                    Some(event) = queues.events.recv() => self.on_event(event),
                    Some(call) = queues.calls.recv() => self.on_call(call),
                    Some(call) = queues.preparations.recv() => self.on_preparation(call),
                }
                Ok(())
            };
            let taken = waiter.wait(timeout, input).unwrap_or(Ok(()));
            let drained = taken.and_then(|()| self.drain(&mut queues, &mut done));
            if drained.is_ok() && self.brain.next_deadline().is_some_and(|at| at <= clock::now().ms) {
                self.wake();
            }
            if let Err(end) = self.perform().and(drained) {
                return end;
            }
            self.changes.publish();
        }
    }

    /// Tells the handles how long work waits, and whether that is an overload.
    fn measure_load(&mut self, now: Now, queues: &Queues) {
        let mesh_ms = self.mesh_delay.measure(now.ms, queues.mesh.len());
        let calls_ms = self.calls_delay.measure(now.ms, queues.calls.len());
        let preparations_ms = self.preparations_delay.measure(now.ms, queues.preparations.len());
        let apps_ms = self.brain.view(now).reconciliation_delay_ms();
        let delay_ms = mesh_ms.max(calls_ms).max(preparations_ms).max(apps_ms);

        let was_overloaded = self.overload.is_overloaded();
        let is_overloaded = self.overload.observe(now.ms, delay_ms);
        self.readings.set_load(delay_ms, is_overloaded);

        if is_overloaded && !was_overloaded {
            tracing::warn!(delay_ms, "this peer is overloaded, and refuses new work");
        } else if was_overloaded && !is_overloaded {
            tracing::info!("this peer has caught up, and accepts new work again");
        }
    }

    /// The time until the brain's deadline or the next notification of watchers. It is bounded, so that a rest
    /// does not look like a hang.
    fn timeout(&self) -> Option<Duration> {
        // The clock rounds down to milliseconds, so the wait is never too short.
        let brain = self.brain.next_deadline().map(|at| Duration::from_millis(at.saturating_sub(clock::now().ms)));
        let watchers = self.changes.due().map(|due| due.saturating_duration_since(Instant::now()));
        brain.into_iter().chain(watchers).chain([Duration::from_millis(REST_MAX_MS)]).min()
    }

    /// Drains the queues round-robin, so that none starves another.
    fn drain(&mut self, queues: &mut Queues, done: &mut mpsc::UnboundedReceiver<Done>) -> Result<(), Ended> {
        let Queues { mesh, events, calls, preparations, submissions, .. } = queues;
        let began = Instant::now();
        let mut performed_at = began;
        for _ in 0..ROUNDS_MAX {
            self.take_heartbeats_early(mesh);
            for report in turn(|| done.try_recv().ok()) {
                self.on_durable(report)?;
            }
            turn(|| events.try_recv().ok()).for_each(|event| self.on_event(event));

            timed_turn(|| mesh.try_recv()).for_each(|input| self.on_mesh(input));
            if mesh.is_empty() {
                self.mesh_backlog_since = None;
            } else {
                self.mesh_backlog_since.get_or_insert_with(Instant::now);
            }
            timed_turn(|| calls.try_recv().ok()).for_each(|call| self.on_call(call));
            timed_turn(|| preparations.try_recv().ok()).for_each(|call| self.on_preparation(call));
            timed_turn(|| submissions.try_recv().ok()).for_each(|submission| self.on_submission(submission));

            let has_no_call = calls.is_empty() && preparations.is_empty() && submissions.is_empty();
            let is_drained = has_no_call && done.is_empty() && mesh.is_empty() && events.is_empty();
            if is_drained || began.elapsed() >= Duration::from_millis(DRAIN_MAX_MS) {
                break;
            }
            if performed_at.elapsed() >= ACTIONS_WAIT {
                self.perform()?;
                performed_at = Instant::now();
            }
        }
        Ok(())
    }

    /// Handles the heartbeats that wait behind a backlog. A short burst keeps its order.
    fn take_heartbeats_early(&mut self, mesh: &mut Inbox) {
        if self.mesh_backlog_since.is_none_or(|since| since.elapsed() < Duration::from_millis(OVERTAKE_AFTER_MS)) {
            return;
        }
        for early in mesh.look_ahead() {
            match early {
                Early::Heartbeat(event) => self.on_event(*event),
                Early::Dropped(from) => self.ports.counters.count(BadInput::Overflow.name(), Some(from)),
            }
        }
    }

    fn on_durable(&mut self, report: Done) -> Result<(), Ended> {
        match report {
            Done::Committed { commit, signatures } => self.take(Trigger::Committed { commit, signatures }),
            Done::Stored { token } => self.take(Trigger::Stored { token }),
            Done::Failed(error) => return Err(Ended::StoreFailed(error)),
        }
        Ok(())
    }

    fn on_mesh(&mut self, input: Input) {
        self.mesh_delay.note_taken();
        match input {
            Input::Event(event) => self.on_event(event),
            newer => self.take(newer),
        }
    }

    /// Handles an event. A duplicate message is not verified but is still delivered, because it shows which links are
    /// redundant.
    fn on_event(&mut self, event: Event) {
        let event = match event {
            Event::Received { from, message, .. } => {
                let verified =
                    self.brain.holds_all_of(&message) || self.brain.is_news(&message) && (self.ports.verify)(&message);
                Event::Received { from, message, verified }
            }
            other => other,
        };
        self.take(event);
    }

    fn on_call(&mut self, call: Call) {
        self.calls_delay.note_taken();
        self.serve(call);
    }

    fn on_preparation(&mut self, call: Call) {
        self.preparations_delay.note_taken();
        self.serve(call);
    }

    fn serve(&mut self, call: Call) {
        match call {
            Call::Read(reader) => reader(&self.brain, clock::now()),
            Call::Watch(reader) => {
                let begun = Instant::now();
                reader(&self.brain, clock::now());
                self.changes.record_read(begun.elapsed());
            }
            Call::Request(request, answer) => {
                if frees_space(&request) {
                    self.writer.note_deletion();
                }
                if let Some(id) = self.pending.add(answer) {
                    self.take(Trigger::Request { id, request: request.into() });
                }
            }
        }
    }

    fn on_submission(&mut self, (request, answer): Submission) {
        if let Some(id) = self.pending.add(answer) {
            self.take(Trigger::Request { id, request });
        }
    }

    /// Passes a trigger to the brain. The channels carry released inputs, which are converted here.
    fn take(&mut self, input: impl Into<Trigger>) {
        self.actions.append(&mut self.brain.react_queued(clock::now(), input.into()));
    }

    /// Does the work that is due, which includes the flush of what the drained input has written.
    fn wake(&mut self) {
        self.actions.append(&mut self.brain.react(clock::now(), Trigger::Woke));
    }
}

/// Whether a request deletes something or stops tasks, which must also work on a full disk.
fn frees_space(request: &Request) -> bool {
    match request {
        Request::Scoped { request, .. } => frees_space(request),
        Request::Image { present, .. } => !present,
        Request::Scale { replicas, .. } => *replicas == 0,
        Request::Remove { .. } | Request::VolumeRemove { .. } | Request::RemoveNamespace { .. } => true,
        Request::Restart(_) | Request::CancelMove(_) => true,
        _ => false,
    }
}

/// The inputs of one queue's turn.
fn turn<T>(next: impl FnMut() -> Option<T>) -> impl Iterator<Item = T> {
    std::iter::from_fn(next).take(TURN_MAX)
}

/// Like [`turn`], for inputs that can be expensive. The time begins with the first input, so an empty queue reads no clock.
fn timed_turn<T>(mut next: impl FnMut() -> Option<T>) -> impl Iterator<Item = T> {
    let mut began: Option<Instant> = None;
    turn(move || {
        if began.is_some_and(|began| began.elapsed() >= Duration::from_millis(TURN_MAX_MS)) {
            return None;
        }
        let input = next()?;
        began.get_or_insert_with(Instant::now);
        Some(input)
    })
}

/// The writer outlives the driver, unless it has panicked.
fn writer_is_gone() -> Done {
    Done::Failed(StoreError::Write("the writer thread panicked".into()))
}
