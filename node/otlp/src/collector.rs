//! The thread that copies new lines from the tasks' logs to the buffers.
//!
//! It stores a task's cursor after the lines, so a crash in between repeats them.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io, thread};

use rialto_data::base::ids::TaskId;
use rialto_node_base::sys::process::wall_ms;
use rialto_node_runner::{Name, succeeded, supervise_thread};
use rialto_node_task::dir::TaskDir;
use rialto_node_task::log_file::{self, FRAME_HEAD};

use crate::cursor::{Cursor, Line, NS_PER_MS};
use crate::wire::{self, Chunk, Resource};
use crate::{Buffers, Layout, ReceiverId};

/// The pause between two rounds over all tasks.
const INTERVAL: Duration = Duration::from_millis(100);
/// A log that looks unchanged is read once in this many rounds, and the directories are listed.
const IDLE_ROUNDS: u64 = 20;
/// The most that one round reads of one task.
const READ_BYTES: u64 = 512 << 10;
/// The time after which a line without an end is sent, in ms.
const FRAGMENT_MS: u64 = 5_000;

/// The task that writes a log.
struct Origin {
    namespace: String,
    /// `None` if an earlier release has started the task.
    incarnation: Option<u32>,
    resource: Resource,
}

impl Origin {
    fn goes_to(&self, id: &ReceiverId) -> bool {
        id.scope.is_empty() || (id.scope == self.namespace && self.incarnation.is_none_or(|own| own == id.incarnation))
    }
}

/// The progress in one task's log.
#[derive(Default)]
struct Tail {
    origin: Option<Origin>,
    cursor: Option<Cursor>,
    /// The inode and the size of the log when it was last read to its end.
    seen: Option<(u64, u64)>,
    /// Whether the task's directory is gone, or about to go.
    is_handed_over: bool,
    is_done: bool,
}

#[derive(PartialEq, Eq)]
enum Progress {
    /// Further output may be waiting.
    Behind,
    CaughtUp,
    Done,
}

pub struct Collector {
    layout: Layout,
    machine: String,
    unnamed: BTreeMap<String, TaskId>,
    buffers: Buffers,
}

impl Collector {
    pub fn new(layout: Layout, machine: String, unnamed: BTreeMap<String, TaskId>, buffers: Buffers) -> Self {
        Self { layout, machine, unnamed, buffers }
    }

    /// Starts the thread, which runs until the channel closes.
    pub fn start(self, stop: Receiver<()>) -> io::Result<thread::JoinHandle<()>> {
        supervise_thread(Name::LogForwarder, move || {
            // A round that always panics never looks at the channel.
            if stop.try_recv() == Err(TryRecvError::Empty) {
                self.run(&stop);
            }
            Ok(())
        })
    }

    fn run(&self, stop: &Receiver<()>) {
        // The first listing deletes the cursors of the tasks that have gone meanwhile.
        let stored = names_in(&self.layout.cursors()).unwrap_or_default();
        let mut tails: BTreeMap<String, Tail> = stored.into_iter().map(|claim| (claim, Tail::default())).collect();
        let mut listed = None;
        for round in 0u64.. {
            let (began, is_thorough) = (Instant::now(), round.is_multiple_of(IDLE_ROUNDS));
            let changed = Some([&self.layout.tasks, &self.layout.handed_over].map(|dir| modified(dir)));
            if (is_thorough || changed != listed) && self.list(&mut tails).is_ok() {
                listed = changed;
            }
            let mut is_behind = false;
            for (claim, tail) in tails.iter_mut().filter(|(_, tail)| !tail.is_done) {
                let progress =
                    self.visit(claim, tail, is_thorough).unwrap_or_else(|error| after_failure(claim, &error));
                is_behind |= progress == Progress::Behind;
                if progress == Progress::Done {
                    if tail.is_handed_over {
                        let _ = fs::remove_dir_all(self.layout.handed_over.join(claim));
                    }
                    *tail = Tail { is_done: true, ..Tail::default() };
                }
            }
            succeeded();
            // A task that floods its log must not get a whole core.
            let pause = if is_behind { INTERVAL.min(began.elapsed()) } else { INTERVAL };
            if stop.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    /// Adds the new tasks, and forgets those that have gone.
    fn list(&self, tails: &mut BTreeMap<String, Tail>) -> io::Result<()> {
        // A log is handed over before its directory goes, so this order misses none.
        let (present, handed_over) = (names_in(&self.layout.tasks)?, names_in(&self.layout.handed_over)?);
        tails.retain(|claim, _| {
            let exists = present.contains(claim) || handed_over.contains(claim);
            if !exists {
                let _ = fs::remove_file(self.layout.cursors().join(claim));
            }
            exists
        });
        for claim in present {
            tails.entry(claim).or_default();
        }
        for claim in handed_over {
            let tail = tails.entry(claim).or_default();
            (tail.is_handed_over, tail.is_done) = (true, false);
        }
        Ok(())
    }

    /// Copies the next part of a task's log to the buffers.
    fn visit(&self, claim: &str, tail: &mut Tail, is_thorough: bool) -> io::Result<Progress> {
        let dir = if tail.is_handed_over { &self.layout.handed_over } else { &self.layout.tasks }.join(claim);
        let state = fs::metadata(dir.join("log")).ok().map(|log| (log.ino(), log.len()));
        if state == tail.seen && !is_thorough && !tail.is_handed_over {
            return Ok(Progress::CaughtUp);
        }
        // A shim writes this file after all output.
        let has_ended = tail.is_handed_over || dir.join("exit.json").exists();
        let at_end = if has_ended { Progress::Done } else { Progress::CaughtUp };
        if tail.origin.is_none() && state.is_some() {
            tail.origin = self.origin(claim, &dir)?;
        }
        let is_wanted = |origin: &&Origin| self.buffers.with(|spools| spools.all.keys().any(|id| origin.goes_to(id)));
        let Some(origin) = tail.origin.as_ref().filter(is_wanted) else {
            tail.seen = state;
            return Ok(at_end);
        };
        let path = self.layout.cursors().join(claim);
        let cursor = tail.cursor.get_or_insert_with(|| Cursor::load(&path));
        let (outputs, next) = log_file::read(&dir, cursor.position, READ_BYTES)?;
        let read: u64 = outputs.iter().map(|output| (FRAME_HEAD + output.bytes.len()) as u64).sum();
        let missed = next.saturating_sub(cursor.position + read);
        if !tail.is_handed_over && (has_ended || missed > 0) && self.layout.handed_over.join(claim).exists() {
            // The directory may have lost files during the read.
            tail.is_handed_over = true;
            return Ok(Progress::Behind);
        }

        let mut lines = Vec::new();
        if missed > 0 {
            cursor.flush(u64::MAX, &mut lines);
        }
        outputs.iter().for_each(|output| cursor.split(output, &mut lines));
        if outputs.is_empty() {
            cursor.flush(if has_ended { u64::MAX } else { wall_ms().saturating_sub(FRAGMENT_MS) }, &mut lines);
        }
        if next != cursor.position || !lines.is_empty() {
            let missed_until = outputs.first().map_or_else(wall_ms, |first| first.at);
            self.store(origin, &lines, missed, missed_until);
            cursor.position = next;
            // On a full disk, the cursor in memory goes on.
            let _ = cursor.store(&path);
        }
        if outputs.is_empty() {
            tail.seen = state;
            return Ok(at_end);
        }
        Ok(if has_ended || read >= READ_BYTES / 2 { Progress::Behind } else { Progress::CaughtUp })
    }

    fn origin(&self, claim: &str, dir: &Path) -> io::Result<Option<Origin>> {
        let plan = TaskDir::at(dir).read_plan()?;
        let incarnation = plan.task.as_ref().map(|_| plan.container.options().namespace_incarnation);
        Ok(plan.task.as_ref().or_else(|| self.unnamed.get(claim)).map(|task| Origin {
            namespace: task.app.namespace.clone(),
            incarnation,
            resource: wire::resource(task, claim, &self.machine),
        }))
    }

    /// Appends lines to the buffer of each receiver that gets them. The log has lost `missed` bytes before them, all
    /// written before the time `missed_until`.
    fn store(&self, origin: &Origin, lines: &[Line], missed: u64, missed_until: u64) {
        let receivers: Vec<(ReceiverId, usize)> = self.buffers.with(|spools| {
            let earlier = |since: u64| lines.iter().take_while(|line| line.at_ns / NS_PER_MS < since).count();
            let all = spools.all.iter().filter(|(id, _)| origin.goes_to(id));
            all.map(|(id, spool)| (id.clone(), earlier(spool.since))).collect()
        });
        let mut encoded: BTreeMap<usize, Vec<Chunk>> = BTreeMap::new();
        for (id, skipped) in receivers {
            let chunks = encoded.entry(skipped).or_insert_with(|| wire::encode(&origin.resource, &lines[skipped..]));
            self.buffers.with(|spools| {
                let Some(spool) = spools.all.get_mut(&id) else { return };
                chunks.iter().for_each(|chunk| spool.append(&origin.namespace, chunk));
                if missed > 0 && missed_until >= spool.since {
                    spool.count_missed(missed);
                }
                let budget = spools.budget();
                spools.trim(budget);
            });
        }
    }
}

/// Gives up on a damaged log or plan. Any other failure is tried again.
fn after_failure(claim: &str, error: &io::Error) -> Progress {
    if !matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound) {
        return Progress::CaughtUp;
    }
    tracing::debug!(claim, %error, "cannot forward the task's log");
    Progress::Done
}

fn modified(dir: &Path) -> Option<SystemTime> {
    fs::metadata(dir).and_then(|dir| dir.modified()).ok()
}

/// The claims in a directory. A name with a dot is not complete yet.
fn names_in(dir: &Path) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        entries => {
            for entry in entries? {
                names.extend(entry?.file_name().into_string().ok().filter(|name| !name.contains('.')));
            }
        }
    }
    Ok(names)
}
