//! Keeps a stream that a receiver refuses from delaying the others. A stream is the output of one task.
//!
//! A response does not say which stream was at fault. So each stream of a refused request moves to its own *lane*, a
//! queue that is sent alone. Its later lines follow it there, until the lane is empty. While the receiver has recently
//! refused something, the main queue sends only the streams that it has accepted before.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rialto_primitives::Backoff;
use tokio::time::Instant;

use crate::wire::digest;

/// The pauses after failed requests.
pub const RETRY: Backoff = Backoff::from_ms(250, 5_000);
/// The pause after a lane's first refusal. It stays short, because the next lane may be innocent.
const FIRST_TRY: Backoff = Backoff::from_ms(100, 100);
/// The lanes of one namespace. Beyond them, its streams that were never accepted share one.
const LANES_MAX: usize = 256;
/// The least number of accepted streams that are remembered.
const ACCEPTED_MIN: usize = 2_048;
/// How long the receiver stays under suspicion after it has rejected a lane's lines.
const SUSPICION: Duration = Duration::from_secs(60);

/// The indices of the queues: lanes without a refusal of their own, refused lanes of streams that were accepted before,
/// and the other refused lanes. Each has its own pace, so that many hopeless lanes do not delay the rest.
const UNTRIED: usize = 0;
const KNOWN: usize = 1;
const UNKNOWN: usize = 2;

/// Lanes that take turns.
struct Queue {
    lanes: VecDeque<u64>,
    due: Instant,
    backoff: Backoff,
}

/// A lane whose lines are due. It goes back with the result.
pub struct Turn {
    pub lane: u64,
    queue: usize,
}

pub struct Lanes {
    /// By namespace. A lane has the number of its stream.
    open: BTreeMap<String, BTreeSet<u64>>,
    queues: [Queue; 3],
    /// The accepted streams: the latest ones, and those before them.
    accepted: [BTreeSet<u64>; 2],
    /// The stream that was last rejected, and when.
    rejected: Option<(u64, Instant)>,
}

impl Lanes {
    /// Continues with the lanes and the accepted streams of a buffer.
    pub fn new(lanes: BTreeSet<(u64, String)>, accepted: Vec<u64>, now: Instant) -> Self {
        let mut new = Self {
            open: BTreeMap::new(),
            queues: [FIRST_TRY, RETRY, RETRY].map(|backoff| Queue { lanes: VecDeque::new(), due: now, backoff }),
            accepted: [BTreeSet::new(), accepted.into_iter().collect()],
            rejected: None,
        };
        for (lane, namespace) in lanes {
            new.open_lane(&namespace, lane);
        }
        new
    }

    fn was_accepted(&self, stream: u64) -> bool {
        self.accepted.iter().any(|streams| streams.contains(&stream))
    }

    pub fn accepted_streams(&self) -> Vec<u64> {
        self.accepted[0].union(&self.accepted[1]).copied().collect()
    }

    /// Whether the receiver still refuses some stream.
    pub fn has_refusals(&self, now: Instant) -> bool {
        self.queues[KNOWN..].iter().any(|queue| !queue.lanes.is_empty())
            || self.rejected.is_some_and(|(_, at)| now < at + SUSPICION)
    }

    /// Whether a stream's new lines must go to a lane.
    pub fn must_wait(&self, namespace: &str, stream: u64, now: Instant) -> bool {
        let has_lane = self.open.get(namespace).is_some_and(|lanes| lanes.contains(&stream));
        has_lane || !self.was_accepted(stream) && (!self.open.is_empty() || self.has_refusals(now))
    }

    /// Returns the lane for a stream's lines.
    pub fn hold(&mut self, namespace: &str, stream: u64) -> u64 {
        let is_full =
            self.open.get(namespace).is_some_and(|lanes| lanes.len() >= LANES_MAX && !lanes.contains(&stream));
        let lane = if is_full && !self.was_accepted(stream) { digest(namespace.as_bytes()) } else { stream };
        self.open_lane(namespace, lane);
        lane
    }

    fn open_lane(&mut self, namespace: &str, lane: u64) {
        if self.open.entry(namespace.into()).or_default().insert(lane) {
            self.enqueue(lane);
        }
    }

    fn enqueue(&mut self, lane: u64) {
        match self.was_accepted(lane) {
            true => self.queues[UNTRIED].lanes.push_front(lane),
            false => self.queues[UNTRIED].lanes.push_back(lane),
        }
    }

    /// The time of the next turn.
    pub fn due(&self) -> Option<Instant> {
        self.queues.iter().filter(|queue| !queue.lanes.is_empty()).map(|queue| queue.due).min()
    }

    pub fn turn(&mut self, now: Instant) -> Option<Turn> {
        let due = self.queues.iter_mut().enumerate().filter(|(_, queue)| !queue.lanes.is_empty() && queue.due <= now);
        let (index, queue) = due.min_by_key(|(_, queue)| queue.due)?;
        queue.due = now;
        Some(Turn { lane: queue.lanes.pop_front()?, queue: index })
    }

    /// Gives no lane a turn before this time.
    pub fn pause(&mut self, end: Instant) {
        self.queues.iter_mut().for_each(|queue| queue.due = queue.due.max(end));
    }

    /// Ends a turn whose lines must be sent again.
    pub fn put_off(&mut self, turn: Turn, now: Instant) {
        let queue = &mut self.queues[turn.queue];
        queue.due = now + queue.backoff.fail();
        let index = if self.was_accepted(turn.lane) { KNOWN } else { UNKNOWN };
        let next = &mut self.queues[index];
        if next.lanes.is_empty() {
            next.due = next.due.max(now + RETRY.delay(0));
        }
        next.lanes.push_back(turn.lane);
    }

    /// Ends a turn whose lines have left the buffer.
    pub fn finish(&mut self, turn: Turn, has_more: bool) {
        self.queues[turn.queue].backoff.reset();
        if has_more {
            return self.queues[UNTRIED].lanes.push_back(turn.lane);
        }
        self.open.retain(|_, lanes| {
            lanes.remove(&turn.lane);
            !lanes.is_empty()
        });
    }

    pub fn accept(&mut self, stream: u64) {
        self.rejected.take_if(|(rejected, _)| *rejected == stream);
        if self.accepted[0].insert(stream) && self.accepted[0].len() >= ACCEPTED_MIN {
            self.accepted[1] = std::mem::take(&mut self.accepted[0]);
        }
    }

    pub fn reject(&mut self, stream: u64, now: Instant) {
        self.rejected = Some((stream, now));
        for streams in &mut self.accepted {
            streams.remove(&stream);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICE: u64 = 5_000;

    #[test]
    fn thousands_of_refused_streams_neither_delay_an_accepted_one_nor_flood_the_receiver() {
        let mut now = Instant::now();
        let mut lanes = Lanes::new(BTreeSet::new(), vec![SERVICE], now);
        let held: BTreeSet<u64> = (0..SERVICE).map(|stream| lanes.hold("shop", stream)).collect();
        assert_eq!(held.len(), LANES_MAX + 1);
        assert_eq!(lanes.hold("other", 6_000), 6_000);
        assert!(!lanes.must_wait("shop", SERVICE, now) && lanes.must_wait("shop", 7_000, now));

        assert_eq!(lanes.hold("shop", SERVICE), SERVICE);
        let mut turns = Vec::new();
        let end = now + Duration::from_secs(600);
        while now < end {
            now = now.max(lanes.due().unwrap());
            let turn = lanes.turn(now).unwrap();
            turns.push(turn.lane);
            lanes.put_off(turn, now);
        }
        let of_service = turns.iter().filter(|lane| **lane == SERVICE).count();
        assert!(turns[0] == SERVICE && of_service >= 120 && turns.len() < 550, "{of_service} of {}", turns.len());

        while let Some(due) = lanes.due() {
            let turn = lanes.turn(due).unwrap();
            lanes.finish(turn, false);
        }
        assert!(!lanes.must_wait("shop", 7_000, now) && !lanes.has_refusals(now));
    }

    #[test]
    fn a_rejected_stream_stays_apart_until_it_is_accepted_or_forgotten() {
        let now = Instant::now();
        let mut lanes = Lanes::new(BTreeSet::new(), vec![1, 2], now);
        lanes.reject(1, now);
        assert!(lanes.must_wait("shop", 1, now) && !lanes.must_wait("shop", 2, now));
        assert!(!lanes.must_wait("shop", 1, now + SUSPICION));
        lanes.accept(1);
        assert!(!lanes.has_refusals(now));
        (0..100_000).for_each(|stream| lanes.accept(stream));
        assert!(lanes.accepted_streams().len() <= 2 * ACCEPTED_MIN);
    }
}
