//! The counters, which all parts of the process share.

use std::cell::Cell;

use crate::table::{Counters, Traffic};

/// Why a packet is dropped. [`Counters::dropped`] explains each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Malformed,
    Forged,
    Replayed,
    Unknown,
    RateLimited,
    NotRelayed,
    NoPath,
    Overflow,
}

/// In the order of [`Reason`].
const NAMES: [&str; 8] =
    ["malformed", "forged", "replayed", "unknown", "rate_limited", "not_relayed", "no_path", "overflow"];

pub(super) struct Flow(Cell<Traffic>);

impl Flow {
    pub fn add(&self, packet: &[u8]) {
        let Traffic { packets, bytes } = self.0.get();
        self.0.set(Traffic { packets: packets + 1, bytes: bytes + packet.len() as u64 });
    }
}

pub(super) struct Tally {
    pub sent: Flow,
    pub received: Flow,
    pub relayed: Flow,
    dropped: [Cell<u64>; NAMES.len()],
}

impl Tally {
    pub fn continuing(counters: &Counters) -> Self {
        let [sent, received, relayed] = [counters.sent, counters.received, counters.relayed].map(Cell::new).map(Flow);
        let dropped = NAMES.map(|name| counters.dropped.get(name).copied().unwrap_or(0).into());
        Self { sent, received, relayed, dropped }
    }

    pub fn dropped(&self, reason: Reason, packets: usize) {
        self.dropped[reason as usize].update(|count| count + packets as u64);
    }

    pub fn counters(&self) -> Counters {
        let dropped = NAMES.iter().zip(&self.dropped).map(|(name, count)| (name.to_string(), count.get())).collect();
        Counters { sent: self.sent.0.get(), received: self.received.0.get(), relayed: self.relayed.0.get(), dropped }
    }
}
