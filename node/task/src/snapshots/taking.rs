//! Copies plain volumes into snapshots that show one moment.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nix::unistd::syncfs;
use rialto_data::base::ids::VolumeId;
use rialto_data::model::snapshots::Snapshot;
use rialto_node_base::reserve;
use rialto_node_base::sys::process::wall_ms;
use rialto_node_base::sys::tree_size::tree_size;

use super::{DRAFT, Progress, SNAPSHOTS, SnapshotReader, no_room};
use crate::freeze::Frozen;
use crate::mounts::clear;
use crate::transfer::LocalCopy;
use crate::volumes::{DATA, VolumeStore};

/// A pass that takes longer than this leaves many changes behind, so another precedes the pause.
const LONG_PASS: Duration = Duration::from_millis(500);
/// The maximum number of passes while the tasks run.
const LIVE_PASSES_MAX: u32 = 3;

type Check<'a> = &'a dyn Fn() -> io::Result<()>;

/// The snapshot of one plain volume that is to be taken.
struct Draft {
    volume: VolumeId,
    dir: PathBuf,
    snapshot: Snapshot,
}

impl VolumeStore {
    /// Copies a volume, given with its stored name, into the snapshot `draft`, and returns that with its time and size.
    /// It fails if it needs more than `room` bytes, or once `is_wanted` returns `false`. A failure leaves nothing behind.
    ///
    /// A volume that no task has used yet has no directory, and fails with [`io::ErrorKind::NotFound`].
    pub fn take_snapshot(
        &self,
        (volume, name): (VolumeId, &str),
        draft: Snapshot,
        room: Option<u64>,
        progress: &Progress,
        is_wanted: &dyn Fn() -> bool,
    ) -> io::Result<Snapshot> {
        let mut taken = self.take_snapshots(&[(volume, name, draft)], (&[], &|| Ok(())), room, progress, is_wanted)?;
        taken.pop().ok_or_else(|| io::Error::other("no snapshot was taken"))
    }

    /// Like [`VolumeStore::take_snapshot`], for several volumes at one moment. It also pauses the tasks of the volumes
    /// `others`, and calls `while_paused` meanwhile.
    pub fn take_snapshots(
        &self,
        volumes: &[(VolumeId, &str, Snapshot)],
        (others, while_paused): (&[VolumeId], Check<'_>),
        room: Option<u64>,
        progress: &Progress,
        is_wanted: &dyn Fn() -> bool,
    ) -> io::Result<Vec<Snapshot>> {
        let drafts = volumes.iter().map(|(volume, name, snapshot)| self.draft(*volume, name, snapshot.clone()));
        let drafts = drafts.collect::<io::Result<Vec<Draft>>>()?;
        let bytes = drafts.iter().fold(0u64, |sum, draft| sum.saturating_add(draft.snapshot.bytes));
        if room.is_some_and(|room| bytes > room) {
            return Err(no_room());
        }
        progress.expect(bytes);
        let check = || match (is_wanted(), drafts.iter().all(|draft| self.data(draft.volume).exists())) {
            (false, _) => Err(io::Error::new(io::ErrorKind::Interrupted, "the snapshot was abandoned")),
            (_, false) => Err(io::Error::other("the volume was moved or removed meanwhile")),
            _ => Ok(()),
        };
        let locks = drafts.iter().map(|draft| self.begin_draft(draft.volume, &draft.dir));
        let taken = locks.collect::<io::Result<Vec<_>>>().and_then(|_locks| {
            let taken_at = self.fill(&drafts, (others, while_paused), progress, &check)?;
            drafts.iter().map(|draft| complete(draft, taken_at)).collect()
        });
        taken.map_err(|error| {
            for draft in &drafts {
                // After a failure, the next start deletes the rest.
                let _ = reserve::for_deletion(&self.0, || clear(&draft.dir));
            }
            match error.raw_os_error() {
                Some(_) if reserve::lacks_space(&error) => io::Error::new(error.kind(), "the machine's disk is full"),
                _ => check().err().unwrap_or(error),
            }
        })
    }

    fn draft(&self, volume: VolumeId, name: &str, mut snapshot: Snapshot) -> io::Result<Draft> {
        self.require(volume, name)?;
        if !self.data(volume).is_dir() {
            return Err(io::Error::new(io::ErrorKind::NotFound, "it is empty, because no task has used it yet"));
        }
        snapshot.bytes = self.measure(volume)?.0;
        let dir = self.dir(volume).join(SNAPSHOTS).join(format!("{DRAFT}{}", snapshot.id));
        Ok(Draft { volume, dir, snapshot })
    }

    /// Creates the directory of a snapshot, but never that of its volume, which may just have been removed.
    pub(super) fn begin_draft(&self, volume: VolumeId, dir: &Path) -> io::Result<SnapshotReader> {
        match fs::DirBuilder::new().mode(0o700).create(self.dir(volume).join(SNAPSHOTS)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created?,
        }
        fs::create_dir(dir)?;
        let lock = self.reader(volume, dir.into())?;
        fs::create_dir(dir.join(DATA)).map(|()| lock)
    }

    /// Runs the passes, and returns the time that the copies show.
    fn fill(
        &self,
        drafts: &[Draft],
        (others, while_paused): (&[VolumeId], Check<'_>),
        progress: &Progress,
        check: Check<'_>,
    ) -> io::Result<u64> {
        let copy_of =
            |draft: &Draft| LocalCopy::new(self.data(draft.volume), draft.dir.join(DATA), draft.snapshot.bytes);
        let mut copies: Vec<LocalCopy> = drafts.iter().map(copy_of).collect();
        let mut took_before = Duration::MAX;
        for _ in 0..LIVE_PASSES_MAX {
            let began = Instant::now();
            progress.done.store(0, Ordering::Relaxed);
            copies.iter_mut().try_for_each(|copy| copy.pass(false, &progress.done, check))?;
            // Another pass helps only while they keep getting shorter.
            let took = began.elapsed();
            if took < LONG_PASS || took > std::mem::replace(&mut took_before, took) / 2 {
                break;
            }
        }
        let paused: Vec<VolumeId> = drafts.iter().map(|draft| draft.volume).chain(others.iter().copied()).collect();
        let frozen = Frozen::begin(self, &paused, check)?;
        let inode = |draft: &Draft| fs::metadata(self.data(draft.volume)).map(|found| found.ino());
        let inodes = || drafts.iter().map(inode).collect::<io::Result<Vec<u64>>>();
        let taken_at = wall_ms();
        let before = inodes()?;
        let check_pause = || frozen.check().and_then(|()| check());
        copies.iter_mut().try_for_each(|copy| copy.pass(true, &AtomicU64::new(0), &check_pause))?;
        while_paused()?;
        frozen.end()?;
        if inodes()? == before { Ok(taken_at) } else { Err(io::Error::other("the volume was restored meanwhile")) }
    }
}

/// Makes a filled snapshot durable, and gives it its name.
fn complete(Draft { dir, snapshot, .. }: &Draft, taken_at: u64) -> io::Result<Snapshot> {
    let parent = File::open(dir.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
    syncfs(&parent)?;
    let mut snapshot = snapshot.clone();
    snapshot.taken_at = taken_at;
    snapshot.bytes = tree_size(&dir.join(DATA))?.bytes;
    fs::rename(dir, dir.with_file_name(format!("{}.{}", snapshot.label(), snapshot.bytes)))?;
    parent.sync_all().map(|()| snapshot)
}
