//! Cursors: positions in a framework's events that survive a change of leader.
//!
//! A cursor names a stream and the number of an event. A new stream continues the numbers of its predecessor. A cursor
//! past the point where two streams diverged is moved back to that point, which repeats events but never skips one.

use super::{Refusal, Table};

impl Table {
    /// The cursor of an event in this table.
    #[doc(hidden)]
    pub fn cursor(&self, number: u64) -> String {
        format!("{:08x}-{number}", self.header.stream)
    }

    /// The number of the last event of this table that the holder of a cursor has certainly seen, and whether its
    /// stream had diverged before the cursor.
    pub(super) fn locate(&self, cursor: &str) -> Result<(u64, bool), Refusal> {
        let parts = cursor.split_once('-');
        let parts =
            parts.and_then(|(stream, number)| Some((u32::from_str_radix(stream, 16).ok()?, number.parse().ok()?)));
        let Some((stream, number)) = parts else {
            return Err(Refusal::Invalid("the cursor is malformed; use one from an event or a listing".into()));
        };
        match self.header.ancestors.get(&stream) {
            _ if stream == self.header.stream && number <= self.last_event() => Ok((number, false)),
            Some(ancestor) => Ok((ancestor.shared_events.min(number), number > ancestor.shared_events)),
            None => Err(Refusal::CursorUnknown),
        }
    }

    /// The number of the event after which a reader continues.
    #[doc(hidden)]
    pub fn resume(&self, cursor: Option<&str>) -> Result<u64, Refusal> {
        match cursor.map(|cursor| self.locate(cursor)).transpose()? {
            Some((number, false)) if number < self.header.acked => Err(Refusal::CursorTooOld),
            Some((number, _)) => Ok(number.max(self.header.acked)),
            None => Ok(self.header.acked),
        }
    }
}
