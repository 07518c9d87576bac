//! The record of each worker's successes, errors and panics. One process runs one peer, so the record is global.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use tokio::sync::Notify;

use crate::Name;

/// The longest message that is kept, in characters.
const MESSAGE_CHARS_MAX: usize = 500;

/// An error or a panic.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Incident {
    pub at: SystemTime,
    /// One line without control characters.
    pub message: String,
}

impl Incident {
    fn new(message: &str) -> Self {
        let printable = message.chars().map(|character| if character.is_control() { ' ' } else { character });
        Self { at: SystemTime::now(), message: printable.take(MESSAGE_CHARS_MAX).collect() }
    }
}

/// How the workers of one name have done since the daemon started.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Status {
    pub running: usize,
    /// The running workers that have not succeeded since their last error or panic.
    pub failing: usize,
    pub panics: u64,
    pub last_success: Option<SystemTime>,
    pub last_error: Option<Incident>,
    pub last_panic: Option<Incident>,
}

struct Row {
    /// `None` until a worker of this name starts.
    status: Mutex<Option<Status>>,
    must_panic: AtomicBool,
    injected: Notify,
}

static ROWS: [Row; Name::ALL.len()] = [const { Row::new() }; Name::ALL.len()];

impl Row {
    const fn new() -> Self {
        Self { status: Mutex::new(None), must_panic: AtomicBool::new(false), injected: Notify::const_new() }
    }

    fn of(name: Name) -> &'static Self {
        &ROWS[name as usize]
    }

    fn lock(&self) -> MutexGuard<'_, Option<Status>> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The workers that have started, in the order of the table.
pub fn statuses() -> Vec<(Name, Status)> {
    Name::ALL.iter().filter_map(|name| Some((*name, Row::of(*name).lock().clone()?))).collect()
}

/// Makes one worker of this name panic: a task where it waits, and a thread at its next success. Only tests call this.
pub fn inject_panic(name: Name) {
    let row = Row::of(name);
    row.must_panic.store(true, Ordering::SeqCst);
    row.injected.notify_waiters();
}

tokio::task_local! {
    pub(crate) static CURRENT: Arc<Instance>;
}

/// Records that the calling worker has finished a round of its work. Outside a worker, it does nothing.
pub fn succeeded() {
    let _ = CURRENT.try_with(|instance| {
        instance.panic_if_injected();
        instance.update(false, |status| status.last_success = Some(SystemTime::now()));
    });
}

/// Records and logs an error that the calling worker retries by itself. Outside a worker, it only logs the error.
pub fn failed(error: impl Display) {
    let error = error.to_string();
    if CURRENT.try_with(|instance| instance.record_error(&error)).is_err() {
        tracing::warn!("{error}");
    }
}

/// One running worker.
pub(crate) struct Instance {
    name: Name,
    is_failing: AtomicBool,
}

impl Instance {
    pub(crate) fn new(name: Name) -> Arc<Self> {
        let instance = Self { name, is_failing: AtomicBool::new(false) };
        instance.update(false, |status| status.running += 1);
        Arc::new(instance)
    }

    fn update<T>(&self, is_failing: bool, change: impl FnOnce(&mut Status) -> T) -> T {
        let mut status = Row::of(self.name).lock();
        let status = status.get_or_insert_default();
        status.failing += usize::from(is_failing);
        status.failing -= usize::from(self.is_failing.swap(is_failing, Ordering::Relaxed));
        change(status)
    }

    /// An error that only repeats is logged once.
    pub(crate) fn record_error(&self, message: &str) {
        let incident = Incident::new(message);
        let was_failing = self.is_failing.load(Ordering::Relaxed);
        let earlier = self.update(true, |status| status.last_error.replace(incident.clone()));
        if !was_failing || earlier.is_none_or(|earlier| earlier.message != incident.message) {
            tracing::warn!(worker = self.name.as_str(), "{}", incident.message);
        }
    }

    pub(crate) fn record_panic(&self, message: &str) {
        let incident = Incident::new(message);
        tracing::error!(worker = self.name.as_str(), error = incident.message, "restarting a worker after a panic");
        self.update(true, |status| {
            status.panics += 1;
            status.last_panic = Some(incident);
        });
    }

    fn panic_if_injected(&self) {
        if Row::of(self.name).must_panic.swap(false, Ordering::SeqCst) {
            panic!("a test has injected this panic");
        }
    }

    /// Never completes, but panics after [`inject_panic`].
    pub(crate) async fn injected_panic<T>(&self) -> T {
        loop {
            let injected = Row::of(self.name).injected.notified();
            self.panic_if_injected();
            injected.await;
        }
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.update(false, |status| status.running -= 1);
    }
}
