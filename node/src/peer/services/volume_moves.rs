//! Performs the brain's work on the data of volume moves. A conversion is a move whose target is this machine.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rialto_node_api::{Duplex, Peers, open_transfer};
use rialto_node_base::background;
use rialto_node_driver::handle::Handle;
use rialto_node_task::transfer::{self, Source, on_thread};
use rialto_node_task::volumes::VolumeStore;
use rialto_protocol::Event;
use rialto_protocol::base::ids::{MoveId, PeerId, VolumeId};
use rialto_protocol::model::volume_move::{Transfer, TransferReport};
use tokio::runtime;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::sleep;

/// The interval between reports of a pass's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The buffer between the two sides of a conversion, in bytes.
const PIPE_BYTES: usize = 512 << 10;

/// A move from this machine.
#[derive(Default)]
struct Outgoing {
    /// The volumes between two passes.
    sources: Arc<Mutex<Vec<Source>>>,
    pass: Option<AbortHandle>,
}

/// Starts transfers for the brain's thread. The brain bounds their number.
pub struct Transfers {
    runtime: runtime::Handle,
    worker: Worker,
    outgoing: Mutex<HashMap<MoveId, Outgoing>>,
}

#[derive(Clone)]
struct Worker {
    me: PeerId,
    /// The data directory.
    data: PathBuf,
    peers: Arc<dyn Peers>,
    handle: Handle,
    events: mpsc::WeakSender<Event>,
}

impl Transfers {
    pub fn new(me: PeerId, data: PathBuf, peers: Arc<dyn Peers>, handle: Handle, events: &mpsc::Sender<Event>) -> Self {
        let worker = Worker { me, data, peers, handle, events: events.downgrade() };
        Self { runtime: runtime::Handle::current(), worker, outgoing: Mutex::default() }
    }

    /// Starts a step without waiting for it.
    pub fn start(&self, id: MoveId, transfer: Transfer) {
        let mut outgoing = self.outgoing.lock().unwrap_or_else(PoisonError::into_inner);
        let (worker, data) = (self.worker.clone(), self.worker.data.clone());
        match transfer {
            Transfer::Copy { to, volumes, is_last } => {
                let outgoing = outgoing.entry(id).or_default();
                let sources = outgoing.sources.clone();
                outgoing.pass =
                    Some(self.run(id, async move { worker.pass(id, to, volumes, is_last, &sources).await }));
            }
            Transfer::Cancel => {
                let Some(Outgoing { sources, pass }) = outgoing.remove(&id) else { return };
                pass.iter().for_each(AbortHandle::abort);
                // Freeing the state of a large volume takes too long for the brain's thread.
                self.runtime.spawn_blocking(move || drop(sources));
            }
            Transfer::Check { copies } => {
                let check = move || match VolumeStore::open(&data)? {
                    store if copies.iter().all(|copy| store.data(*copy).is_dir()) => {
                        // If this fails, the next scan marks the copy.
                        copies.iter().for_each(|copy| drop(store.hold(*copy)));
                        Ok(())
                    }
                    _ => Err(io::Error::other("its directory is missing")),
                };
                self.run(id, on_thread(check));
            }
            Transfer::Delete { volumes, keep_complete } => {
                let delete = move || {
                    let store = VolumeStore::open(&data)?;
                    let result = volumes.into_iter().try_for_each(|volume| store.discard(volume, keep_complete));
                    result.inspect_err(|error| tracing::warn!(%error, "cannot delete the data of a moved volume"))
                };
                self.run(id, on_thread(delete));
            }
        }
    }

    /// Spawns a step, and reports its end to the brain.
    fn run(&self, id: MoveId, step: impl Future<Output = io::Result<()>> + Send + 'static) -> AbortHandle {
        let worker = self.worker.clone();
        let report = async move {
            let result = step.await.map_err(|error| error.to_string());
            worker.report(id, TransferReport::Ended(result)).await;
        };
        self.runtime.spawn(report).abort_handle()
    }
}

impl Worker {
    async fn report(&self, id: MoveId, report: TransferReport) {
        // The queue closes when the peer shuts down.
        if let Some(events) = self.events.upgrade() {
            let _ = events.send(Event::Transfer { id, report }).await;
        }
    }

    /// Sends one pass of each volume. `kept` has the volumes from the last pass, and gets them back after this one.
    async fn pass(
        &self,
        id: MoveId,
        to: PeerId,
        volumes: Vec<VolumeId>,
        is_last: bool,
        kept: &Mutex<Vec<Source>>,
    ) -> io::Result<()> {
        let mut sources = std::mem::take(&mut *kept.lock().unwrap_or_else(PoisonError::into_inner));
        if sources.is_empty() {
            sources = self.open(volumes.clone()).await?;
        }
        let (total, read) = (sources.iter().map(|source| source.bytes).sum::<u64>(), Arc::new(AtomicU64::new(0)));
        let send = async {
            let mut sent = Vec::new();
            for (volume, source) in volumes.iter().zip(sources) {
                let stream = self.connect(id, to, *volume).await?;
                sent.push(source.send(stream, is_last, read.clone()).await?);
            }
            io::Result::Ok(sent)
        };
        let progress = async {
            loop {
                let done = read.load(Ordering::Relaxed);
                self.report(id, TransferReport::Progress { done, total: total.max(done) }).await;
                sleep(PROGRESS_INTERVAL).await;
            }
        };
        let sent = tokio::select! {
            sent = send => sent?,
            () = progress => Vec::new(),
        };
        *kept.lock().unwrap_or_else(PoisonError::into_inner) = sent;
        Ok(())
    }

    /// Opens the stream for one pass of a volume.
    async fn connect(&self, id: MoveId, to: PeerId, volume: VolumeId) -> io::Result<Box<dyn Duplex>> {
        if to != self.me {
            let stream = open_transfer(&*self.peers, to, &id, &volume).await;
            return stream.map_err(|problem| io::Error::other(problem.into_body().message));
        }
        let expected = self.handle.view(move |view| view.expected_copy(&to, &id, &volume)).await;
        let (copy, name) = expected.flatten().ok_or_else(|| io::Error::other("the conversion has ended"))?;
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        background::spawn(transfer::receive(VolumeStore::open(&self.data)?, copy, name, theirs));
        Ok(Box::new(ours))
    }

    async fn open(&self, volumes: Vec<VolumeId>) -> io::Result<Vec<Source>> {
        let own = self.handle.view(|view| view.own_volumes()).await.unwrap_or_default();
        let data = self.data.clone();
        on_thread(move || {
            let store = VolumeStore::open(&data)?;
            let open = |id: &VolumeId| {
                let volume = own.iter().find(|volume| volume.id == *id).ok_or(io::ErrorKind::NotFound)?;
                Source::open(&store, *id, &volume.name)
            };
            volumes.iter().map(open).collect()
        })
        .await
    }
}
