//! Searches the logs of one namespace, in the tasks' directories and in the archive.
//!
//! Output moves from a task's directory to the archive during a search, and is stored before it is deleted. The search
//! therefore opens the directory first, and lists the archive afterwards.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::ops::Range;

use rialto_data::base::ids::ClaimId;
use rialto_data::logs::{Excerpt, Pattern};
use rialto_node_task::log_file::{self, LogFile};

use crate::archive::Archive;
use crate::block::{Block, Decoder, Head, Reader};
use crate::index::{Entry, Name};
use crate::label::Scope;
use crate::lines::Lines;

/// The fewest digits that name a claim.
const CLAIM_DIGITS_MIN: usize = 8;
/// The number of logs from shared files that a search remembers. A crash can store a log twice in close succession.
const RECENT_MAX: usize = 65_536;

/// Selects lines.
pub struct Query {
    pub scope: Scope,
    /// Claims that are known to belong to the scope. The plan of an earlier release does not name its incarnation.
    pub claims: BTreeSet<ClaimId>,
    /// An app, a service, a task, or the first digits of a claim.
    pub name: String,
    /// Wall-clock times, in ms.
    pub times: Range<u64>,
    pub pattern: Option<Pattern>,
    /// The caller keeps only this many last lines of each task, so the search may omit earlier ones.
    pub tail: Option<usize>,
}

impl Query {
    fn means(&self, claim: ClaimId, task: &str) -> bool {
        let name = self.name.as_str();
        let is_digits = || name.len() >= CLAIM_DIGITS_MIN && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        task.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
            || is_digits() && claim.hex().starts_with(name)
    }
}

/// Receives the results of a search.
pub trait Sink {
    fn found(&mut self, excerpts: Vec<Excerpt>);
    /// Reports a file that cannot be read. The search continues.
    fn failed(&mut self, message: String);
    /// Reports that output is missing from the middle of a log.
    fn lost(&mut self, task: &str, bytes: u64);
    /// Ends the search early.
    fn is_closed(&self) -> bool;
}

struct Search<'a> {
    archive: &'a Archive,
    query: &'a Query,
    sink: &'a mut dyn Sink,
    decoder: Decoder,
    /// The logs that were read from a task's directory or from parts.
    done: BTreeSet<ClaimId>,
    recent: BTreeSet<ClaimId>,
    logs: u64,
}

impl Archive {
    /// Runs a search, and returns the number of logs that have the query's name.
    pub fn search(&self, query: &Query, sink: &mut dyn Sink) -> u64 {
        let (done, recent) = Default::default();
        let mut search = Search { archive: self, query, sink, decoder: Decoder::default(), done, recent, logs: 0 };
        search.task_directories();
        search.archived();
        search.logs
    }
}

impl Search<'_> {
    fn task_directories(&mut self) {
        for entry in fs::read_dir(self.archive.tasks()).into_iter().flatten().flatten() {
            let Some(claim) = ClaimId::from_hex(&entry.file_name().to_string_lossy()) else { continue };
            if self.sink.is_closed() || log_file::is_empty(&entry.path()) {
                continue;
            }
            let Some(label) = self.archive.label(claim) else { continue };
            let is_visible = label.scope == self.query.scope || self.query.claims.contains(&claim);
            if !is_visible || !self.query.means(claim, &label.task) {
                continue;
            }
            match log_file::open_all(&entry.path()) {
                Ok(files) if files.is_empty() => {}
                Ok(files) => self.long_log(claim, &label.task, files),
                Err(error) => self.sink.failed(format!("cannot read the log of {}: {error}", label.task)),
            }
        }
    }

    fn archived(&mut self) {
        let entries = self.archive.index().0.get(&self.query.scope).map(|files| files.entries().clone());
        let mut last_claim = None;
        for (name, entry) in entries.unwrap_or_default() {
            let result = match name {
                _ if self.sink.is_closed() => return,
                Name::Shared(_) => self.shared_file(name, entry),
                Name::Part(claim, _) if self.done.contains(&claim) || last_claim == Some(claim) => continue,
                Name::Part(claim, _) => self.first_head(name, entry).map(|(_, head)| {
                    last_claim = Some(claim);
                    if self.query.means(claim, &head.task) {
                        self.long_log(claim, &head.task, Vec::new());
                    }
                }),
            };
            self.report(name, result);
        }
    }

    /// Searches the archived parts of a log, and the files in its task's directory.
    fn long_log(&mut self, claim: ClaimId, task: &str, files: Vec<LogFile>) {
        self.done.insert(claim);
        self.logs += 1;
        let parts: Vec<(u64, Entry)> =
            self.archive.index().0.get(&self.query.scope).map(|all| all.parts_of(claim).collect()).unwrap_or_default();
        let positions: BTreeSet<u64> =
            parts.iter().map(|part| part.0).chain(files.iter().map(|file| file.base)).collect();
        let mut lines = Lines::new(self.query, task);
        for position in positions {
            if self.sink.is_closed() {
                return;
            }
            if let Some(file) = files.iter().find(|file| file.base == position) {
                match file.read().map(|(outputs, end)| Block::new(claim, task, position..end, &outputs)) {
                    Ok(block) if lines.needs(&block.head) => self.sink.found(lines.add(&block)),
                    Ok(_) => {}
                    Err(error) => self.sink.failed(format!("cannot read the log of {task}: {error}")),
                }
            } else if let Ok(at) = parts.binary_search_by_key(&position, |part| part.0) {
                let name = Name::Part(claim, position);
                let opened = self.first_head(name, parts[at].1);
                let result = opened.and_then(|(mut reader, head)| self.block(&mut reader, head, &mut lines));
                self.report(name, result);
            }
        }
        self.sink.found(lines.finish());
        if lines.lost_bytes > 0 {
            self.sink.lost(task, lines.lost_bytes);
        }
    }

    fn shared_file(&mut self, name: Name, entry: Entry) -> io::Result<()> {
        let mut reader = Reader::open(&self.archive.path(&self.query.scope, name), entry.bytes)?;
        let mut result = Ok(());
        while !self.sink.is_closed()
            && let Some(head) = reader.next_head()?
        {
            if self.recent.len() >= RECENT_MAX {
                self.recent.clear();
            }
            if self.query.means(head.claim, &head.task)
                && !self.done.contains(&head.claim)
                && self.recent.insert(head.claim)
            {
                self.logs += 1;
                let mut lines = Lines::new(self.query, &head.task);
                result = result.and(self.block(&mut reader, head, &mut lines));
                self.sink.found(lines.finish());
            }
        }
        result
    }

    fn first_head(&self, name: Name, entry: Entry) -> io::Result<(Reader, Head)> {
        let mut reader = Reader::open(&self.archive.path(&self.query.scope, name), entry.bytes)?;
        let head = reader.next_head()?.ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((reader, head))
    }

    fn block(&mut self, reader: &mut Reader, head: Head, lines: &mut Lines<'_>) -> io::Result<()> {
        if lines.needs(&head) {
            self.sink.found(lines.add(self.decoder.decode(reader, head)?));
        }
        Ok(())
    }

    /// A file that is gone has expired during the search.
    fn report(&mut self, name: Name, result: io::Result<()>) {
        if let Some(error) = result.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            self.sink.failed(format!("cannot read logs/{}/{name}: {error}", self.query.scope.directory()));
        }
    }
}
