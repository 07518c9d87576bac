//! Reads and follows the logs of running and ended tasks.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use futures::Stream as AsyncStream;
use rialto_data::base::ids::ClaimId;
use rialto_node_base::background::{self, spawn_blocking};
use rialto_node_logs::{Archive, Retention};
use rialto_node_task::control::{Request, Response};
use rialto_node_task::dir::TaskDir;
use rialto_node_task::log_file::{is_empty, read, tail};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use super::shim_client::ShimClient;
use super::task_table::{Phase, TaskTable};
pub use rialto_node_task::log_file::{Output, Stream};

/// The size limit of the log in a task's directory. When it is reached, the older half leaves it.
pub const LOG_BYTES_MAX: u64 = 8 << 20;
const READ_BYTES: u64 = 256 << 10;
const FOLLOW_QUEUE: usize = 16;
/// The time range that matches all output.
pub const ANY_TIME: Range<u64> = 0..u64::MAX;

/// The logs of this machine's tasks.
#[derive(Clone)]
pub struct LogStore {
    pub(super) tasks: PathBuf,
    pub(super) table: Arc<TaskTable>,
    pub(super) archive: Arc<OnceLock<Archive>>,
}

impl LogStore {
    /// Makes the executor keep older output in the archive of a data directory. Only the first call has an effect.
    #[doc(hidden)]
    pub fn archive_in(&self, data: &Path, retention: Retention) -> Archive {
        self.archive.get_or_init(|| Archive::new(data, self.tasks.clone(), retention)).clone()
    }

    /// Returns the archive, if the executor has one.
    #[doc(hidden)]
    pub fn archive(&self) -> Option<Archive> {
        self.archive.get().cloned()
    }

    /// Returns the directory that holds a task's log files: `log` and the older `log.1`.
    pub fn path(&self, claim: ClaimId) -> PathBuf {
        self.tasks.join(claim.hex())
    }

    /// Returns whether this machine has, or is about to have, a log for the task.
    pub fn has(&self, claim: ClaimId) -> bool {
        self.table.phase(claim).is_some() || self.path(claim).is_dir()
    }

    /// Returns whether a task has a log without any output.
    #[doc(hidden)]
    pub fn is_empty(&self, claim: ClaimId) -> bool {
        is_empty(&self.path(claim))
    }

    /// Returns the output written within `times` (wall-clock milliseconds), or only its last `lines` lines.
    ///
    /// Fails with `NotFound` if this machine does not know the task.
    pub async fn read(&self, claim: ClaimId, lines: Option<usize>, times: Range<u64>) -> io::Result<Vec<Output>> {
        let (outputs, ..) = self.read_all(claim, lines, &times).await?;
        Ok(outputs)
    }

    /// Streams the same output as [`read`](Self::read), then new output until the task ends or `times` is over.
    ///
    /// An empty output marks the boundary between stored and new output.
    pub fn follow(
        &self,
        claim: ClaimId,
        lines: Option<usize>,
        times: Range<u64>,
    ) -> impl AsyncStream<Item = io::Result<Output>> + Send + use<> {
        let (send, receive) = mpsc::channel(FOLLOW_QUEUE);
        let store = self.clone();
        background::spawn(async move {
            // A failed send only means that the reader is gone.
            if let Err(error) = store.follow_into(claim, lines, times, &send).await {
                let _ = send.send(Err(error)).await;
            }
        });
        ReceiverStream::new(receive)
    }

    /// Returns the selected stored output, the position of the log's end, and the time of the last entry.
    async fn read_all(
        &self,
        claim: ClaimId,
        lines: Option<usize>,
        times: &Range<u64>,
    ) -> io::Result<(Vec<Output>, u64, u64)> {
        if !self.has(claim) {
            return Err(io::Error::new(io::ErrorKind::NotFound, "this machine has no log for the task"));
        }
        let path = self.path(claim);
        let (mut outputs, position) = blocking(move || read(&path, 0, u64::MAX)).await?;
        let at = outputs.last().map_or(0, |last| last.at);
        outputs.retain(|output| times.contains(&output.at));
        let outputs = match lines {
            Some(lines) => tail(outputs, lines),
            None => outputs,
        };
        Ok((outputs, position, at))
    }

    async fn follow_into(
        &self,
        claim: ClaimId,
        lines: Option<usize>,
        times: Range<u64>,
        to: &mpsc::Sender<io::Result<Output>>,
    ) -> io::Result<()> {
        let (mut outputs, mut position, at) = self.read_all(claim, lines, &times).await?;
        outputs.push(Output { stream: Stream::Stdout, bytes: Vec::new(), at });
        let mut phases = self.table.watch(claim);
        let mut client: Option<ShimClient> = None;
        let mut is_over = false;
        while !to.is_closed() {
            for output in outputs.drain(..) {
                if to.send(Ok(output)).await.is_err() {
                    return Ok(());
                }
            }
            if is_over {
                return Ok(());
            }
            // Read the phase before the log, so that output written in between is not missed.
            let phase = phases.as_mut().map_or(Phase::Ended, |phases| *phases.borrow_and_update());
            let path = self.path(claim);
            let before = position;
            (outputs, position) = blocking(move || read(&path, before, READ_BYTES)).await?;
            is_over = outputs.last().is_some_and(|last| last.at >= times.end);
            outputs.retain(|output| times.contains(&output.at));
            if position > before {
                continue;
            }
            match phase {
                Phase::Ended => return Ok(()),
                Phase::Starting => changed(&mut phases, to).await,
                Phase::Live => {
                    if client.is_none() {
                        client = ShimClient::connect(&TaskDir::at(self.path(claim))).await.ok();
                    }
                    let request = Request::Output { after: position };
                    let has_output = match &mut client {
                        Some(client) => tokio::select! {
                            has_output = client.request(&request) => matches!(has_output, Ok(Response::Output { .. })),
                            () = changed(&mut phases, to) => true,
                        },
                        None => false,
                    };
                    if !has_output {
                        // The shim is gone, so the task table will soon report the exit.
                        client = None;
                        changed(&mut phases, to).await;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Waits until the task's phase changes or the reader is gone.
async fn changed(phases: &mut Option<watch::Receiver<Phase>>, to: &mpsc::Sender<io::Result<Output>>) {
    if let Some(receiver) = phases {
        tokio::select! {
            changed = receiver.changed() => if changed.is_err() { *phases = None },
            () = to.closed() => {}
        }
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}
