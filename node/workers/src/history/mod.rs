//! This machine's part of the history of runs and hours. [`rialto_operations::history`] makes the decisions.
//!
//! The files are on a shelf of the audit log's kind, so the same code copies and deletes them. `search` reads them.

mod search;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_audit::Store;
use rialto_node_driver::clock;
use rialto_node_driver::handle::Handle;
use rialto_node_runner::{Failure, Name, OrClosed, failed, succeeded, supervise};
use rialto_operations::audit::{AuditRetention, Class, Lane, Scope};
use rialto_operations::history::{RETENTION_DAYS, Recorder};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::facts::Owner;
use serde::Serialize;
use tokio::sync::{Mutex, OnceCell, OwnedMutexGuard};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

pub use self::search::Search;
use crate::Context;
use crate::audit::copies::{self, AuditCopies};
use crate::audit::shelf::{self, Shelf};
use crate::http::error::Problem;

/// The name of the directory in the data directory.
const DIRECTORY: &str = "history";
/// The pause after a review. The changes of that time share the next one.
const REVIEW_PAUSE: Duration = Duration::from_secs(1);

/// This machine's files of the history, and what has yet to be written to them.
pub struct Records {
    me: PeerId,
    shelf: Arc<Shelf>,
    /// It is created from the files. While it is locked, no line is on its way from it to a file.
    recorder: OnceCell<Arc<Mutex<Recorder>>>,
}

impl Records {
    /// Without `data`, nothing is recorded.
    pub fn new(me: PeerId, data: Option<&Path>) -> Self {
        let store = data.map(|data| Store::in_directory(data.join(DIRECTORY), me));
        Self { me, shelf: Shelf::new(store), recorder: OnceCell::new() }
    }

    /// Stores the parts of other machines' files in the body of a request.
    pub async fn receive(&self, body: &[u8]) -> Result<AuditCopies, Problem> {
        copies::accept_pieces(&self.shelf, body).await
    }

    /// Prepares a search of everything up to now. It runs without the store, so it delays no write.
    pub async fn search(&self, handle: &Handle) -> Result<Search, Problem> {
        let Some(store) = &self.shelf.store else { return Ok(Search::empty(self.me)) };
        let recorder = self.review(handle).await.map_err(|error| match error {
            Failure::Error(text) => Problem::new(rialto_protocol::api::ErrorCode::Internal, text),
            _ => Problem::going_down(),
        })?;
        let store = store.lock().await;
        Ok(Search::new(self.me, &store, &recorder, clock::now()))
    }

    async fn recorder(&self) -> Result<OwnedMutexGuard<Recorder>, Failure> {
        let me = self.me;
        let resume = || async move {
            let stored_until = self.shelf.with_store(move |store| search::stored_until(store, me)).await?;
            let stored_until = stored_until.map_err(|error| format!("cannot read the history of hours: {error}"))?;
            Ok::<_, Failure>(Arc::new(Mutex::new(Recorder::resume(stored_until))))
        };
        Ok(self.recorder.get_or_try_init(resume).await?.clone().lock_owned().await)
    }

    /// Brings the recorder up to date with the brain.
    async fn review(&self, handle: &Handle) -> Result<OwnedMutexGuard<Recorder>, Failure> {
        let mut recorder = self.recorder().await?;
        let source = handle.clone();
        let reviewed = handle.read(move |brain, now| {
            recorder.review(&brain.view(now), source.news().take(), now);
            recorder
        });
        reviewed.await.or_closed()
    }

    /// Writes the lines that are due. Those that fail return to the recorder.
    async fn write(&self, mut recorder: OwnedMutexGuard<Recorder>, is_last: bool) -> Result<io::Result<()>, Failure> {
        let written = self.shelf.with_store(move |store| {
            let now = clock::now();
            let mut batch = recorder.take(now, is_last);
            let hours = write_lanes(store, Class::Hours, &mut batch.charges, now.wall);
            let runs = write_lanes(store, Class::Runs, &mut batch.runs, now.wall);
            recorder.put_back(batch, now);
            hours.and(runs)
        });
        let written = written.await?;
        self.shelf.stored.notify_one();
        Ok(written)
    }
}

/// Removes the lines that it has written from `lines`.
fn write_lanes<T: Serialize>(
    store: &mut Store,
    class: Class,
    lines: &mut BTreeMap<Owner, Vec<T>>,
    now: u64,
) -> io::Result<()> {
    let mut result = Ok(());
    for (owner, lines) in lines {
        let written = store.write_lines(&Lane::new(Scope(Some(owner.clone())), class), lines, now);
        result = result.and(written);
    }
    result
}

pub(crate) fn start(context: &Arc<Context>) {
    let shelf = &context.records.shelf;
    shelf::start(context, shelf, Name::HistorySettings, |_| AuditRetention::new(RETENTION_DAYS));
    copies::start(shelf, context.me, Arc::downgrade(&context.peers), Name::HistoryCopies, "/v1/history/copies");

    // The writer notices a shutdown by itself, because it has a last batch to write.
    let never = CancellationToken::new();
    supervise(Name::HistoryWriter, &never, context.clone(), |context| Box::pin(keep_history(context)));
}

async fn keep_history(context: &Context) -> Result<(), Failure> {
    let Context { records, handle, closing, .. } = context;
    let mut is_failing = false;
    while !closing.is_cancelled() {
        let recorder = match records.review(handle).await {
            Err(Failure::Closed) => break,
            reviewed => reviewed?,
        };
        if recorder.is_batch_due(clock::now()) {
            let written = records.write(recorder, false).await?;
            is_failing = written.is_err();
            if let Err(error) = written {
                failed(format!("cannot write the history; its entries wait in memory: {error}"));
            }
        } else {
            drop(recorder);
        }
        if !is_failing {
            succeeded();
        }
        closing.run_until_cancelled(sleep(REVIEW_PAUSE)).await;

        let deadline = records.recorder().await?.deadline();
        let wait = Duration::from_millis(deadline.unwrap_or(0).saturating_sub(clock::now().ms));
        tokio::select! {
            () = handle.news().arrived() => {}
            () = sleep(wait), if deadline.is_some() => {}
            () = closing.cancelled() => {}
        }
    }

    // The brain may have stopped already. The next start finds what this review misses.
    let recorder = match records.review(handle).await {
        Ok(recorder) => recorder,
        Err(_) => records.recorder().await?,
    };
    if let Err(error) = records.write(recorder, true).await? {
        tracing::warn!(%error, "cannot write the last entries of the history");
    }
    Ok(())
}
