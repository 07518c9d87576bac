//! Runs a search of this machine's logs on a thread, and encodes its results.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Bytes;
use rialto_node_base::background::{self, spawn_blocking};
use rialto_node_base::pool::Permit;
use rialto_node_logs::{Query, Scope, Sink};
use rialto_operations::logs::{Excerpt, SearchLine, Tail};
use rialto_protocol::api::ErrorCode;
use tokio::sync::mpsc;

use super::search::Wanted;
use crate::Shared;
use crate::http::error::Problem;

/// Maximum number of batches queued for a slow client.
pub const QUEUE_MAX: usize = 8;
/// The size at which a batch of lines is sent.
const BATCH_BYTES: usize = 64 << 10;
/// Maximum memory for the lines of a search with `tail`.
const TAIL_BYTES_MAX: usize = 128 << 20;
/// Maximum number of unreadable files that a search reports.
const FAILURES_MAX: usize = 16;
const KEEP_ALIVE: Duration = Duration::from_secs(2);

pub fn encode_line(line: &SearchLine) -> Vec<u8> {
    let mut bytes = serde_json::to_vec(line).unwrap_or_default();
    bytes.push(b'\n');
    bytes
}

/// Starts the search. Each item has whole lines, and the last line is [`SearchLine::Searched`].
pub fn search_here(api: Shared, wanted: Wanted, permit: Option<Permit>) -> mpsc::Receiver<Bytes> {
    let (to, batches) = mpsc::channel(QUEUE_MAX);
    background::spawn(async move {
        let _permit = permit;
        let keep_alive = async {
            while to.send(Bytes::from_static(b"\n")).await.is_ok() {
                tokio::time::sleep(KEEP_ALIVE).await;
            }
        };
        let logs = tokio::select! {
            logs = run(&api, wanted, to.clone()) => logs,
            () = keep_alive => None,
        };
        if let Some(logs) = logs {
            let _ = to.send(encode_line(&SearchLine::Searched { machine: api.machine.clone(), logs }).into()).await;
        }
    });
    batches
}

/// Returns the number of logs that were read, or `None` if the peer shuts down.
async fn run(api: &Shared, Wanted { name, part, pattern }: Wanted, to: mpsc::Sender<Bytes>) -> Option<u64> {
    let asked = name.clone();
    let Some(archive) = api.logs.archive() else {
        let me = api.me;
        let has_tasks = api.read(move |view| view.claims(&asked).iter().any(|claim| claim.owner == me));
        if has_tasks.await.ok()? {
            // A client can then read the tasks' own logs instead.
            let problem = Problem::new(ErrorCode::NotSupported, format!("{} keeps no searchable logs", api.machine));
            let _ = to.send(encode_line(&SearchLine::Failed(problem.into_body())).into()).await;
        }
        return Some(0);
    };
    let known = api.read(move |view| {
        let incarnation = view.incarnation_of(view.current_namespace());
        let claims = if incarnation > 0 { view.claims(&asked) } else { Vec::new() };
        (incarnation, claims.iter().map(|claim| claim.claim).collect::<BTreeSet<_>>())
    });
    let (incarnation, claims) = known.await.ok()?;
    let scope = Scope { namespace: api.namespace().into(), incarnation };
    let query = Query { scope, claims, name, times: part.times(), pattern, tail: part.tail };
    let (api, permit) = (api.clone(), api.pools.searches.take(api.namespace()).await);
    let searched = spawn_blocking(move || {
        let _permit = permit;
        let tail = part.tail.map(Tail::new);
        let mut encoder = Encoder { api, to, tail, batch: Vec::new(), failures: 0, has_overflowed: false };
        let logs = archive.search(&query, &mut encoder);
        if let Some(tail) = encoder.tail.take() {
            encoder.found(tail.finish());
        }
        encoder.flush();
        (!encoder.api.closing.is_cancelled()).then_some(logs)
    });
    searched.await.ok()?
}

struct Encoder {
    api: Shared,
    to: mpsc::Sender<Bytes>,
    tail: Option<Tail>,
    batch: Vec<u8>,
    failures: usize,
    has_overflowed: bool,
}

impl Encoder {
    fn send(&mut self, line: &SearchLine) {
        self.batch.extend(encode_line(line));
        if self.batch.len() >= BATCH_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        if !self.batch.is_empty() {
            // The search notices a client that is gone before its next block.
            let _ = self.to.blocking_send(std::mem::take(&mut self.batch).into());
        }
    }

    fn fail(&mut self, code: ErrorCode, message: &str) {
        let machine = &self.api.machine;
        let problem = Problem::new(code, format!("{machine}: {message}")).at(machine);
        self.send(&SearchLine::Failed(problem.into_body()));
    }
}

impl Sink for Encoder {
    fn found(&mut self, excerpts: Vec<Excerpt>) {
        for excerpt in excerpts {
            match &mut self.tail {
                Some(tail) => tail.add(excerpt),
                None if self.has_overflowed => {}
                None => self.send(&SearchLine::Output(excerpt)),
            }
        }
        if self.tail.take_if(|tail| tail.bytes() > TAIL_BYTES_MAX).is_some() {
            self.has_overflowed = true;
            self.fail(ErrorCode::Invalid, "the last lines of all tasks are too large; ask for fewer lines or tasks");
        }
    }

    fn failed(&mut self, message: String) {
        self.failures += 1;
        if self.failures <= FAILURES_MAX {
            self.fail(ErrorCode::Internal, &message);
        }
    }

    fn lost(&mut self, task: &str, bytes: u64) {
        let (machine, size) = (&self.api.machine, bytes.div_ceil(1 << 20));
        let message = format!("{size} MiB of the output of {task} are missing on {machine}");
        self.send(&SearchLine::Skipped(Problem::new(ErrorCode::NotFound, message).at(machine).into_body()));
    }

    fn is_closed(&self) -> bool {
        self.has_overflowed || self.to.is_closed() || self.api.closing.is_cancelled()
    }
}
