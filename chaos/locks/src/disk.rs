//! A simulated disk that loses unsynced writes on power loss. Like the real log, it commits all writes that queued up
//! during one sync in the next one.

use std::collections::VecDeque;

use rialto_locks::consensus::{Saved, Writes};

#[derive(Default)]
pub struct Disk {
    /// The durable state.
    pub safe: Saved,
    /// The writes that are not durable yet, in order.
    queue: VecDeque<Writes>,
    /// The number of queued writes in the current sync.
    writing: usize,
}

impl Disk {
    /// Queues a write. Returns `true` if this starts a sync.
    pub fn take(&mut self, writes: Writes) -> bool {
        self.queue.push_back(writes);
        self.writing == 0 && self.begin()
    }

    fn begin(&mut self) -> bool {
        self.writing = self.queue.len();
        self.writing > 0
    }

    /// Completes the current sync. Returns the highest durable write number and whether another sync starts.
    pub fn sync(&mut self) -> (u64, bool) {
        let mut number = 0;
        for writes in self.queue.drain(..self.writing) {
            self.safe.write(&writes);
            number = number.max(writes.number);
        }
        (number, self.begin())
    }

    /// Drops the writes that are not durable, as a power loss does.
    pub fn crash(&mut self) {
        self.queue.clear();
        self.writing = 0;
    }
}
