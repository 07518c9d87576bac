//! Pauses the tasks that can write to a volume, so that a copy of it shows one moment.
//!
//! Each task's shim freezes and thaws it, so no task stays frozen if the daemon hangs or dies.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rialto_data::base::ids::VolumeId;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::freezer::Freezer;

use crate::control::{FREEZE_MAX, LINE_BYTES_MAX, Request, Response, line};
use crate::dir::{Plan, TaskDir, VERSION};
use crate::disk_use::TASKS;
use crate::mounts::{self, Held};
use crate::volumes::{DATA, VolumeStore};

/// How long a pause waits for tasks that are starting or ending, and the interval between its attempts.
const SETTLE_MAX: Duration = Duration::from_secs(30);
const SETTLE_PAUSE: Duration = Duration::from_millis(250);
/// The interval at which a freezing cgroup is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long the end of a task's pause is remembered. No health check takes longer.
const REMEMBERED: Duration = Duration::from_secs(3_600);

/// By the name of its directory, when each task was last thawed. `None` while it is frozen.
fn thawed_at() -> MutexGuard<'static, BTreeMap<OsString, Option<Instant>>> {
    static THAWED_AT: Mutex<BTreeMap<OsString, Option<Instant>>> = Mutex::new(BTreeMap::new());
    THAWED_AT.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether this process has kept a task frozen at any time since `since`.
pub fn was_frozen_since(dir: &TaskDir, since: Instant) -> bool {
    thawed_at().get(dir.path().file_name().unwrap_or_default()).is_some_and(|at| at.is_none_or(|at| at >= since))
}

/// A running task that can write to the volume.
struct Writer {
    dir_name: OsString,
    shim: BufReader<UnixStream>,
    freezer: Freezer,
}

/// Nothing writes to a volume while this value exists and [`Frozen::check`] succeeds. Dropping it thaws the tasks.
pub(crate) struct Frozen {
    writers: Vec<Writer>,
    began: Instant,
    _starts: Vec<Held>,
    /// Two volumes can have a task in common, and concurrent passes would lengthen each other.
    _turn: Option<MutexGuard<'static, ()>>,
}

fn unsettled() -> io::Error {
    io::Error::new(io::ErrorKind::WouldBlock, "a task of the volume is still starting or stopping; try again later")
}

impl Frozen {
    /// Freezes the tasks that can write to these volumes, and keeps others from starting. `check` can end the wait.
    pub fn begin(store: &VolumeStore, ids: &[VolumeId], check: &dyn Fn() -> io::Result<()>) -> io::Result<Self> {
        let began = Instant::now();
        loop {
            match check().and_then(|()| Self::try_begin(store, ids)) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if began.elapsed() > SETTLE_MAX => return Err(unsettled()),
                Err(_) => std::thread::sleep(SETTLE_PAUSE),
                frozen => return frozen,
            }
        }
    }

    fn try_begin(store: &VolumeStore, ids: &[VolumeId]) -> io::Result<Self> {
        static TURN: Mutex<()> = Mutex::new(());
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let starts = ids.iter().map(|id| mounts::bar_starts(&store.dir(*id))).collect::<io::Result<_>>()?;
        let data: Vec<PathBuf> = ids.iter().map(|id| Path::new(&id.hex()).join(DATA)).collect();
        let writers = writers(&store.0.with_file_name(TASKS), &data)?;
        let turn = (!writers.is_empty()).then_some(turn);
        thawed_at().retain(|_, at| at.is_none_or(|at| at.elapsed() < REMEMBERED));
        thawed_at().extend(writers.iter().map(|writer| (writer.dir_name.clone(), None)));
        let mut frozen = Self { writers, began: Instant::now(), _starts: starts, _turn: turn };
        for writer in &mut frozen.writers {
            match writer.ask(&Request::Freeze) {
                Ok(Response::Done) => {}
                // The shim of an older version refuses the request.
                Ok(Response::Refused { reason }) => {
                    let message = format!("cannot pause a task of the volume: {reason}; restart its service");
                    return Err(io::Error::new(io::ErrorKind::Unsupported, message));
                }
                _ => return Err(unsettled()),
            }
        }
        for writer in &frozen.writers {
            while !writer.freezer.is_frozen().map_err(|_| unsettled())? {
                frozen.check()?;
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(frozen)
    }

    /// Fails once the shims may have thawed their tasks.
    pub fn check(&self) -> io::Result<()> {
        if self.writers.is_empty() || self.began.elapsed() < FREEZE_MAX {
            return Ok(());
        }
        let message = format!(
            "its last changes could not be copied in the {} s for which tasks may be paused; give the volume \
             `copies: 1`, or back it up with a `dump` command",
            FREEZE_MAX.as_secs()
        );
        Err(io::Error::new(io::ErrorKind::TimedOut, message))
    }

    /// Thaws the tasks. Fails unless all of them have stayed frozen until now.
    pub fn end(mut self) -> io::Result<()> {
        if self.writers.iter_mut().all(|writer| matches!(writer.ask(&Request::Thaw), Ok(Response::Done))) {
            return Ok(());
        }
        self.check()?;
        Err(io::Error::other("a task of the volume was stopped meanwhile; try again"))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        for writer in self.writers.drain(..) {
            thawed_at().insert(writer.dir_name, Some(Instant::now()));
        }
    }
}

impl Writer {
    fn ask(&mut self, request: &Request) -> io::Result<Response> {
        self.shim.get_mut().write_all(&line(request))?;
        loop {
            let mut text = Vec::new();
            self.shim.by_ref().take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut text)?;
            match serde_json::from_slice(&text)? {
                Response::Hello { .. } => {}
                response => return Ok(response),
            }
        }
    }
}

/// Connects to the tasks that mount a directory for writing whose path ends with one of `data`.
fn writers(tasks: &Path, data: &[PathBuf]) -> io::Result<Vec<Writer>> {
    let is_meant = |from: &Path| data.iter().any(|data| from.ends_with(data));
    let can_write = |plan: &Plan| plan.mounts.iter().any(|mount| !mount.read_only && is_meant(&mount.from));
    let entries = match fs::read_dir(tasks) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let (hierarchies, mut writers) = (Hierarchies::find()?, Vec::new());
    for entry in entries {
        let entry = entry?;
        let dir = TaskDir::at(entry.path());
        if dir.read_exit().is_ok() {
            continue;
        }
        let plan = match dir.read_plan() {
            Ok(plan) if !can_write(&plan) => continue,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            plan => plan,
        };
        let mut stream = match dir.connect() {
            // The task has no shim. If it gets one, that waits for the volume.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                continue;
            }
            stream => stream?,
        };
        let running = dir.read_shim_info().ok().filter(|info| info.started_at.is_some());
        let init = running.and_then(|info| info.init).filter(|init| init.open().is_some()).ok_or_else(unsettled)?;
        let freezer = Freezer::of(&hierarchies, &plan?.cgroup, init.pid)?;
        stream.set_read_timeout(Some(FREEZE_MAX))?;
        stream.write_all(&line(&Request::Hello { version: VERSION })).map_err(|_| unsettled())?;
        writers.push(Writer { dir_name: entry.file_name(), shim: BufReader::new(stream), freezer });
    }
    Ok(writers)
}
