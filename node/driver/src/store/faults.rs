//! Tests the ledger on a failing disk: power loss at every write, torn, dropped and reordered writes, and a full disk.
//! Acknowledged jobs must survive, the stored state must be a prefix of the jobs, and nothing may panic.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};

use redb::{Builder, StorageBackend};
use rialto_protocol::Restored;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::ledger::record::{Draft, Kind, Record, RecordKey, SCHEMA, Signature, Stored};
use rialto_protocol::ledger::store_op::{Local, StoreOp};
use rialto_storage::write_ahead_log::WriteAheadLog;
use tokio::sync::mpsc;

use super::{CACHE_BYTES, Done, Job, Log, OpenFailure, Store, StoreError};

const ME: PeerId = PeerId([7; 32]);
const OTHER: PeerId = PeerId([8; 32]);
/// The disk's atomic write size. A torn write breaks at a sector boundary.
const SECTOR: usize = 512;
/// The size of the write-ahead log. It holds a few jobs, so that the tests include checkpoints.
const LOG_BYTES: u64 = 24 << 10;

/// An in-memory file that loses unsynced writes.
#[derive(Clone, Debug, Default)]
struct Disk(Arc<Mutex<Platter>>);

#[derive(Debug, Default)]
struct Platter {
    /// The contents as programs read them.
    seen: Vec<u8>,
    /// The contents at the last sync, and the changes since.
    synced: Vec<u8>,
    waiting: Vec<Change>,
    /// The number of changes and syncs of both files so far, and the step at which power fails.
    steps: Arc<AtomicUsize>,
    dies_at: Option<usize>,
    /// The capacity in bytes.
    capacity: Option<usize>,
}

#[derive(Clone, Debug)]
enum Change {
    Write(usize, Vec<u8>),
    Length(usize),
}

fn apply(change: &Change, to: &mut Vec<u8>) {
    match change {
        Change::Length(length) => to.resize(*length, 0),
        Change::Write(offset, data) => {
            if to.len() < offset + data.len() {
                to.resize(offset + data.len(), 0);
            }
            to[*offset..offset + data.len()].copy_from_slice(data);
        }
    }
}

impl Platter {
    fn step(&mut self) -> io::Result<()> {
        let step = self.steps.fetch_add(1, Relaxed) + 1;
        if self.dies_at.is_some_and(|at| step >= at) {
            return Err(io::Error::other("power failure"));
        }
        Ok(())
    }

    fn change(&mut self, change: Change) -> io::Result<()> {
        let end = match &change {
            Change::Write(offset, data) => offset + data.len(),
            Change::Length(length) => *length,
        };
        if self.capacity.is_some_and(|capacity| end > capacity) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        // The write that power loss interrupts may persist fully or partly.
        let alive = self.step();
        apply(&change, &mut self.seen);
        self.waiting.push(change);
        alive
    }
}

impl Disk {
    fn of(bytes: Vec<u8>, steps: Arc<AtomicUsize>) -> Self {
        Self(Arc::new(Mutex::new(Platter { seen: bytes.clone(), synced: bytes, steps, ..Platter::default() })))
    }

    fn platter(&self) -> MutexGuard<'_, Platter> {
        self.0.lock().unwrap()
    }

    /// Returns the contents after a crash. `seed` decides which unsynced changes persist, whole or torn, and in which
    /// order. Seed 0 keeps none and seed 1 keeps all.
    fn after_the_crash(&self, seed: u64) -> Vec<u8> {
        let platter = self.platter();
        let mut found = platter.synced.clone();
        let mut rng = seed;
        let mut roll = |sides: usize| {
            // splitmix64, which is the same on every platform.
            rng = rng.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mixed = (rng ^ (rng >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            ((mixed ^ (mixed >> 31)) % sides as u64) as usize
        };
        let mut waiting = platter.waiting.clone();
        if seed > 1 {
            for at in (1..waiting.len()).rev() {
                waiting.swap(at, roll(at + 1));
            }
        }
        for change in &waiting {
            match (seed, change) {
                (0, _) => {}
                (1, change) => apply(change, &mut found),
                (_, Change::Length(length)) => {
                    // Later writes never shorten a file.
                    if roll(2) == 0 || *length > found.len() {
                        found.resize(*length, 0);
                    }
                }
                (_, Change::Write(offset, data)) => {
                    for (at, sector) in data.chunks(SECTOR).enumerate() {
                        if roll(2) == 0 {
                            apply(&Change::Write(offset + at * SECTOR, sector.to_vec()), &mut found);
                        }
                    }
                }
            }
        }
        found
    }
}

impl StorageBackend for Disk {
    fn len(&self) -> io::Result<u64> {
        Ok(self.platter().seen.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let platter = self.platter();
        let from = platter.seen.get(offset as usize..offset as usize + out.len());
        out.copy_from_slice(from.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.platter().change(Change::Length(len as usize))
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut platter = self.platter();
        platter.step()?;
        platter.synced = platter.seen.clone();
        platter.waiting.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.platter().change(Change::Write(offset as usize, data.to_vec()))
    }
}

/// The two files of a ledger.
struct Files {
    database: Disk,
    log: Disk,
}

/// The contents of the database and of the log.
type Contents = [Vec<u8>; 2];

impl Files {
    fn of(contents: Contents) -> Self {
        let steps = Arc::<AtomicUsize>::default();
        let [database, log] = contents.map(|bytes| Disk::of(bytes, steps.clone()));
        Self { database, log }
    }

    fn steps(&self) -> usize {
        self.database.platter().steps.load(Relaxed)
    }

    fn dying_at(self, step: usize) -> Self {
        [&self.database, &self.log].into_iter().for_each(|disk| disk.platter().dies_at = Some(step));
        self
    }

    fn after_the_crash(&self, seed: u64) -> Contents {
        [&self.database, &self.log].map(|disk| disk.after_the_crash(seed))
    }
}

fn open(files: &Files) -> Result<(Store, Restored), StoreError> {
    let failed = |reason: String| StoreError::Open { path: "memory".into(), reason };
    let opened = Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(files.database.clone());
    let database = opened.map_err(|error| failed(error.to_string()))?.into();
    let restored =
        Store::read(&database, || Ok(files.log.platter().seen.clone())).map_err(|failure| match failure {
            OpenFailure::Damaged(cause) => failed(cause),
            OpenFailure::Other(error) => error,
        })?;
    let log =
        WriteAheadLog::create(Box::new(files.log.clone()), LOG_BYTES).map_err(|error| failed(error.to_string()))?;
    Ok((Store { database, log: Log::with_file(log), path: None }, restored))
}

/// Returns the files of an empty ledger. Creation uses a temporary name, so crashes during it need no test.
fn prepared() -> Files {
    let files = Files::of(Contents::default());
    drop(open(&files).expect("nothing fails here"));
    Files::of(files.after_the_crash(0))
}

/// A ledger's contents: sequence numbers by owner and key, each owner's progress, and local state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Holding {
    records: BTreeMap<(PeerId, String), u64>,
    owners: BTreeMap<PeerId, (u64, u64)>,
    local: BTreeMap<String, Vec<u8>>,
}

impl Holding {
    fn of(restored: Restored) -> Self {
        let record = |one: Arc<Stored>| ((one.record.owner, one.record.key.id.to_string()), one.record.seq);
        Self {
            records: restored.records.into_iter().map(record).collect(),
            owners: restored.owners.into_iter().map(|(owner, complete, floor)| (owner, (complete, floor))).collect(),
            local: restored.local.into_iter().collect(),
        }
    }
}

fn record(owner: PeerId, seq: u64, id: &str) -> Arc<Record> {
    let key = RecordKey { kind: Kind::EVENT, id: id.into() };
    // Some values exceed a page, so that a commit takes many writes.
    let value = Some(vec![seq as u8; 100 + (seq as usize % 3) * 5_000]);
    Arc::new(Record { owner, key, seq, stamp: seq, schema: SCHEMA, value })
}

/// Returns a sequence of jobs, each with the expected contents after it. It covers own records with local state, other
/// peers' records, overwrites and deletions.
fn jobs_of(rounds: u64) -> Vec<(Job, Holding)> {
    let mut holding = Holding::default();
    let mut jobs = Vec::new();
    for round in 0..rounds {
        let (first, id) = (round * 2 + 1, format!("own{}", round % (rounds / 2)));
        let drafts = Draft::cut(ME, first - 1, vec![record(ME, first, &id), record(ME, first + 1, "newest")]);
        let local = vec![Local { key: "count".into(), value: Some(vec![round as u8]) }];
        holding.records.extend([((ME, id), first), ((ME, "newest".into()), first + 1)]);
        holding.owners.insert(ME, (first + 1, 0));
        holding.local.insert("count".into(), vec![round as u8]);
        jobs.push((Job::Commit { commit: round, drafts, local }, holding.clone()));

        let (seq, id) = (round + 1, format!("theirs{}", round % (rounds * 2 / 3)));
        let draft = Draft { owner: OTHER, prev: seq - 1, records: vec![record(OTHER, seq, &id)] };
        let stored = draft.seal(Signature([1; 64])).1.remove(0);
        let mut ops = vec![StoreOp::Put(stored)];
        holding.records.insert((OTHER, id), seq);
        if round % 4 == 3 {
            let key = RecordKey { kind: Kind::EVENT, id: "theirs0".into() };
            ops.push(StoreOp::Delete { owner: OTHER, key });
            holding.records.remove(&(OTHER, "theirs0".into()));
        }
        ops.push(StoreOp::Owner { owner: OTHER, complete: seq, floor: round / 4 });
        holding.owners.insert(OTHER, (seq, round / 4));
        jobs.push((Job::Store { ops, token: Some(round) }, holding.clone()));
    }
    jobs
}

/// Runs the jobs until the disk fails. Returns the number acknowledged and whether a failure was reported.
fn run_jobs(disk: &Files, rounds: u64) -> (usize, bool) {
    let Ok((store, _)) = open(disk) else { return (0, true) };
    let (done, mut reports) = mpsc::unbounded_channel();
    let mut writer = store.start(Arc::new(|_: &[u8; 32]| Signature([2; 64])), done);
    let mut acknowledged = 0;
    for (job, _) in jobs_of(rounds) {
        // Send one at a time, so that each job is its own batch.
        writer.write(job);
        match reports.blocking_recv() {
            Some(Done::Failed(_)) | None => return (acknowledged, true),
            Some(_) => acknowledged += 1,
        }
    }
    (acknowledged, false)
}

/// Asserts that the ledger opens after a crash with all acknowledged jobs, and at most the one in progress.
fn survives(found: Contents, acknowledged: usize, rounds: u64, when: &str) -> Files {
    let disk = Files::of(found);
    let restored = match open(&disk) {
        Ok((_, restored)) => Holding::of(restored),
        Err(error) => panic!("{when}: {error}"),
    };
    let states: Vec<Holding> =
        std::iter::once(Holding::default()).chain(jobs_of(rounds).into_iter().map(|(_, holding)| holding)).collect();
    let allowed = &states[acknowledged..(acknowledged + 2).min(states.len())];
    assert!(allowed.contains(&restored), "{when}: {acknowledged} jobs were acknowledged; there is {restored:?}");
    disk
}

const ROUNDS: u64 = 6;
/// The crash outcomes: no unsynced change persists, all do, and three random mixes.
const SEEDS: std::ops::Range<u64> = 0..5;

#[test]
fn ledger_survives_power_loss_at_every_write() {
    let whole = prepared();
    assert_eq!(run_jobs(&whole, ROUNDS), (2 * ROUNDS as usize, false));
    let steps = whole.steps();
    assert!(steps > 50, "{steps}");
    let mut reached = BTreeSet::new();
    for step in 1..=steps {
        let disk = prepared().dying_at(step);
        let (acknowledged, _) = run_jobs(&disk, ROUNDS);
        reached.insert(acknowledged);
        for seed in SEEDS {
            survives(disk.after_the_crash(seed), acknowledged, ROUNDS, &format!("step {step}, seed {seed}"));
        }
    }
    assert_eq!(reached.len(), 2 * ROUNDS as usize + 1, "every number of acknowledged jobs was tried: {reached:?}");
}

#[test]
fn ledger_survives_power_loss_during_recovery() {
    let disk = prepared();
    run_jobs(&disk, ROUNDS);
    let late = disk.steps() * 2 / 3;
    let disk = prepared().dying_at(late);
    let (acknowledged, _) = run_jobs(&disk, ROUNDS);
    for seed in SEEDS {
        let found = disk.after_the_crash(seed);
        let steps = survives(found.clone(), acknowledged, ROUNDS, "mended").steps();
        for step in 1..=steps {
            let again = Files::of(found.clone()).dying_at(step);
            drop(open(&again));
            for seed in SEEDS {
                survives(again.after_the_crash(seed), acknowledged, ROUNDS, &format!("recovery, step {step}"));
            }
        }
    }
}

#[test]
fn full_disk_is_reported_and_loses_no_acknowledged_job() {
    const LONG: u64 = 400;
    let whole = prepared();
    let at_first = whole.database.platter().seen.len();
    run_jobs(&whole, LONG);
    let needed = whole.database.platter().seen.len();
    assert!(needed > at_first, "the jobs must outgrow an empty ledger: {needed} bytes against {at_first}");
    for capacity in [at_first, (at_first + needed) / 2, needed - 1] {
        let disk = prepared();
        disk.database.platter().capacity = Some(capacity);
        let (acknowledged, reported) = run_jobs(&disk, LONG);
        assert!(reported && acknowledged < 2 * LONG as usize, "capacity of {capacity} bytes");
        for seed in SEEDS {
            survives(disk.after_the_crash(seed), acknowledged, LONG, &format!("capacity {capacity}, seed {seed}"));
        }
    }
}

#[test]
fn disk_too_small_for_an_empty_ledger_is_an_error() {
    let disk = Files::of(Contents::default());
    disk.database.platter().capacity = Some(1_000);
    assert!(matches!(open(&disk), Err(StoreError::Open { .. })));
}
