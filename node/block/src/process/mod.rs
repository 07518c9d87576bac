//! `rialtod volume DIR PEER SIZE CGROUP`: the process of one copy. It outlives the daemon.
//!
//! The thread that receives an event also steps the state machine and carries out its outputs, so a request changes
//! threads only to wait for a sync, or for the disk beside another read.
//!
//! | Module | Threads | Purpose |
//! |---|---|---|
//! | `engine` | The timer, one for flushes and one for checkpoints | The state machine and its outputs |
//! | `device` | Those of the front end | Reads, writes and flushes |
//! | `readers` | Up to 15, on demand | Reads that overlap |
//! | `links`, `link`, `identity` | Two for each link | Connections to the other copies |
//! | `front` | One | The mount and its users |
//! | `revert` | | The return to a snapshot |
//! | `vacated` | | A restore that has deleted the old data |
//! | `server` | One, and one for each connection | The control socket |
//! | `outbox`, `reports` | One while a daemon runs | Messages to the daemon |
//! | `watchdog` | One | Ends the process when its disk hangs or its files are deleted |
//! | `protection`, `memory` | | Keeps the process working when memory is short |

mod device;
mod engine;
mod front;
mod identity;
mod link;
mod links;
mod memory;
mod outbox;
mod protection;
mod readers;
mod reports;
mod revert;
mod server;
mod vacated;
mod watchdog;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;

use rialto_data::base::ids::PeerId;
use rialto_node_base::identity::random;
use rialto_node_mirror::store::{self, Store};
use rialto_node_process::inside::{detach, exit};
use rialto_storage::atomic_file::sync_parent;

use crate::control::{EXIT_FULL, EXIT_MISSING};
use crate::disk::FileDisk;
use crate::layout::Layout;
use engine::Engine;
use front::Front;
use identity::Identity;
use links::Links;
use outbox::Outbox;
use readers::Readers;

const STACK_BYTES: usize = 1 << 20;

/// The parts of the process. They live until it exits.
struct Driver {
    layout: Layout,
    engine: Engine,
    links: Links,
    front: Front,
    readers: Readers,
    outbox: Arc<Outbox>,
}

/// Runs the process of a copy and exits. `args` are the arguments after `volume`.
///
/// Call it before the process starts a second thread.
pub fn volume_main(args: impl Iterator<Item = OsString>) -> ! {
    let args: Vec<OsString> = args.collect();
    let parse = || {
        let [dir, peer, size, cgroup] = &args[..] else { return None };
        let (peer, size) = (PeerId::from_hex(peer.to_str()?)?, size.to_str()?.parse().ok()?);
        Some((Layout::of_dir(Path::new(dir))?, peer, size, cgroup.to_str()?))
    };
    let Some((layout, peer, size, cgroup)) = parse() else {
        exit(2, "rialtod volume is an internal command that the daemon starts with the directory of a copy");
    };
    // The other threads must not continue with a state that a panic has left.
    std::panic::set_hook(Box::new(|panic| exit(1, panic)));
    let Err(error) = run(layout, peer, size, cgroup);
    let code = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(store::Error::Missing) => EXIT_MISSING,
        Some(store::Error::Full) => EXIT_FULL,
        _ if error.kind() == io::ErrorKind::StorageFull => EXIT_FULL,
        _ => 1,
    };
    exit(code, format_args!("cannot open the copy: {error}"))
}

fn run(layout: Layout, peer: PeerId, size: u64, cgroup: &str) -> io::Result<std::convert::Infallible> {
    let listener = detach(c"rialto-volume")?;
    let lock = take_lock()?;
    let outbox = Outbox::for_logs();
    let memory = protection::apply(cgroup)?;
    layout.set_process()?;
    let store = open_store(&layout, size)?;
    let identity = Identity::open(&layout.dir())?;
    outbox.reports(|reports| reports.set_fingerprint(identity.fingerprint()));
    let engine = Engine::new(peer, store, u64::from_le_bytes(random()?))?;
    let (links, front, readers) = (Links::new(peer, identity), Front::new(&layout), Readers::new());
    let copy: &'static Driver = Box::leak(Box::new(Driver { layout, engine, links, front, readers, outbox }));
    spawn("volume-flush", || copy.run_syncs(true))?;
    spawn("volume-settle", || copy.run_syncs(false))?;
    spawn("volume-front", || copy.run_front())?;
    spawn("volume-watchdog", move || copy.run_watchdog(&lock))?;
    spawn("volume-control", move || copy.serve(&listener))?;
    copy.run_timer(memory)
}

/// Takes the lock from descriptor 1. Child processes then inherit neither it nor the control socket.
fn take_lock() -> io::Result<File> {
    let lock = io::stdout().as_fd().try_clone_to_owned()?;
    let null = File::options().read(true).write(true).open("/dev/null")?;
    nix::unistd::dup2_stdin(&null)?;
    nix::unistd::dup2_stdout(&null)?;
    Ok(lock.into())
}

/// Creates the store only if this machine has never had the copy. The mark is durable before the store gets data.
fn open_store(layout: &Layout, size: u64) -> io::Result<Store<FileDisk>> {
    let (disk, mark) = (FileDisk::open(&layout.dir()).map_err(io::Error::other)?, layout.mark());
    let is_marked = mark.try_exists()?;
    let store = match Store::open(disk.clone(), None) {
        Err(store::Error::Missing) if !is_marked => {
            Store::create(disk, store::Layout::STANDARD, size.next_multiple_of(store::BLOCK), &[], None)
        }
        opened => opened,
    };
    let store = store.map_err(io::Error::other)?;
    if !is_marked {
        layout.dir().ancestors().take(3).try_for_each(sync_parent)?;
        mark.parent().map_or(Ok(()), fs::create_dir_all)?;
        File::create(&mark)?.sync_all()?;
        mark.ancestors().take(2).try_for_each(sync_parent)?;
    }
    Ok(store)
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new().name(name.into()).stack_size(STACK_BYTES).spawn(work).map(drop)
}
