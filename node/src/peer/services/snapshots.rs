//! Runs the snapshot schedules of this machine's volumes, and reports their snapshots to the brain.
//!
//! It reads the disk only when a duty has changed or is due. On a machine without volumes it only waits for one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_backups::snapshots::Snapshots;
use rialto_node_base::sys::process::wall_ms;
use rialto_node_driver::handle::Handle;
use rialto_node_runner::{Failure, Name, OrClosed, joined, succeeded};
use rialto_protocol::Input;
use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::model::Volume;
use rialto_protocol::model::namespace::unqualify;
use rialto_protocol::model::snapshots::{Origin, Snapshot, SnapshotFailure, SnapshotRecord};
use rialto_protocol::steward::snapshots::{expired, lapses_at, next_snapshot};
use rialto_protocol::view::SnapshotDuty;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::peer::context::{Context, blocking};

/// The shortest interval between two reads of the duties that changes of the cluster cause.
const CHANGE_PAUSE: Duration = Duration::from_secs(1);
/// The longest sleep while something is scheduled, in ms. The wall clock may jump meanwhile.
const SLEEP_MS_MAX: u64 = 600_000;
/// The pause before a failed deletion is repeated, in ms. A reader may have the snapshot open.
const DELETE_AGAIN_MS: u64 = 10_000;
/// The pause before another look at a volume that no task has used yet, or at a record that was just sent, in ms.
const LOOK_AGAIN_MS: u64 = 60_000;

/// The result of a volume's job.
enum Outcome {
    Taken(io::Result<Snapshot>),
    Deleted { is_complete: bool },
}

/// What the service remembers about one volume.
#[derive(Default)]
struct Memory {
    /// The result of the last attempt in this process. It replaces the failure in the ledger.
    failure: Option<Option<SnapshotFailure>>,
    /// No deletion starts before this wall-clock time, in ms.
    delete_at: u64,
}

struct Scheduler {
    snapshots: Snapshots,
    cx: Context,
    memories: BTreeMap<VolumeId, Memory>,
    jobs: JoinSet<(VolumeId, Outcome)>,
    /// The volumes that have a job.
    busy: BTreeSet<VolumeId>,
}

pub fn start(cx: &Context, snapshots: Snapshots) {
    cx.supervise(Name::Snapshots, snapshots, |cx, snapshots| Box::pin(run(cx, snapshots)));
}

async fn run(cx: &Context, snapshots: &Snapshots) -> Result<(), Failure> {
    let (memories, jobs, busy) = Default::default();
    let mut scheduler = Scheduler { snapshots: snapshots.clone(), cx: cx.clone(), memories, jobs, busy };
    let (mut changes, mut reviewed, mut wake_at) = (cx.handle.changes(), None, None);
    loop {
        changes.mark_unchanged();
        let cluster_change = cx.handle.cluster_change();
        let duties = cx.watch(|view| view.snapshot_duties()).await?;
        let has_volumes = !duties.is_empty();
        if reviewed.as_ref() != Some(&duties) || wake_at.is_some_and(|at| at <= wall_ms()) {
            wake_at = scheduler.review(&duties).await?;
            reviewed = Some(duties);
        }
        succeeded();
        let changed = async {
            sleep(CHANGE_PAUSE).await;
            if has_volumes { changes.changed().await.is_ok() } else { cluster_change.await }
        };
        let sleep_ms = wake_at.map(|at: u64| at.saturating_sub(wall_ms()).min(SLEEP_MS_MAX));
        tokio::select! {
            is_running = changed => is_running.or_closed()?,
            () = sleep(Duration::from_millis(sleep_ms.unwrap_or(0))), if sleep_ms.is_some() => {}
            () = snapshots.changed() => reviewed = None,
            Some(ended) = scheduler.jobs.join_next() => {
                let (volume, outcome) = joined(ended)?;
                scheduler.finish(volume, outcome);
                reviewed = None;
            }
        }
    }
}

impl Scheduler {
    /// Publishes what has changed, and starts the jobs that are due. Returns the wall-clock time of the next one, in ms.
    async fn review(&mut self, duties: &[SnapshotDuty]) -> Result<Option<u64>, Failure> {
        let (snapshots, ids) = (self.snapshots.clone(), Vec::from_iter(duties.iter().map(|duty| duty.volume.id)));
        let known: BTreeSet<&VolumeId> = ids.iter().collect();
        self.memories.retain(|id, _| known.contains(id));
        for duty in duties.iter().filter(|duty| duty.policy.is_none()) {
            self.memories.entry(duty.volume.id).and_modify(|memory| memory.failure = None);
        }
        let look = move || Vec::from_iter(ids.into_iter().map(|id| (snapshots.list(id), snapshots.is_unused(id))));
        let mut wakes = Vec::new();
        for (duty, (listed, is_unused)) in duties.iter().zip(blocking(look).await?) {
            let (volume, is_block) = (duty.volume.id, duty.is_block);
            let remembered = self.memories.get(&volume).and_then(|memory| memory.failure.clone());
            let failure =
                remembered.unwrap_or_else(|| duty.published.failure.clone()).filter(|_| duty.policy.is_some());
            // Only its primary can change the snapshots of a block volume.
            if !self.busy.contains(&volume) && (duty.is_holder || !is_block) {
                wakes.extend(self.start_job(duty, &listed, failure.as_ref().map(|failure| failure.at), is_unused));
            }
            let record = SnapshotRecord::new(if is_block { Vec::new() } else { listed }, failure);
            if record != duty.published {
                self.cx.send(Input::Snapshots { volume, record: Box::new(record) }).await?;
                // The brain ignores the record while it doubts this machine's identity.
                wakes.push(wall_ms() + LOOK_AGAIN_MS);
            }
        }
        Ok(wakes.into_iter().min())
    }

    /// Starts a deletion or a snapshot if one is due. Otherwise it returns when one will be.
    fn start_job(
        &mut self,
        duty: &SnapshotDuty,
        listed: &[Snapshot],
        failed_at: Option<u64>,
        is_unused: bool,
    ) -> Option<u64> {
        let (now, id, snapshots) = (wall_ms(), duty.volume.id, self.snapshots.clone());
        let old = duty.policy.iter().flat_map(|policy| expired(policy, listed, now));
        // After an interrupted restore, the replaced data may be all that a volume has until it is mounted.
        let earliest_lapse = if snapshots.is_unmounted(id) { now + DELETE_AGAIN_MS } else { 0 };
        let lapse_time = |snapshot: &Snapshot| lapses_at(snapshot).map(|at| at.max(earliest_lapse));
        let has_lapsed = |snapshot: &Snapshot| lapse_time(snapshot).is_some_and(|at| at <= now);
        let leftovers = listed.iter().filter(|snapshot| snapshots.is_leftover(snapshot) || has_lapsed(snapshot));
        let unneeded = old.chain(leftovers).filter(|snapshot| !duty.must_keep(snapshot));
        let doomed: Vec<String> = unneeded.map(|snapshot| snapshot.id.clone()).collect();
        let delete_at = self.memories.get(&id).map_or(0, |memory| memory.delete_at).min(now + DELETE_AGAIN_MS);
        let delete_at = (!doomed.is_empty()).then_some(delete_at);
        let policy = duty.policy.as_ref().filter(|_| duty.obstacle.is_none());
        // A copy reports nothing just after the start of this peer, and the ledger lags behind a new snapshot.
        let known = [listed, &duty.listed].concat();
        let take_at = policy.and_then(|policy| next_snapshot(policy, &known, (duty.volume.made_at, failed_at), now));
        let take_at = take_at.map(|at| if is_unused && at <= now { now + LOOK_AGAIN_MS } else { at });
        if delete_at.is_some_and(|at| at <= now) {
            self.jobs.spawn(async move { (id, delete(&snapshots, id, doomed).await) });
        } else if take_at.is_some_and(|at| at <= now) {
            let (handle, volume) = (self.cx.handle.clone(), duty.volume.clone());
            self.jobs.spawn(async move { (id, Outcome::Taken(take(&snapshots, &handle, &volume).await)) });
        } else {
            let lapses = listed.iter().filter_map(lapse_time).filter(|at| *at > now);
            return lapses.chain(delete_at).chain(take_at).min();
        }
        self.busy.insert(id);
        None
    }

    fn finish(&mut self, volume: VolumeId, outcome: Outcome) {
        self.busy.remove(&volume);
        let memory = self.memories.entry(volume).or_default();
        match outcome {
            Outcome::Taken(taken) => {
                memory.failure = Some(taken.err().map(|error| SnapshotFailure::new(wall_ms(), &error.to_string())));
            }
            Outcome::Deleted { is_complete: true } => {}
            Outcome::Deleted { is_complete: false } => memory.delete_at = wall_ms() + DELETE_AGAIN_MS,
        }
    }
}

async fn take(snapshots: &Snapshots, handle: &Handle, volume: &Volume) -> io::Result<Snapshot> {
    let namespace = unqualify(&volume.name).0.to_owned();
    let room = handle.view(move |view| view.in_namespace(&namespace).disk_room()).await;
    snapshots.take(volume, Origin::Schedule, room.ok_or(io::ErrorKind::Interrupted)?, Arc::default()).await
}

async fn delete(snapshots: &Snapshots, volume: VolumeId, ids: Vec<String>) -> Outcome {
    let mut is_complete = true;
    for id in ids {
        if let Err(error) = snapshots.delete(volume, &id).await {
            is_complete = false;
            if !matches!(error.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::NotFound) {
                tracing::warn!(%volume, id, %error, "cannot delete a snapshot");
            }
        }
    }
    Outcome::Deleted { is_complete }
}
