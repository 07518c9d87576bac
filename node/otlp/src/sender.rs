//! Posts the buffered lines to one receiver, in order, and repeats a request until the receiver has decided on it.

use std::io;
use std::time::Duration;

use rialto_node_base::background::spawn_blocking;
use rialto_node_outbound::Request;
use rialto_operations::forwarding::rejects_lines;
use tokio::time::sleep;

use crate::spool::{Batch, Spool};
use crate::{Buffers, Endpoint, ReceiverId, wire};

/// The pause after a request that has emptied the buffer, during which the next one fills.
const BATCH_DELAY: Duration = Duration::from_millis(500);
/// The pause after a failure. It doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(5);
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

pub async fn run(buffers: Buffers, id: ReceiverId, endpoint: Endpoint) {
    let sender = Sender { buffers, id, endpoint };
    loop {
        if let Err(error) = sender.send_batch().await {
            sender.set_problem(Some(format!("cannot read the buffer: {error}"))).await;
            sleep(RETRY_MAX).await;
        }
    }
}

impl Sender {
    async fn spool<T: Send + 'static>(&self, work: impl FnOnce(&mut Spool) -> T + Send + 'static) -> io::Result<T> {
        let id = self.id.clone();
        let result = self.buffers.access(move |spools| spools.all.get_mut(&id).map(work)).await?;
        result.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Sends the oldest lines, or waits for some.
    async fn send_batch(&self) -> io::Result<()> {
        let (batch, filled) = self.spool(|spool| (spool.take(), spool.filled.clone())).await?;
        let Batch { chunk, segments, has_more } = batch?;
        if segments.is_empty() {
            filled.notified().await;
            return Ok(());
        }
        let lines = chunk.lines;
        let body = spawn_blocking(move || wire::compress(&chunk.bytes)).await.map_err(io::Error::other)??;
        let mut pause = RETRY_MIN;
        let (dropped, problem) = loop {
            match self.post(body.clone()).await {
                Outcome::Accepted(0) => break (0, None),
                Outcome::Accepted(rejected) => break (rejected.min(lines), Some("it has rejected some lines".into())),
                Outcome::Rejected(problem) => break (lines, Some(problem)),
                Outcome::Retry(problem, after) => {
                    self.set_problem(Some(problem)).await;
                    sleep(after.unwrap_or_default().min(RETRY_AFTER_MAX).max(pause)).await;
                    pause = RETRY_MAX.min(2 * pause);
                }
            }
        };
        self.set_problem(problem).await;
        self.spool(move |spool| spool.finish(&segments, lines - dropped, dropped)).await?;
        if !has_more && pause == RETRY_MIN {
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
