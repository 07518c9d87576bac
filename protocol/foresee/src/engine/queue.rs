//! The event queue, ordered by time and then by insertion.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A heap entry: the time in µs, the insertion number, and the slot that holds the event.
type Scheduled = (u64, u64, usize);

/// A priority queue of events. Events are large and the heap moves its entries often, so they are stored in separate
/// slots.
#[derive(Debug)]
pub struct Queue<T> {
    order: BinaryHeap<Reverse<Scheduled>>,
    places: Vec<Option<T>>,
    free: Vec<usize>,
    tie: u64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { order: BinaryHeap::new(), places: Vec::new(), free: Vec::new(), tie: 0 }
    }
}

impl<T> Queue<T> {
    pub fn push(&mut self, at_us: u64, what: T) {
        let place = self.free.pop().unwrap_or_else(|| {
            self.places.push(None);
            self.places.len() - 1
        });
        self.places[place] = Some(what);
        self.tie += 1;
        self.order.push(Reverse((at_us, self.tie, place)));
    }

    /// Removes the next event that is due by `until_us`, and returns it with its time.
    pub fn pop(&mut self, until_us: u64) -> Option<(u64, T)> {
        self.order.peek().filter(|next| next.0.0 <= until_us)?;
        let Reverse((at_us, _, place)) = self.order.pop()?;
        self.free.push(place);
        Some((at_us, self.places[place].take()?))
    }

    /// The time of the next event, in µs.
    pub fn next_us(&self) -> Option<u64> {
        self.order.peek().map(|next| next.0.0)
    }
}
