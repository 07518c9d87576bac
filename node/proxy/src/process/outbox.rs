//! Queues the messages to the daemon. They include the log, because the daemon knows its format and its destination.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rialto_node_process::inside::forward_log;
use tokio::sync::mpsc;

use crate::control::Notice;

/// The most queued messages. While no daemon runs, the first lines of the log wait here.
const QUEUED_MAX: usize = 1_024;

#[derive(Clone)]
pub(super) struct Outbox {
    queue: mpsc::Sender<Notice>,
    is_connected: Arc<AtomicBool>,
}

impl Outbox {
    pub fn new() -> (Self, mpsc::Receiver<Notice>) {
        let (queue, queued) = mpsc::channel(QUEUED_MAX);
        (Self { queue, is_connected: Arc::default() }, queued)
    }

    /// Creates the outbox, and directs the process's log and its panics to it.
    pub fn for_logs() -> (Self, mpsc::Receiver<Notice>) {
        let (outbox, queued) = Self::new();
        let queue = outbox.queue.clone();
        forward_log(move |is_warning, text| drop(queue.try_send(Notice::Log { is_warning, text })));
        std::panic::set_hook(Box::new(|panic| tracing::error!("{panic}")));
        (outbox, queued)
    }

    pub fn set_connected(&self, is_connected: bool) {
        self.is_connected.store(is_connected, Ordering::Relaxed);
    }

    /// Queues a message that is useless later. Returns false if no daemon will get it now.
    pub fn ask(&self, notice: Notice) -> bool {
        self.is_connected.load(Ordering::Relaxed) && self.queue.try_send(notice).is_ok()
    }

    pub async fn respond(&self, notice: Notice) {
        let _ = self.queue.send(notice).await;
    }
}
