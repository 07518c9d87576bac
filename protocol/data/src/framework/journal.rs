//! Replays a framework's ledger records into one table per stream.
//!
//! A stream is a numbered sequence of segments, and each segment is one record. A checkpoint is a run of segments that
//! holds a whole table, and makes all earlier segments obsolete. The writer reuses the keys of obsolete segments, so a
//! busy framework leaves no tombstones. Records arrive in any order.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::{Op, Table};
use crate::base::codec::decode;
use crate::base::ids::{AppId, PeerId};

/// The part of a stream that another peer holds too, as far as its writer knows. It is also the value of a `receipt`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Confirmed {
    /// The number of submissions. No later one was acknowledged to a client.
    pub submitted: u32,
    /// The number of the last event. The writer shows no later one to a client.
    pub event: u64,
    /// The epoch. No client has received a later one.
    pub epoch: u64,
}

impl Confirmed {
    /// The whole of a table.
    pub fn all_of(table: &Table) -> Self {
        Self { submitted: table.header.submitted, event: table.last_event(), epoch: table.epoch() }
    }

    /// The later of two positions in one stream.
    pub fn join(self, other: Self) -> Self {
        Self {
            submitted: self.submitted.max(other.submitted),
            event: self.event.max(other.event),
            epoch: self.epoch.max(other.epoch),
        }
    }

    /// The part of this position that a table has reached, with the submissions that count in any case.
    pub fn within(self, table: &Table) -> Self {
        let all = Self::all_of(table);
        Self {
            submitted: self.submitted.max(table.header.binding).min(all.submitted),
            event: self.event.min(all.event),
            epoch: self.epoch.min(all.epoch),
        }
    }

    /// Whether a merge would include more with this position than with `other`.
    pub fn exceeds(self, other: Self) -> bool {
        self.submitted > other.submitted || self.epoch > other.epoch
    }
}

/// The value of a `journal` record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Segment {
    pub stream: u32,
    pub term: u64,
    /// Counts from 1 in each stream.
    pub number: u64,
    pub confirmed: Confirmed,
    /// For a part of a checkpoint, the numbers of its first and its last segment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<(u64, u64)>,
    /// The encoded operations.
    pub ops: Vec<ByteBuf>,
}

impl Segment {
    /// Applies the operations. Those of a later version are skipped.
    fn replay(&self, table: &mut Table) {
        self.ops.iter().filter_map(|op| decode::<Op>(op).ok()).for_each(|op| table.apply(op));
    }
}

/// The key of the record with this index among one peer's segments of a framework.
#[doc(hidden)]
pub fn record_key(app: &AppId, index: u32) -> String {
    format!("{}/{}/{index}", app.namespace, app.name)
}

/// Parses the output of [`record_key`].
#[doc(hidden)]
pub fn parse_key(key: &str) -> Option<(AppId, u32)> {
    let (path, index) = key.rsplit_once('/')?;
    let (namespace, name) = path.split_once('/')?;
    Some((AppId::of_framework(namespace, name), index.parse().ok()?))
}

/// The operations of one leader in one term.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Stream {
    pub writer: PeerId,
    pub term: u64,
    /// `None` until a complete checkpoint has arrived.
    pub table: Option<Table>,
    /// The number of the last segment in the table.
    pub applied: u64,
    pub confirmed: Confirmed,
    /// The part that this peer has confirmed to the writer or may have shown to a client.
    pub vouched: Confirmed,
    /// The monotonic time at which its last segment arrived, in ms.
    pub received_ms: u64,
    /// The segments that wait for earlier ones.
    waiting: BTreeMap<u64, Segment>,
    /// The number of its records.
    records: usize,
}

impl Stream {
    /// Creates a stream whose writer applies the operations to `table` itself.
    pub fn new(writer: PeerId, term: u64, table: Option<Table>) -> Self {
        Self {
            writer,
            term,
            table,
            applied: 0,
            confirmed: Confirmed::default(),
            vouched: Confirmed::default(),
            received_ms: 0,
            waiting: BTreeMap::new(),
            records: 0,
        }
    }

    /// The number of the last event that a peer may show to clients.
    pub fn visible(&self, peer: PeerId) -> u64 {
        let Some(table) = &self.table else { return 0 };
        let last = table.last_event();
        if peer == self.writer { self.confirmed.event.clamp(table.header.acked, last) } else { last }
    }

    fn take(&mut self, segment: Segment) {
        self.confirmed = self.confirmed.join(segment.confirmed);
        if segment.number <= self.applied {
            return;
        }
        let checkpoint = segment.checkpoint.filter(|(first, last)| (*first..=*last).contains(&segment.number));
        self.waiting.insert(segment.number, segment);
        if let Some((first, last)) = checkpoint
            && self.waiting.range(first..=last).count() as u64 > last - first
        {
            let mut table = Table::default();
            self.waiting.range(first..=last).for_each(|(_, part)| part.replay(&mut table));
            self.waiting.retain(|number, _| *number > last);
            (self.table, self.applied) = (Some(table), last);
        }
        while let Some(table) = &mut self.table
            && let Some(next) = self.waiting.first_entry()
            && *next.key() - 1 == self.applied
            && next.get().checkpoint.is_none()
        {
            next.remove().replay(table);
            self.applied += 1;
        }
    }
}

/// All streams of one framework.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct Journal {
    streams: BTreeMap<u32, Stream>,
    /// The stream and the segment in each record, by its writer and index.
    records: BTreeMap<(PeerId, u32), (u32, u64)>,
}

impl Journal {
    /// The stream with the highest term, and its table.
    pub fn head(&self) -> Option<(&Stream, &Table)> {
        self.tables().max_by_key(|(stream, table)| (stream.term, table.header.stream))
    }

    /// The streams that have a table.
    pub fn tables(&self) -> impl Iterator<Item = (&Stream, &Table)> {
        self.streams.values().filter_map(|stream| Some((stream, stream.table.as_ref()?)))
    }

    pub fn streams(&self) -> &BTreeMap<u32, Stream> {
        &self.streams
    }

    pub fn stream_mut(&mut self, id: u32) -> Option<&mut Stream> {
        self.streams.get_mut(&id)
    }

    /// Adds a stream that this peer is about to write.
    pub fn begin(&mut self, id: u32, stream: Stream) {
        self.streams.insert(id, stream);
    }

    /// The index, the stream and the segment number of each record of one writer.
    pub fn records_of(&self, writer: PeerId) -> impl DoubleEndedIterator<Item = (u32, u32, u64)> {
        let own = self.records.range((writer, 0)..=(writer, u32::MAX));
        own.map(|((_, index), (stream, number))| (*index, *stream, *number))
    }

    /// Whether a record holds a segment of the head, and the head's table includes it.
    pub fn has_applied(&self, writer: PeerId, index: u32) -> bool {
        let both = self.records.get(&(writer, index)).zip(self.head());
        both.is_some_and(|((id, number), (head, table))| table.header.stream == *id && *number <= head.applied)
    }

    /// Extends [`Stream::vouched`] to the whole head, unless this peer writes it.
    pub fn vouch_for_head(&mut self, me: PeerId) {
        let head = self.head().filter(|(head, _)| head.writer != me);
        let Some((id, all)) = head.map(|(_, table)| (table.header.stream, Confirmed::all_of(table))) else { return };
        self.stream_mut(id).into_iter().for_each(|head| head.vouched = all);
    }

    /// Applies a record, or its deletion.
    pub fn take(&mut self, now_ms: u64, writer: PeerId, index: u32, segment: Option<Segment>) {
        let Some(segment) = segment else { return self.track(writer, index, None) };
        let stream = self.streams.entry(segment.stream).or_insert_with(|| Stream::new(writer, segment.term, None));
        let position = (stream.writer == writer).then_some((segment.stream, segment.number));
        if position.is_some() {
            stream.received_ms = now_ms;
            stream.take(segment);
        }
        self.track(writer, index, position);
    }

    /// Notes the stream and the segment that a record holds now. A stream is dropped with its last record.
    pub fn track(&mut self, writer: PeerId, index: u32, position: Option<(u32, u64)>) {
        if let Some(stream) = position.and_then(|(id, _)| self.streams.get_mut(&id)) {
            stream.records += 1;
        }
        let before = match position {
            Some(position) => self.records.insert((writer, index), position),
            None => self.records.remove(&(writer, index)),
        };
        let Some((id, number)) = before else { return };
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.records = stream.records.saturating_sub(1);
        if position != before {
            stream.waiting.remove(&number);
        }
        if stream.records == 0 {
            self.streams.remove(&id);
        }
    }
}
