//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! One machine's samples of the last day: what each service used, the requests for it, and the kills of its tasks.
//!
//! | Module | Contents |
//! |---|---|
//! | `minute` | Condenses the readings of one service and minute |
//! | `line` | The stored form of such a minute |
//! | `budget` | Shares the space of one minute among namespaces |
//! | `files` | One file for each hour |
//! | `series` | The result of a query, which merges with those of other machines |
//!
//! # Invariants
//!
//! - Recording never waits for the disk. Only [`Samples::flush`] and [`Samples::read`] block.
//! - Damage, a full disk and a step of the clock lose samples, and nothing else.
//! - A minute without a reading has no point. It never appears as zero.
//! - Nothing is created on the disk before the first sample. The callers supply all times, in ms since the Unix epoch.

mod budget;
mod files;
mod line;
mod minute;
mod series;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock};

use files::Files;
use line::Line;
use minute::Minute;
pub use series::{Found, Kill, KillCause, Point, Series, Usage};

/// The name of the directory in the data directory.
pub const DIRECTORY: &str = "samples";
pub const MINUTE_MS: u64 = 60_000;
/// How far back a query reaches.
pub const MINUTES_MAX: u64 = 24 * 60;
/// The number of minutes that wait in memory while the disk hangs.
const OPEN_MINUTES_MAX: usize = 5;

/// One generation of one service. An app that is removed and deployed again has the next generation, so it gets none of
/// the earlier samples.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceId {
    pub namespace: String,
    pub app: String,
    pub generation: u32,
    pub service: String,
}

/// One measurement of one task.
#[derive(Clone, Debug)]
pub struct Reading {
    pub slot: String,
    pub cpu_millis: u64,
    pub cpu_limit_millis: Option<u64>,
    pub memory_bytes: u64,
    pub memory_limit_bytes: Option<u64>,
}

/// Selects samples of one app.
#[derive(Clone, Debug)]
pub struct Query {
    pub namespace: String,
    pub app: String,
    pub generation: u32,
    pub services: Vec<String>,
    /// Selects one task of each service.
    pub slot: Option<String>,
    /// The first and the last time to report.
    pub since: u64,
    pub until: u64,
}

/// The minutes that are not on the disk yet, by their number since the Unix epoch.
type Open = BTreeMap<u64, BTreeMap<ServiceId, Minute>>;

/// This machine's samples. The default has no directory, and forgets each minute when it is flushed.
#[derive(Default)]
pub struct Samples {
    open: Mutex<Open>,
    /// A flush holds this lock from taking the minutes until they are written, so a query sees each exactly once.
    files: RwLock<Option<Files>>,
}

impl Samples {
    /// Keeps the samples in the data directory `data`. It does not touch the disk.
    pub fn in_data_directory(data: &Path) -> Self {
        Self { open: Mutex::default(), files: RwLock::new(Some(Files::new(data.join(DIRECTORY)))) }
    }

    /// Records one measurement of all tasks of a service on this machine.
    pub fn record_usage(&self, now: u64, service: ServiceId, tasks: &[Reading]) {
        self.edit(now, service, |minute| minute.add_usage(tasks));
    }

    /// Records the responses since the previous call. `errors` of them had a status of 500 or more.
    pub fn record_requests(&self, now: u64, service: ServiceId, requests: u64, errors: u64) {
        self.edit(now, service, |minute| minute.add_requests(requests, errors));
    }

    /// Records a kill, which may have happened earlier. A query reports a repeated kill once.
    pub fn record_kill(&self, now: u64, service: ServiceId, kill: Kill) {
        self.edit(now, service, |minute| minute.add_kill(kill));
    }

    fn edit(&self, now: u64, service: ServiceId, edit: impl FnOnce(&mut Minute)) {
        let number = now / MINUTE_MS;
        let mut open = self.open();
        if open.len() >= OPEN_MINUTES_MAX && !open.contains_key(&number) {
            open.pop_first();
        }
        edit(open.entry(number).or_default().entry(service).or_default());
    }

    fn open(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes all minutes except the current one, and deletes old files. Call it once a minute.
    ///
    /// # Errors
    ///
    /// Fails if the disk does. The minutes are then lost.
    pub fn flush(&self, now: u64) -> io::Result<()> {
        self.write(now, Some(now / MINUTE_MS))
    }

    /// Like [`Samples::flush`], with the current minute. It is for the end of the process.
    pub fn flush_all(&self, now: u64) -> io::Result<()> {
        self.write(now, None)
    }

    fn write(&self, now: u64, kept: Option<u64>) -> io::Result<()> {
        let mut files = self.files.write().unwrap_or_else(PoisonError::into_inner);
        let due = {
            let mut open = self.open();
            let mut due = std::mem::take(&mut *open);
            open.extend(kept.and_then(|number| due.remove_entry(&number)));
            due
        };
        let Some(files) = &mut *files else { return Ok(()) };

        // Deleting comes first, because it makes room on a full disk.
        let pruned = files.prune(now);
        let text: String = due.iter().map(|(number, services)| budget::encode_minute(*number, services)).collect();
        files.append(now, &text).and(pruned)
    }

    /// Finds the samples of one app, including those of the current minute.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read. A damaged line is skipped.
    pub fn read(&self, query: &Query) -> io::Result<Found> {
        let files = self.files.read().unwrap_or_else(PoisonError::into_inner);
        let mut found = Found::default();

        if let Some(files) = &*files {
            let selector = line::Selector::new(query);
            files.for_each_line(query.since, |text| match selector.decode(text) {
                Some(Line::Service(service, stored)) => found.add_stored(query, service, stored),
                Some(Line::Dropped(number)) => found.has_dropped |= query.covers(number),
                None => {}
            })?;
        }

        for (number, services) in self.open().iter() {
            for (id, minute) in services.iter().filter(|(id, _)| query.selects(id)) {
                found.add_stored(query, &id.service, minute.to_stored(*number));
            }
        }
        Ok(found)
    }
}

impl Query {
    fn selects(&self, id: &ServiceId) -> bool {
        let is_same_app = id.namespace == self.namespace && id.app == self.app && id.generation == self.generation;
        is_same_app && self.services.contains(&id.service)
    }

    /// Whether a part of the minute with this number lies in the period.
    fn covers(&self, minute: u64) -> bool {
        (self.since / MINUTE_MS..=self.until / MINUTE_MS).contains(&minute)
    }
}
