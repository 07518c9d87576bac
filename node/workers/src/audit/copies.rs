//! Sends the files of a shelf to other machines, receives theirs, and deletes the old ones.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use futures::future::join_all;
use rialto_node_audit::Store;
use rialto_node_base::sys::process::wall_ms;
use rialto_node_runner::{Failure, Name, succeeded, supervise};
use rialto_operations::audit::{Copier, Segment, Span};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::codec::{decode, encode};
use rialto_protocol::base::ids::PeerId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Audit;
use super::shelf::{Cluster, Shelf};
use crate::http::error::Problem;
use crate::http::forward::{self, CallError, Peers, parse};

/// The pause after a round. The entries of that time share the next request.
const BATCH_PAUSE: Duration = Duration::from_millis(100);
/// The interval at which files are checked against the retention.
const PRUNE_INTERVAL_MS: u64 = 3_600_000;
/// The time for a whole exchange with a holder.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// A part of a file. The body of a request is a list of them in CBOR.
#[derive(Serialize, Deserialize)]
struct Piece {
    file: String,
    offset: u64,
    #[serde(with = "serde_bytes")]
    bytes: Vec<u8>,
}

/// The response of `POST /v1/audit/copies` and `POST /v1/history/copies`.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AuditCopies {
    /// The length of each file on the holder's disk, in the order of the request.
    lengths: Vec<u64>,
}

/// Stores the pieces in the body of a request.
pub async fn receive(audit: &Audit, body: &[u8]) -> Result<AuditCopies, Problem> {
    accept_pieces(&audit.shelf, body).await
}

/// Like [`receive`], for any shelf.
pub(crate) async fn accept_pieces(shelf: &Shelf, body: &[u8]) -> Result<AuditCopies, Problem> {
    let malformed = || Problem::invalid("cannot parse the copies").at("body");
    let pieces: Vec<Piece> = decode(body).map_err(|_| malformed())?;
    let stored = shelf.with_store(move |store| {
        let accept = |piece: &Piece| {
            let length = store.accept(&Segment::parse(&piece.file).ok_or_else(malformed)?, piece.offset, &piece.bytes);
            length.map_err(|error| Problem::new(ErrorCode::Internal, format!("cannot store the copy: {error}")))
        };
        pieces.iter().map(accept).collect::<Result<Vec<u64>, Problem>>()
    });
    let lengths = stored.await.map_err(|_| Problem::going_down())?;
    shelf.stored.notify_one();
    Ok(AuditCopies { lengths: lengths? })
}

/// `route` is the path at which other machines receive the shelf's files.
pub(crate) fn start(shelf: &Arc<Shelf>, me: PeerId, peers: Weak<dyn Peers>, name: Name, route: &'static str) {
    let never = CancellationToken::new();
    let state = (shelf.clone(), me, peers, route);
    supervise(name, &never, state, |(shelf, me, peers, route)| Box::pin(run(shelf, *me, peers, route)));
}

/// Runs for as long as the API exists. Without files it only waits.
async fn run(shelf: &Shelf, me: PeerId, peers: &Weak<dyn Peers>, route: &str) -> Result<(), Failure> {
    let Some(store) = &shelf.store else { return Ok(()) };
    let mut cluster = shelf.cluster.subscribe();
    let (mut copier, started) = (Copier::new(me), Instant::now());
    let now = move || started.elapsed().as_millis() as u64;
    loop {
        let Cluster { up, retention, .. } = cluster.borrow_and_update().clone();
        let has_files = !store.lock().await.files().is_empty();
        shelf.has_files.send_if_modified(|known| std::mem::replace(known, has_files) != has_files);
        succeeded();
        let planned_at = now();
        if let Some((retention, up)) = retention.zip(up).filter(|_| has_files) {
            let planned = shelf.with_store(move |store| {
                store.prune(retention.horizon(wall_ms()));
                let plan = copier.plan(store.files(), &up, planned_at);
                (plan.into_iter().map(|(holder, spans)| (holder, read(store, spans))).collect::<Vec<_>>(), copier)
            });
            let (requests, returned) = planned.await?;
            copier = returned;
            let Some(peers) = peers.upgrade() else { return Ok(()) };
            if exchange(&*peers, route, &mut copier, requests, now).await {
                continue;
            }
            sleep(BATCH_PAUSE).await;
        }
        let wait_ms = copier.retry_at(planned_at).map_or(PRUNE_INTERVAL_MS, |at| at.saturating_sub(now()));
        tokio::select! {
            () = shelf.stored.notified() => {}
            _ = cluster.changed() => {}
            () = sleep(Duration::from_millis(wait_ms)), if has_files => {}
        }
    }
}

fn read(store: &mut Store, spans: Vec<Span>) -> Vec<(Segment, Piece)> {
    let piece = |(segment, range): Span| {
        let offset = range.start;
        let bytes = if range.is_empty() { Vec::new() } else { store.read(&segment, range)? };
        Some((segment.clone(), Piece { file: segment.to_string(), offset, bytes }))
    };
    spans.into_iter().filter_map(piece).collect()
}

/// Sends the requests of one round. Returns whether the next round is due at once.
async fn exchange(
    peers: &dyn Peers,
    route: &str,
    copier: &mut Copier,
    requests: Vec<(PeerId, Vec<(Segment, Piece)>)>,
    now: impl Fn() -> u64,
) -> bool {
    let mut sending = Vec::new();
    for (holder, pieces) in requests.into_iter().filter(|(_, pieces)| !pieces.is_empty()) {
        let (segments, pieces): (Vec<Segment>, Vec<Piece>) = pieces.into_iter().unzip();
        let has_data = pieces.iter().any(|piece| !piece.bytes.is_empty());
        let sent = timeout(SEND_TIMEOUT, send(peers, route, holder, pieces));
        sending.push(async move { (holder, segments, has_data, sent.await.unwrap_or(Err(CallError::TimedOut))) });
    }
    let has_sent = !sending.is_empty();
    for (holder, segments, has_data, answer) in join_all(sending).await {
        match answer {
            Ok(lengths) => {
                copier.confirm(holder, segments.into_iter().zip(lengths));
                if has_data {
                    copier.succeed(holder);
                }
            }
            Err(error) => {
                tracing::debug!(%error, %holder, route, "cannot copy files");
                copier.fail(holder, now());
            }
        }
    }
    has_sent
}

async fn send(peers: &dyn Peers, route: &str, holder: PeerId, pieces: Vec<Piece>) -> Result<Vec<u64>, CallError> {
    let request = Request::post(route).body(Body::from(encode(&pieces))).map_err(io::Error::other)?;
    let AuditCopies { lengths } = parse(forward::succeeded(peers.call(holder, request).await?).await?).await?;
    if lengths.len() == pieces.len() { Ok(lengths) } else { Err(io::Error::from(io::ErrorKind::InvalidData).into()) }
}
