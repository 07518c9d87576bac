//! Tells streams that their connection has closed, and decides when a connection needs a probe.
//!
//! The kernel of a frozen peer still acknowledges TCP segments, and an API stream may be silent for hours. A connection
//! with such a stream is therefore probed: it offers a protocol that no peer supports, and a running peer refuses it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use libp2p::StreamProtocol;
use tokio::time::{Sleep, sleep};
use tokio_util::sync::CancellationToken;

use super::access::StreamKind;

pub(super) const PROBE: StreamProtocol = StreamProtocol::new("/rialto/probe");
/// The interval between probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A connection closes if a probe gets no response within this time. It is long, so that sessions survive a brief pause.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// A stream's view of its connection.
#[derive(Debug)]
pub(super) struct Lifeline {
    pub closed: CancellationToken,
    /// The connection is probed for as long as a stream holds this.
    pub watched: Option<Arc<()>>,
}

/// The state of one connection. Dropping it fails the connection's streams.
#[derive(Default)]
pub(super) struct Liveness {
    closed: CancellationToken,
    watched: Arc<()>,
    next_probe: Option<Pin<Box<Sleep>>>,
}

impl Liveness {
    /// Registers a new stream. The other kinds of stream have heartbeats or timeouts of their own.
    pub(super) fn lifeline(&mut self, kind: StreamKind) -> Lifeline {
        let watched = (kind == StreamKind::Api).then(|| self.watched.clone());
        if watched.is_some() && self.next_probe.is_none() {
            self.next_probe = Some(Box::pin(sleep(PROBE_INTERVAL)));
        }
        Lifeline { closed: self.closed.clone(), watched }
    }

    /// Whether a probe is due. After `true`, the caller must poll again, which starts the next interval.
    pub(super) fn poll_probe(&mut self, cx: &mut Context<'_>) -> bool {
        if self.next_probe.as_mut().is_none_or(|due| due.as_mut().poll(cx).is_pending()) {
            return false;
        }
        let is_watched = Arc::strong_count(&self.watched) > 1;
        self.next_probe = is_watched.then(|| Box::pin(sleep(PROBE_INTERVAL)));
        is_watched
    }
}

impl Drop for Liveness {
    fn drop(&mut self) {
        self.closed.cancel();
    }
}
