//! Tests a replica whose disk fills up. It drops out of the group, then recovers by itself with every acknowledged
//! write. The test needs root to mount a small tmpfs.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use rialto_locks::kv::{Op, OpResult, Put, Range, Span};
use rialto_locks::wire::Request;
use rialto_locks_service::{Group, Settings, Transport, bootstrap, start};
use tokio_util::sync::CancellationToken;

const DISK_KIB: usize = 4096;

/// A transport with no other replicas.
struct Alone;

impl Transport for Alone {
    fn carry(&self, _: u64, _: Vec<u8>) -> bool {
        false
    }

    fn directory(&self, _: u64) -> (String, Vec<String>) {
        Default::default()
    }
}

/// A small tmpfs that is unmounted on drop.
struct Disk(tempfile::TempDir);

impl Disk {
    fn new() -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        let size = format!("size={DISK_KIB}k");
        let mount = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(disk.0.path()).status();
        assert!(mount.unwrap().success(), "only root can mount a disk");
        disk
    }

    /// Uses up all free space.
    fn fill(&self) {
        let (mut file, block) = (std::fs::File::create(self.0.path().join("filler")).unwrap(), [1; 4096]);
        while std::io::Write::write_all(&mut file, &block).is_ok() {}
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

async fn votes(group: &Group, wanted: bool) {
    let mut told = group.changes();
    let is_so = told.wait_for(|told| (told.votes() && told.leader != 0) == wanted);
    tokio::time::timeout(Duration::from_secs(20), is_so)
        .await
        .expect("the status changes in time")
        .expect("the replica is running");
}

async fn put(group: &Group, key: &str) -> bool {
    let put = Put { key: key.into(), value: vec![1; 100_000], ..Put::default() };
    group.ask(Request::Write(Op::Put(put))).await.is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_stops_voting_while_its_disk_is_full() {
    let (disk, stop) = (Disk::new(), CancellationToken::new());
    let folder: &Path = disk.0.path();
    bootstrap(folder, 1).unwrap();
    let settings = Settings { node: 1, cluster: 7, folder: folder.into(), seed: 1 };
    let group = start(settings, Arc::new(Alone), stop.clone()).unwrap();
    votes(&group, true).await;
    assert!(put(&group, "before").await);

    disk.fill();
    let mut number = 0;
    while put(&group, &format!("meanwhile{number}")).await {
        number += 1;
        assert!(number < 2 * DISK_KIB / 100, "the disk is full");
    }
    votes(&group, false).await;

    std::fs::remove_file(folder.join("filler")).unwrap();
    votes(&group, true).await;
    assert!(put(&group, "after").await);
    for key in (0..number).map(|number| format!("meanwhile{number}")).chain(["before".into(), "after".into()]) {
        let found = group.read(Range::of(Span::one(key.as_bytes()))).await.unwrap();
        assert!(matches!(found.answer, OpResult::Range(found) if found.keys.len() == 1), "{key}");
    }
    stop.cancel();
}
