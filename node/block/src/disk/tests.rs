//! The store on real file systems, and the fixture of its format.

use std::process::Command;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rialto_node_mirror::store::{Layout, Store};

use super::*;

const MIB: u64 = 1 << 20;
const LAYOUT: Layout = Layout { reserve: MIB, ..Layout::STANDARD };

fn create(path: &Path, size: u64) -> Store<FileDisk> {
    Store::create(FileDisk::open(path).unwrap(), LAYOUT, size, b"epoch 1", None).unwrap()
}

fn reopen(path: &Path) -> Store<FileDisk> {
    Store::open(FileDisk::open(path).unwrap(), None).unwrap()
}

fn block(store: &Store<FileDisk>, snapshot: Option<u64>, offset: u64) -> u8 {
    // The extra byte makes the buffer unaligned.
    let mut buffer = vec![0xee; ALIGNMENT + 1];
    let buffer = &mut buffer[1..];
    match snapshot {
        Some(id) => store.read_snapshot(id, offset, buffer).unwrap(),
        None => store.read(offset, buffer).unwrap(),
    }
    assert!(buffer.iter().all(|byte| *byte == buffer[0]));
    buffer[0]
}

/// Leaves two snapshots, a deleted one between them, a settled region and an unsettled one.
fn write_history(path: &Path) {
    let mut store = create(path, 8 * MIB);
    store.write(0, &[1; 3 * ALIGNMENT]).unwrap();
    store.create_snapshot(1, "first").unwrap();
    store.create_snapshot(2, "deleted").unwrap();
    store.write(BLOCK, &[2; ALIGNMENT]).unwrap();
    store.grow(12 * MIB).unwrap();
    store.create_snapshot(3, "third").unwrap();
    store.delete_snapshot(2).unwrap();
    store.discard(0, BLOCK).unwrap();
    store.settle().unwrap();
    store.write(9 * MIB, &[3; ALIGNMENT]).unwrap();
    store.set_state(b"epoch 2").unwrap();
}

fn check_history(path: &Path) {
    let mut store = reopen(path);
    assert_eq!((store.size(), store.state(), store.layout()), (12 * MIB, &b"epoch 2"[..], LAYOUT));
    assert_eq!(store.marked().ones().collect::<Vec<_>>(), [0, 2]);
    assert!(!store.is_settled() && store.needs_tidying());
    let snapshots: Vec<_> = store.snapshots().into_iter().map(|one| (one.id, one.label, one.size)).collect();
    assert_eq!(snapshots, [(1, "first".into(), 8 * MIB), (3, "third".into(), 12 * MIB)]);
    for _ in 0..2 {
        let start = |snapshot| [0, 1, 2, 3].map(|index| block(&store, snapshot, index * BLOCK));
        assert_eq!([Some(1), Some(3), None].map(start), [[1, 1, 1, 0], [1, 2, 1, 0], [0, 2, 1, 0]]);
        assert_eq!([Some(3), None].map(|snapshot| block(&store, snapshot, 9 * MIB)), [0, 3]);
        assert!((0..store.regions()).all(|region| store.verify(region).unwrap().is_empty()));
        while store.needs_tidying() {
            store.tidy().unwrap();
        }
    }
}

struct Mounted(tempfile::TempDir);

impl Mounted {
    fn new(kind: &str, options: &str) -> Option<Self> {
        let directory = tempfile::tempdir().unwrap();
        match mount(Some(kind), directory.path(), Some(kind), MsFlags::empty(), Some(options)) {
            Ok(()) => Some(Self(directory)),
            Err(error) => {
                rialto_test_support::skip(format!("cannot mount {kind}: {error}"));
                None
            }
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = umount2(self.0.path(), MntFlags::MNT_DETACH);
    }
}

#[test]
fn a_store_reopens_and_ignores_other_files() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("saved-01"), "another's").unwrap();
    write_history(directory.path());
    check_history(directory.path());
    Store::destroy(&FileDisk::open(directory.path()).unwrap()).unwrap();
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
}

/// The fixture is frozen. It holds the files that [`write_history`] wrote in format 1.
#[test]
fn a_store_of_format_1_opens() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/../../compat/formats/volume-copy-1.tar.gz");
    assert!(Command::new("tar").args(["-xzf", fixture, "-C"]).arg(directory.path()).status().unwrap().success());
    check_history(directory.path());
}

#[test]
fn a_store_works_without_direct_io_and_fallocate() {
    let Some(ramfs) = Mounted::new("ramfs", "") else { return };
    write_history(ramfs.0.path());
    check_history(ramfs.0.path());
    assert!(reopen(ramfs.0.path()).has_reserve().unwrap());
}

#[test]
fn holes_take_no_space() {
    let directory = tempfile::tempdir().unwrap();
    let (mut store, disk) = (create(directory.path(), 1 << 30), FileDisk::open(directory.path()).unwrap());
    store.discard(0, store.size()).unwrap();
    assert!(store.marked().is_clear() && store.used_regions().unwrap().is_clear());
    store.write(8 * MIB, &vec![7; MIB as usize]).unwrap();
    assert!(store.used_regions().unwrap().contains(2));
    assert!((MIB..2 * MIB).contains(&disk.usage(File::Image).unwrap()));
    store.discard(0, store.size()).unwrap();
    assert!(disk.usage(File::Image).unwrap() < MIB / 4);
    assert_eq!(block(&store, None, 8 * MIB), 0);
}

#[test]
fn a_full_disk_fails_writes_and_keeps_the_store_valid() {
    let Some(tmpfs) = Mounted::new("tmpfs", "size=4m") else { return };
    let path = tmpfs.0.path();
    let mut store = create(&path.join("copy"), 64 * MIB);
    fs::write(path.join("other"), vec![1; 2 * MIB as usize]).unwrap();
    let data = vec![5; MIB as usize];
    assert_eq!(store.write(0, &data), Err(Error::Full));
    assert_eq!(store.verify(0), Ok(Vec::new()));
    store.set_state(b"full").unwrap();
    assert_eq!(store.release_reserve(), Ok(true));
    store.write(0, &data).unwrap();
    assert_eq!(store.restore_reserve(), Ok(false));

    let mut store = reopen(&path.join("copy"));
    assert_eq!((store.state(), store.has_reserve()), (&b"full"[..], Ok(false)));
    fs::remove_file(path.join("other")).unwrap();
    assert_eq!((store.restore_reserve(), store.has_reserve()), (Ok(true), Ok(true)));
    assert_eq!(block(&store, None, MIB - BLOCK), 5);
}

#[test]
fn a_failed_sync_fails_all_later_ones() {
    let directory = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(directory.path()).unwrap();
    disk.create(File::Bitmap).unwrap();
    std::os::unix::fs::symlink("/dev/null", directory.path().join("reserve")).unwrap();
    assert_eq!(disk.sync(File::Bitmap), Ok(()));
    let failure = disk.sync(File::Reserve);
    assert!(matches!(failure, Err(Error::Failed(_))));
    assert_eq!(disk.sync(File::Bitmap), failure);
}
