//! Moves entries from the journal to the disk, so that no request waits for it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rialto_node_audit::Store;
use rialto_node_base::sys::process::wall_ms;
use rialto_node_runner::{Failure, Name, failed, succeeded, supervise};
use rialto_operations::audit::{AuditEntry, Lane};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Audit;

/// The pause after a write. The entries of that time share the next one.
const BATCH_PAUSE: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The interval at which open summaries are checked.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(15);

pub fn start(audit: Arc<Audit>, closing: CancellationToken) {
    let never = CancellationToken::new();
    supervise(Name::AuditWriter, &never, (audit, closing), |(audit, closing)| Box::pin(run(audit, closing)));
}

async fn run(audit: &Arc<Audit>, closing: &CancellationToken) -> Result<(), Failure> {
    let mut is_failing = false;
    let mut is_last = false;
    if audit.journal().is_empty() {
        succeeded();
    } else {
        // The run before a panic may have taken the signal.
        audit.recorded.notify_one();
    }
    loop {
        let is_busy = !audit.journal().is_empty();
        tokio::select! {
            () = audit.recorded.notified() => {}
            () = sleep(if is_failing { RETRY_PAUSE } else { SUMMARY_INTERVAL }), if is_busy => {}
            () = closing.cancelled(), if is_busy && !is_last => {}
        }
        is_last = closing.is_cancelled();
        let own = audit.clone();
        let written = audit.shelf.with_store(move |store| write(&own, store, is_last)).await?;
        if let Err(error) = &written {
            audit.write_failures.fetch_add(1, Ordering::Relaxed);
            failed(format!("cannot write the audit log; its entries wait in memory: {error}"));
        } else {
            succeeded();
        }
        is_failing = written.is_err();
        closing.run_until_cancelled(sleep(if is_failing { RETRY_PAUSE } else { BATCH_PAUSE })).await;
    }
}

/// Writes the entries that are due. Those that fail return to the journal.
fn write(audit: &Audit, store: &mut Store, is_last: bool) -> io::Result<()> {
    let (due, mut lanes) = (audit.journal().take(wall_ms(), is_last), BTreeMap::<Lane, Vec<AuditEntry>>::new());
    due.into_iter().for_each(|(lane, entry)| lanes.entry(lane).or_default().push(entry));
    let mut result = Ok(());
    for (lane, mut entries) in lanes {
        match store.write(&lane, &mut entries, wall_ms()) {
            Ok(()) => audit.shelf.stored.notify_one(),
            Err(error) => result = Err(error),
        }
        entries.into_iter().for_each(|entry| audit.journal().requeue(lane.clone(), entry));
    }
    result
}
