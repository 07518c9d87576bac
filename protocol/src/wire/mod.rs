//! What peers say to each other, and how it looks in bytes: CBOR (RFC 8949) by one encoder.

pub mod market;

use std::sync::Arc;

use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use self::market::{Award, Bid, Decline, Offer, Release, Solicit, Verdict};
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::ledger::record::{Frame, Stored};

/// The version of everything here. A machine says it in its record, and a newcomer with its hello.
pub const PROTOCOL: u32 = 2;
/// The earliest version with whose peers this one gets along.
pub const PROTOCOL_MIN: u32 = 1;
/// Since this one peers know the word by which an owner forgets changes.
pub const PROTOCOL_FORGETS: u32 = 2;
/// A stream that is no standing link ends after so long without a message either way, ms: an auction and its awards are over
/// by then. The next is with other machines, so that each second more is more connections under load, and few that are used again.
pub const STREAM_IDLE_MS: u64 = 3_000;
/// A connection without a stream ends after this, ms.
pub const CONNECTION_IDLE_MS: u64 = 3_000;

/// One message from a peer to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// Between observer and observed, each second.
    Heartbeat {
        life: u64,
        clock: Stamp,
    },
    /// Fresh records of somebody, pushed once over each standing link.
    Frame(Arc<Frame>),
    /// Fresh vitals of somebody.
    Vitals(Vec<Arc<SignedVitals>>),
    /// Whoever sent this wants no more than [`Message::Have`] over the link.
    Prune,
    /// The numbers of what there is.
    Have(Arc<Have>),
    /// From now on the link is to bring everything; and asks for what is missing after a number, owner by owner.
    Graft {
        after: Vec<(PeerId, u64)>,
    },
    /// Asks for the newest vitals of some, by their places on the ring.
    Want(Vec<u64>),
    /// Opens anti-entropy: hashes over what the sender holds, by ranges of the ring.
    Compare {
        sums: Vec<u64>,
        /// What the sender holds of the receiver: a number that the receiver never wrote, or wrote otherwise, means
        /// that its disk is an old one.
        yours: Mark,
    },
    /// What the sender holds in the ranges that differ, of so many: what it lacks is sent back, what it
    /// has more of is pulled.
    Digest {
        of: u16,
        ranges: Vec<u16>,
        owners: Vec<(PeerId, Stand)>,
    },
    /// Asks for everything after a number, owner by owner.
    Pull {
        after: Vec<(PeerId, u64)>,
        /// The numbers are how far the lists have come that an answer began and was too long to end.
        on: bool,
    },
    /// Answers a pull.
    Records(Records),
    /// "Make this durable, and tell me": the second and third copy of an accepted change.
    Keep {
        token: u64,
        records: Vec<Arc<Stored>>,
    },
    /// Durable here; `applicable`: with everything it depends on.
    Kept {
        token: u64,
        applicable: bool,
    },
    /// The market (see [`crate::market`]).
    Solicit(Arc<Solicit>),
    Bid(Bid),
    Decline(Decline),
    Release(Release),
    Award(Arc<Award>),
    Verdict(Verdict),
    Offer(Offer),
    /// A steward tells a member of a gang to start: all of the gang are accepted.
    Go {
        claim: ClaimId,
        app: AppId,
    },
    /// A steward asks the owner of a claim to end it.
    Stop {
        claim: ClaimId,
        app: AppId,
        why: StopReason,
    },
    /// A person wants a task moved: to the app's steward.
    Move {
        app: AppId,
        claim: ClaimId,
        to: PeerId,
    },
    /// A person opens the storm gate: what is down is given up at once.
    Unfreeze,
    /// The newest version of records that the receiver waits for, ahead of the frame.
    Told(Vec<Arc<Stored>>),
}

macro_rules! kinds {
    ($($variant:ident => $name:literal,)*) => {
        impl Message {
            /// The names of all kinds of messages, as they stand on the wire.
            pub const KINDS: [&'static str; [$($name),*].len()] = [$($name),*];

            /// The name of its kind.
            pub fn kind(&self) -> &'static str {
                match self { $(Message::$variant { .. } => $name,)* }
            }
        }
    };
}

kinds! {
    Heartbeat => "heartbeat",
    Frame => "frame",
    Vitals => "vitals",
    Prune => "prune",
    Have => "have",
    Graft => "graft",
    Want => "want",
    Compare => "compare",
    Digest => "digest",
    Pull => "pull",
    Records => "records",
    Keep => "keep",
    Kept => "kept",
    Solicit => "solicit",
    Bid => "bid",
    Decline => "decline",
    Release => "release",
    Award => "award",
    Verdict => "verdict",
    Offer => "offer",
    Go => "go",
    Stop => "stop",
    Move => "move",
    Unfreeze => "unfreeze",
    Told => "told",
}

/// The clocks of a heartbeat's sender when it was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp(
    /// Its wall clock, ms since 1970.
    pub u64,
    /// Its monotonic clock, ms: means something to itself alone.
    pub u64,
    /// The receiver's own monotonic clock as it came last, and for how long that was kept, ms.
    pub Option<(u64, u64)>,
);

/// What there is, by the owner's place on the ring, which is a quarter of its name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Have {
    /// The number of the last record.
    pub frames: Vec<(u64, u64)>,
    /// The age of the vitals: they rise with each.
    pub vitals: Vec<(u64, u64)>,
}

/// Why a steward has a claim ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopReason {
    /// Nobody wants it any more.
    Unwanted,
    /// Another claim of the same task goes on.
    Duplicate,
    /// Its service has a newer revision.
    Outdated,
    /// Its machine is draining.
    Draining,
    /// Work of a higher priority takes its room.
    Preempted,
    /// Its gang did not come together.
    Ungathered,
    /// What it had of the lock group has ended.
    Unleased,
    /// Its machine has heard no other for as long as it may run so.
    Isolated,
    /// Its machine's subnet has turned out to be another machine's.
    Readdressed,
    /// A volume that the task uses is on another machine.
    Astray,
    /// A volume that the task uses was given up.
    GivenUp,
    /// Somebody wants it to start anew.
    Restarted,
    /// A later run of its schedule takes its place.
    Replaced,
    /// It has run for longer than its service allows.
    Overdue,
}

impl StopReason {
    /// The same for people; claims keep it.
    pub fn words(self) -> &'static str {
        match self {
            StopReason::Unwanted => "no longer wanted",
            StopReason::Duplicate => "another copy of the task goes on",
            StopReason::Outdated => "replaced by a newer revision",
            StopReason::Draining => "the machine is being drained",
            StopReason::Preempted => "its room went to work of a higher priority",
            StopReason::Ungathered => "its gang did not come together",
            StopReason::Unleased => "its lease of the lock group ended",
            StopReason::Isolated => "the machine heard no other for too long",
            StopReason::Astray => "its volume is on another machine",
            StopReason::GivenUp => "its volume was given up: another one of that name counts",
            StopReason::Restarted => "somebody has it started anew",
            StopReason::Replaced => "a later run of its schedule takes its place",
            StopReason::Overdue => "it ran for longer than its deadline",
            StopReason::Readdressed => "another machine has had the addresses of its machine's tasks for longer",
        }
    }
}

/// What came from a peer, frame by frame.
#[derive(Clone, Debug, PartialEq)]
pub enum Came {
    Message(Message),
    /// Sound, and of a kind, or with a content, that only a later version knows: this much of its name.
    Unknown(String),
}

/// Reads what a peer sent. What a later version says is no error: a peer of this version goes without it.
pub fn receive(bytes: &[u8]) -> Result<Came, DecodeError> {
    decode(bytes).map(Came::Message).or_else(|unread| match decode::<Shape>(bytes) {
        Ok(Shape(name)) => Ok(Came::Unknown(name.chars().take(NAME_CHARS_MAX).collect())),
        Err(_) => Err(unread),
    })
}

/// So much of an unknown message's name is kept.
const NAME_CHARS_MAX: usize = 32;

/// What every message of every version is: a name, or a map of one name to whatever belongs to it.
struct Shape(String);

impl<'de> Deserialize<'de> for Shape {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Outline;

        impl<'de> Visitor<'de> for Outline {
            type Value = Shape;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a message")
            }

            fn visit_str<E>(self, name: &str) -> Result<Shape, E> {
                Ok(Shape(name.to_owned()))
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Shape, A::Error> {
                let unnamed = || serde::de::Error::custom("no name");
                let (name, IgnoredAny) = map.next_entry::<String, IgnoredAny>()?.ok_or_else(unnamed)?;
                match map.next_key::<IgnoredAny>()? {
                    None => Ok(Shape(name)),
                    Some(IgnoredAny) => Err(serde::de::Error::custom("two names")),
                }
            }
        }

        from.deserialize_any(Outline)
    }
}

// Names of release 0.1.0.
#[doc(hidden)]
pub use crate::base::codec::{DecodeError, MESSAGE_BYTES_MAX, decode, encode, encode_to};
#[doc(hidden)]
pub use crate::ledger::sync::{Mark, Records, Stand};
#[doc(hidden)]
pub use crate::ledger::vitals::{SignedVitals, vitals_to_sign};

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::ledger::Ledger;

    /// As a later version may say it.
    #[derive(Serialize)]
    #[serde(rename_all = "snake_case")]
    enum Later {
        Sing { verses: Vec<u64> },
        Hush,
        Stop { claim: ClaimId, app: AppId, why: &'static str },
    }

    #[test]
    fn what_a_later_version_says_is_told_from_what_makes_no_sense() {
        let app = AppId { namespace: "default".into(), name: "shop".into(), generation: 0 };
        let unknown = [
            (Later::Sing { verses: vec![1, 2] }, "sing"),
            (Later::Hush, "hush"),
            (Later::Stop { claim: ClaimId([1; 16]), app, why: "bored" }, "stop"),
        ];
        for (message, name) in unknown {
            assert_eq!(receive(&encode(&message)).unwrap(), Came::Unknown(name.into()));
        }
        let long = "x".repeat(10_000);
        assert_eq!(receive(&encode(&long)).unwrap(), Came::Unknown("x".repeat(NAME_CHARS_MAX)));
        assert_eq!(receive(&encode(&Message::Unfreeze)).unwrap(), Came::Message(Message::Unfreeze));
        let two: BTreeMap<&str, u8> = [("prune", 1), ("want", 2)].into();
        let whole = encode(&Later::Sing { verses: vec![1] });
        for nonsense in [&b""[..], b"\xff", &encode(&7u8), &encode(&two), &whole[..whole.len() - 1]] {
            assert!(receive(nonsense).is_err(), "{nonsense:?}");
        }
    }

    #[test]
    fn kinds_are_named_as_on_the_wire() {
        for message in [Message::Prune, Message::Want(vec![1]), Message::Kept { token: 1, applicable: true }] {
            let Ok(Shape(name)) = decode::<Shape>(&encode(&message)) else { panic!("{message:?} has a name") };
            assert_eq!(name, message.kind());
        }
    }

    #[test]
    fn an_exchange_of_a_thousand_owners_is_small() {
        let mut ledger = Ledger::default();
        for n in 0..1000u64 {
            ledger.restore_owner(PeerId(*blake3::hash(&n.to_le_bytes()).as_bytes()), 1_000_000 + n, 0);
        }
        let sums = ledger.sums();
        let compare = Message::Compare { sums: sums.clone(), yours: Mark::default() };
        assert!(encode(&compare).len() < 1_024, "{}", encode(&compare).len());
        assert!(ledger.differing(&sums).is_empty(), "nothing is said of what is equal");
        let owners = ledger.digest(&[3], sums.len() as u16);
        assert!((4..40).contains(&owners.len()), "one range is a few owners: {}", owners.len());
    }

    proptest! {
        #[test]
        fn nothing_that_comes_makes_a_reader_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = receive(&bytes);
        }
    }
}
