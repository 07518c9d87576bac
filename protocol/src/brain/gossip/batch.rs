//! Batches the forwarding of other peers' frames.
//!
//! At a low rate each frame is forwarded immediately. Under load, frames are held briefly so that the receiver wakes
//! once per batch. A peer that delivers a held frame in the meantime is not sent that frame.

use std::sync::Arc;

use crate::base::ids::PeerId;
use crate::brain::context::Context;
use crate::ledger::record::Frame;

/// Frames per second above which batching starts.
const LOAD_THRESHOLD: u32 = 64;
/// How long frames are held under load, in ms, in a cluster of up to [`FEW_HOPS_MEMBERS`].
const HOLD_MS: u64 = 20;
const FEW_HOPS_MEMBERS: usize = 16;
/// The range of that time in a larger cluster, where a frame takes ten hops or more.
const MANY_HOPS_HOLD_MS: (u64, u64) = (4, 12);
/// A batch of this size is forwarded immediately.
const WAITING_MAX: usize = 64;

/// Chooses how long the next batch is held, in ms. With a fixed time, neighbours fall into step and send each other the
/// same frames.
pub(super) fn hold_ms(cx: &mut Context, members: usize) -> u64 {
    let (least, most) = MANY_HOPS_HOLD_MS;
    if members <= FEW_HOPS_MEMBERS { HOLD_MS } else { least + cx.draw() % (most - least + 1) }
}

/// The held frames and the recent frame rate.
#[derive(Debug, Default)]
pub(super) struct ForwardBatch {
    /// Each frame with the peers that already have it.
    waiting: Vec<(Arc<Frame>, Vec<PeerId>)>,
    due_ms: Option<u64>,
    /// The second being counted. `count` is its number of frames, and `before` is that of the previous second.
    second: u64,
    count: u32,
    before: u32,
}

impl ForwardBatch {
    /// The time at which the held frames are forwarded.
    pub fn deadline(&self) -> Option<u64> {
        self.due_ms
    }

    /// Whether the frame rate is high enough for batching.
    pub fn is_loaded(&self, now_ms: u64) -> bool {
        let (count, before) = match (now_ms / 1000).saturating_sub(self.second) {
            0 => (self.count, self.before),
            1 => (0, self.count),
            _ => (0, 0),
        };
        count.max(before) > LOAD_THRESHOLD
    }

    /// Counts a frame and returns whether to forward it now. Otherwise it is held until [`ForwardBatch::due`] returns
    /// it. `hold_ms` is called for the first frame of a batch.
    pub fn admit(&mut self, now_ms: u64, frame: &Arc<Frame>, from: &PeerId, hold_ms: impl FnOnce() -> u64) -> bool {
        let second = now_ms / 1000;
        if second > self.second {
            self.before = if second == self.second + 1 { self.count } else { 0 };
            (self.second, self.count) = (second, 0);
        }
        self.count = self.count.saturating_add(1);
        // Never overtake held frames: the frames of one owner must stay in order.
        if self.waiting.is_empty() && !self.is_loaded(now_ms) {
            return true;
        }
        self.waiting.push((frame.clone(), vec![*from]));
        let due_ms = self.due_ms.unwrap_or_else(|| now_ms + hold_ms());
        self.due_ms = Some(if self.waiting.len() < WAITING_MAX { due_ms } else { due_ms.min(now_ms) });
        false
    }

    /// Records that a peer already has this frame.
    pub fn has(&mut self, peer: PeerId, frame: &Frame) {
        let same = |held: &Frame| held.last() == frame.last() && held.owner == frame.owner;
        if let Some((_, by)) = self.waiting.iter_mut().find(|(held, _)| same(held)) {
            by.push(peer);
        }
    }

    /// Takes the held frames if they are due, in arrival order, each with the peers that already have it.
    pub fn due(&mut self, now_ms: u64) -> Vec<(Arc<Frame>, Vec<PeerId>)> {
        if self.due_ms.is_some_and(|due_ms| due_ms <= now_ms) { self.all() } else { Vec::new() }
    }

    /// Takes all held frames.
    pub fn all(&mut self) -> Vec<(Arc<Frame>, Vec<PeerId>)> {
        self.due_ms = None;
        std::mem::take(&mut self.waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::record::{Draft, Kind, Record, RecordKey, SCHEMA, Signature};

    fn frame(seq: u64) -> Arc<Frame> {
        let (owner, key) = (PeerId([9; 32]), RecordKey { kind: Kind::EVENT, id: "a".into() });
        let record = Record { owner, key, seq, stamp: 0, schema: SCHEMA, value: None };
        let draft = Draft { owner, prev: seq - 1, records: vec![Arc::new(record)] };
        Arc::new(draft.seal(Signature([0; 64])).0)
    }

    #[test]
    fn frames_are_batched_in_order_under_load_and_skip_peers_that_have_them() {
        let (mut batch, from, other) = (ForwardBatch::default(), PeerId([1; 32]), PeerId([2; 32]));
        for seq in 1..=u64::from(LOAD_THRESHOLD) {
            assert!(batch.admit(5_000, &frame(seq), &from, || HOLD_MS), "{seq}");
        }
        for seq in 100..103 {
            assert!(!batch.admit(5_000 + seq, &frame(seq), &from, || HOLD_MS), "{seq}");
        }
        batch.has(other, &frame(101));
        batch.has(other, &frame(7));
        assert_eq!(batch.deadline(), Some(5_120));
        assert!(batch.due(5_119).is_empty());
        let due = batch.due(5_120);
        let sent: Vec<_> = due.iter().map(|(frame, by)| (frame.last(), by.len())).collect();
        assert_eq!(sent, [(100, 1), (101, 2), (102, 1)]);
        assert_eq!((batch.deadline(), batch.is_loaded(6_999)), (None, true));
        assert!(!batch.is_loaded(7_000) && batch.admit(7_000, &frame(200), &from, || HOLD_MS), "the load is over");
    }

    #[test]
    fn batch_size_is_bounded() {
        let mut batch = ForwardBatch::default();
        for seq in 1..=u64::from(LOAD_THRESHOLD) + WAITING_MAX as u64 {
            batch.admit(5_000, &frame(seq), &PeerId([1; 32]), || HOLD_MS);
        }
        assert_eq!(batch.due(5_000).len(), WAITING_MAX);
    }
}
