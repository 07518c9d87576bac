//! etcd's Watch service.
//!
//! Each watcher has a revision cursor and reads later changes from the store's history, so no events are buffered for a
//! slow watcher. A watcher that falls behind the history is cancelled with a compaction error.

use std::collections::BTreeMap;
use std::future::pending;
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt, stream};
use rialto_locks::RequestError;
use rialto_locks::kv::Span;
use rialto_locks::store::Change;
use tokio::sync::mpsc;
use tokio::sync::watch::Receiver;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::kv::key_of;
use super::messages::*;
use super::{ResponseStream, header, stopped, to_status};
use crate::{Group, GroupStatus};

/// The maximum number of changes per response.
const CHANGES_MAX: usize = 256;
/// The maximum number of watchers per stream.
const WATCHERS_MAX: usize = 1024;
/// The maximum number of responses that are buffered for a client.
const RESPONSES_MAX: usize = 64;
/// The interval of progress notifications, for idle watchers that request them.
const PROGRESS_EVERY: Duration = Duration::from_secs(600);
/// A stream that requires a leader fails after this long without one. An election takes less.
const LEADERLESS_MAX: Duration = Duration::from_millis(1_500);

struct Watcher {
    span: Span,
    /// The first revision that the watcher has not seen.
    next: i64,
    wants_puts: bool,
    wants_deletes: bool,
    wants_previous: bool,
    wants_progress: bool,
    quiet_until: Instant,
}

/// Serves one stream of watchers. With `ends`, the stream closes as soon as one watcher is cancelled by compaction.
/// That suits clients that ignore the cancel reason.
pub fn watch<S>(group: Group, params: S, ends: bool) -> ResponseStream<WatchResponse>
where
    S: Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
{
    let (answers, answered) = mpsc::channel(RESPONSES_MAX);
    tokio::spawn(async move {
        let mut watching = WatchStream { group, watchers: BTreeMap::new(), last_id: 0, answers, ends };
        // `None` means that the client disconnected.
        let _ = watching.run(params).await;
    });
    ResponseStream::of(ReceiverStream::new(answered))
}

/// Ends the stream with `NoLeader` when the group loses its leader, so that the client can try another endpoint.
pub fn while_led<A: Send + 'static>(group: &Group, answers: ResponseStream<A>) -> ResponseStream<A> {
    let lost = leaderless(group.changes()).map(|()| to_status(RequestError::NoLeader));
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
async fn leaderless(mut told: Receiver<GroupStatus>) {
    while told.wait_for(|told| told.leader == 0).await.is_ok() {
        match timeout(LEADERLESS_MAX, told.wait_for(|told| told.leader != 0)).await {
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
    last_id: i64,
    answers: mpsc::Sender<Result<WatchResponse, Status>>,
    ends: bool,
}

impl WatchStream {
    async fn run<S>(&mut self, mut params: S) -> Option<()>
    where
        S: Stream<Item = Result<WatchRequest, Status>> + Send + Unpin,
    {
        let mut revisions = self.group.revisions();
        loop {
            let quiet = self.watchers.values().filter(|watcher| watcher.wants_progress);
            let quiet = quiet.map(|watcher| watcher.quiet_until).min();
            tokio::select! {
                request = params.next() => self.handle_request(request?.ok()?).await?,
                changed = revisions.changed() => {
                    if changed.is_err() {
                        // A client treats a clean end as final. An error makes it reconnect to another endpoint.
                        let _ = self.answers.send(Err(stopped())).await;
                        return None;
                    }
                    revisions.borrow_and_update();
                    self.catch_up().await?;
                }
                () = sleep_until(quiet.unwrap_or_else(Instant::now)), if quiet.is_some() => self.send_progress().await?,
                () = self.answers.closed() => return None,
            }
        }
    }

    async fn handle_request(&mut self, request: WatchRequest) -> Option<()> {
        match request.request? {
            AnyWatch::Create(create) => self.create(create).await,
            AnyWatch::Cancel(WatchCancelRequest { watch_id }) => {
                if self.watchers.remove(&watch_id).is_some() {
                    self.send(WatchResponse { watch_id, canceled: true, ..self.plain() }).await?;
                }
                Some(())
            }
            AnyWatch::Progress(_) => {
                self.catch_up().await?;
                // Watch ID -1 addresses the whole stream.
                self.send(self.progress(-1, self.watchers.values())).await
            }
        }
    }

    async fn create(&mut self, create: WatchCreateRequest) -> Option<()> {
        let taken = self.watchers.contains_key(&create.watch_id);
        let error = match create.watch_id {
            _ if self.watchers.len() >= WATCHERS_MAX => Some("too many watchers on one stream"),
            id if id != 0 && taken => Some("etcdserver: duplicate watch ID"),
            _ if create.key.is_empty() && create.range_end.is_empty() => Some("etcdserver: key is not provided"),
            _ => None,
        };
        if let Some(reason) = error {
            let answer = WatchResponse { watch_id: -1, created: true, canceled: true, ..self.plain() };
            return self.send(WatchResponse { cancel_reason: reason.into(), ..answer }).await;
        }
        let watch_id = if create.watch_id == 0 { self.free_id() } else { create.watch_id };
        let now = self.group.look(|replica| replica.store().revision()).await.ok()?;
        let watcher = Watcher {
            span: Span { key: create.key, end: create.range_end },
            next: if create.start_revision > 0 { create.start_revision } else { now + 1 },
            wants_puts: !create.filters.contains(&0),
            wants_deletes: !create.filters.contains(&1),
            wants_previous: create.prev_kv,
            wants_progress: create.progress_notify,
            quiet_until: Instant::now() + PROGRESS_EVERY,
        };
        self.watchers.insert(watch_id, watcher);
        self.send(WatchResponse { watch_id, created: true, header: header(&self.group, now), ..Default::default() })
            .await?;
        self.catch_up_one(watch_id).await
    }

    fn free_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.last_id) {
            self.last_id += 1;
        }
        self.last_id
    }

    fn plain(&self) -> WatchResponse {
        WatchResponse { header: header(&self.group, self.group.told().revision), ..WatchResponse::default() }
    }

    /// Builds a progress notification with the highest revision that all of `watchers` have received.
    fn progress<'a>(&self, watch_id: i64, watchers: impl IntoIterator<Item = &'a Watcher>) -> WatchResponse {
        let now = self.group.told().revision;
        let seen = watchers.into_iter().map(|watcher| watcher.next - 1).fold(now, i64::min);
        WatchResponse { watch_id, header: header(&self.group, seen), ..WatchResponse::default() }
    }

    async fn send(&self, answer: WatchResponse) -> Option<()> {
        self.answers.send(Ok(answer)).await.ok()
    }

    async fn send_progress(&mut self) -> Option<()> {
        let now = Instant::now();
        let due: Vec<i64> = self
            .watchers
            .iter()
            .filter(|(_, one)| one.wants_progress && one.quiet_until <= now)
            .map(|(id, _)| *id)
            .collect();
        for watch_id in due {
            self.send(self.progress(watch_id, self.watchers.get(&watch_id))).await?;
            if let Some(watcher) = self.watchers.get_mut(&watch_id) {
                watcher.quiet_until = now + PROGRESS_EVERY;
            }
        }
        Some(())
    }

    async fn catch_up(&mut self) -> Option<()> {
        for id in self.watchers.keys().copied().collect::<Vec<_>>() {
            self.catch_up_one(id).await?;
        }
        Some(())
    }

    /// Sends one watcher all changes after its cursor.
    async fn catch_up_one(&mut self, watch_id: i64) -> Option<()> {
        loop {
            let Some(watcher) = self.watchers.get_mut(&watch_id) else { return Some(()) };
            let from = watcher.next;
            let look = self.group.look(move |replica| {
                let store = replica.store();
                (store.changes(from, CHANGES_MAX), store.compacted(), store.revision())
            });
            let (changes, compacted, revision) = look.await.ok()?;
            let changes = match changes {
                Ok(changes) => changes,
                Err(RequestError::Compacted) => {
                    self.watchers.remove(&watch_id);
                    let reason = RequestError::Compacted.to_string();
                    let answer = WatchResponse { watch_id, canceled: true, ..self.plain() };
                    let answer = WatchResponse { compact_revision: compacted, cancel_reason: reason, ..answer };
                    return self.send(answer).await.filter(|()| !self.ends);
                }
                Err(_) => return None,
            };
            let Some(last) = changes.last().map(|change| change.revision) else {
                watcher.next = watcher.next.max(revision + 1);
                return Some(());
            };
            watcher.next = last + 1;
            let events: Vec<Event> = changes.iter().filter_map(|change| event(watcher, change)).collect();
            if !events.is_empty() {
                watcher.quiet_until = Instant::now() + PROGRESS_EVERY;
                let header = header(&self.group, last);
                self.send(WatchResponse { header, watch_id, events, ..WatchResponse::default() }).await?;
            }
        }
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

    use tokio::sync::watch::channel;

    use super::*;
    use crate::NullTransport;

    #[tokio::test]
    async fn a_stream_that_ends_by_itself_keeps_its_own_error() {
        // A running replica with a leader, then a stopped replica with and without one.
        for (lives, leader) in [(true, 1), (false, 1), (false, 0)] {
            let (send, told) = channel(GroupStatus { leader, ..GroupStatus::default() });
            let _tell = lives.then_some(send);
            let group =
                Group { jobs: mpsc::channel(1).0, told, revisions: channel(0).1, carry: Arc::new(NullTransport) };
            let answers = ResponseStream::of(stream::iter([Ok(1), Err(stopped())]));
            let heartbeat_seen =
                while_led(&group, answers).collect::<Vec<_>>().now_or_never().expect("the stream has ended");
            let words: Vec<_> = heartbeat_seen.iter().map(|one| one.as_ref().map_err(Status::message)).collect();
            assert_eq!(words, [Ok(&1), Err(stopped().message())], "{lives} {leader}");
        }
    }

    #[test]
    fn progress_does_not_run_ahead_of_delivered_events() {
        let (told, revisions) = (channel(GroupStatus { revision: 9, ..GroupStatus::default() }).1, channel(9).1);
        let group = Group { jobs: mpsc::channel(1).0, told, revisions, carry: Arc::new(NullTransport) };
        let watcher = |next| Watcher {
            span: Span::one("a"),
            next,
            wants_puts: true,
            wants_deletes: true,
            wants_previous: false,
            wants_progress: true,
            quiet_until: Instant::now(),
        };
        let watchers = BTreeMap::from([(1, watcher(8)), (2, watcher(10)), (3, watcher(99))]);
        let watching = WatchStream { group, watchers, last_id: 0, answers: mpsc::channel(1).0, ends: false };
        let seen = |answer: WatchResponse| answer.header.unwrap().revision;
        assert_eq!(seen(watching.progress(-1, watching.watchers.values())), 7);
        for (id, expected) in [(1, 7), (2, 9), (3, 9)] {
            assert_eq!(seen(watching.progress(id, watching.watchers.get(&id))), expected, "{id}");
        }
    }
}
