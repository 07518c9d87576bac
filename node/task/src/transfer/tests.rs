use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::libc;
use nix::sys::stat::Mode;
use rialto_node_base::sys::xattr;
use tempfile::TempDir;

use super::format::{Batch, Hash, Step};
use super::*;

const ID: VolumeId = VolumeId([1; 16]);
const COPY: VolumeId = VolumeId([2; 16]);

/// One store with a volume and its copy.
struct Fixture {
    dir: TempDir,
    store: VolumeStore,
    data: PathBuf,
    source: Option<Source>,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = VolumeStore::open(dir.path()).unwrap();
        Self { data: store.make(ID, "shop/data").unwrap(), dir, store, source: None }
    }

    /// Runs a pass, and returns the number of bytes that the sender wrote.
    async fn pass(&mut self, is_last: bool) -> io::Result<u64> {
        let source = self.source.take().unwrap_or_else(|| Source::open(&self.store, ID, "shop/data").unwrap());
        let ((near, mut from), (mut to, far)) = (tokio::io::duplex(1 << 20), tokio::io::duplex(1 << 20));
        let relay = async move { tokio::io::copy_bidirectional(&mut from, &mut to).await.map_or(0, |counts| counts.0) };
        let receiver = receive(self.store.clone(), COPY, "shop/data".into(), far);
        let (sent, (), bytes) = tokio::join!(source.send(near, is_last, Arc::default()), receiver, relay);
        self.source = Some(sent?);
        Ok(bytes)
    }

    async fn finish(&mut self) -> u64 {
        assert!(!self.store.data(COPY).exists(), "only the last pass completes the copy");
        let bytes = self.pass(true).await.unwrap();
        assert_eq!(describe(&self.store.data(COPY)), describe(&self.data));
        bytes
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) -> File {
        let path = self.data.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, bytes).unwrap();
        File::options().read(true).write(true).open(path).unwrap()
    }

    fn arriving(&self) -> PathBuf {
        self.store.data(COPY).with_file_name("arriving")
    }
}

/// Everything about a tree that a move preserves.
fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut all, mut paths) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = paths.pop() {
        let found = fs::symlink_metadata(&path).unwrap();
        let open = (found.is_dir() || found.is_file()).then(|| File::open(&path).unwrap());
        let mut attributes = entry::attributes(&found, open.as_ref()).unwrap();
        attributes.extended.sort();
        let content = found.is_file().then(|| Hash::of(&fs::read(&path).unwrap()));
        let text = format!("{attributes:?} {} {content:?} {:?}", found.nlink(), fs::read_link(&path).ok());
        if found.is_dir() {
            paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        }
        all.insert(path.strip_prefix(root).unwrap().to_owned(), text);
    }
    all
}

fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    noise
}

#[tokio::test]
async fn the_copy_follows_every_kind_of_change() {
    let mut fixture = Fixture::new();
    let at = |name: &str| fixture.data.join(name);
    let (table, shrinks) = (fixture.write("db/table", noise(300_000)), fixture.write("shrinks", noise(200_000)));
    let tagged = fixture.write("tagged", "1");
    xattr::write(&tagged, &[("user.old".into(), b"1".to_vec()), ("user.kept".into(), b"2".to_vec())]).unwrap();
    for name in ["gone/deep/file", "becomes-file/inner", "becomes-dir", "a-first", "split", "new\nline", "empty"] {
        fixture.write(name, name.trim_start_matches("empty"));
    }
    fs::hard_link(at("a-first"), at("db/second")).unwrap();
    fs::hard_link(at("split"), at("split-too")).unwrap();
    symlink("/etc", at("outside")).unwrap();
    nix::unistd::mkfifo(&at("pipe"), Mode::from_bits_truncate(0o640)).unwrap();
    fixture.write("sparse", "").write_all_at(b"end", 8 << 20).unwrap();
    fixture.pass(false).await.unwrap();
    assert_eq!(describe(&fixture.arriving()), describe(&fixture.data));

    let at = |name: &str| fixture.data.join(name);
    table.write_all_at(&[0; 64 << 10], 64 << 10).unwrap();
    table.write_all_at(b"appended", 400_000).unwrap();
    table.set_permissions(Permissions::from_mode(0o4750)).unwrap();
    shrinks.set_len(70_000).unwrap();
    xattr::replace(&tagged, [("user.kept", &b"3"[..])].into_iter()).unwrap();
    ["gone", "becomes-file"].into_iter().for_each(|name| fs::remove_dir_all(at(name)).unwrap());
    ["becomes-dir", "a-first", "split-too", "outside"].into_iter().for_each(|name| fs::remove_file(at(name)).unwrap());
    for name in ["becomes-file", "becomes-dir/inner", "split-too", "outside/passwd"] {
        fixture.write(name, "changed");
    }
    fs::hard_link(at("db/table"), at("a-link")).unwrap();
    fs::set_permissions(&fixture.data, Permissions::from_mode(0o700)).unwrap();
    fixture.finish().await;
    assert!(fs::metadata(fixture.store.data(COPY).join("sparse")).unwrap().blocks() * 512 < 1 << 20);
}

#[tokio::test]
async fn the_last_pass_sends_only_the_changed_blocks() {
    let mut fixture = Fixture::new();
    let table = fixture.write("table", noise(4 << 20));
    assert!(fixture.pass(false).await.unwrap() > 4 << 20);
    table.write_all_at(b"changed", 1 << 20).unwrap();
    assert!((32 << 10..50 << 10).contains(&fixture.finish().await));
}

#[tokio::test]
async fn a_write_through_a_memory_map_is_copied() {
    let mut fixture = Fixture::new();
    let file = fixture.write("mapped", [1; 4_096]);
    fixture.write("quiet", "1");
    // SAFETY: the map is new, and stays within the file.
    let map =
        unsafe { libc::mmap(std::ptr::null_mut(), 4_096, libc::PROT_WRITE, libc::MAP_SHARED, file.as_raw_fd(), 0) };
    assert_ne!(map, libc::MAP_FAILED);
    // SAFETY: the map is writable and is never removed.
    let write = |byte| unsafe { map.cast::<u8>().write_volatile(byte) };
    write(2);
    // Both files then count as quiet, and the page is still dirty.
    tokio::time::sleep(Duration::from_millis(2_100)).await;
    fixture.pass(false).await.unwrap();
    write(3);
    fixture.finish().await;
}

#[tokio::test]
async fn a_damaged_copy_fails_the_last_pass_and_is_deleted() {
    let mut fixture = Fixture::new();
    fixture.write("table", noise(200_000));
    fixture.pass(false).await.unwrap();
    File::options().write(true).open(fixture.arriving().join("table")).unwrap().write_all_at(b"bad", 100_000).unwrap();
    let error = fixture.pass(true).await.unwrap_err();
    assert_eq!(error.to_string(), "the copy differs from what was sent, at /table");
    assert!(!fixture.arriving().parent().unwrap().exists());
}

#[tokio::test]
async fn the_last_pass_needs_an_unused_volume_and_a_move_excludes_a_restore() {
    let mut fixture = Fixture::new();
    fixture.pass(false).await.unwrap();
    let dir = fixture.data.parent().unwrap().to_owned();
    assert!(lock_restore(&dir).unwrap().is_none());
    let _user = mounts::alone(&dir).unwrap().unwrap();
    assert_eq!(fixture.pass(true).await.unwrap_err().to_string(), "a process still uses the volume");
}

#[test]
fn no_step_leads_out_of_the_copy() {
    let fixture = Fixture::new();
    let victim = fixture.dir.path().join("victim");
    fs::write(&victim, "kept").unwrap();
    let name = |text: &str| serde_bytes::ByteBuf::from(text);
    let attributes = entry::attributes(&fs::metadata(&victim).unwrap(), None).unwrap();
    let link = |target: &Path| Step::Symlink {
        name: name("link"),
        target: name(target.to_str().unwrap()),
        attributes: attributes.clone(),
    };
    let file = |text: &str, is_new| Step::File { name: name(text), is_new };
    let cases = [
        vec![file("../../../victim", true)],
        vec![Step::Enter { name: name("..") }],
        vec![link(&victim), file("link", false)],
        vec![link(fixture.dir.path()), Step::Link { name: name("hard"), to: vec![name("link"), name("victim")] }],
        vec![Step::Block { offset: 0, length: 1, hash: Hash::of(b""), is_sent: true }],
        vec![Step::Begin { bytes: u64::MAX, is_last: false }],
    ];
    for steps in cases {
        let (mut batch, (batches, queue)) = (Batch::default(), link::channel());
        steps.iter().for_each(|step| batch.push(step));
        batches.try_send(batch).unwrap();
        drop(batches);
        let error = receive::pass(&fixture.store, COPY, "shop/data", queue).unwrap_err().to_string();
        assert_ne!(error, "the connection was lost", "{steps:?} was accepted");
        assert_eq!(
            (fs::read_to_string(&victim).unwrap().as_str(), fs::metadata(&victim).unwrap().nlink()),
            ("kept", 1)
        );
    }
}
