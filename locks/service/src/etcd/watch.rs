//! etcd's Watch service.
//!
//! Each watcher has a revision cursor and reads later changes from the store's history, so no events are buffered for a
//! slow watcher. A watcher that falls behind the history is cancelled with a compaction error.
//!
//! Clients resume after the last revision that they received, so the events of one revision share a response. Only a
//! watcher that sets `fragment` gets a large revision in parts, and no other response comes between them.

use std::collections::BTreeMap;
use std::future::pending;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt, stream};
use prost::Message;
use rialto_locks::kv::Span;
use rialto_locks::store::Change;
use rialto_locks::{RequestError, Store};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval_at, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::kv::key_of;
use super::messages::*;
use super::{ResponseStream, header, stopped, to_status};
use crate::{Group, Permit, Slot};

/// The number of changes after which a read of the history ends with the current revision.
const CHANGES_MAX: usize = 256;
/// The maximum size of a response's events, unless they cannot be split. Most gRPC clients accept 4 MiB.
const BATCH_BYTES_MAX: usize = 3 << 19;
/// The most that protobuf adds to an event in a response: a tag and a length.
const EVENT_FRAMING_BYTES: usize = 5;
/// The maximum number of watchers per stream. The Go client puts all its watchers on one.
const WATCHERS_MAX: usize = 65_536;
const ALL_WATCHERS: RangeInclusive<i64> = i64::MIN..=i64::MAX;
/// The maximum number of responses that are buffered for a client.
const RESPONSES_MAX: usize = 64;
/// Only one response above this size is buffered for a client.
const SMALL_RESPONSE_BYTES_MAX: usize = 32 << 10;
/// The interval of progress notifications, for idle watchers that request them.
const PROGRESS_EVERY: Duration = Duration::from_secs(600);
/// A stream that requires a leader fails after this long without one. An election takes less.
const LEADERLESS_MAX: Duration = Duration::from_millis(1_500);
/// The same on slow links, in round trips.
const ELECTION_ROUND_TRIPS: u64 = 20;

struct Watcher {
    span: Span,
    /// The first revision that the watcher has not seen.
    next: i64,
    wants_puts: bool,
    wants_deletes: bool,
    wants_previous: bool,
    wants_progress: bool,
    wants_fragments: bool,
    /// Whether the watcher has had no event in the current progress interval.
    is_idle: bool,
    _permit: Permit,
}

/// Serves one stream of watchers. With `ends`, the stream closes as soon as one watcher is cancelled by compaction.
/// That suits clients that ignore the cancel reason.
pub fn watch<S>(group: Group, params: S, ends: bool) -> ResponseStream<WatchResponse>
where
    S: Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
{
    let (answers, answered) = mpsc::channel(RESPONSES_MAX);
    tokio::spawn(async move {
        let mut watching =
            WatchStream { group, watchers: BTreeMap::new(), next_id: 0, is_cut_off: false, answers, ends };
        // `None` means that the client disconnected.
        let _ = watching.run(params).await;
    });
    ResponseStream::of(ReceiverStream::new(answered))
}

/// Ends the stream with `NoLeader` when the group loses its leader, so that the client can try another endpoint.
pub fn while_led<A: Send + 'static>(group: &Group, answers: ResponseStream<A>) -> ResponseStream<A> {
    let lost = leaderless(group.clone()).map(|()| to_status(RequestError::NoLeader));
    ResponseStream::of(stream::unfold(answers.take_until(lost.boxed()), |mut answers| async move {
        let answer = match answers.next().await {
            Some(answer) => answer,
            // A stream that ended by itself gets no extra error.
            None => Err(answers.take_result()?),
        };
        Some((answer, answers))
    }))
}

/// Returns once the group has had no leader for `LEADERLESS_MAX`.
async fn leaderless(group: Group) {
    let mut told = group.changes();
    while told.wait_for(|told| told.leader == 0).await.is_ok() {
        let on_slow_links = Duration::from_millis(group.carry.round_trip_ms().saturating_mul(ELECTION_ROUND_TRIPS));
        match timeout(LEADERLESS_MAX.max(on_slow_links), told.wait_for(|told| told.leader != 0)).await {
            Ok(Ok(_)) => {}
            Ok(Err(_)) => break,
            Err(_) => return,
        }
    }
    // The replica has stopped. The response stream reports that itself.
    pending().await
}

struct WatchStream {
    group: Group,
    watchers: BTreeMap<i64, Watcher>,
    /// The next automatic watch ID. IDs are not reused, because a client may cancel a watcher long after it has ended.
    next_id: i64,
    /// Whether the last attempt to learn the group's current revision failed.
    is_cut_off: bool,
    answers: mpsc::Sender<Result<WatchResponse, Status>>,
    ends: bool,
}

impl WatchStream {
    async fn run<S>(&mut self, mut params: S) -> Option<()>
    where
        S: Stream<Item = Result<WatchRequest, Status>> + Send + Unpin,
    {
        let mut revisions = self.group.revisions();
        let mut progress = interval_at(Instant::now() + PROGRESS_EVERY, PROGRESS_EVERY);
        loop {
            tokio::select! {
                request = params.next() => self.handle_request(request?.ok()?).await?,
                changed = revisions.changed() => {
                    if changed.is_err() {
                        return self.fail().await;
                    }
                    self.catch_up(ALL_WATCHERS).await?;
                }
                _ = progress.tick() => self.send_progress().await?,
                () = self.answers.closed() => return None,
            }
        }
    }

    /// Ends the stream with an error, which makes the client reconnect. It would treat a clean end as final.
    async fn fail<T>(&self) -> Option<T> {
        let _ = self.answers.send(Err(stopped())).await;
        None
    }

    /// Reads the local store, or ends the stream if the replica is out of service.
    async fn look<T: Send + 'static>(&self, look: impl FnOnce(&Store) -> T + Send + 'static) -> Option<T> {
        match self.group.look_at_store(look).await {
            Ok(seen) => Some(seen),
            Err(_) => self.fail().await,
        }
    }

    async fn handle_request(&mut self, request: WatchRequest) -> Option<()> {
        match request.request {
            Some(AnyWatch::Create(create)) => self.create(create).await,
            Some(AnyWatch::Cancel(WatchCancelRequest { watch_id })) => {
                if self.watchers.remove(&watch_id).is_some() {
                    self.send(WatchResponse { watch_id, canceled: true, ..self.plain() }).await?;
                }
                Some(())
            }
            Some(AnyWatch::Progress(_)) => {
                self.catch_up(ALL_WATCHERS).await?;
                // Watch ID -1 addresses the whole stream.
                self.notify(self.progress(-1, self.watchers.values())).await
            }
            // A later client may send a kind of request that is unknown here.
            None => Some(()),
        }
    }

    async fn create(&mut self, create: WatchCreateRequest) -> Option<()> {
        // The empty key stands for the lowest one.
        let span = Span { key: if create.key.is_empty() { vec![0] } else { create.key }, end: create.range_end };
        let taken = self.watchers.contains_key(&create.watch_id);
        let error = match create.watch_id {
            _ if !span.contains(&span.key) => Some("mvcc: watcher range is empty"),
            id if id != 0 && taken => Some("mvcc: duplicate watch ID provided on the WatchStream"),
            _ if self.watchers.len() >= WATCHERS_MAX => Some("too many watchers on one stream"),
            _ => None,
        };
        let admitted = match error {
            Some(reason) => Err(reason.to_owned()),
            None => self.group.reserve(Slot::Watcher).map_err(|error| error.to_string()),
        };
        let permit = match admitted {
            Ok(permit) => permit,
            Err(cancel_reason) => {
                let answer = WatchResponse { watch_id: -1, created: true, canceled: true, ..self.plain() };
                return self.send(WatchResponse { cancel_reason, ..answer }).await;
            }
        };
        let watch_id = if create.watch_id == 0 { self.free_id() } else { create.watch_id };
        // The local store may lack writes that other members have acknowledged, and the watcher would report them as
        // new. Without a quorum the watcher starts from the local store, as in etcd.
        if !self.is_cut_off || self.group.told().leader != 0 {
            self.is_cut_off = self.group.fresh().await.is_err();
        }
        let now = self.look(Store::revision).await?;
        let watcher = Watcher {
            span,
            next: if create.start_revision > 0 { create.start_revision } else { now + 1 },
            wants_puts: !create.filters.contains(&0),
            wants_deletes: !create.filters.contains(&1),
            wants_previous: create.prev_kv,
            wants_progress: create.progress_notify,
            wants_fragments: create.fragment,
            is_idle: true,
            _permit: permit,
        };
        self.watchers.insert(watch_id, watcher);
        self.send(WatchResponse { watch_id, created: true, header: header(&self.group, now), ..Default::default() })
            .await?;
        self.catch_up(watch_id..=watch_id).await
    }

    fn free_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn plain(&self) -> WatchResponse {
        WatchResponse { header: header(&self.group, self.group.told().revision), ..WatchResponse::default() }
    }

    /// Builds a progress notification with the highest revision that all of `watchers` have received. Returns `None`
    /// if one of them is ahead of this replica, because its client would resume from the lower revision.
    fn progress<'a>(&self, watch_id: i64, watchers: impl IntoIterator<Item = &'a Watcher>) -> Option<WatchResponse> {
        let now = self.group.told().revision;
        let mut received = watchers.into_iter().map(|watcher| watcher.next - 1);
        let seen = received.try_fold(now, |lowest, own| (own <= now).then_some(lowest.min(own)))?;
        Some(WatchResponse { watch_id, header: header(&self.group, seen), ..WatchResponse::default() })
    }

    async fn notify(&self, progress: Option<WatchResponse>) -> Option<()> {
        let Some(progress) = progress else { return Some(()) };
        self.send(progress).await
    }

    async fn send(&self, answer: WatchResponse) -> Option<()> {
        enqueue(&self.answers, answer).await
    }

    /// Notifies the idle watchers that want it, and starts the next progress interval.
    async fn send_progress(&mut self) -> Option<()> {
        for (watch_id, watcher) in self.watchers.iter().filter(|(_, one)| one.wants_progress && one.is_idle) {
            self.notify(self.progress(*watch_id, [watcher])).await?;
        }
        self.watchers.values_mut().for_each(|watcher| watcher.is_idle = true);
        Some(())
    }

    /// Sends the watchers with these IDs all changes up to the current revision. They share each read of the history.
    async fn catch_up(&mut self, ids: RangeInclusive<i64>) -> Option<()> {
        let mut goal = None;
        while let Some(from) = self.watchers.range(ids.clone()).map(|(_, watcher)| watcher.next).min() {
            // Stopping at the goal lets the stream handle requests while writes keep arriving.
            if goal.is_some_and(|goal| from > goal) {
                break;
            }
            let look = self.look(move |store| (store.changes(from, CHANGES_MAX), store.compacted(), store.revision()));
            let (changes, compacted, revision) = look.await?;
            goal.get_or_insert(revision);
            let Ok(changes) = changes else {
                self.cancel_compacted(ids.clone(), compacted).await?;
                continue;
            };
            let last = changes.last().map_or(revision, |change| change.revision);
            let header = header(&self.group, last);
            for (&watch_id, watcher) in self.watchers.range_mut(ids.clone()) {
                let unseen = &changes[changes.partition_point(|change| change.revision < watcher.next)..];
                let mut has_events = false;
                for Batch { events, revision, fragment } in Batches::new(watcher, unseen, last) {
                    has_events = true;
                    let header = header.clone().map(|header| ResponseHeader { revision, ..header });
                    let answer = WatchResponse { header, watch_id, events, fragment, ..WatchResponse::default() };
                    enqueue(&self.answers, answer).await?;
                }

                watcher.next = watcher.next.max(last + 1);
                if has_events {
                    watcher.is_idle = false;
                }
            }
        }
        Some(())
    }

    /// Cancels the watchers with these IDs whose next changes have been discarded.
    async fn cancel_compacted(&mut self, ids: RangeInclusive<i64>, compacted: i64) -> Option<()> {
        let behind = self.watchers.range(ids).filter(|(_, watcher)| watcher.next < compacted);
        for watch_id in behind.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.watchers.remove(&watch_id);
            let answer = WatchResponse { watch_id, canceled: true, compact_revision: compacted, ..self.plain() };
            let answer = WatchResponse { cancel_reason: RequestError::Compacted.to_string(), ..answer };
            self.send(answer).await.filter(|()| !self.ends)?;
        }
        Some(())
    }
}

/// Buffers a response for the client. Returns `None` if it has disconnected.
async fn enqueue(answers: &mpsc::Sender<Result<WatchResponse, Status>>, answer: WatchResponse) -> Option<()> {
    // A large response waits for an empty buffer, so that a client that does not read holds little memory.
    if answer.encoded_len() > SMALL_RESPONSE_BYTES_MAX {
        drop(answers.reserve_many(answers.max_capacity()).await.ok()?);
    }
    answers.send(Ok(answer)).await.ok()
}

/// The events of one response.
struct Batch {
    events: Vec<Event>,
    /// The revision up to which the watcher has all events, once it has the remaining fragments too.
    revision: i64,
    /// Whether the next batch continues this revision.
    fragment: bool,
}

/// Divides a watcher's changes into batches. It copies their values only when a batch is needed.
struct Batches<'a> {
    watcher: &'a Watcher,
    changes: &'a [Change],
    /// The revision up to which `changes` is complete.
    last: i64,
    /// The revision that the previous batch left incomplete.
    continued: Option<i64>,
}

impl<'a> Batches<'a> {
    fn new(watcher: &'a Watcher, changes: &'a [Change], last: i64) -> Self {
        Self { watcher, changes, last, continued: None }
    }
}

impl Iterator for Batches<'_> {
    type Item = Batch;

    fn next(&mut self) -> Option<Batch> {
        // A client joins the fragments into one response with one header, so no later revision may join them.
        let last = self.continued.take().unwrap_or(self.last);
        let changes = self.changes;
        let end = changes.partition_point(|change| change.revision <= last);

        let mut events = Vec::new();
        let mut bytes = 0;
        // The revision of the newest event, and the number of events before that revision.
        let mut revision = 0;
        let mut earlier_events = 0;
        for (index, change) in changes[..end].iter().enumerate() {
            let Some(event) = event(self.watcher, change) else { continue };
            if change.revision != revision {
                revision = change.revision;
                earlier_events = events.len();
            }

            bytes += event.encoded_len() + EVENT_FRAMING_BYTES;
            let is_full = bytes > BATCH_BYTES_MAX && !events.is_empty();
            if is_full && earlier_events > 0 {
                // The whole revision moves to the next batch, where it may fit.
                events.truncate(earlier_events);
                self.changes = &changes[changes.partition_point(|change| change.revision < revision)..];
                return Some(Batch { events, revision: revision - 1, fragment: false });
            }
            if is_full && self.watcher.wants_fragments {
                self.changes = &changes[index..];
                self.continued = Some(revision);
                return Some(Batch { events, revision, fragment: true });
            }
            events.push(event);
        }

        self.changes = &changes[end..];
        (!events.is_empty()).then_some(Batch { events, revision: last, fragment: false })
    }
}

/// Converts a change to an event, if the watcher's range and filters match it.
fn event(watcher: &Watcher, change: &Change) -> Option<Event> {
    const PUT: i32 = 0;
    const DELETE: i32 = 1;
    if !watcher.span.contains(change.name()) {
        return None;
    }
    let prev_kv = change.previous.as_deref().filter(|_| watcher.wants_previous).map(key_of);
    match &change.key {
        Some(key) => watcher.wants_puts.then(|| Event { r#type: PUT, kv: Some(key_of(key)), prev_kv }),
        None => {
            let kv = KeyValue { key: change.name().to_vec(), mod_revision: change.revision, ..KeyValue::default() };
            watcher.wants_deletes.then_some(Event { r#type: DELETE, kv: Some(kv), prev_kv })
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rialto_locks::kv;
    use tokio::sync::watch::channel;

    use super::*;
    use crate::GroupStatus;

    #[tokio::test]
    async fn a_stream_that_ends_by_itself_keeps_its_own_error() {
        // A running replica with a leader, then a stopped replica with and without one.
        for (lives, leader) in [(true, 1), (false, 1), (false, 0)] {
            let (send, told) = channel(GroupStatus { leader, ..GroupStatus::default() });
            let _tell = lives.then_some(send);
            let group = Group::stopped(told);
            let answers = ResponseStream::of(stream::iter([Ok(1), Err(stopped())]));
            let heartbeat_seen =
                while_led(&group, answers).collect::<Vec<_>>().now_or_never().expect("the stream has ended");
            let words: Vec<_> = heartbeat_seen.iter().map(|one| one.as_ref().map_err(Status::message)).collect();
            assert_eq!(words, [Ok(&1), Err(stopped().message())], "{lives} {leader}");
        }
    }

    /// Returns the number of events, the revision and the fragment flag of each batch for a watcher of the prefix `a`.
    /// Each write has a revision, a key and a size in KiB. The history is complete up to revision 9.
    fn batches(writes: &[(i64, &str, usize)], wants_fragments: bool) -> Vec<(usize, i64, bool)> {
        let group = Group::stopped(channel(GroupStatus::default()).1);
        let watcher = Watcher {
            span: Span { key: "a".into(), end: "b".into() },
            next: 1,
            wants_puts: true,
            wants_deletes: true,
            wants_previous: false,
            wants_progress: false,
            wants_fragments,
            is_idle: true,
            _permit: group.reserve(Slot::Watcher).unwrap(),
        };
        let changes = writes.iter().map(|&(revision, key, kib)| {
            let key = kv::KeyValue { key: key.into(), value: vec![0; kib << 10], ..kv::KeyValue::default() };
            Change { revision, key: Some(Arc::new(key)), previous: None }
        });
        let changes: Vec<Change> = changes.collect();
        Batches::new(&watcher, &changes, 9).map(|batch| (batch.events.len(), batch.revision, batch.fragment)).collect()
    }

    #[test]
    fn a_batch_ends_before_the_revision_that_does_not_fit() {
        let writes = [(2, "a", 600), (3, "other", 1_000), (4, "a1", 600), (4, "a2", 600), (5, "a", 1), (6, "a", 600)];
        for wants_fragments in [false, true] {
            assert_eq!(batches(&writes, wants_fragments), [(1, 3, false), (3, 5, false), (1, 9, false)]);
            assert_eq!(batches(&writes[1..2], wants_fragments), []);
        }
    }

    #[test]
    fn a_large_revision_is_split_only_for_a_watcher_that_wants_fragments() {
        let writes = [(2, "a", 1), (3, "a1", 1_000), (3, "a2", 2_000), (3, "a3", 1_000), (3, "z", 1_000), (4, "a", 1)];
        assert_eq!(batches(&writes, false), [(1, 2, false), (3, 3, false), (1, 9, false)]);
        assert_eq!(batches(&writes, true), [(1, 2, false), (1, 3, true), (1, 3, true), (1, 3, false), (1, 9, false)]);
    }

    #[test]
    fn only_one_large_response_is_buffered() {
        let (answers, mut answered) = mpsc::channel(RESPONSES_MAX);
        let response = |bytes| {
            let kv = Some(KeyValue { value: vec![0; bytes], ..KeyValue::default() });
            WatchResponse { events: vec![Event { kv, ..Event::default() }], ..WatchResponse::default() }
        };
        let is_buffered = |bytes| enqueue(&answers, response(bytes)).now_or_never() == Some(Some(()));

        assert!(is_buffered(SMALL_RESPONSE_BYTES_MAX));
        assert!(!is_buffered(SMALL_RESPONSE_BYTES_MAX));
        assert!(answered.try_recv().is_ok());
        assert!(is_buffered(SMALL_RESPONSE_BYTES_MAX) && is_buffered(1));
    }

    #[test]
    fn progress_is_neither_ahead_of_a_watcher_nor_before_its_start() {
        let group = Group::stopped(channel(GroupStatus { revision: 9, ..GroupStatus::default() }).1);
        let watcher = |next| Watcher {
            span: Span::one("a"),
            next,
            wants_puts: true,
            wants_deletes: true,
            wants_previous: false,
            wants_progress: true,
            wants_fragments: false,
            is_idle: true,
            _permit: group.reserve(Slot::Watcher).unwrap(),
        };
        let watchers = BTreeMap::from([(1, watcher(8)), (2, watcher(10)), (3, watcher(99))]);
        let watching =
            WatchStream { group, watchers, next_id: 0, is_cut_off: false, answers: mpsc::channel(1).0, ends: false };
        let seen = |answer: Option<WatchResponse>| answer.map(|answer| answer.header.unwrap().revision);
        assert_eq!(seen(watching.progress(-1, watching.watchers.values().take(2))), Some(7));
        assert_eq!(seen(watching.progress(-1, watching.watchers.values())), None);
        for (id, expected) in [(1, Some(7)), (2, Some(9)), (3, None)] {
            assert_eq!(seen(watching.progress(id, watching.watchers.get(&id))), expected, "{id}");
        }
    }
}
