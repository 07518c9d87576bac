//! The event queue of virtual time.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

/// Events ordered by time, and by scheduling order for equal times.
pub struct Queue<E> {
    now_us: u64,
    tie: u64,
    heap: BinaryHeap<Scheduled<E>>,
}

struct Scheduled<E> {
    at_us: u64,
    tie: u64,
    what: E,
}

impl<E> PartialEq for Scheduled<E> {
    fn eq(&self, other: &Self) -> bool {
        (self.at_us, self.tie) == (other.at_us, other.tie)
    }
}
impl<E> Eq for Scheduled<E> {}
impl<E> PartialOrd for Scheduled<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl<E> Ord for Scheduled<E> {
    /// `BinaryHeap` is a max-heap, so the earliest event compares as the greatest.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at_us, other.tie).cmp(&(self.at_us, self.tie))
    }
}

impl<E> Queue<E> {
    /// Time starts at one second, so that subtracting a second never underflows.
    pub fn new() -> Self {
        Self { now_us: 1_000_000, tie: 0, heap: BinaryHeap::new() }
    }

    /// The virtual time, in µs.
    pub fn now_us(&self) -> u64 {
        self.now_us
    }

    /// Schedules an event at `at_us`, or now if that time has passed.
    pub fn schedule(&mut self, at_us: u64, what: E) {
        self.tie += 1;
        self.heap.push(Scheduled { at_us: at_us.max(self.now_us), tie: self.tie, what });
    }

    /// Pops the next event up to `until_us` and advances the time to it. Without one, advances the time to `until_us`.
    pub fn next(&mut self, until_us: u64) -> Option<E> {
        if self.heap.peek().is_some_and(|next| next.at_us <= until_us) {
            let next = self.heap.pop()?;
            self.now_us = next.at_us;
            return Some(next.what);
        }
        self.now_us = self.now_us.max(until_us);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_by_insertion() {
        let mut queue = Queue::new();
        for (at_us, what) in [(3_000_000, 'c'), (2_000_000, 'a'), (2_000_000, 'b'), (0, 'n')] {
            queue.schedule(at_us, what);
        }
        let mut seen = String::new();
        while let Some(what) = queue.next(2_500_000) {
            seen.push(what);
        }
        assert_eq!((seen.as_str(), queue.now_us()), ("nab", 2_500_000));
        assert_eq!(queue.next(9_000_000), Some('c'));
        assert_eq!(queue.now_us(), 3_000_000);
    }
}
