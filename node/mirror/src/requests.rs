//! The primary's requests: it applies each change to its store, appends it to the streams, and answers.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::message::Command;
use crate::store::{self, BLOCK, Disk, Error, Handle};
use crate::{Failure, IO_BYTES_MAX, InjectedBug, Mirror, Output, REQUESTS_MAX, Reply, Request};

/// A primary whose request has waited this long fences its tasks.
pub(crate) const BLOCKED_MS: u64 = 60_000;
/// Writes wait while a stream's backlog exceeds this.
const BACKLOG_MAX: u64 = 8 << 20;
/// Under a snapshot, one input discards the data of at most this many regions, because the store must first copy it.
const DISCARD_REGIONS: u64 = 2;
/// The volume counts as busy for this long after a request. Background work then slows down.
const BUSY_MS: u64 = 1_000;

#[derive(Default)]
pub(crate) struct Requests {
    /// Whether the store has changed since the last flush began.
    pub has_unflushed: bool,
    /// Writes and discards that wait for room in the streams.
    held: VecDeque<Held>,
    flushing: VecDeque<Flushing>,
    /// Reads that wait for a repair.
    damaged: Vec<Read>,
    /// Requests that fail once the tasks have been killed.
    refused: Vec<(u64, Failure)>,
    busy_until: u64,
}

struct Held {
    id: u64,
    since: u64,
    command: Command,
    payload: Bytes,
}

struct Flushing {
    id: u64,
    since: u64,
    number: u64,
    reply: Reply,
}

struct Read {
    id: u64,
    snapshot: Option<u64>,
    offset: u64,
    length: usize,
    /// The last chunk whose repair it has awaited.
    chunk: Option<u64>,
}

impl Requests {
    pub fn is_busy(&self, now: u64) -> bool {
        now < self.busy_until
    }

    pub fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    pub fn longest_wait(&self, now: u64) -> u64 {
        let oldest = self.held.front().map(|held| held.since).into_iter();
        oldest.chain(self.flushing.front().map(|flushing| flushing.since)).min().map_or(0, |since| now - since)
    }

    /// Fails all waiting requests. None may complete later, when a resync may have undone its writes.
    pub fn refuse_all(&mut self, failure: &Failure) {
        let ids = self.held.drain(..).map(|held| held.id).chain(self.flushing.drain(..).map(|flushing| flushing.id));
        self.refused.extend(ids.chain(self.damaged.drain(..).map(|read| read.id)).map(|id| (id, failure.clone())));
    }

    fn count(&self) -> usize {
        self.held.len() + self.flushing.len() + self.damaged.len() + self.refused.len()
    }
}

impl<D: Disk> Mirror<D> {
    /// Returns a handle with which the driver reads the image outside the lock. After `None` or any error it sends
    /// [`Request::Read`], which repairs damage and knows how to fail.
    pub fn reader(&mut self, offset: u64, length: usize) -> Option<Handle<D>> {
        self.requests.busy_until = self.now + BUSY_MS;
        let is_inside = offset.checked_add(length as u64).is_some_and(|end| end <= self.store.size());
        let is_aligned = (offset | length as u64).is_multiple_of(BLOCK);
        (self.front.is_open && is_inside && is_aligned).then(|| self.store.handle())
    }

    pub(crate) fn on_request(&mut self, id: u64, request: Request) {
        let needs_device = matches!(
            request,
            Request::Read { snapshot: None, .. } | Request::Write { .. } | Request::Discard { .. } | Request::Flush
        );
        if self.requests.count() >= REQUESTS_MAX {
            return self.reply(id, Err(Failure::Busy));
        }
        let can_serve = if needs_device { self.front.is_open } else { self.primary.is_some() && self.saved.is_whole };
        if !can_serve {
            return self.requests.refused.push((id, Failure::NotServing));
        }
        self.requests.busy_until = self.now + BUSY_MS;
        let held = |command, payload| Held { id, since: self.now, command, payload };
        match request {
            Request::Read { length, .. } if length > IO_BYTES_MAX => self.refuse_length(id),
            Request::Write { data, .. } if data.len() > IO_BYTES_MAX => self.refuse_length(id),
            Request::Read { snapshot, offset, length } => self.read(Read { id, snapshot, offset, length, chunk: None }),
            Request::Write { offset, data } => self.requests.held.push_back(held(Command::Write { offset }, data)),
            Request::Discard { offset, length } => {
                self.requests.held.push_back(held(Command::Discard { offset, length }, Bytes::new()));
            }
            Request::Flush => self.reply_when_flushed(id, Reply::Done),
            Request::CreateSnapshot { label } => {
                // The time keeps the IDs apart when a failover loses a snapshot that only the old primary had.
                let snapshot = self.time.wall.max(self.last_snapshot().saturating_add(1));
                self.change_snapshots(id, Command::CreateSnapshot { id: snapshot, label }, Reply::Snapshot(snapshot));
            }
            Request::DeleteSnapshot { id: snapshot } => {
                self.change_snapshots(id, Command::DeleteSnapshot { id: snapshot }, Reply::Done);
            }
        }
    }

    pub(crate) fn last_snapshot(&self) -> u64 {
        self.store.last_snapshot_id().max(self.saved.last_snapshot)
    }

    /// Continues with the requests that wait.
    pub(crate) fn advance_requests(&mut self) {
        while !self.requests.held.is_empty()
            && self.has_room_in_streams()
            && let Some(mut held) = self.requests.held.pop_front()
        {
            let rest = self.split(&mut held);
            let must_pause = rest.is_some();
            self.write(held, rest);
            if must_pause {
                break;
            }
        }
        if !self.requests.flushing.is_empty() {
            let flushed = self.flushed();
            while self.requests.flushing.front().is_some_and(|flushing| flushing.number <= flushed)
                && let Some(flushing) = self.requests.flushing.pop_front()
            {
                #[cfg(debug_assertions)]
                self.assert_durable(flushing.number);
                self.reply(flushing.id, Ok(flushing.reply));
            }
        }
        // A task that saw an I/O error could act on it, for example by reporting a failure for a write that survives.
        if !self.front.is_killing() || self.has_bug(InjectedBug::FailBeforeKill) {
            let refused = self.requests.refused.drain(..);
            self.out.extend(refused.map(|(id, failure)| Output::Reply { id, result: Err(failure) }));
        }
    }

    fn has_room_in_streams(&self) -> bool {
        self.links.open.values().all(|link| link.stream.is_none() || link.backlog < BACKLOG_MAX)
            || self.has_bug(InjectedBug::IgnoreBacklog)
    }

    /// Shortens a long discard, and returns its remainder.
    fn split(&self, held: &mut Held) -> Option<Held> {
        let Command::Discard { offset, length } = held.command else { return None };
        let is_valid = |end: &u64| *end <= self.store.size() && end.is_multiple_of(BLOCK);
        let end = offset.checked_add(length).filter(is_valid).filter(|_| !self.store.snapshots().is_empty())?;
        // The discard itself reports an error of the disk.
        let (data, region) = (self.store.next_data(offset).ok()??, self.store.layout().region);
        let cut = Some((data / region + DISCARD_REGIONS) * region).filter(|cut| *cut < end)?;
        held.command = Command::Discard { offset, length: cut - offset };
        let command = Command::Discard { offset: cut, length: end - cut };
        Some(Held { id: held.id, since: self.now, command, payload: Bytes::new() })
    }

    fn write(&mut self, Held { id, command, payload, .. }: Held, rest: Option<Held>) {
        let mut result = self.apply(&command, &payload);
        if result == Err(Error::Full) {
            // The reserve lets the file system finish its writes while the tasks are stopped.
            self.check(Err(Error::Full));
            result = self.store.release_reserve().and_then(|_| self.apply(&command, &payload));
        }
        match result {
            Ok(()) => {
                self.requests.has_unflushed = true;
                self.broadcast(command, payload);
                match rest {
                    Some(rest) => self.requests.held.push_back(rest),
                    None => self.reply(id, Ok(Reply::Done)),
                }
            }
            Err(error @ Error::Invalid(_)) => self.reply(id, Err(error.into())),
            Err(error) => {
                // A part of the write may have reached this image alone. New streams find it by its marks.
                if !self.has_bug(InjectedBug::IgnorePartialWrite) {
                    self.end_streams();
                }
                self.fail(id, error);
            }
        }
    }

    fn change_snapshots(&mut self, id: u64, command: Command, reply: Reply) {
        self.must_decide = true;
        match self.apply(&command, &[]) {
            Ok(()) => {
                self.requests.has_unflushed = true;
                self.broadcast(command, Bytes::new());
                self.reply_when_flushed(id, reply);
            }
            Err(error @ (Error::Invalid(_) | Error::Full)) => self.reply(id, Err(error.into())),
            Err(error) => self.fail(id, error),
        }
    }

    /// Applies a change to the store, on the primary and on the secondaries alike.
    pub(crate) fn apply(&mut self, command: &Command, payload: &[u8]) -> store::Result<()> {
        match command {
            Command::Write { offset } => self.store.write(*offset, payload),
            Command::Discard { offset, length } => self.store.discard(*offset, *length),
            Command::Grow { size } => self.store.grow(*size),
            Command::CreateSnapshot { id, label } => self.store.create_snapshot(*id, label),
            Command::DeleteSnapshot { id } => self.store.delete_snapshot(*id),
            _ => Err(Error::Invalid("the command changes no data".into())),
        }
    }

    fn reply_when_flushed(&mut self, id: u64, reply: Reply) {
        if self.requests.has_unflushed {
            self.begin_flush();
        }
        self.requests.flushing.push_back(Flushing { id, since: self.now, number: self.flushes.last, reply });
    }

    fn read(&mut self, read: Read) {
        let mut data = vec![0; read.length];
        let result = match read.snapshot {
            Some(snapshot) => self.store.read_snapshot(snapshot, read.offset, &mut data),
            None => self.store.read(read.offset, &mut data),
        };
        match result {
            Ok(()) => self.reply(read.id, Ok(Reply::Data(data))),
            Err(error @ Error::Damaged { offset }) => {
                let chunk = offset / self.store.layout().chunk;
                if read.chunk < Some(chunk) && self.repairs.want(chunk, 1) {
                    self.must_decide = true;
                    self.requests.damaged.push(Read { chunk: Some(chunk), ..read });
                } else {
                    self.reply(read.id, Err(error.into()));
                }
            }
            Err(error @ Error::Invalid(_)) => self.reply(read.id, Err(error.into())),
            Err(error) => self.fail(read.id, error),
        }
    }

    /// Repeats the reads that have waited for the repair of `chunk`.
    pub(crate) fn repeat_reads(&mut self, chunk: u64) {
        let reads: Vec<Read> = self.requests.damaged.extract_if(.., |read| read.chunk == Some(chunk)).collect();
        for read in reads {
            if self.has_failed() {
                self.requests.refused.push((read.id, Failure::NotServing));
            } else {
                self.read(read);
            }
        }
    }

    /// Fences the tasks because the store could not serve a request.
    fn fail(&mut self, id: u64, error: Error) {
        self.requests.refused.push((id, error.clone().into()));
        self.fence(error.clone().into());
        self.check(Err(error));
    }

    fn refuse_length(&mut self, id: u64) {
        self.reply(id, Err(Error::Invalid(format!("a request is limited to {IO_BYTES_MAX} bytes")).into()));
    }

    fn reply(&mut self, id: u64, result: Result<Reply, Failure>) {
        self.out.push(Output::Reply { id, result });
    }
}
