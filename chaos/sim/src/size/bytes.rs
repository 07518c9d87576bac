//! Computes the wire size of messages. Peers in one process share messages, so they are never encoded for sending.

use std::collections::HashMap;
use std::io::{self, Write};
use std::sync::Arc;

use rialto_protocol::base::codec;
use rialto_protocol::ledger::clock_report::SignedClockReport;
use rialto_protocol::ledger::record::Frame;
use rialto_protocol::wire::{Have, Message, PeerMessage, encode_packed};

/// The size of the header that the mesh puts before each message.
pub const HEADER: usize = 4;
/// The bytes that yamux and Noise add to each write: a header of 12, a length of 2 and an authentication tag of 16.
const WRITE_OVERHEAD: usize = 30;
/// The IPv4 and TCP headers of a segment with timestamps, and the payload that they leave of an MTU of 1,500.
const SEGMENT_OVERHEAD: usize = 52;
const SEGMENT_PAYLOAD: usize = 1_448;
/// The maximum number of cached sizes. The cache is cleared when it is exceeded.
const KNOWN_MAX: usize = 20_000;

/// The size of the IP packets for one write of `bytes`. It does not include the receiver's acknowledgements.
pub fn with_transport(bytes: usize) -> usize {
    let payload = bytes + WRITE_OVERHEAD;
    payload + payload.div_ceil(SEGMENT_PAYLOAD) * SEGMENT_OVERHEAD
}

/// Measures messages, and caches the size of those that many peers forward unchanged.
#[derive(Debug, Default)]
pub struct MessageSizer {
    frames: HashMap<usize, (Arc<Frame>, usize)>,
    packed: HashMap<usize, (Arc<Frame>, usize)>,
    vitals: HashMap<usize, (Arc<SignedClockReport>, usize)>,
    /// The last announcement, which is sent over several links.
    have: Option<(Arc<Have>, usize)>,
    scratch: Counter,
}

#[derive(Debug, Default)]
struct Counter(usize);

impl Write for Counter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MessageSizer {
    /// Returns the size of a message in bytes, including its header.
    pub fn weigh(&mut self, message: &Message) -> usize {
        if self.frames.len() + self.vitals.len() > KNOWN_MAX {
            self.frames.clear();
            self.vitals.clear();
        }
        HEADER
            + match message {
                Message::Frame(frame) => {
                    let at = Arc::as_ptr(frame) as usize;
                    if let Some((_, length)) = self.frames.get(&at) {
                        return HEADER + *length;
                    }
                    let length = self.encoded(message);
                    self.frames.insert(at, (frame.clone(), length));
                    length
                }
                Message::Have(have) => match &self.have {
                    Some((last, length)) if Arc::ptr_eq(last, have) => *length,
                    _ => {
                        let length = self.encoded(message);
                        self.have = Some((have.clone(), length));
                        length
                    }
                },
                // The overhead of a map with one field and a list.
                Message::Vitals(all) => 10 + all.iter().map(|one| self.weigh_vitals(one)).sum::<usize>(),
                other => self.encoded(other),
            }
    }

    /// Like [`MessageSizer::weigh`], for a frame in the packed encoding.
    pub(super) fn weigh_packed(&mut self, frame: &Arc<Frame>) -> usize {
        if self.packed.len() > KNOWN_MAX {
            self.packed.clear();
        }
        let known = self.packed.entry(Arc::as_ptr(frame) as usize);
        HEADER + known.or_insert_with(|| (frame.clone(), encode_packed(frame).len())).1
    }

    /// Like [`MessageSizer::weigh`], for a message that no peer forwards.
    pub(super) fn weigh_once(&mut self, message: &PeerMessage) -> usize {
        HEADER + self.encoded(message)
    }

    fn weigh_vitals(&mut self, one: &Arc<SignedClockReport>) -> usize {
        let at = Arc::as_ptr(one) as usize;
        if let Some((_, length)) = self.vitals.get(&at) {
            return *length;
        }
        let length = self.encoded(one.as_ref());
        self.vitals.insert(at, (one.clone(), length));
        length
    }

    fn encoded<T: serde::Serialize>(&mut self, value: &T) -> usize {
        self.scratch.0 = 0;
        codec::encode_to(&mut self.scratch, value);
        self.scratch.0
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use MessageSizer as Scales;

#[cfg(test)]
mod tests {
    use rialto_protocol::base::ids::PeerId;
    use rialto_protocol::ledger::record::Signature;
    use rialto_protocol::model::ClockReport;

    use super::*;

    #[test]
    fn the_size_equals_the_encoded_length() {
        let mut sizer = MessageSizer::default();
        let vitals = ClockReport { started: 1, counter: 2, at: 3, load_millis: 4, ..ClockReport::default() };
        let one = Arc::new(SignedClockReport::new(PeerId([1; 32]), vitals, Signature([2; 64])));
        for message in [
            Message::Heartbeat {
                life: 7,
                clock: rialto_protocol::wire::Stamp(1_750_000_000_000, 1_000_000, Some((900_000, 400))),
            },
            Message::Pull { after: vec![(PeerId([1; 32]), 1)], on: false },
            Message::Vitals(vec![one.clone(), one]),
        ] {
            let length = codec::encode(&message).len() + HEADER;
            assert!(sizer.weigh(&message).abs_diff(length) <= 4, "{message:?}");
            assert_eq!(sizer.weigh(&message), sizer.weigh(&message));
        }
    }
}
