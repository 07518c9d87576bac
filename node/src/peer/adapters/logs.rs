//! Exposes the executor's logs to the API.

use std::io;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use rialto_node_api as api;
use rialto_node_api::{Chunk, LogRange, LogStream};
use rialto_node_driver::handle::Handle;
use rialto_node_executor::logs::{LogStore, Output, Stream as From};
use rialto_node_logs::Archive;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::Executor;

/// Maximum size of a chunk.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// The API's access to the log store.
pub struct LogsForApi {
    pub store: Option<LogStore>,
    pub described: Executor,
    pub handle: Handle,
}

impl api::Logs for LogsForApi {
    fn read(&self, claim: ClaimId, part: LogRange) -> LogStream {
        match self.store.clone() {
            Some(store) => {
                stream::once(async move { store.read(claim, part.tail, part.times()).await }).flat_map(all).boxed()
            }
            None => self.nothing(),
        }
    }

    fn follow(&self, claim: ClaimId, part: LogRange) -> LogStream {
        let Some(store) = self.store.clone() else { return self.nothing() };
        let handle = self.handle.clone();
        let begin = async move {
            if begun(&store, claim, &handle).await {
                store
                    .follow(claim, part.tail, part.times())
                    .flat_map(|output| all(output.map(|output| vec![output])))
                    .boxed()
            } else {
                stream::empty().boxed()
            }
        };
        stream::once(begin).flatten().boxed()
    }

    fn archive(&self) -> Option<Archive> {
        self.store.as_ref()?.archive()
    }
}

impl LogsForApi {
    /// The log on a machine without a log store: empty for the null executor, otherwise an error.
    fn nothing(&self) -> LogStream {
        if self.described == Executor::Null {
            return stream::empty().boxed();
        }
        let error = io::Error::new(io::ErrorKind::NotFound, "this machine runs no tasks and has no logs");
        stream::iter([Err(error)]).boxed()
    }
}

/// Waits until the executor knows a claim, which happens shortly after the claim is durable. Returns `false` if the
/// claim ended without a log.
async fn begun(store: &LogStore, claim: ClaimId, handle: &Handle) -> bool {
    let mut changes = handle.changes();
    loop {
        changes.mark_unchanged();
        if store.has(claim) {
            return true;
        }
        let lives = handle.view(move |view| view.is_own_claim_live(&claim));
        if lives.await != Some(true) || changes.changed().await.is_err() {
            return store.has(claim);
        }
    }
}

/// Splits outputs into chunks of bounded size.
fn all(outputs: io::Result<Vec<Output>>) -> impl Stream<Item = io::Result<Chunk>> {
    let chunks: Vec<io::Result<Chunk>> = match outputs {
        Err(error) => vec![Err(error)],
        Ok(outputs) => outputs.into_iter().flat_map(chunks).map(Ok).collect(),
    };
    stream::iter(chunks)
}

fn chunks(output: Output) -> Vec<Chunk> {
    let stream = match output.stream {
        From::Stdout => "stdout",
        From::Stderr => "stderr",
    };
    let at_ms = output.at;
    let bytes = Bytes::from(output.bytes);
    // An empty output is a marker and must yield one chunk.
    let starts = (0..bytes.len().max(1)).step_by(CHUNK_BYTES_MAX);
    starts.map(|at| Chunk { stream, at: at_ms, data: bytes.slice(at..bytes.len().min(at + CHUNK_BYTES_MAX)) }).collect()
}
