//! Queues the messages to the daemon. They include the log, because the daemon knows its format and its destination.

use std::fmt::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::mpsc;
use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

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
        let _ = tracing::subscriber::set_global_default(outbox.clone());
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

impl Subscriber for Outbox {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO && metadata.target().starts_with("rialto")
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(text, "{value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        let _ = self.queue.try_send(Notice::Log { is_warning: *event.metadata().level() <= Level::WARN, text });
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
