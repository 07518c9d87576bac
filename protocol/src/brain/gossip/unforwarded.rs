//! Remembers the frames whose records arrived outside the broadcast tree, so that they are still forwarded.
//!
//! A durable copy or an anti-entropy response can overtake a frame. If the peer then dropped the frame as a duplicate,
//! the peers behind it in the tree would have to request it. Each of them would also make another link eager.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::ids::PeerId;
use crate::ledger::record::{Frame, Stored};

/// The maximum number of frames. The frames of old records never arrive, so the set is emptied when it is full.
const FRAMES_MAX: usize = 1_024;

/// Frames by their owner and the sequence number before their first record.
#[derive(Debug, Default)]
pub(super) struct Unforwarded(BTreeSet<(PeerId, u64)>);

impl Unforwarded {
    /// Adds the frames of these records.
    pub fn add(&mut self, records: &[Arc<Stored>]) {
        for one in records {
            if self.0.len() >= FRAMES_MAX {
                self.0.clear();
            }
            self.0.insert((one.record.owner, one.proof.prev));
        }
    }

    /// Whether this frame must still be forwarded. Liveness records are forwarded when they arrive, in any message.
    pub fn contains(&self, frame: &Frame) -> bool {
        self.0.contains(&(frame.owner, frame.prev)) && !frame.tells_of_life()
    }

    /// Like [`Unforwarded::contains`], but also removes the frame.
    pub fn take(&mut self, frame: &Frame) -> bool {
        self.contains(frame) && self.0.remove(&(frame.owner, frame.prev))
    }
}
