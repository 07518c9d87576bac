//! Mounts devices that are kept in memory.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::sync::Mutex;

use rialto_node_base::sys::process::Pidfd;

use super::*;

const SIZE: u64 = 64 << 20;
/// Makes [`serve_until_killed`] mount a device at this path.
const SERVE_AT: &str = "RIALTO_TEST_SERVE_AT";

type Sectors = BTreeMap<u64, Arc<[u8]>>;

#[derive(Default)]
struct State {
    written: Sectors,
    flushed: Sectors,
    /// While it is set, flushes wait here.
    waiting: Option<Vec<Done>>,
    /// While it is set, the content after each write.
    history: Option<Vec<Sectors>>,
}

#[derive(Default)]
struct Memory(Mutex<State>);

impl Memory {
    fn with(sectors: Sectors) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { written: sectors.clone(), flushed: sectors, ..State::default() })))
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    fn after_power_cut(&self) -> Arc<Self> {
        Self::with(self.state().flushed.clone())
    }
}

impl Device for Memory {
    fn read(&self, offset: u64, length: usize, done: ReadDone) {
        let mut data = vec![0; length];
        for (at, sector) in self.state().written.range(offset..offset + length as u64) {
            data[(at - offset) as usize..][..sector.len()].copy_from_slice(sector);
        }
        done.ok(&data);
    }

    fn write(&self, offset: u64, data: &[u8], done: Done) {
        let state = &mut *self.state();
        state.written.extend((offset..).step_by(SECTOR as usize).zip(data.chunks(SECTOR as usize).map(Arc::from)));
        state.history.iter_mut().for_each(|history| history.push(state.written.clone()));
        done.ok();
    }

    fn discard(&self, offset: u64, length: u64, done: Done) {
        self.state().written.retain(|at, _| !(offset..offset + length).contains(at));
        done.ok();
    }

    fn flush(&self, done: Done) {
        let state = &mut *self.state();
        match &mut state.waiting {
            Some(waiting) => waiting.push(done),
            None => {
                state.flushed = state.written.clone();
                done.ok();
            }
        }
    }
}

fn options(size: u64, format: bool) -> Options {
    Options { size, format, ..Options::default() }
}

/// A directory and a mount point in it, unless this machine cannot mount devices.
fn place() -> Option<(tempfile::TempDir, PathBuf)> {
    probe().map_err(|reason| rialto_test_support::skip(format!("no block volumes: {reason}"))).ok()?;
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().join("volume");
    Some((dir, at))
}

fn write(mounted: &Mounted, name: &str, bytes: &[u8], flush: bool) -> io::Result<()> {
    mounted.with_root(|root| {
        let mut file = File::create(root.join(DATA).join(name))?;
        file.write_all(bytes)?;
        if flush { file.sync_all() } else { Ok(()) }
    })
}

fn read(mounted: &Mounted, name: &str) -> Vec<u8> {
    mounted.with_root(|root| fs::read(root.join(DATA).join(name))).unwrap()
}

#[test]
fn flushed_writes_survive_a_power_cut_and_all_survive_an_unmount() {
    let Some((_dir, at)) = place() else { return };
    let device = Arc::new(Memory::default());
    let mounted = mount(device.clone(), &at, options(10 << 30, true)).unwrap();
    assert!(device.state().written.len() < 4096, "the image is sparse");
    let large: Vec<u8> = (0..3_000_000_u32).map(|number| (number % 251) as u8).collect();
    write(&mounted, "flushed", &large, true).unwrap();
    mounted.set_sync(true).unwrap();
    write(&mounted, "synchronous", b"2", false).unwrap();
    let cut = device.after_power_cut();
    mounted.set_sync(false).unwrap();
    write(&mounted, "cached", b"3", false).unwrap();
    mounted.unmount().unwrap();
    assert!(!at.exists());
    assert_eq!(Arc::strong_count(&device), 1);

    let mounted = mount(cut, &at, options(10 << 30, false)).unwrap();
    assert!(read(&mounted, "flushed") == large && read(&mounted, "synchronous") == b"2");
    drop(mounted);
    let mounted = mount(device.after_power_cut(), &at, options(10 << 30, false)).unwrap();
    assert_eq!(read(&mounted, "cached"), b"3");
}

#[test]
fn writes_without_fsync_become_durable_and_an_idle_file_system_sends_no_flush() {
    let Some((dir, at)) = place() else { return };
    let device = Arc::new(Memory::default());
    let mounted = mount(device.clone(), &at, Options { write_back: true, ..options(SIZE, true) }).unwrap();
    write(&mounted, "upload", &[9; 100_000], false).unwrap();
    // The kernel alone would keep the data for 30 s.
    let is_durable = (0..40).any(|_| {
        std::thread::sleep(Duration::from_millis(500));
        let after_cut = mount(device.after_power_cut(), &dir.path().join("cut"), options(SIZE, false)).unwrap();
        after_cut.with_root(|root| fs::read(root.join("data/upload"))).is_ok_and(|found| found == [9; 100_000])
    });
    assert!(is_durable);

    mounted.with_root(ext4::sync).unwrap();
    // A flush that reached the device would never return.
    device.state().waiting = Some(Vec::new());
    std::thread::scope(|scope| {
        let idle = scope.spawn(|| mounted.with_root(ext4::sync));
        while !idle.is_finished() && device.state().waiting.as_ref().is_some_and(Vec::is_empty) {
            std::thread::sleep(Duration::from_millis(10));
        }
        let waiting = device.state().waiting.take().unwrap();
        assert!(waiting.is_empty());
    });
    mounted.unmount().unwrap();
}

#[test]
fn a_file_system_without_free_inodes_is_full() {
    let Some((_dir, at)) = place() else { return };
    let mounted = mount(Arc::new(Memory::default()), &at, options(16 << 20, true)).unwrap();
    let error = (0..).find_map(|number: u32| write(&mounted, &number.to_string(), b"", false).err()).unwrap();
    let room = mounted.usage().unwrap().room();
    assert_eq!((error.kind(), room.inodes_percent), (io::ErrorKind::StorageFull, 100));
    assert!(room.bytes_percent < 10 && room.bytes > 8 << 20, "{room:?}");
}

#[test]
fn damage_that_needs_an_administrator_is_reported() {
    let Some((dir, at)) = place() else { return };
    let device = Arc::new(Memory::default());
    let mounted = mount(device.clone(), &at, options(SIZE, true)).unwrap();
    write(&mounted, "kept", b"1", true).unwrap();
    mounted.unmount().unwrap();
    let image = dir.path().join("image");
    let file = File::create(&image).unwrap();
    file.set_len(SIZE).unwrap();
    device.state().written.iter().for_each(|(at, sector)| file.write_all_at(sector, *at).unwrap());
    // The file loses its name, and the kernel has noted an error.
    for change in ["unlink data/kept", "ssv state 3", "ssv error_count 1"] {
        let debugfs = Command::new(ext4::program("debugfs").unwrap()).args(["-w", "-R", change]).arg(&image).output();
        assert!(debugfs.unwrap().status.success());
    }
    let sectors: Sectors =
        (0..).step_by(SECTOR as usize).zip(fs::read(image).unwrap().chunks(SECTOR as usize).map(Arc::from)).collect();
    assert!(mount(Memory::with(sectors), &at, options(SIZE, false)).unwrap().needs_repair());
    assert!(!mount(device, &at, options(SIZE, false)).unwrap().needs_repair());
}

#[test]
fn a_device_without_a_file_system_is_not_formatted() {
    let Some((_dir, at)) = place() else { return };
    let device = Arc::new(Memory::default());
    let error = mount(device.clone(), &at, options(SIZE, false)).err().unwrap();
    assert!(error.to_string().contains("no ext4 file system"), "{error}");
    assert!(device.state().written.is_empty() && !at.exists());
}

#[test]
fn a_full_file_system_is_trimmed_and_grows() {
    let Some((_dir, at)) = place() else { return };
    let device = Arc::new(Memory::default());
    let mut mounted = mount(device.clone(), &at, options(SIZE, true)).unwrap();
    write(&mounted, "kept", b"1", true).unwrap();
    let filler = vec![7; SIZE as usize];
    assert_eq!(write(&mounted, "filler", &filler, true).unwrap_err().kind(), io::ErrorKind::StorageFull);
    mounted.with_root(ext4::sync).unwrap();
    assert!(mounted.usage().unwrap().used > SIZE * 8 / 10 && !mounted.has_failed());
    write(&mounted, "filler", b"", true).unwrap();
    mounted.trim().unwrap();
    assert!(device.state().written.len() as u64 * SECTOR < SIZE / 8);

    if !mounted.grow(4 * SIZE).unwrap() {
        mounted.unmount().unwrap();
        mounted = mount(device, &at, options(4 * SIZE, false)).unwrap();
    }
    assert!(mounted.usage().unwrap().available > 3 * SIZE);
    assert_eq!(read(&mounted, "kept"), b"1");
}

#[test]
fn a_growth_that_a_crash_interrupts_loses_nothing() {
    let Some((_dir, at)) = place() else { return };
    let device = Arc::new(Memory::default());
    let mounted = mount(device.clone(), &at, options(SIZE, true)).unwrap();
    write(&mounted, "kept", &[5; 100_000], true).unwrap();
    mounted.unmount().unwrap();
    device.state().history = Some(Vec::new());
    mount(device.clone(), &at, options(8 * SIZE, false)).unwrap().unmount().unwrap();
    let history = device.state().history.take().unwrap();
    for (step, sectors) in history.iter().enumerate().step_by(history.len().div_ceil(40)) {
        let mounted = mount(Memory::with(sectors.clone()), &at, options(8 * SIZE, false));
        let mounted = mounted.unwrap_or_else(|error| panic!("after write {step}: {error}"));
        write(&mounted, "new", b"1", true).unwrap();
        assert!(read(&mounted, "kept") == [5; 100_000] && !mounted.has_failed(), "after write {step}");
        assert!(mounted.usage().unwrap().available > 7 * SIZE, "after write {step}");
    }
}

#[test]
fn a_frozen_image_mounts_read_only() {
    let Some((dir, at)) = place() else { return };
    let device = Arc::new(Memory::default());
    let mounted = mount(device.clone(), &at, options(SIZE, true)).unwrap();
    write(&mounted, "file", b"before", false).unwrap();
    let image = mounted.while_frozen(|| device.after_power_cut()).unwrap();
    write(&mounted, "file", b"after", true).unwrap();
    let read_only = Options { read_only: true, ..options(SIZE, false) };
    let snapshot = mount(image, &dir.path().join("snapshot"), read_only).unwrap();
    assert_eq!(read(&snapshot, "file"), b"before");
    assert_eq!(write(&snapshot, "file", b"", false).unwrap_err().kind(), io::ErrorKind::ReadOnlyFilesystem);
    snapshot.unmount().unwrap();
}

#[test]
fn a_failed_flush_fails_the_file_system() {
    let Some((_dir, at)) = place() else { return };
    let device = Arc::new(Memory::default());
    let mounted = mount(device.clone(), &at, options(SIZE, true)).unwrap();
    device.state().waiting = Some(Vec::new());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| write(&mounted, "file", b"1", true));
        while !writer.is_finished() {
            mounted.usage().unwrap();
            device.state().waiting = Some(Vec::new());
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(writer.join().unwrap().is_err());
    });
    device.state().waiting = None;
    assert!(mounted.has_failed());
}

#[test]
fn the_namespace_of_another_process_does_not_keep_the_mount() {
    let Some((_dir, at)) = place() else { return };
    let mounted = mount(Arc::new(Memory::default()), &at, options(SIZE, true)).unwrap();
    let script = "echo ready; read _; grep -c \"$0\" /proc/self/mounts";
    let mut other = Command::new("unshare");
    other.args(["--mount", "sh", "-c", script]).arg(&at).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut other = other.spawn().unwrap();
    let mut lines = BufReader::new(other.stdout.take().unwrap()).lines();
    lines.next();
    mounted.unmount().unwrap();
    other.wait().unwrap();
    assert_eq!(lines.next().unwrap().unwrap(), "0");
}

/// The server of the next test. It has unflushed writes, and one of its threads waits for a flush.
fn serve_until_killed(at: &Path) {
    let device = Arc::new(Memory::default());
    let mounted = mount(device.clone(), at, options(SIZE, true)).unwrap();
    write(&mounted, "cached", b"1", false).unwrap();
    std::thread::scope(|scope| {
        if at.ends_with("waiting") {
            device.state().waiting = Some(Vec::new());
            scope.spawn(|| write(&mounted, "flushed", b"1", true));
            while device.state().waiting.as_ref().is_some_and(Vec::is_empty) {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        println!("serving");
        let _ = io::stdin().read_line(&mut String::new());
        std::process::exit(0)
    })
}

#[test]
fn a_server_can_be_killed_as_the_last_process_of_its_mount_namespace() {
    if let Some(at) = std::env::var_os(SERVE_AT) {
        return serve_until_killed(Path::new(&at));
    }
    let Some((dir, _)) = place() else { return };
    for (name, is_shown) in [("idle", false), ("waiting", false), ("shown", true)] {
        let at = dir.path().join(name);
        let mut server = Command::new("unshare");
        server.arg("--mount").arg(std::env::current_exe().unwrap()).args(["a_server_can_be_killed", "--nocapture"]);
        let mut server = server.env(SERVE_AT, &at).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().ends_with("serving")));
        assert!(!at.join(DATA).exists());
        if is_shown {
            show(server.id() as i32, &at).unwrap();
            assert_eq!(fs::read(at.join("data/cached")).unwrap(), b"1");
        }
        let process = Pidfd::of(server.id() as i32).unwrap();
        server.kill().unwrap();
        assert!(process.wait(60_000), "{name}: the server hangs in its exit");
        server.wait().unwrap();
        clear(&at).unwrap();
        assert!(!at.exists());
    }
}
