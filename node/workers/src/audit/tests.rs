//! Tests the timers of the writer and of the copies on a paused clock.

use std::fs;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Request, Response};
use futures::future::BoxFuture;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::http::forward::{CallError, Peers};

const ME: PeerId = PeerId([1; 32]);
const OTHER: PeerId = PeerId([2; 32]);
const SECOND: Duration = Duration::from_secs(1);

fn with_writer(data: &Path, closing: &CancellationToken) -> Arc<Audit> {
    let audit = Audit::new(ME, "m1".into(), Some(data));
    writer::start(audit.clone(), closing.clone());
    audit
}

async fn stored_bytes(audit: &Audit) -> u64 {
    audit.shelf.with_store(|store| store.files().values().sum::<u64>()).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_writes_open_summaries_and_later_entries() {
    let data = tempfile::tempdir().unwrap();
    let closing = CancellationToken::new();
    let audit = with_writer(data.path(), &closing);
    for _ in 0..2 {
        let trail = audit.begin("ann", "locks.acquire");
        trail.with(|draft| draft.recording = Recording::Summary);
        trail.finish(true);
    }
    sleep(SECOND).await;
    let first = stored_bytes(&audit).await;

    closing.cancel();
    sleep(SECOND).await;
    let with_count = stored_bytes(&audit).await;
    assert!(0 < first && first < with_count);
    audit.begin("ann", "apps.remove").finish(true);
    sleep(SECOND).await;
    assert!(with_count < stored_bytes(&audit).await);
}

#[tokio::test(start_paused = true)]
async fn a_failed_write_is_repeated_without_a_new_entry() {
    let data = tempfile::tempdir().unwrap();
    let obstacle = data.path().join("audit");
    fs::write(&obstacle, "").unwrap();
    let audit = with_writer(data.path(), &CancellationToken::new());
    audit.begin("ann", "apps.remove").finish(true);
    sleep(SECOND).await;
    assert_eq!(audit.write_failures(), 1);

    fs::remove_file(obstacle).unwrap();
    sleep(5 * SECOND).await;
    assert!(audit.journal().is_empty() && stored_bytes(&audit).await > 0);
}

/// A machine that misses its first request.
struct Holder {
    audit: Arc<Audit>,
    requests: AtomicU64,
}

impl Peers for Holder {
    fn call_within(
        &self,
        _: Duration,
        _: PeerId,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Body>, CallError>> {
        Box::pin(async move {
            if self.requests.fetch_add(1, Ordering::Relaxed) == 0 {
                return Err(CallError::TimedOut);
            }
            let body = to_bytes(request.into_body(), usize::MAX).await.unwrap();
            let answer = copies::receive(&self.audit, &body).await.unwrap();
            Ok(Response::new(serde_json::to_vec(&answer).unwrap().into()))
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_copy_is_repeated_without_a_new_entry() {
    let here = tempfile::tempdir().unwrap();
    let there = tempfile::tempdir().unwrap();
    let audit = with_writer(here.path(), &CancellationToken::new());
    let other = Audit::new(OTHER, "m2".into(), Some(there.path()));
    let peers: Arc<dyn Peers> = Arc::new(Holder { audit: other.clone(), requests: AtomicU64::new(0) });
    audit.shelf.cluster.send_modify(|cluster| {
        cluster.up = Some(Arc::new([ME, OTHER].into()));
        cluster.retention = Some(AuditRetention::new(1));
    });
    copies::start(&audit.shelf, ME, Arc::downgrade(&peers), Name::AuditCopies, "/v1/audit/copies");
    audit.begin("ann", "apps.remove").finish(true);
    sleep(600 * SECOND).await;
    let copied = stored_bytes(&other).await;
    assert!(copied > 0 && copied == stored_bytes(&audit).await);
}
