//! The reports, requests and log lines on their way to the daemon. No sender waits, whatever the daemon does.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rialto_node_process::inside::forward_log;

use super::reports::Reports;
use crate::control::{self, Notice};
use crate::lock;

/// The number of waiting notices. A further one displaces the oldest.
const NOTICES_MAX: usize = 64;
/// How long an exiting process waits for the daemon to take its last report.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Outbox {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    reports: Reports,
    /// Only the newest report waits.
    report: Option<Notice>,
    notices: VecDeque<Notice>,
    session: Option<Arc<UnixStream>>,
    is_writing: bool,
}

impl State {
    fn is_session(&self, stream: &Arc<UnixStream>) -> bool {
        self.session.as_ref().is_some_and(|current| Arc::ptr_eq(current, stream))
    }

    fn is_empty(&self) -> bool {
        self.report.is_none() && self.notices.is_empty()
    }
}

impl Outbox {
    /// Creates the outbox, and makes it the destination of the process's log.
    pub fn for_logs() -> Arc<Self> {
        let outbox = Arc::new(Self::default());
        let log = outbox.clone();
        forward_log(move |is_warning, text| log.send(Notice::Log { is_warning, text }));
        outbox
    }

    /// Reads or changes the copy's state, and sends a report if one is due.
    pub fn reports<T>(&self, work: impl FnOnce(&mut Reports) -> T) -> T {
        let mut state = lock(&self.state);
        let result = work(&mut state.reports);
        if let Some(report) = state.reports.take(Instant::now()) {
            state.report = Some(Notice::Report(Box::new(report)));
            self.changed.notify_all();
        }
        result
    }

    fn send(&self, notice: Notice) {
        let mut state = lock(&self.state);
        if state.notices.len() == NOTICES_MAX {
            state.notices.pop_front();
        }
        state.notices.push_back(notice);
        self.changed.notify_all();
    }

    /// Drops the notice while no daemon runs.
    pub fn send_if_watched(&self, notice: Notice) {
        if lock(&self.state).session.is_some() {
            self.send(notice);
        }
    }

    /// Makes `stream` the only session.
    pub fn begin(&self, stream: &Arc<UnixStream>) {
        let earlier = lock(&self.state).session.replace(stream.clone());
        earlier.inspect(|earlier| self.end(earlier));
        self.reports(Reports::forget_sent);
    }

    pub fn end(&self, stream: &Arc<UnixStream>) {
        let _ = stream.shutdown(std::net::Shutdown::Both);
        lock(&self.state).session.take_if(|current| Arc::ptr_eq(current, stream));
        self.changed.notify_all();
    }

    /// Writes to a session until it ends.
    pub fn write_to(&self, stream: &Arc<UnixStream>) -> io::Result<()> {
        loop {
            let idle = |state: &mut State| state.is_session(stream) && state.is_empty();
            let mut state = self.changed.wait_while(lock(&self.state), idle).unwrap_or_else(PoisonError::into_inner);
            if !state.is_session(stream) {
                return Ok(());
            }
            let (notices, report) = (std::mem::take(&mut state.notices), state.report.take());
            state.is_writing = true;
            drop(state);
            let bytes: Vec<u8> = notices.iter().chain(&report).flat_map(control::encode).collect();
            let written = (&**stream).write_all(&bytes);
            lock(&self.state).is_writing = false;
            self.changed.notify_all();
            written?;
        }
    }

    /// Waits a limited time until everything is written.
    pub fn drain(&self) {
        let busy = |state: &mut State| state.session.is_some() && (state.is_writing || !state.is_empty());
        drop(self.changed.wait_timeout_while(lock(&self.state), DRAIN_TIMEOUT, busy));
    }
}
