//! Mounts the volume when the state machine says so, looks after the mount, and knows who uses it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, TryLockError};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rialto_data::model::copies::{CopyReport, Fault};
use rialto_node_mirror::store::BLOCK;
use rialto_node_mirror::{Input, Reply, Request, Step};
use rialto_primitives::Backoff;
use tracing::{info, warn};

use super::Driver;
use super::device::{Image, Snapshot};
use super::engine::{Queue, State};
use super::growth::Growth;
use super::revert::{self, Revert};
use super::vacated::{self, RESTORE_LOCK, Vacated};
use crate::frontend::{self, Mounted, Options};
use crate::layout::Layout;
use crate::lock;
use crate::tasks::{self, Tasks};

const CHECK_PERIOD: Duration = Duration::from_millis(500);
const TRIM_PERIOD: Duration = Duration::from_secs(24 * 3600);
/// The first trim comes sooner, so that a machine that restarts daily has one too.
const FIRST_TRIM: Duration = Duration::from_secs(3600);
/// The time between trims while another copy may be waiting for the space of deleted files.
const URGENT_TRIM_PERIOD: Duration = Duration::from_secs(10);
/// The searches for SQLite's files begin at the first period, and double up to the second.
const SEARCH_PERIODS: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(3600));
/// How long a task may take from its attachment to its first process.
const START_TIME_MAX: Duration = Duration::from_secs(60);
/// How long another user may take to lock the volume.
const LOCK_TIME_MAX: Duration = Duration::from_secs(3);
/// How long a request waits for the volume to be mounted or released. The daemon repeats the former.
const PATIENCE: Duration = Duration::from_secs(1);
const SNAPSHOT_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(10);
/// The lock files that the users of a volume hold in its root.
const LOCKS: [&str; 2] = ["lock", RESTORE_LOCK];

pub(super) struct Front {
    pub steps: Queue<Step>,
    tasks: Tasks,
    /// Its holder may wait for the device, so nothing on the path of a request takes it.
    mount: Mutex<Option<Mount>>,
    users: Mutex<Users>,
}

struct Mount {
    mounted: Mounted,
    options: Options,
    growth: Growth,
    /// Whether the last attempt to grow the file system has failed.
    is_undersized: bool,
    /// Whether a failed restore has deleted the data, and its snapshot is unreadable.
    cannot_return: bool,
    next_trim: Instant,
    next_urgent_trim: Instant,
    next_search: Instant,
    search_periods: Backoff,
}

#[derive(Default)]
struct Users {
    /// The tasks that have no process yet, by cgroup.
    starting: BTreeMap<String, Starting>,
    /// The cgroups of the other tasks, in case the disk has lost their list.
    started: BTreeSet<String>,
    /// When a user that is no task last got the volume.
    opened: Option<Instant>,
    /// The snapshot of each mount, and of each return to a snapshot.
    snapshots: BTreeMap<u64, u64>,
    last_mount: u64,
    /// The snapshot that has the volume's data, while a restore has deleted that.
    only_data: Option<u64>,
    is_exiting: bool,
    must_force: bool,
}

struct Starting {
    since: Instant,
    /// Whether it may have bound a mount that has gone since.
    is_doomed: bool,
}

impl Front {
    pub fn new(layout: &Layout) -> Self {
        // A full disk can keep the volume unmounted after a restart, just when users delete snapshots.
        let users = Users { only_data: layout.only_data(), ..Users::default() };
        Self { steps: Queue::new(), tasks: Tasks::of(layout), mount: Mutex::default(), users: Mutex::new(users) }
    }

    /// Kills the running tasks now, and the starting ones when they appear.
    pub fn kill_tasks(&self) {
        lock(&self.users).starting.values_mut().for_each(|task| task.is_doomed = true);
        self.kill_known_tasks();
        self.tasks.kill();
    }

    /// Kills the tasks without reading the disk.
    pub fn kill_known_tasks(&self) {
        let users = lock(&self.users);
        users.started.iter().chain(users.starting.keys()).for_each(|cgroup| tasks::kill(cgroup));
    }

    /// Keeps a snapshot from being deleted, and returns its key in [`Users::snapshots`].
    fn hold_snapshot(&self, id: u64) -> u64 {
        let mut users = lock(&self.users);
        users.last_mount += 1;
        let number = users.last_mount;
        users.snapshots.insert(number, id);
        number
    }

    fn check_starting_tasks(&self) {
        let Users { starting, started, .. } = &mut *lock(&self.users);
        starting.retain(|cgroup, task| {
            let has_started = tasks::is_running(cgroup);
            if has_started {
                started.retain(|other| tasks::is_running(other));
                started.insert(cgroup.clone());
            }
            if has_started && task.is_doomed {
                tasks::kill(cgroup);
            }
            !has_started && task.since.elapsed() < START_TIME_MAX
        });
    }

    /// A task that came and went between two checks still counts as starting, but only while it could lock the volume.
    fn is_used(&self, mount: &Mount) -> bool {
        let users = lock(&self.users);
        let mut given = users.starting.values().map(|task| task.since).chain(users.opened);
        if given.any(|since| since.elapsed() < LOCK_TIME_MAX) {
            return true;
        }
        drop(users);
        self.tasks.are_running() || is_locked(mount, &LOCKS)
    }

    /// The shim of a task that has just ended holds its lock for a moment longer.
    fn becomes_unused(&self, mount: &Mount) -> bool {
        !self.tasks.are_running() && wait_for(PATIENCE, || !self.is_used(mount))
    }
}

impl Driver {
    pub fn run_front(&'static self) {
        loop {
            let step = self.front.steps.pop(CHECK_PERIOD);
            self.front.check_starting_tasks();
            let mut mount = lock(&self.front.mount);
            if let Some(step) = step {
                let result = self.take_step(step, &mut mount).map_err(|error| error.to_string());
                self.measure(mount.as_ref());
                self.input(Input::Stepped(result));
            } else {
                // The next user of the volume gets the error.
                let _ = self.require_data(&mut mount);
                self.look_after(&mut mount);
                self.measure(mount.as_ref());
            }
        }
    }

    fn take_step(&'static self, step: Step, mount: &mut Option<Mount>) -> io::Result<()> {
        match step {
            Step::Format { size } => self.mount(size, true)?.mounted.unmount(),
            Step::Mount { size } => {
                *mount = Some(self.mount(size, false)?);
                info!("mounted the volume");
                Ok(())
            }
            Step::Grow { size } => {
                let mount = mount.as_mut().ok_or(io::ErrorKind::NotConnected)?;
                mount.growth.postpone(size, Instant::now());
                if mount.mounted.grow(size)? {
                    mount.options.size = size;
                    mount.growth = Growth::default();
                    mount.is_undersized = false;
                } else {
                    info!("without CAP_SYS_RESOURCE, the volume grows when no task uses it");
                }
                Ok(())
            }
            Step::Unmount { is_forced } => {
                let must_force = lock(&self.front.users).must_force;
                if !is_forced && !must_force && mount.as_ref().is_some_and(|mount| self.front.is_used(mount)) {
                    return Err(io::Error::new(io::ErrorKind::ResourceBusy, "the volume is in use"));
                }
                if let Some(mount) = mount.as_ref() {
                    // A restore may have deleted the data since the last look.
                    let _ = self.inspect_restore(&mount.mounted);
                    if self.is_last_copy_full() {
                        trim(mount);
                    }
                }
                self.unmount(mount);
                info!("unmounted the volume");
                Ok(())
            }
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    fn mount(&'static self, size: u64, format: bool) -> io::Result<Mount> {
        if let Some(id) = self.engine.with_store(revert::unfinished) {
            info!("returning the volume to a snapshot");
            let finished = self.plan_revert(id).and_then(|revert| revert.finish(&|request| self.call(request)));
            finished.map_err(|error| io::Error::other(format!("cannot finish the return to a snapshot: {error}")))?;
        }
        let options =
            Options { size, format, sync: self.engine.is_sync_always(), write_back: !format, ..Options::default() };
        let mounted = frontend::mount(Arc::new(Image(self)), &self.layout.mount_point(), options)?;
        // The snapshot of an interrupted restore needs its protection before the mount is reported. The first user
        // repeats a look that fails.
        let _ = self.inspect_restore(&mounted);

        // Once tasks have used up the inodes, a restore could not create its lock.
        let _ =
            mounted.with_root(|root| File::options().create(true).append(true).open(root.join(RESTORE_LOCK)).map(drop));

        let now = Instant::now();
        let mut search_periods = SEARCH_PERIODS;
        let next_search = now + search_periods.fail();
        let is_undersized = mounted.is_undersized();
        let grows_only_unused = !frontend::can_grow_in_use();
        self.outbox.reports(|reports| reports.grows_only_unused = grows_only_unused);
        Ok(Mount {
            mounted,
            is_undersized,
            cannot_return: false,
            options,
            growth: Growth::default(),
            next_trim: now + FIRST_TRIM,
            next_urgent_trim: now,
            next_search,
            search_periods,
        })
    }

    /// Whether the volume stays unmounted until this disk has room, so that now is the last chance for a trim. Under a
    /// snapshot a trim would need room itself, and with another copy it would delay the failover.
    fn is_last_copy_full(&self) -> bool {
        let is_stuck = |state: &CopyReport| {
            let is_last = state.register.as_ref().is_some_and(|register| register.in_sync.len() == 1);
            is_last && state.fault == Some(Fault::DiskFull) && state.snapshots.is_empty()
        };
        self.outbox.reports(|reports| reports.state().is_some_and(is_stuck))
    }

    /// No task may outlive its mount.
    fn unmount(&self, mount: &mut Option<Mount>) {
        self.front.kill_tasks();
        if let Some(Err(error)) = mount.take().map(|mount| mount.mounted.unmount()) {
            warn!(%error, "the volume was unmounted without its last unflushed writes");
        }
    }

    /// Grows the file system where the kernel refuses to grow a mounted one, or finishes a return to a snapshot.
    fn mount_again(&'static self, mount: &mut Option<Mount>, size: u64) {
        self.unmount(mount);
        match self.mount(size, false) {
            Ok(grown) => *mount = Some(grown),
            Err(error) => {
                warn!(%error, "cannot mount the volume again");
                self.input(Input::Remount);
            }
        }
    }

    fn look_after(&'static self, slot: &mut Option<Mount>) {
        let Some(mount) = slot else { return };
        if mount.mounted.has_failed() {
            return self.input(Input::Remount);
        }
        if let Some(size) = mount.growth.pending_size() {
            // The new mount would also kill a task that is slow to start.
            let has_starting = !lock(&self.front.users).starting.is_empty();
            if !has_starting && !self.front.is_used(mount) {
                return self.mount_again(slot, size);
            }

            // The tasks would soon fail to write. A restore or a move cannot start again by itself, as they do.
            if self.engine.doubles() && is_nearly_full(mount) && !is_locked(mount, &[RESTORE_LOCK]) {
                warn!("restarting the tasks of the nearly full volume, which cannot grow in use");
                return self.mount_again(slot, size);
            }
        }
        if let Err(error) = self.apply_sync(mount) {
            warn!(%error, "cannot change the mount option `sync`");
            return self.input(Input::Remount);
        }
        let now = Instant::now();
        if now >= mount.next_search {
            mount.next_search = now + mount.search_periods.fail();
            let has_sqlite_wal = mount.mounted.has_sqlite_wal();
            self.outbox.reports(|reports| reports.has_sqlite_wal = has_sqlite_wal);
        }
        if now >= mount.next_trim || now >= mount.next_urgent_trim && self.engine.wants_trim() {
            trim(mount);
            mount.next_trim = now + TRIM_PERIOD;
            mount.next_urgent_trim = Instant::now() + URGENT_TRIM_PERIOD;
        }
    }

    fn apply_sync(&self, mount: &mut Mount) -> io::Result<()> {
        let sync = self.engine.is_sync_always();
        if sync != mount.options.sync {
            mount.mounted.set_sync(sync)?;
            mount.options.sync = sync;
        }
        Ok(())
    }

    fn measure(&self, mount: Option<&Mount>) {
        // No restart follows a doubling, so its warning comes at once.
        let is_doubling = |mount: &Mount| mount.growth.pending_size().is_some() && self.engine.doubles();
        let awaits_growth = mount.is_some_and(|mount| mount.growth.is_overdue(Instant::now()) || is_doubling(mount));
        self.outbox.reports(|reports| reports.awaits_growth = awaits_growth);

        let Some(Mount { mounted, is_undersized, .. }) = mount else { return };
        if let Ok(usage) = mounted.usage() {
            self.outbox.reports(|reports| {
                reports.used = usage.used;
                reports.room = usage.room();
                reports.needs_repair = mounted.needs_repair();
                reports.has_failed_to_grow = *is_undersized;
            });
        }
    }

    fn is_serving(&self) -> bool {
        self.outbox.reports(|reports| reports.state().is_some_and(|state| state.is_mounted))
            && !lock(&self.front.users).is_exiting
    }

    /// Grows the file system before a new user gets it, if it has no other. Returns whether it has the ordered size.
    fn grow_if_unused(&'static self, slot: &mut Option<Mount>, ordered_size: u64) -> bool {
        if let Some(mount) = slot.as_ref()
            && let Some(size) = mount.growth.pending_size()
            && self.front.becomes_unused(mount)
        {
            self.mount_again(slot, size);
        }
        let is_grown =
            |mount: &Mount| mount.growth.pending_size().is_none() && mount.options.size >= ordered_size / BLOCK * BLOCK;
        slot.as_ref().is_some_and(is_grown)
    }

    /// Gives the mounted volume to a user. `cgroup` is that of a starting task. The daemon repeats a refused request.
    pub fn attach(&'static self, cgroup: Option<String>, ordered_size: Option<u64>) -> io::Result<()> {
        wait_for(PATIENCE, || self.is_serving());
        let mut slot = lock(&self.front.mount);
        let is_grown = self.is_serving() && self.grow_if_unused(&mut slot, ordered_size.unwrap_or(0));
        self.require_data(&mut slot)?;
        let mount = slot.as_mut().filter(|mount| self.is_serving() && !mount.mounted.has_failed());
        let mount = mount.ok_or_else(not_mounted)?;
        self.apply_sync(mount)?;
        let Some(cgroup) = cgroup else {
            lock(&self.front.users).opened = Some(Instant::now());
            return Ok(());
        };
        if mount.cannot_return {
            return Err(io::Error::other(
                "a restore has failed, and the earlier data is damaged; restore the volume again",
            ));
        }
        if !is_grown && mount.growth.holds_task(Instant::now()) {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "the volume is about to grow"));
        }
        self.front.tasks.add(&cgroup)?;
        lock(&self.front.users).starting.insert(cgroup, Starting { since: Instant::now(), is_doomed: false });
        mount.search_periods.reset();
        mount.next_search = Instant::now() + mount.search_periods.fail();
        self.announce_task();
        Ok(())
    }

    /// Begins to end the process.
    pub fn exit(&'static self, if_unused: bool) -> io::Result<()> {
        if if_unused {
            let mount = lock(&self.front.mount);
            let has_snapshots = !lock(&self.front.users).snapshots.is_empty();
            if has_snapshots || mount.as_ref().is_some_and(|mount| !self.front.becomes_unused(mount)) {
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, "the volume is in use"));
            }
            lock(&self.front.users).is_exiting = true;
        }
        let mut users = lock(&self.front.users);
        (users.is_exiting, users.must_force) = (true, true);
        drop(users);
        self.step(State::exit);
        Ok(())
    }

    /// The file system is frozen meanwhile, so the snapshot has all completed writes and needs no journal replay.
    pub fn snapshot(&'static self, label: String) -> io::Result<u64> {
        let mount = lock(&self.front.mount);
        let mounted = &mount.as_ref().ok_or_else(not_mounted)?.mounted;
        let create = || match self.inspect_restore(mounted)? {
            Some(_) => Err(vacated::busy()),
            None => self.call(Request::CreateSnapshot { label }),
        };
        match mounted.while_frozen(create)?? {
            Reply::Snapshot(id) => Ok(id),
            _ => Err(io::Error::other("the snapshot has no ID")),
        }
    }

    pub fn delete_snapshot(&'static self, id: u64) -> io::Result<()> {
        let is_mounted = || lock(&self.front.users).snapshots.values().any(|mounted| *mounted == id);
        let has_only_data = || lock(&self.front.users).only_data == Some(id);
        let is_released =
            || !is_mounted() && !has_only_data() && self.engine.with_store(revert::unfinished) != Some(id);
        if !wait_for(SNAPSHOT_RELEASE_TIMEOUT, is_released) {
            let reason = match has_only_data() {
                true => "it has the volume's only data, until an unfinished restore has ended or is taken back",
                false => "a backup or a restore is reading the snapshot",
            };
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, reason));
        }
        self.call(Request::DeleteSnapshot { id }).map(drop)
    }

    fn plan_revert(&self, id: u64) -> io::Result<Revert> {
        self.engine.with_store(|store| Revert::plan(store, id)).map_err(io::Error::other)
    }

    /// Gives the unused volume the content of a snapshot. All snapshots stay.
    pub fn revert(&'static self, id: u64) -> io::Result<()> {
        let number = self.front.hold_snapshot(id);
        let reverted = self.revert_to_held(id);
        lock(&self.front.users).snapshots.remove(&number);
        reverted
    }

    fn revert_to_held(&'static self, id: u64) -> io::Result<()> {
        let revert = self.plan_revert(id)?;
        revert.verify(&|request| self.call(request))?;
        let mut slot = lock(&self.front.mount);
        let mount = slot.as_ref().filter(|_| self.is_serving()).ok_or_else(not_mounted)?;
        if self.front.tasks.are_running() || !wait_for(LOCK_TIME_MAX + PATIENCE, || !self.front.is_used(mount)) {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "the volume is in use"));
        }
        self.apply_revert(&revert, &mut slot)
    }

    fn apply_revert(&'static self, revert: &Revert, slot: &mut Option<Mount>) -> io::Result<()> {
        let mount = slot.as_ref().ok_or_else(not_mounted)?;
        let size = mount.growth.pending_size().unwrap_or(mount.options.size);
        self.unmount(slot);
        let begun = revert.begin(&|request| self.call(request));
        self.mount_again(slot, size);
        match *slot {
            Some(_) => begun,
            None => Err(io::Error::other(
                "it was interrupted, and continues when the volume is mounted; see `rialto status`",
            )),
        }
    }

    /// Finds out whether a restore has deleted the volume's data, and protects the snapshot that has it.
    fn inspect_restore(&self, mounted: &Mounted) -> io::Result<Option<Vacated>> {
        let found = mounted.with_root(vacated::inspect)?;
        // An older version may have deleted the snapshot. Then no task starts, and only another restore helps.
        let found = found.filter(|vacated| self.engine.snapshot_size(vacated.snapshot).is_some());

        let only_data = found.map(|vacated| vacated.snapshot);
        let before = std::mem::replace(&mut lock(&self.front.users).only_data, only_data);
        if before != only_data
            && let Err(error) = self.layout.set_only_data(only_data)
        {
            warn!(%error, "cannot note which snapshot has the volume's data");
        }
        Ok(found)
    }

    /// Gives the volume its data back if a restore has deleted that and then failed. Fails while such a restore runs.
    fn require_data(&'static self, slot: &mut Option<Mount>) -> io::Result<()> {
        let Some(mount) = slot.as_mut().filter(|mount| self.is_serving() && !mount.mounted.has_failed()) else {
            return Ok(());
        };
        let Some(Vacated { snapshot, is_abandoned }) = self.inspect_restore(&mount.mounted)? else {
            mount.cannot_return = false;
            return Ok(());
        };
        if !is_abandoned {
            return Err(vacated::busy());
        }
        if mount.cannot_return {
            return Ok(());
        }

        // A return that cannot finish would leave the volume unmounted, so that no other restore could fill it.
        let revert = self.plan_revert(snapshot)?;
        if let Err(error) = revert.verify(&|request| self.call(request)) {
            warn!(%error, "a restore has failed, and the snapshot of the earlier data is unreadable");
            mount.cannot_return = true;
            return Ok(());
        }

        info!("a restore has failed, so the volume gets its earlier data back");
        self.apply_revert(&revert, slot)
    }

    /// Mounts a snapshot while `hold` runs, and then serves it until no task reads it. `hold` gets the mount's name.
    pub fn with_snapshot(&'static self, id: u64, hold: impl FnOnce(&str)) -> io::Result<()> {
        let size = self.engine.snapshot_size(id).ok_or_else(|| io::Error::other("the snapshot does not exist"))?;
        let number = self.front.hold_snapshot(id);
        let (name, options) = (number.to_string(), Options { size, read_only: true, ..Options::default() });
        let mounted =
            frontend::mount(Arc::new(Snapshot { copy: self, id }), &self.layout.mounts().join(&name), options);
        let served = mounted.map(|mounted| {
            hold(&name);
            mounted.unmount_when_unused();
        });
        lock(&self.front.users).snapshots.remove(&number);
        served
    }
}

/// Whether a process holds one of these lock files in the volume's root.
fn is_locked(mount: &Mount, names: &[&str]) -> bool {
    let is_held = |file: File| matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    let found =
        mount.mounted.with_root(|root| Ok(names.iter().any(|name| File::open(root.join(name)).is_ok_and(is_held))));
    found.unwrap_or(false)
}

/// Whether about 95 % of the space or of the inodes are used.
fn is_nearly_full(mount: &Mount) -> bool {
    let Ok(usage) = mount.mounted.usage() else { return false };
    usage.available < usage.used / 20 || usage.available_inodes < usage.used_inodes / 20
}

fn trim(mount: &Mount) {
    mount.mounted.trim().unwrap_or_else(|error| warn!(%error, "cannot trim the volume"));
}

fn not_mounted() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "this machine's copy does not serve the volume")
}

/// Returns whether the condition became true in time.
fn wait_for(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL);
    }
    true
}
