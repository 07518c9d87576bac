//! Posts the buffered lines to one receiver, in order, and repeats a request until the receiver has decided on it.

use std::io;
use std::time::Duration;

use rialto_data::forwarding::rejects_lines;
use rialto_node_base::background::spawn_blocking;
use rialto_node_outbound::Request;
use rialto_node_runner::{Failure, Name, succeeded, supervise};
use rialto_primitives::Backoff;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::spool::{Batch, Spool};
use crate::{Buffers, Endpoint, ReceiverId, wire};

/// The pause after a request that has emptied the buffer, during which the next one fills.
const BATCH_DELAY: Duration = Duration::from_millis(500);
/// The pauses after failed requests.
const RETRY: Backoff = Backoff::from_ms(250, 5_000);
/// The longest `Retry-After` that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

struct Sender {
    buffers: Buffers,
    id: ReceiverId,
    endpoint: Endpoint,
}

/// The end of one request.
enum Outcome {
    /// The receiver has taken all lines but this many.
    Accepted(u64),
    Rejected(String),
    Retry(String, Option<Duration>),
}

pub fn start(buffers: Buffers, id: ReceiverId, endpoint: Endpoint) -> AbortOnDropHandle<()> {
    let sender = Sender { buffers, id, endpoint };
    let never = CancellationToken::new();
    AbortOnDropHandle::new(supervise(Name::LogSender, &never, sender, |sender| Box::pin(sender.run())))
}

impl Sender {
    /// A receiver's failure is no fault of this machine, so only the receiver's status shows it.
    async fn run(&self) -> Result<(), Failure> {
        loop {
            if let Err(error) = self.send_batch().await {
                let problem = format!("cannot read the buffer: {error}");
                self.set_problem(Some(problem.clone())).await;
                return Err(problem.into());
            }
        }
    }

    async fn spool<T: Send + 'static>(&self, work: impl FnOnce(&mut Spool) -> T + Send + 'static) -> io::Result<T> {
        let id = self.id.clone();
        let result = self.buffers.access(move |spools| spools.all.get_mut(&id).map(work)).await?;
        result.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Sends the oldest lines, or waits for some.
    async fn send_batch(&self) -> io::Result<()> {
        let (batch, filled) = self.spool(|spool| (spool.take(), spool.filled.clone())).await?;
        let Batch { chunk, segments, has_more } = batch?;
        succeeded();
        if segments.is_empty() {
            filled.notified().await;
            return Ok(());
        }
        let lines = chunk.lines;
        let body = spawn_blocking(move || wire::compress(&chunk.bytes)).await.map_err(io::Error::other)??;
        let mut backoff = RETRY;
        let (dropped, problem) = loop {
            match self.post(body.clone()).await {
                Outcome::Accepted(0) => break (0, None),
                Outcome::Accepted(rejected) => break (rejected.min(lines), Some("it has rejected some lines".into())),
                Outcome::Rejected(problem) => break (lines, Some(problem)),
                Outcome::Retry(problem, after) => {
                    self.set_problem(Some(problem)).await;
                    sleep(after.unwrap_or_default().min(RETRY_AFTER_MAX).max(backoff.fail())).await;
                }
            }
        };
        self.set_problem(problem).await;
        self.spool(move |spool| spool.finish(&segments, lines - dropped, dropped)).await?;
        if !has_more && backoff.failures() == 0 {
            sleep(BATCH_DELAY).await;
        }
        Ok(())
    }

    async fn post(&self, body: Vec<u8>) -> Outcome {
        let headers = match (self.endpoint.headers)().await {
            Ok(headers) => headers,
            Err(problem) => return Outcome::Retry(problem, None),
        };
        let request = Request::post(&self.endpoint.url, body)
            .header("content-type", "application/x-protobuf")
            .header("content-encoding", "gzip");
        let request = headers.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        // A response's text is never shown, since it may repeat a header.
        match self.endpoint.client.send(request).await {
            Ok(response) if response.is_success() => Outcome::Accepted(wire::rejected_lines(&response.body)),
            Ok(response) if rejects_lines(response.status) => {
                Outcome::Rejected(format!("it has rejected lines with status {}", response.status))
            }
            Ok(response) => {
                Outcome::Retry(format!("it responds with status {}", response.status), response.retry_after())
            }
            Err(error) => Outcome::Retry(error.to_string(), None),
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

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use rialto_node_outbound::{Client, Unrestricted};
    use tokio::time::Instant;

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
