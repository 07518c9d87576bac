//! The evidence about one member, and the state that follows from it.

use super::State;
use crate::base::ids::PeerId;

/// The maximum timeout multiplier for an unreliable link, as a power of two.
const DOUBT_MAX: u32 = 3;
/// A link is trusted again when a heartbeat arrives this long after the last refutation, in ms.
const DOUBT_MS: u64 = 60_000;
/// An incarnation that is known only from heartbeats expires this long after the last one, in ms. Its record may have
/// been lost with the machine's disk, and peers that never saw it have marked the machine down.
const UNRECORDED_MS: u64 = 10_000;

/// The suspicion of the highest incarnation that any peer has suspected.
#[derive(Clone, Copy, Debug)]
pub(super) struct Suspicion {
    pub life: u64,
    /// When this peer received it.
    pub seen_ms: u64,
    /// Whether all observers found the machine unreachable.
    pub is_unreachable: bool,
}

impl Suspicion {
    pub fn new(life: u64, seen_ms: u64) -> Self {
        Self { life, seen_ms, is_unreachable: false }
    }
}

/// A restart that the machine announced.
#[derive(Clone, Copy, Debug)]
struct Restart {
    until_wall: u64,
    /// The end of the restart in monotonic time, capped at the allowed maximum.
    ends_ms: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub id: PeerId,
    pub ring: u64,
    /// The highest incarnation seen in its machine record or a heartbeat.
    pub life: u64,
    /// The highest incarnation seen in its machine record.
    pub recorded: u64,
    pub draining: bool,
    /// Whether its machine record has been seen.
    pub known: bool,
    /// `Left` until its machine record has been seen.
    pub state: State,
    /// When it entered this state.
    pub since_ms: u64,
    pub left_ms: Option<u64>,
    pub suspicion: Option<Suspicion>,
    /// The incarnation that this peer itself suspects.
    pub mine: Option<u64>,
    /// The time of the last sign of life, which may be a refutation.
    pub last_seen_ms: u64,
    /// When this peer last replied to one of its heartbeats without a persistent link.
    pub answered_ms: u64,
    restart: Option<Restart>,
    doubt: u32,
    doubted_ms: u64,
}

impl Peer {
    /// A peer of which only the ID is known.
    pub fn unknown(id: PeerId) -> Self {
        Self {
            id,
            ring: id.ring(),
            life: 0,
            recorded: 0,
            draining: false,
            known: false,
            state: State::Left,
            since_ms: 0,
            left_ms: None,
            suspicion: None,
            mine: None,
            last_seen_ms: 0,
            answered_ms: 0,
            restart: None,
            doubt: 0,
            doubted_ms: 0,
        }
    }

    pub fn is_live(&self) -> bool {
        matches!(self.state, State::Alive | State::Suspect)
    }

    /// Records a heartbeat. Returns whether it restores trust in the link.
    pub fn heard(&mut self, now_ms: u64) -> bool {
        self.last_seen_ms = now_ms;
        let over = self.doubt > 0 && now_ms >= self.doubted_ms + DOUBT_MS;
        if over {
            self.doubt = 0;
        }
        over
    }

    /// Records that this peer's own suspicion was refuted. The link between the two may be the only thing that is
    /// broken.
    pub fn doubted(&mut self, now_ms: u64) {
        self.doubt = DOUBT_MAX.min(self.doubt + 1);
        self.doubted_ms = now_ms;
    }

    /// The timeout multiplier for this link.
    pub fn doubt(&self) -> u64 {
        1 << self.doubt
    }

    /// Whether a higher incarnation at this time shows that the suspicion was false, rather than that the peer has
    /// returned.
    pub fn refuted_soon(&self, now_ms: u64, refute_ms: u64) -> bool {
        self.suspicion.is_some_and(|suspicion| now_ms < suspicion.seen_ms + 2 * refute_ms)
    }

    /// When an incarnation that no record confirms expires. An expired one is reverted.
    pub fn unrecorded_expiry(&mut self, now_ms: u64) -> Option<u64> {
        let until_ms = self.last_seen_ms + UNRECORDED_MS;
        if self.life > self.recorded && now_ms < until_ms {
            return Some(until_ms);
        }
        self.life = self.recorded;
        None
    }

    /// Records an announced restart. Receiving the same announcement again does not extend it. `wall` is the peer's
    /// current clock.
    pub fn announced(&mut self, now_ms: u64, until_wall: Option<u64>, wall: u64, ms_max: u64) {
        let Some(until_wall) = until_wall else {
            if self.restart.take().is_some() {
                // The peer is back but has had no time to send a heartbeat.
                self.last_seen_ms = now_ms;
            }
            return;
        };
        if self.restart.is_none_or(|restart| restart.until_wall != until_wall) {
            let ends_ms = now_ms + until_wall.saturating_sub(wall).min(ms_max);
            self.restart = Some(Restart { until_wall, ends_ms });
        }
    }

    /// The time before which the peer is not suspected.
    pub fn restarting_until_ms(&self) -> u64 {
        self.restart.map_or(0, |restart| restart.ends_ms)
    }

    /// The open suspicion of the current incarnation, if any.
    pub fn open_suspicion(&self) -> Option<Suspicion> {
        self.suspicion.filter(|suspicion| suspicion.life >= self.life)
    }

    /// The state that follows from the evidence, and when to re-evaluate it.
    pub fn evaluated(&self, now_ms: u64, refute_ms: u64) -> (State, Option<u64>) {
        if self.left_ms.is_some() {
            return (State::Left, None);
        }
        let Some(suspicion) = self.open_suspicion() else { return (State::Alive, None) };
        if self.state == State::Down {
            return (State::Down, None);
        }
        if now_ms < self.restarting_until_ms() {
            return (State::Alive, Some(self.restarting_until_ms()));
        }
        let down_ms = suspicion.seen_ms.max(self.restarting_until_ms()) + refute_ms;
        if now_ms < down_ms { (State::Suspect, Some(down_ms)) } else { (State::Down, None) }
    }

    /// The state of this peer itself, which is never down.
    pub fn evaluated_self(&self) -> (State, Option<u64>) {
        (if self.left_ms.is_some() { State::Left } else { State::Alive }, None)
    }
}
