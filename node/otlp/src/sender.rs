//! Posts the buffered lines to one receiver, each task's in order, and repeats a request until the receiver has decided
//! on it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::time::Duration;

use rialto_data::forwarding::rejects_lines;
use rialto_node_base::background::spawn_blocking;
use rialto_node_outbound::Request;
use rialto_node_runner::{Failure, Name, succeeded, supervise};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::lanes::{Lanes, RETRY, Turn};
use crate::spool::{Batch, Part, Spool};
use crate::{Buffers, Endpoint, ReceiverId, wire};

/// The pause after a request that has emptied the buffer, during which the next one fills.
const BATCH_DELAY: Duration = Duration::from_millis(500);
/// The longest `Retry-After` that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// The statuses that one stream can cause, and that may pass. Loki responds with 429 at its limits for streams.
const DEFERRALS: [u16; 2] = [429, 500];

struct Sender {
    buffers: Buffers,
    id: ReceiverId,
    endpoint: Endpoint,
}

/// The receiver's decision on some lines.
enum Decision {
    /// It has taken all lines but this many.
    Accepted(u64),
    Rejected(String),
    /// It may take them after this pause.
    Deferred(String, Duration),
}

/// A part with the number of its stream.
type Labelled = (u64, Part);

pub fn start(buffers: Buffers, id: ReceiverId, endpoint: Endpoint) -> AbortOnDropHandle<()> {
    let sender = Sender { buffers, id, endpoint };
    let never = CancellationToken::new();
    AbortOnDropHandle::new(supervise(Name::LogSender, &never, sender, |sender| Box::pin(sender.run())))
}

impl Sender {
    /// A receiver's failure is no fault of this machine, so only the receiver's status shows it.
    async fn run(&self) -> Result<(), Failure> {
        let Err(error) = self.send_all().await;
        let problem = format!("cannot read the buffer: {error}");
        self.set_problem(Some(problem.clone())).await;
        Err(problem.into())
    }

    /// Lets the main queue and the lanes take turns.
    async fn send_all(&self) -> io::Result<Infallible> {
        let resume = |spool: &mut Spool| Lanes::new(spool.lanes(), spool.stored_streams(), Instant::now());
        let mut lanes = self.spool(resume).await?;
        let filled = self.spool(|spool| spool.filled.clone()).await?;
        // It is `None` while the main queue is empty.
        let mut due = Some(Instant::now());
        loop {
            if due.is_some_and(|due| due <= Instant::now()) {
                due = self.send_main(&mut lanes).await?.map(|pause| Instant::now() + pause);
            }
            if let Some(turn) = lanes.turn(Instant::now()) {
                self.send_lane(&mut lanes, turn).await?;
            }
            let next = due.into_iter().chain(lanes.due()).min();
            tokio::select! {
                biased;
                () = filled.notified(), if due.is_none() => due = Some(Instant::now()),
                () = ready(()), if next.is_some_and(|next| next <= Instant::now()) => {}
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
            }
        }
    }

    async fn spool<T: Send + 'static>(&self, work: impl FnOnce(&mut Spool) -> T + Send + 'static) -> io::Result<T> {
        let id = self.id.clone();
        let result = self.buffers.access(move |spools| spools.all.get_mut(&id).map(work)).await?;
        result.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Sends the oldest lines of the main queue, or moves them to lanes. Returns the pause before the next ones, or
    /// `None` if there were none.
    async fn send_main(&self, lanes: &mut Lanes) -> io::Result<Option<Duration>> {
        let Batch { parts, segments, has_more } = self.spool(|spool| spool.take(None)).await??;
        succeeded();
        if segments.is_empty() {
            return Ok(None);
        }
        let now = Instant::now();
        let must_wait = |(stream, part): &Labelled| lanes.must_wait(&part.namespace, *stream, now);
        let (mut held, parts): (Vec<Labelled>, Vec<Labelled>) = labelled(parts).into_iter().partition(must_wait);
        let mut pause = if has_more { Duration::ZERO } else { BATCH_DELAY };
        let mut counts = (0, 0);
        if !parts.is_empty() {
            let is_mixed = parts.iter().any(|(stream, _)| *stream != parts[0].0);
            let refusal = match self.submit(&parts).await? {
                Decision::Deferred(problem, after) => Some((problem, after)),
                Decision::Rejected(problem) if is_mixed => Some((problem, Duration::ZERO)),
                decision => {
                    counts = self.settle(lanes, &parts, decision).await;
                    None
                }
            };
            if let Some((problem, after)) = refusal {
                self.set_problem(Some(problem)).await;
                pause = after.max(RETRY.delay(0));
                lanes.pause(Instant::now() + pause);
                held.extend(parts);
                let accepted = lanes.accepted_streams();
                self.spool(move |spool| spool.store_streams(&accepted)).await?;
            }
        }
        held.iter_mut().for_each(|(label, part)| *label = lanes.hold(&part.namespace, *label));
        let finish = move |spool: &mut Spool| {
            held.iter().for_each(|(lane, part)| spool.append_to(Some(*lane), &part.namespace, &part.chunk));
            spool.finish(&segments, counts.0, counts.1);
        };
        self.spool(finish).await?;
        Ok(Some(pause))
    }

    async fn send_lane(&self, lanes: &mut Lanes, turn: Turn) -> io::Result<()> {
        let lane = Some(turn.lane);
        let Batch { parts, segments, has_more } = self.spool(move |spool| spool.take(lane)).await??;
        let parts = labelled(parts);
        // A full buffer may have dropped the lane's lines.
        let decision = if parts.is_empty() { None } else { Some(self.submit(&parts).await?) };
        if let Some(Decision::Deferred(problem, after)) = decision {
            lanes.put_off(turn, Instant::now());
            if !after.is_zero() {
                lanes.pause(Instant::now() + after);
            }
            self.set_problem(Some(problem)).await;
            return self.spool(move |spool| spool.put_back(&segments)).await;
        }
        lanes.finish(turn, has_more);
        let (sent, dropped) = match decision {
            Some(decision) => self.settle(lanes, &parts, decision).await,
            None => (0, 0),
        };
        self.spool(move |spool| spool.finish(&segments, sent, dropped)).await
    }

    /// Records the decision on lines that leave the buffer. Returns how many were sent and how many are dropped.
    async fn settle(&self, lanes: &mut Lanes, parts: &[Labelled], decision: Decision) -> (u64, u64) {
        let lines: u64 = parts.iter().map(|(_, part)| part.chunk.lines).sum();
        let streams: BTreeSet<u64> = parts.iter().map(|(stream, _)| *stream).collect();
        let now = Instant::now();
        let (dropped, problem) = match decision {
            Decision::Accepted(rejected) => {
                streams.into_iter().for_each(|stream| lanes.accept(stream));
                (rejected.min(lines), (rejected > 0).then(|| "it has rejected some lines".into()))
            }
            Decision::Rejected(problem) | Decision::Deferred(problem, _) => {
                streams.into_iter().for_each(|stream| lanes.reject(stream, now));
                (lines, Some(problem))
            }
        };
        // The success of one stream must not hide the failure of another.
        if problem.is_some() || !lanes.has_refusals(now) {
            self.set_problem(problem).await;
        }
        (lines - dropped, dropped)
    }

    /// Posts lines until the receiver decides on them.
    async fn submit(&self, parts: &[Labelled]) -> io::Result<Decision> {
        let request = Vec::from_iter(parts.iter().map(|(_, part)| &part.chunk.bytes[..])).concat();
        let body = spawn_blocking(move || wire::compress(&request)).await.map_err(io::Error::other)??;
        let mut backoff = RETRY;
        loop {
            match self.post(body.clone()).await {
                Ok(decision) => return Ok(decision),
                Err((problem, after)) => {
                    self.set_problem(Some(problem)).await;
                    sleep(after.max(backoff.fail())).await;
                }
            }
        }
    }

    /// An error has a cause that concerns all streams, and the pause that the receiver asks for.
    async fn post(&self, body: Vec<u8>) -> Result<Decision, (String, Duration)> {
        let headers = (self.endpoint.headers)().await.map_err(|problem| (problem, Duration::ZERO))?;
        let request = Request::post(&self.endpoint.url, body)
            .header("content-type", "application/x-protobuf")
            .header("content-encoding", "gzip");
        let request = headers.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        let response = self.endpoint.client.send(request).await.map_err(|error| (error.to_string(), Duration::ZERO))?;
        // A response's text is never shown, since it may repeat a header.
        let status = response.status;
        let problem = format!("it responds with status {status}");
        let after = response.retry_after().unwrap_or_default().min(RETRY_AFTER_MAX);
        match status {
            _ if response.is_success() => Ok(Decision::Accepted(wire::rejected_lines(&response.body))),
            _ if rejects_lines(status) => Ok(Decision::Rejected(format!("it has rejected lines with status {status}"))),
            _ if DEFERRALS.contains(&status) => Ok(Decision::Deferred(problem, after)),
            _ => Err((problem, after)),
        }
    }

    /// Records the result of the last request, and logs the start and the end of a failure.
    async fn set_problem(&self, problem: Option<String>) {
        let (receiver, namespace, stored) = (&self.id.name, &self.id.scope, problem.clone());
        match (self.spool(move |spool| std::mem::replace(&mut spool.problem, stored)).await, problem) {
            (Ok(None), Some(problem)) => tracing::warn!(receiver, namespace, problem, "cannot forward logs"),
            (Ok(Some(_)), None) => tracing::info!(receiver, namespace, "log forwarding works again"),
            _ => {}
        }
    }
}

fn labelled(parts: Vec<Part>) -> Vec<Labelled> {
    parts.into_iter().map(|part| (wire::stream_of(&part.chunk), part)).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use rialto_node_outbound::{Client, Unrestricted};

    use super::*;
    use crate::spool::Spools;

    #[tokio::test(start_paused = true)]
    async fn a_sender_backs_off_until_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let id = ReceiverId { scope: String::new(), incarnation: 0, name: "one".into(), since: 0 };
        let mut spools = Spools::new(dir.path().into());
        spools.configure(std::slice::from_ref(&id)).unwrap();
        spools.all.get_mut(&id).unwrap().append("shop", &wire::Chunk { bytes: vec![0], lines: 1 });
        let began = Instant::now();
        let (attempt, attempts) = std::sync::mpsc::channel();
        let endpoint = Endpoint {
            version: 1,
            url: String::new(),
            client: Client::new(Arc::new(Unrestricted)),
            headers: Arc::new(move || {
                attempt.send(began.elapsed().as_secs()).unwrap();
                Box::pin(async { Err("the secret is not set".to_owned()) })
            }),
        };
        let sender = start(Buffers(Arc::new(Mutex::new(spools))), id, endpoint);
        sleep(Duration::from_secs(20)).await;
        drop(sender);
        sleep(Duration::from_secs(20)).await;
        assert_eq!(attempts.try_iter().collect::<Vec<_>>(), [0, 0, 0, 1, 3, 7, 12, 17]);
    }
}
