//! Outbound messages for one peer: a bounded queue and the stream that drains it.
//!
//! Each peer in use has one task. It opens its stream when a persistent link is desired, a message is queued, or the
//! peer has opened its own stream; either end can thus establish a link. Only this task reports the link's state, which
//! keeps those events in order.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::BytesMut;
use futures::StreamExt;
use libp2p::Stream;
use rialto_data::base::ids::PeerId;
use rialto_data::wire::{self, Incoming, Message, STREAM_IDLE_MS};
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::sync::{Notify, broadcast, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::codec::FramedRead;
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt};

use super::access::StreamKind;
use super::backoff::{REDIAL, with_jitter};
use super::context::Shared;
use super::frames::{HEADER_BYTES, Packet, codec};
use super::liveness::Lifeline;
use super::{MeshEvent, OpenError};

/// Maximum number and total size of the messages queued for one peer.
const QUEUE_MAX: usize = 1024;
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// Maximum number of responses queued for one inbound stream.
const RESPONSES_MAX: usize = 4;
/// Target size of one write.
const WRITE_BYTES: usize = 64 << 10;
/// A buffer that has grown beyond this size is freed after the write.
const BUFFER_BYTES_MAX: usize = 256 << 10;
/// A stream on the LAN that accepts no data for this long is considered dead.
pub(super) const STALL_MAX: Duration = Duration::from_secs(5);
/// A stream that is not part of a persistent link closes after this long without traffic in either direction.
const IDLE: Duration = Duration::from_millis(STREAM_IDLE_MS);
/// When both peers want a link, the one with the higher key waits this long for the other to dial.
const HEAD_START: Duration = Duration::from_millis(200);
/// A stream that lasted this long resets the backoff.
const LASTING: Duration = Duration::from_secs(2);
/// Timeout for flushing queued messages at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// The failed attempt at which a rejected protocol is logged. Earlier, the peer may just not know of this peer's
/// admission yet.
const UNSUPPORTED_LOG_ATTEMPT: u32 = 4;

/// The outbound queue and link state for one peer.
pub(super) struct Outbox {
    queue: mpsc::Sender<Packet>,
    queued_bytes: AtomicUsize,
    /// Messages to write back on all inbound streams.
    responses: broadcast::Sender<Packet>,
    state: Mutex<LinkState>,
    /// Wakes the task after a state change.
    wake: Notify,
    /// The time of the last message in either direction, in milliseconds after `created`.
    last_message: AtomicU64,
    created: Instant,
}

#[derive(Default)]
struct LinkState {
    /// Whether a persistent link is desired.
    wanted: bool,
    /// Whether the peer has opened a stream and may be waiting for one in return.
    called: bool,
    /// The number of open inbound streams.
    inbound: u32,
    /// Whether the number of inbound streams dropped to zero since the last check.
    inbound_lost: bool,
    /// Whether a new path has appeared since the last attempt began.
    hurried: bool,
}

impl Outbox {
    /// Returns a peer's outbox, creating it and its task if necessary.
    pub(super) fn of(shared: &Arc<Shared>, peer: PeerId) -> Arc<Outbox> {
        let mut all = shared.outboxes.lock().expect("the lock is not poisoned");
        let make = || {
            let (queue, waiting) = mpsc::channel(QUEUE_MAX);
            let outbox = Arc::new(Outbox::new(queue));
            let sender = Sender {
                shared: shared.clone(),
                outbox: outbox.clone(),
                peer,
                waiting,
                first: None,
                outbound: false,
                reported: false,
            };
            shared.spawn_essential(sender.run());
            outbox
        };
        all.entry(peer).or_insert_with(make).clone()
    }

    fn new(queue: mpsc::Sender<Packet>) -> Self {
        Self {
            queue,
            queued_bytes: AtomicUsize::new(0),
            responses: broadcast::Sender::new(RESPONSES_MAX),
            state: Mutex::default(),
            wake: Notify::new(),
            last_message: AtomicU64::new(0),
            created: Instant::now(),
        }
    }

    /// Queues a message. Returns `false` if it was dropped.
    pub(super) fn send(shared: &Arc<Shared>, to: PeerId, packet: Packet) -> bool {
        // The task exits only when no sender holds the outbox, so this queue will be drained.
        let outbox = Outbox::of(shared, to);
        let size = packet.size();
        if outbox.queued_bytes.fetch_add(size, Relaxed) + size > QUEUE_BYTES_MAX
            || outbox.queue.try_send(packet).is_err()
        {
            outbox.queued_bytes.fetch_sub(size, Relaxed);
            return false;
        }
        true
    }

    /// Queues a message for all inbound streams. Returns `false` if there is none.
    pub(super) fn respond(&self, packet: Packet) -> bool {
        self.responses.send(packet).is_ok()
    }

    /// Subscribes an inbound stream to the messages of [`Outbox::respond`].
    pub(super) fn responses(&self) -> broadcast::Receiver<Packet> {
        self.responses.subscribe()
    }

    pub(super) fn want(&self, wanted: bool) {
        self.change(|state| state.wanted = wanted);
    }

    /// Ends the backoff, because a new path has appeared.
    pub(super) fn hurry(&self) {
        self.change(|state| state.hurried = true);
    }

    /// Records a new inbound stream.
    pub(super) fn inbound_came(&self) {
        self.touch();
        self.change(|state| {
            state.inbound += 1;
            state.called = true;
        });
    }

    /// Records the end of an inbound stream.
    pub(super) fn inbound_went(&self) {
        self.change(|state| {
            state.inbound -= 1;
            state.inbound_lost |= state.inbound == 0;
        });
    }

    /// Records traffic in either direction.
    pub(super) fn touch(&self) {
        self.last_message.store(self.created.elapsed().as_millis() as u64, Relaxed);
    }

    /// Wakes the task after a connection change.
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    fn change(&self, change: impl FnOnce(&mut LinkState)) {
        change(&mut self.state.lock().expect("the lock is not poisoned"));
        self.wake.notify_one();
    }

    fn idle_at(&self) -> Instant {
        self.created + Duration::from_millis(self.last_message.load(Relaxed)) + IDLE
    }

    /// Whether the outbound stream is idle and should close. If so, it clears the peer's request for a stream, which
    /// this stream has served. Otherwise the two peers would reopen streams to each other forever.
    fn close_if_idle(&self) -> bool {
        let mut state = self.state.lock().expect("the lock is not poisoned");
        let is_idle = self.idle_at() <= Instant::now();
        state.called &= !is_idle;
        is_idle
    }
}

/// The task that drains an outbox.
struct Sender {
    shared: Arc<Shared>,
    outbox: Arc<Outbox>,
    peer: PeerId,
    waiting: mpsc::Receiver<Packet>,
    /// A message that was dequeued before the stream was open.
    first: Option<Packet>,
    /// Whether the outbound stream is open.
    outbound: bool,
    /// The link state last reported to the driver.
    reported: bool,
}

impl Sender {
    async fn run(mut self) {
        let mut backoff = REDIAL;
        while self.rest().await {
            if self.first.is_none() {
                self.let_the_other_dial().await;
            }
            if std::mem::take(&mut self.outbox.state.lock().expect("the lock is not poisoned").hurried) {
                backoff.reset();
            }
            let opened = tokio::select! {
                opened = self.shared.open(self.peer, StreamKind::Link, &[]) => opened,
                () = self.shared.stop.cancelled() => return,
            };
            match opened {
                Ok((stream, lifeline)) => {
                    let since = Instant::now();
                    self.carry(stream, &lifeline).await;
                    self.outbound = false;
                    self.report_link().await;
                    if since.elapsed() > LASTING {
                        backoff.reset();
                    }
                }
                Err(error) => self.drop_queued(&error, backoff.failures()),
            }
            if self.wanted() {
                self.pause(with_jitter(backoff.fail())).await;
            }
        }
    }

    /// Waits for a reason to open a stream. Returns `false` if the task should exit.
    async fn rest(&mut self) -> bool {
        loop {
            self.report_link().await;
            {
                let mut all = self.shared.outboxes.lock().expect("the lock is not poisoned");
                let mut state = self.outbox.state.lock().expect("the lock is not poisoned");
                if self.shared.stop.is_cancelled() {
                    return false;
                }
                let called = std::mem::take(&mut state.called);
                if state.wanted || called || self.first.is_some() || !self.waiting.is_empty() {
                    return true;
                }
                // The map and this task hold two references. Any other belongs to a sender or an inbound stream.
                if state.inbound == 0 && Arc::strong_count(&self.outbox) <= 2 {
                    all.remove(&self.peer);
                    return false;
                }
            }
            tokio::select! {
                packet = self.waiting.recv() => self.first = packet,
                () = self.outbox.wake.notified() => {}
                () = self.shared.stop.cancelled() => {}
            }
        }
    }

    /// Avoids simultaneous dials, which are harmless but waste a connection.
    async fn let_the_other_dial(&self) {
        let until = Instant::now() + HEAD_START;
        while self.shared.me > self.peer && self.wanted() && !self.shared.access.is_connected(&self.peer) {
            tokio::select! {
                () = sleep_until(until) => return,
                () = self.outbox.wake.notified() => {}
                () = self.shared.stop.cancelled() => return,
            }
        }
    }

    /// Sends messages until the stream fails or is no longer needed.
    async fn carry(&mut self, stream: Stream, lifeline: &Lifeline) {
        let (reader, mut writer) = tokio::io::split(stream.compat());
        let mut responses = FramedRead::with_capacity(reader, codec(), 0);
        let mut buffer = BytesMut::new();
        self.outbox.touch();
        self.outbox.state.lock().expect("the lock is not poisoned").called = false;
        self.outbound = true;
        self.report_link().await;
        if let Some(packet) = self.first.take()
            && !self.write(packet, &mut buffer, &mut writer).await
        {
            return;
        }
        loop {
            let idle_at = self.outbox.idle_at();
            tokio::select! {
                packet = self.waiting.recv() => {
                    let Some(packet) = packet else { return };
                    if !self.write(packet, &mut buffer, &mut writer).await {
                        return;
                    }
                }
                response = responses.next() => {
                    let Some(Ok(bytes)) = response else { return };
                    self.take_response(&bytes).await;
                }
                () = self.outbox.wake.notified() => self.report_link().await,
                () = lifeline.closed.cancelled() => return,
                () = sleep_until(idle_at), if !self.wanted() => {
                    if self.outbox.close_if_idle() {
                        let _ = timeout(STALL_MAX, writer.shutdown()).await;
                        return;
                    }
                }
                () = self.shared.stop.cancelled() => {
                    let flush = async {
                        while let Ok(packet) = self.waiting.try_recv() {
                            if !self.write(packet, &mut buffer, &mut writer).await {
                                return;
                            }
                        }
                        let _ = writer.shutdown().await;
                    };
                    let _ = timeout(SHUTDOWN_TIMEOUT, flush).await;
                    return;
                }
            }
        }
    }

    /// Passes on a message that the peer wrote back on the outbound stream.
    async fn take_response(&self, bytes: &[u8]) {
        match wire::receive(bytes) {
            Ok(Incoming::Message(message @ Message::Sightings(_))) => {
                self.shared.incoming.add(message.kind(), bytes.len() + HEADER_BYTES);
                self.shared.emit(MeshEvent::Message { from: self.peer, message }).await;
            }
            Ok(_) => self.shared.counters.unknown.add(1),
            Err(_) => self.shared.counters.malformed.add(1),
        }
    }

    /// Writes a message together with other queued ones. Returns `false` if the write failed.
    async fn write(&mut self, first: Packet, buffer: &mut BytesMut, to: &mut WriteHalf<Compat<Stream>>) -> bool {
        let mut count = 0;
        let mut next = Some(first);
        while let Some(packet) = next {
            self.outbox.queued_bytes.fetch_sub(packet.size(), Relaxed);
            packet.write_to(buffer);
            self.shared.outgoing.add(packet.kind(), packet.size() + HEADER_BYTES);
            count += 1;
            next = if buffer.len() < WRITE_BYTES { self.waiting.try_recv().ok() } else { None };
        }
        let written = write_all(buffer, to, self.shared.wires.patience(&self.peer, STALL_MAX)).await;
        buffer.clear();
        if buffer.capacity() > BUFFER_BYTES_MAX {
            *buffer = BytesMut::new();
        }
        if written {
            self.outbox.touch();
            self.shared.counters.sent.add(count);
        } else {
            self.shared.counters.dropped.add(count);
        }
        written
    }

    /// Drops the queued messages after a failed attempt, because they would go stale.
    fn drop_queued(&mut self, error: &OpenError, attempts: u32) {
        let mut dropped = 0;
        while let Some(packet) = self.first.take().or_else(|| self.waiting.try_recv().ok()) {
            self.outbox.queued_bytes.fetch_sub(packet.size(), Relaxed);
            dropped += 1;
        }
        self.shared.counters.dropped.add(dropped);
        if let OpenError::Unsupported(protocol) = error {
            self.shared.counters.unsupported.add(1);
            if attempts == UNSUPPORTED_LOG_ATTEMPT {
                let peer = self.peer;
                tracing::warn!(%peer, "the peer does not accept {protocol}: it runs another version, or does not know this peer as a \
                     member");
            }
        }
        tracing::debug!(peer = %self.peer, %error, dropped, attempts, "cannot open a link stream");
    }

    /// Waits before the next attempt. Returns early if the peer connects first, or a new path appears.
    async fn pause(&self, time: Duration) {
        let over = sleep(time);
        tokio::pin!(over);
        while !self.outbox.state.lock().expect("the lock is not poisoned").hurried {
            tokio::select! {
                () = &mut over => return,
                () = self.shared.stop.cancelled() => return,
                () = self.outbox.wake.notified() => {
                    let called = self.outbox.state.lock().expect("the lock is not poisoned").called;
                    if called || !self.wanted() || self.shared.access.is_connected(&self.peer) {
                        return;
                    }
                }
            }
        }
    }

    /// Reports link state changes to the driver. A loss is reported even if the link is already back, because messages
    /// in flight were lost.
    async fn report_link(&mut self) {
        let (up, lost) = {
            let mut state = self.outbox.state.lock().expect("the lock is not poisoned");
            let lost = std::mem::take(&mut state.inbound_lost);
            (self.outbound && state.wanted && state.inbound > 0, lost)
        };
        if self.reported && (lost || !up) {
            self.reported = false;
            self.shared.emit(MeshEvent::Link { peer: self.peer, up: false }).await;
        }
        if up && !self.reported {
            self.reported = true;
            self.shared.emit(MeshEvent::Link { peer: self.peer, up: true }).await;
        }
    }

    fn wanted(&self) -> bool {
        self.outbox.state.lock().expect("the lock is not poisoned").wanted
    }
}

/// Writes all bytes. The timeout applies to each step, so a slow peer is fine as long as it makes progress.
async fn write_all(bytes: &[u8], to: &mut WriteHalf<Compat<Stream>>, stall_max: Duration) -> bool {
    let mut rest = bytes;
    while !rest.is_empty() {
        match timeout(stall_max, to.write(rest)).await {
            Ok(Ok(taken)) if taken > 0 => rest = &rest[taken..],
            _ => return false,
        }
    }
    matches!(timeout(stall_max, to.flush()).await, Ok(Ok(())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_stream_clears_the_peers_request_until_it_opens_another() {
        let mut outbox = Outbox::new(mpsc::channel(1).0);
        let is_called = |outbox: &Outbox| outbox.state.lock().unwrap().called;
        outbox.inbound_came();
        assert!(!outbox.close_if_idle() && is_called(&outbox), "an inbound stream has just opened");
        outbox.created -= IDLE;
        assert!(outbox.close_if_idle() && !is_called(&outbox));
        outbox.inbound_came();
        assert!(!outbox.close_if_idle() && is_called(&outbox));
    }
}
