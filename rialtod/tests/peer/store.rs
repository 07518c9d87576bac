//! Tests that acknowledged writes to the ledger are durable, even after `kill -9`.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use rialto_node::store::{Done, Job, Store, StoreError};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::ledger::record::{Draft, Kind, Record, RecordKey, SCHEMA, Signature, Stored};
use rialto_protocol::ledger::store_op::{Local, StoreOp};
use tokio::sync::mpsc;

const ME: PeerId = PeerId([7; 32]);
const OTHER: PeerId = PeerId([8; 32]);
/// The variable that passes the ledger's path to the child process.
const CHILD: &str = "RIALTO_TEST_LEDGER";

fn record(owner: PeerId, seq: u64, id: &str) -> Arc<Record> {
    let key = RecordKey { kind: Kind::CLAIM, id: id.into() };
    Arc::new(Record { owner, key, seq, stamp: seq, schema: SCHEMA, value: Some(vec![seq as u8; 100]) })
}

fn stored(owner: PeerId, seq: u64, id: &str) -> Arc<Stored> {
    let draft = Draft { owner, prev: seq - 1, records: vec![record(owner, seq, id)] };
    draft.seal(Signature([1; 64])).1.remove(0)
}

fn start(store: Store) -> (rialto_node::store::Writer, mpsc::UnboundedReceiver<Done>) {
    let (done, reports) = mpsc::unbounded_channel();
    let sign = |bytes: &[u8; 32]| Signature(std::array::from_fn(|n| bytes[n % 32]));
    (store.start(Arc::new(sign), done), reports)
}

#[test]
fn written_jobs_are_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ledger.redb");
    let (store, restored) = Store::open(&path).unwrap();
    assert!(restored.records.is_empty() && restored.owners.is_empty() && restored.local.is_empty());

    let (mut writer, mut reports) = start(store);
    let records = (1..=3).map(|seq| record(ME, seq, &format!("task{seq}"))).collect();
    let local = vec![Local { key: "a".into(), value: Some(vec![1]) }];
    writer.write(Job::Store { ops: vec![StoreOp::Owner { owner: ME, complete: 0, floor: 9 }], token: None });
    writer.write(Job::Commit { commit: 5, drafts: Draft::cut(ME, 0, records), local });
    let ops = vec![
        StoreOp::Put(stored(OTHER, 4, "gone")),
        StoreOp::Put(stored(OTHER, 5, "stays")),
        StoreOp::Delete { owner: OTHER, key: RecordKey { kind: Kind::CLAIM, id: "gone".into() } },
        StoreOp::Owner { owner: OTHER, complete: 5, floor: 4 },
        StoreOp::Local(Local { key: "b".into(), value: Some(vec![2]) }),
        StoreOp::Local(Local { key: "a".into(), value: None }),
    ];
    writer.write(Job::Store { ops, token: Some(6) });
    // This job needs no acknowledgement but is still written before the writer exits.
    writer.write(Job::Store { ops: vec![StoreOp::Put(stored(OTHER, 6, "late"))], token: None });
    drop(writer);

    match reports.try_recv().unwrap() {
        Done::Committed { commit: 5, signatures } => assert_eq!(signatures.len(), 1),
        other => panic!("{other:?}"),
    }
    assert!(matches!(reports.try_recv().unwrap(), Done::Stored { token: 6 }));

    let (_, restored) = Store::open(&path).unwrap();
    let names: Vec<_> = restored.records.iter().map(|stored| stored.record.key.id.to_string()).collect();
    assert_eq!(names, ["task1", "task2", "task3", "late", "stays"]);
    assert_eq!(restored.owners, [(ME, 3, 9), (OTHER, 5, 4)]);
    assert_eq!(restored.local, [("b".to_owned(), vec![2])]);
    let mine = &restored.records[0];
    assert_eq!(mine.proof.signature.0[..32], mine.signed());
}

#[test]
fn logged_writes_are_recovered_and_a_damaged_or_missing_log_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let files = ["ledger.redb", "ledger.wal"].map(|name| dir.path().join(name));
    let (mut writer, mut reports) = start(Store::open(&files[0]).unwrap().0);
    let is_in = |file: &[u8], id: &str| file.windows(id.len()).position(|bytes| bytes == id.as_bytes());
    // The files as a crash would leave them. Repeat if the log became idle before they were read.
    let (seq, id, [database, log]) = (1..100)
        .find_map(|seq| {
            let id = format!("task-{seq}");
            writer.write(Job::Store { ops: vec![StoreOp::Put(stored(OTHER, seq, &id))], token: Some(seq) });
            assert!(matches!(reports.blocking_recv(), Some(Done::Stored { .. })));
            let contents = files.each_ref().map(|file| std::fs::read(file).unwrap());
            is_in(&contents[0], &id).is_none().then_some((seq, id, contents))
        })
        .expect("the log takes the writes after the first");
    assert_eq!(std::fs::metadata(&files[1]).unwrap().permissions().mode() & 0o777, 0o600);
    drop(writer);
    assert!(!files[1].exists(), "a clean stop leaves only the database");

    let open_with = |log: Option<&[u8]>| {
        std::fs::write(&files[0], &database).unwrap();
        log.inspect(|log| std::fs::write(&files[1], log).unwrap());
        Store::open(&files[0]).map(|(_, restored)| restored.records.len()).map_err(|error| error.to_string())
    };
    assert!(open_with(None).unwrap_err().contains("write-ahead log is unusable (it is missing)"));
    let mut damaged = log.clone();
    damaged[is_in(&log, &id).unwrap()] ^= 1;
    assert!(open_with(Some(&damaged)).unwrap_err().contains("write-ahead log is unusable"));
    assert_eq!(open_with(Some(&log)), Ok(seq as usize));
    std::fs::remove_file(&files[1]).unwrap();
    assert_eq!(Store::open(&files[0]).unwrap().1.records.len(), seq as usize, "opening has emptied the log");
}

/// A small tmpfs.
struct Disk(tempfile::TempDir);

impl Disk {
    /// Returns `None` if this process may not mount one.
    fn of(bytes: u64) -> Option<Self> {
        let at = tempfile::tempdir().unwrap();
        let size = format!("size={bytes}");
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(Some("tmpfs"), at.path(), Some("tmpfs"), flags, Some(size.as_str())).ok()?;
        Some(Self(at))
    }

    /// Fills the disk completely.
    fn fill(&self) -> std::path::PathBuf {
        let path = self.0.path().join("ballast");
        let mut ballast = std::fs::File::create(&path).unwrap();
        while ballast.write(&[0; 4096]).is_ok() {}
        path
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        nix::mount::umount(self.0.path()).unwrap();
    }
}

#[test]
fn full_disk_delays_acknowledgements_until_space_is_freed() {
    let Some(disk) = Disk::of(10 << 20) else {
        return rialto_test_support::skip("this process cannot mount a small disk");
    };
    let path = disk.0.path().join("ledger.redb");
    let large = |key: &str| Job::Store {
        ops: vec![StoreOp::Local(Local { key: key.into(), value: Some(vec![7; 3 << 19]) })],
        token: Some(1),
    };
    let (mut writer, mut reports) = start(Store::open(&path).unwrap().0);
    writer.write(large("before"));
    assert!(matches!(reports.blocking_recv(), Some(Done::Stored { .. })));
    let ballast = disk.fill();
    writer.write(large("meanwhile"));
    let records = vec![record(ME, 1, "task")];
    writer.write(Job::Commit { commit: 2, drafts: Draft::cut(ME, 0, records), local: Vec::new() });
    std::thread::sleep(std::time::Duration::from_millis(700));
    assert!(reports.try_recv().is_err(), "the disk is full");
    std::fs::remove_file(ballast).unwrap();
    assert!(matches!(reports.blocking_recv(), Some(Done::Stored { .. })));
    assert!(matches!(reports.blocking_recv(), Some(Done::Committed { commit: 2, .. })));

    // Shutdown does not wait for disk space.
    disk.fill();
    writer.write(large("lost"));
    drop(writer);
    assert!(matches!(reports.blocking_recv(), Some(Done::Failed(StoreError::Write(_)))));
    std::fs::remove_file(disk.0.path().join("ballast")).unwrap();
    let restored = Store::open(&path).unwrap().1;
    let keys: Vec<&str> = restored.local.iter().map(|(key, _)| key.as_str()).collect();
    assert_eq!((keys, restored.records.len()), (vec!["before", "meanwhile"], 1));
}

#[test]
fn half_created_ledger_is_recreated() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("ledger.making"), b"half of it").unwrap();
    let path = dir.path().join("ledger.redb");
    let (_, restored) = Store::open(&path).unwrap();
    assert!(restored.records.is_empty());
    let names: Vec<_> = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, ["ledger.redb"]);
}

#[test]
fn ledger_file_has_mode_0600() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ledger.redb");
    for which in ["new", "open to others"] {
        Store::open(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600, "{which}");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
    }
}

#[test]
fn corruption_is_an_error_that_names_the_row() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ledger.redb");
    let (store, _) = Store::open(&path).unwrap();
    let (mut writer, _reports) = start(store);
    writer.write(Job::Store { ops: vec![StoreOp::Put(stored(OTHER, 1, "web.1"))], token: Some(1) });
    drop(writer);

    const RECORDS: redb::TableDefinition<&[u8], &[u8]> = redb::TableDefinition::new("records");
    const META: redb::TableDefinition<&str, u64> = redb::TableDefinition::new("meta");
    let damage = |value: &[u8], schema: u64| {
        let database = redb::Database::open(&path).unwrap();
        let transaction = database.begin_write().unwrap();
        {
            let mut key = OTHER.0.to_vec();
            key.push(Kind::CLAIM.0);
            key.extend(b"web.1");
            transaction.open_table(RECORDS).unwrap().insert(key.as_slice(), value).unwrap();
            transaction.open_table(META).unwrap().insert("schema", schema).unwrap();
        }
        transaction.commit().unwrap();
    };
    for value in [&b""[..], b"\x01", b"\x01garbage", b"\x09\xa0"] {
        damage(value, 1);
        let error = Store::open(&path).unwrap_err();
        assert!(matches!(error, StoreError::Corrupt { .. }), "{error}");
        assert!(error.to_string().contains("080808080808/claim/web.1"), "{error}");
    }
    damage(b"", 3);
    assert!(matches!(Store::open(&path).unwrap_err(), StoreError::Schema { found: 3, known: 2 }));

    std::fs::write(&path, b"this was never a ledger").unwrap();
    assert!(matches!(Store::open(&path).unwrap_err(), StoreError::Open { .. }));
}

/// The child process of the next test, which writes until it is killed. It does nothing when run by itself.
#[test]
fn child_writes_until_it_is_killed() {
    let Ok(path) = std::env::var(CHILD) else { return };
    let (store, restored) = Store::open(Path::new(&path)).unwrap();
    let mut seq = restored.owners.iter().find(|(owner, ..)| *owner == ME).map_or(0, |(_, complete, _)| *complete);
    let (mut writer, mut reports) = start(store);
    let mut out = std::io::stdout().lock();
    loop {
        for commit in 1..=8 {
            let records: Vec<_> = (1..=3).map(|n| record(ME, seq + n, &format!("{}", (seq + n) % 50))).collect();
            writer.write(Job::Commit { commit, drafts: Draft::cut(ME, seq, records), local: Vec::new() });
            seq += 3;
            writer.write(Job::Store { ops: vec![StoreOp::Put(stored(OTHER, seq, "x"))], token: None });
        }
        for _ in 1..=8 {
            assert!(matches!(reports.blocking_recv(), Some(Done::Committed { .. })));
        }
        writeln!(out, "durable {seq}").unwrap();
    }
}

#[test]
fn acknowledged_writes_survive_kill_9_at_any_point() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ledger.redb");
    for round in 0..12u64 {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "store::child_writes_until_it_is_killed", "--nocapture"])
            .env(CHILD, &path)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut acknowledged = 0;
        // Kill after a different number of reports each round, at an arbitrary point in the writer.
        for _ in 0..=round * 3 {
            let report = lines
                .by_ref()
                .map_while(Result::ok)
                .find_map(|line| line.split_once("durable ").map(|l| l.1.parse().unwrap()));
            acknowledged = report.expect("the child writes until it is killed");
        }
        std::thread::sleep(std::time::Duration::from_micros(round * 137));
        child.kill().unwrap();
        child.wait().unwrap();
        for line in lines.map_while(Result::ok) {
            if let Some(report) = line.split_once("durable ").and_then(|l| l.1.parse().ok()) {
                acknowledged = report;
            }
        }
        let (_, restored) = Store::open(&path).unwrap();
        let complete = restored.owners.iter().find(|(owner, ..)| *owner == ME).unwrap().1;
        assert!(complete >= acknowledged, "acknowledged {acknowledged}, found {complete}");
        let newest = restored.records.iter().filter(|s| s.record.owner == ME).map(|s| s.record.seq).max();
        assert_eq!(newest, Some(complete), "transactions are atomic");
        assert_eq!(restored.records.iter().filter(|s| s.record.owner == ME).count(), (complete as usize).min(50));
    }
}
