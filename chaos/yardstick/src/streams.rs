//! Models TCP connections. A lost packet is retransmitted after a timeout, or sooner when a later packet arrives. A
//! connection closes if data stays unacknowledged for too long. The limits match the real mesh.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use crate::network::Network;

/// The first retransmission timeout in µs. It doubles with each retry.
const RETRANSMIT_US: u64 = 200_000;
/// The first SYN retransmission timeout in µs. It doubles with each retry.
const RETRANSMIT_SYN_US: u64 = 1_000_000;
/// `TCP_USER_TIMEOUT` in µs.
pub const UNACKNOWLEDGED_US: u64 = 5_000_000;
/// The handshake timeout in µs.
pub const HANDSHAKE_US: u64 = 4_000_000;
/// The one-way trips after the TCP handshake: three for protocol negotiation and three for Noise.
const HANDSHAKE_TRIPS: u32 = 6;
/// The minimum and maximum redial backoff in µs. It doubles after each failure, and jitter subtracts up to half.
const BACKOFF_US: (u64, u64) = (100_000, 5_000_000);

/// The outcome of sending one message, ignoring later messages.
#[derive(Clone, Copy)]
pub struct Delivery {
    /// The delay in µs. `None` if the message does not arrive before the sender times out.
    pub takes_us: Option<u64>,
    /// Whether the sender receives the acknowledgement in time.
    pub acknowledged: bool,
    /// The time until the transmission that is acknowledged, or until the sender times out, in µs.
    pub retransmits_us: u64,
    /// Whether the first transmission arrives, which reveals earlier gaps to the receiver.
    pub at_once: bool,
}

/// The outcome of sending to a machine that is off.
pub const UNDELIVERED: Delivery =
    Delivery { takes_us: None, acknowledged: false, retransmits_us: UNACKNOWLEDGED_US, at_once: false };

/// Draws the outcome of one packet to a machine whose kernel is running.
pub fn delivery(network: &mut Network, from: usize, to: usize) -> Delivery {
    let (mut at_us, mut wait_us) = (0, RETRANSMIT_US);
    let mut delivery = UNDELIVERED;
    while at_us < UNACKNOWLEDGED_US {
        if !network.loses(to) {
            if delivery.takes_us.is_none() {
                delivery.takes_us = Some(at_us + network.delay_us());
                delivery.at_once = at_us == 0;
            }
            if !network.loses(from) {
                return Delivery { acknowledged: true, retransmits_us: at_us, ..delivery };
            }
        }
        at_us += wait_us;
        wait_us *= 2;
    }
    delivery
}

/// Draws the duration of a handshake in µs. `None` if it times out.
pub fn handshake_us(network: &mut Network, from: usize, to: usize) -> Option<u64> {
    let mut took_us = 0;
    // If the SYN or its reply is lost, the SYN is retransmitted.
    let mut wait_us = RETRANSMIT_SYN_US;
    while network.loses(to) || network.loses(from) {
        took_us += wait_us;
        wait_us *= 2;
        if took_us >= HANDSHAKE_US {
            return None;
        }
    }
    took_us += 2 * network.delay_us();
    for trip in 0..HANDSHAKE_TRIPS {
        let (one, other) = if trip % 2 == 0 { (from, to) } else { (to, from) };
        took_us += delivery(network, one, other).takes_us?;
    }
    (took_us < HANDSHAKE_US).then_some(took_us)
}

/// Draws the backoff after this many consecutive failures, in µs.
pub fn backoff_us(network: &mut Network, failures: u32) -> u64 {
    let longest = (BACKOFF_US.0 << failures.min(16)).min(BACKOFF_US.1);
    longest - network.rng.below(longest / 2)
}

/// The connection between two machines and its messages in flight.
pub struct Link<M> {
    /// Increases with each connection, so that events of an earlier connection are ignored.
    pub epoch: u32,
    pub up: bool,
    pub dialing: bool,
    pub failures: u32,
    /// Whether the link was reported as up to the lower and the higher machine.
    pub reported: [bool; 2],
    sides: [Side<M>; 2],
}

/// One direction of a link.
struct Side<M> {
    /// The messages in flight, in order, each with its arrival time in µs.
    flying: VecDeque<(u64, M)>,
    /// The send time of the last message that arrived without retransmission. It acknowledges all earlier ones.
    acknowledged_us: u64,
    /// The period in which the oldest unacknowledged message has had a retransmission timeout, in µs.
    timed_out_us: Range<u64>,
}

impl<M> Default for Link<M> {
    fn default() -> Self {
        let side = || Side { flying: VecDeque::new(), acknowledged_us: 0, timed_out_us: 0..0 };
        Self { epoch: 0, up: false, dialing: false, failures: 0, reported: [false; 2], sides: [side(), side()] }
    }
}

impl<M> Link<M> {
    /// Marks a new connection as established.
    pub fn connect(&mut self) {
        self.up = true;
        self.dialing = false;
        self.failures = 0;
    }

    /// Closes the connection and drops all messages in flight.
    pub fn lose(&mut self) {
        self.up = false;
        for side in &mut self.sides {
            side.flying.clear();
            (side.acknowledged_us, side.timed_out_us) = (0, 0..0);
        }
    }

    /// Sends a message and returns the time at which to check for arrivals, in µs.
    pub fn send(
        &mut self,
        network: &mut Network,
        side: usize,
        now_us: u64,
        delivery: Delivery,
        message: M,
    ) -> Option<u64> {
        let side = &mut self.sides[side];
        let arrival_us = delivery.takes_us.map(|us| now_us + us);
        let mut look_us = arrival_us;
        let (period, until_us) = (&mut side.timed_out_us, now_us + delivery.retransmits_us);
        // An acknowledgement covers all earlier messages.
        *period = match now_us < period.end {
            true if delivery.acknowledged => period.start..period.end.min(until_us),
            true => period.clone(),
            false => now_us + RETRANSMIT_US..until_us,
        };
        if let Some(at_us) = arrival_us.filter(|_| delivery.at_once) {
            side.acknowledged_us = now_us;
            // The receiver now reports the gap, which triggers a fast retransmission.
            let again_us = at_us + network.delay_us() + network.delay_us();
            for late in side.flying.iter_mut().filter(|late| late.0 > again_us) {
                late.0 = again_us;
                look_us = Some(again_us);
            }
        }
        side.flying.push_back((arrival_us.unwrap_or(u64::MAX), message));
        look_us
    }

    /// Pops the next message from this side that has arrived.
    pub fn arrived(&mut self, side: usize, now_us: u64) -> Option<M> {
        let flying = &mut self.sides[side].flying;
        flying.front().filter(|first| first.0 <= now_us)?;
        flying.pop_front().map(|(_, message)| message)
    }

    /// Whether this side is retransmitting after a timeout.
    pub fn is_unacknowledged(&self, side: usize, now_us: u64) -> bool {
        self.sides[side].timed_out_us.contains(&now_us)
    }

    /// Whether a later message acknowledged the one sent at `sent_us`.
    pub fn is_acknowledged(&self, side: usize, sent_us: u64) -> bool {
        self.sides[side].acknowledged_us > sent_us
    }
}

/// All links, keyed by the lower and the higher machine index.
pub type Links<M> = BTreeMap<(usize, usize), Link<M>>;

/// The key of a link, and the side that `one` is on.
pub fn pair(one: usize, other: usize) -> ((usize, usize), usize) {
    if one < other { ((one, other), 0) } else { ((other, one), 1) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_ordered_and_a_later_packet_triggers_retransmission() {
        let (mut network, mut link) = (Network::new(2, 1, "test"), Link::default());
        let late =
            Delivery { takes_us: Some(3_000_000), acknowledged: true, retransmits_us: 3_000_000, at_once: false };
        let soon = Delivery { takes_us: Some(200), acknowledged: true, retransmits_us: 0, at_once: true };
        assert_eq!(link.send(&mut network, 0, 0, late, 'a'), Some(3_000_000));
        assert_eq!(link.send(&mut network, 0, 10, late, 'b'), Some(3_000_010));
        assert_eq!((link.arrived(0, 500_000), link.is_acknowledged(0, 0)), (None, false));
        assert!(!link.is_unacknowledged(0, 100_000) && link.is_unacknowledged(0, 500_000));
        let look_us = link.send(&mut network, 0, 1_000_000, soon, 'c').unwrap();
        assert!(!link.is_unacknowledged(0, 1_000_200));
        assert!(look_us > 1_000_200 && look_us < 1_010_000, "{look_us}");
        assert_eq!(link.arrived(0, 1_000_200), None, "there is a hole before it");
        let mut all = std::iter::from_fn(|| link.arrived(0, look_us));
        assert_eq!((all.next(), all.next(), all.next(), all.next()), (Some('a'), Some('b'), Some('c'), None));
        assert!(link.is_acknowledged(0, 10) && !link.is_acknowledged(1, 10));
        link.send(&mut network, 0, 2_000_000, UNDELIVERED, 'd');
        link.lose();
        assert_eq!(link.arrived(0, u64::MAX), None);
    }

    #[test]
    fn loss_delays_messages_until_the_connection_times_out() {
        let mut network = Network::new(2, 1, "test");
        let whole = delivery(&mut network, 0, 1);
        assert!(whole.acknowledged && whole.takes_us.is_some_and(|us| us < 10_000));
        network.loss = 0.2;
        let (mut late, mut lost) = (0, 0);
        for _ in 0..100_000 {
            let one = delivery(&mut network, 0, 1);
            late += u32::from(one.takes_us.is_some_and(|us| us >= RETRANSMIT_US));
            lost += u32::from(one.takes_us.is_none());
        }
        assert!((19_000..21_000).contains(&late), "{late} of 100,000 are sent again");
        assert!(lost < 70, "{lost} of 100,000 are lost five times in a row");
        network.deafen(1, 1.0);
        let deaf = delivery(&mut network, 0, 1);
        assert!(deaf.takes_us.is_none() && !deaf.acknowledged);
        let unheard = delivery(&mut network, 1, 0);
        assert!(unheard.takes_us.is_some() && !unheard.acknowledged, "it arrives, and the answer does not");
        assert_eq!(handshake_us(&mut network, 0, 1), None);
    }
}
