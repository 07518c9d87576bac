//! The messages that peers exchange. They are encoded as CBOR by [`crate::base::codec`].
//!
//! [`Message`] lists the kinds of protocol 3, and [`receive`] decodes one. [`PeerMessage`] adds later kinds.
//!
//! The [`market`] submodule defines the auction messages,
//! [`prepare`] those that precede the replacement of a task, and [`check_in`] those that detect cloned machines.
//! [`encode_packed`] writes a frame in a shorter encoding. `features` decides which protocol version an app needs.

pub mod check_in;
pub mod failover;
#[doc(hidden)]
pub mod features;
pub mod framework;
pub mod market;
mod packed;
mod peer_message;
pub mod prepare;
pub mod runs;
pub mod traffic;

use std::sync::Arc;

use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use self::check_in::{CheckIn, Sightings};
use self::market::{Award, AwardResult, Bid, Decline, Offer, Release, Solicit};
pub use self::packed::encode_packed;
pub use self::peer_message::{PeerIncoming, PeerMessage};
use self::prepare::{Prepare, Prepared};
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::ledger::clock_report::SignedClockReport;
use crate::ledger::record::{Frame, Stored};
use crate::ledger::sync::OwnerDigest;

/// The protocol version. A machine publishes it in its record, and sends it in `hello` when it joins.
pub const PROTOCOL: u32 = 6;
/// The oldest protocol version that this one can interoperate with.
pub const PROTOCOL_MIN: u32 = 1;
/// The first protocol version that understands purge markers.
pub const PROTOCOL_FORGETS: u32 = 2;
/// The first protocol version after release 0a461c7. `docs/reference/mixed-versions.md` lists its features.
pub const PROTOCOL_SAFETY: u32 = 3;
/// The first protocol version after release 5dfb702c. `docs/reference/mixed-versions.md` lists its features.
pub const PROTOCOL_POOL: u32 = 4;
/// The first protocol version after release 293ea295. `docs/reference/mixed-versions.md` lists its features.
pub const PROTOCOL_TRUST: u32 = 5;
/// The first protocol version after release bb2a02a6. `docs/reference/mixed-versions.md` lists its features.
pub const PROTOCOL_V6: u32 = 6;
/// The idle timeout of a stream that is not a persistent link, in ms.
///
/// An auction and its awards finish within this time. The next auction usually involves other machines, so a longer
/// timeout would keep more connections open under load and reuse few of them.
pub const STREAM_IDLE_MS: u64 = 3_000;
/// The idle timeout of a connection without streams, in ms.
pub const CONNECTION_IDLE_MS: u64 = 3_000;

/// A message from one peer to another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// Sent every second between an observer and the peer that it observes.
    Heartbeat {
        life: u64,
        clock: Stamp,
    },
    /// A daemon's claim to its identity. Sent only to peers that support [`PROTOCOL_SAFETY`].
    CheckIn(Box<CheckIn>),
    /// The response to a check-in.
    Sightings(Box<Sightings>),
    /// New records of one owner, pushed once over each persistent link.
    Frame(Arc<Frame>),
    /// New clock reports.
    Vitals(Vec<Arc<SignedClockReport>>),
    /// Asks the receiver to send only [`Message::Have`] over this link.
    Prune,
    /// Announces the sequence numbers that the sender has.
    Have(Arc<Have>),
    /// Asks the receiver to push everything over this link again, and to send each listed owner's records after the
    /// given number.
    Graft {
        after: Vec<(PeerId, u64)>,
    },
    /// Requests the newest clock reports of the peers at these ring positions.
    Want(Vec<u64>),
    /// Starts anti-entropy with the range hashes of the sender's ledger.
    Compare {
        sums: Vec<u64>,
        /// The receiver's latest write that the sender has. If the receiver never made that write, its disk was
        /// restored from a backup.
        yours: Mark,
    },
    /// The sender's digest entries for the ranges that differ, out of `of` ranges. The receiver sends the records that
    /// the sender lacks and pulls those that it lacks itself.
    Digest {
        of: u16,
        ranges: Vec<u16>,
        owners: Vec<(PeerId, OwnerDigest)>,
    },
    /// Requests each listed owner's records after the given sequence number.
    Pull {
        after: Vec<(PeerId, u64)>,
        /// Whether the numbers continue listings that an earlier response left unfinished.
        on: bool,
    },
    /// The response to a pull.
    Records(Records),
    /// Asks the receiver to store the records durably and acknowledge. This makes the second and third copy of an
    /// accepted change.
    Keep {
        token: u64,
        records: Vec<Arc<Stored>>,
    },
    /// Acknowledges [`Message::Keep`]. `applicable` is true if the sender also has all dependencies.
    Kept {
        token: u64,
        applicable: bool,
    },
    /// Starts an auction. This and the next six variants are described in [`market`].
    Solicit(Arc<Solicit>),
    Bid(Bid),
    Decline(Decline),
    Release(Release),
    Award(Arc<Award>),
    Verdict(AwardResult),
    Offer(Offer),
    /// From a steward: start this task of a gang, because all its members are accepted.
    Go {
        claim: ClaimId,
        app: AppId,
    },
    /// From a steward: prepare the replacement of a task. Older peers are never asked.
    Prepare(Arc<Prepare>),
    Prepared(Prepared),
    /// From a steward: stop this claim.
    Stop {
        claim: ClaimId,
        app: AppId,
        why: StopReason,
    },
    /// To an app's steward: a user wants this task moved.
    Move {
        app: AppId,
        claim: ClaimId,
        to: PeerId,
    },
    /// To a steward: the recent CPU use of the sender's autoscaled tasks, in millicores.
    CpuReport(Vec<(ClaimId, u64)>),
    /// A user overrides the mass-failure guard, so tasks on machines that are down are replaced without waiting.
    Unfreeze,
    /// The newest version of records that the receiver is waiting for, sent ahead of their frame.
    Told(Vec<Arc<Stored>>),
    /// A call or a command that concerns a framework.
    Framework(Box<framework::FrameworkMessage>),
}

macro_rules! kinds {
    ($($variant:ident => $name:literal,)*) => {
        impl Message {
            /// The names of all message kinds, as they appear on the wire.
            pub const KINDS: [&'static str; [$($name),*].len()] = [$($name),*];

            /// The name of the message's kind.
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
    Prepare => "prepare",
    Prepared => "prepared",
    Stop => "stop",
    Move => "move",
    CpuReport => "cpu_report",
    Unfreeze => "unfreeze",
    Told => "told",
    Framework => "framework",
    CheckIn => "check_in", Sightings => "sightings",
}

/// The sender's clocks at the time of a heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp(
    /// The wall clock, in ms since the Unix epoch.
    pub u64,
    /// The monotonic clock, in ms. Only the sender can interpret it.
    pub u64,
    /// An echo of the receiver's latest monotonic timestamp, and the time since it arrived, in ms.
    pub Option<(u64, u64)>,
);

/// An announcement of available data. Owners are identified by ring position, which is a quarter the size of a peer ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Have {
    /// The sequence number of each owner's last record.
    pub frames: Vec<(u64, u64)>,
    /// The version of each owner's clock report, which increases with every report.
    pub vitals: Vec<(u64, u64)>,
}

/// The reason why a claim is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopReason {
    /// The task is no longer part of the desired state.
    Unwanted,
    /// Another claim for the same task is kept.
    Duplicate,
    /// Its service has a newer revision.
    Outdated,
    /// Its machine is draining.
    Draining,
    /// Work of a higher priority needs its resources.
    Preempted,
    /// Its gang could not be placed completely.
    Ungathered,
    /// Its lease from the lock group ended.
    Unleased,
    /// Its machine has been isolated for longer than the service allows.
    Isolated,
    /// Another machine has an older claim to its machine's subnet.
    Readdressed,
    /// A volume that the task uses is on another machine.
    Astray,
    /// A volume that the task uses was released.
    GivenUp,
    /// A user requested a restart.
    Restarted,
    /// A later run of its schedule replaces it.
    Replaced,
    /// It exceeded its deadline.
    Overdue,
    /// It is unhealthy, and its service has `on_unhealthy: replace`. Older peers never get this reason.
    Unhealthy,
}

/// Further texts of [`StopReason::Preempted`]. They are stored in claims, so they must not change.
#[doc(hidden)]
pub mod preempted {
    pub const RECLAIMED: &str = "its resources went to another namespace";
    pub const OVER_LIMIT: &str = "its namespace exceeded its limit";
    pub const MEMORY_NEEDED: &str = "evicted because its machine was short of memory";
    pub const STARVED: &str = "evicted because ordinary tasks left it too little CPU";
    pub const LIMIT_NEEDED: &str = "evicted because ordinary tasks need its namespace's limit";
    pub const ADDRESS_NEEDED: &str = "evicted because its machine was short of task addresses";
    pub const DRAINED: &str = "evicted because its machine is being drained";
}

/// A further text of [`StopReason::Overdue`], the reason that makes a task count as failed. It is stored in claims, so
/// it must not change.
#[doc(hidden)]
pub const OVER_DISK_LIMIT: &str = "its namespace exceeded its disk limit";

/// A further text of [`StopReason::Ungathered`], for a task that had started. It is stored in claims, so it must not change.
#[doc(hidden)]
pub const GANG_BROKEN: &str = "its gang lost another task";

/// The start of the reason for a start that failed through the machine's fault, before the task's program ran. It is
/// stored in claims and in task directories, so it must not change.
#[doc(hidden)]
pub const MACHINE_FAULT: &str = "its machine could not start it: ";

/// Whether a machine has given a task back, because it could not start it.
#[doc(hidden)]
pub fn is_given_back(claim: &crate::model::Claim) -> bool {
    claim.state == crate::model::ClaimState::Stopped && blames_machine(claim)
}

/// Whether a claim is ending or has ended because its machine could not start the task.
#[doc(hidden)]
pub fn blames_machine(claim: &crate::model::Claim) -> bool {
    claim.reason.as_deref().is_some_and(|reason| reason.starts_with(MACHINE_FAULT))
}

impl StopReason {
    /// The reason as a message for users, which is stored in claims.
    ///
    /// Other peers compare the texts of `Unwanted`, `Duplicate`, `Draining`, `Preempted`, `Overdue` and `Unhealthy`, so
    /// those must not change.
    pub fn words(self) -> &'static str {
        match self {
            StopReason::Unwanted => "no longer wanted",
            StopReason::Duplicate => "another copy of the task goes on",
            StopReason::Outdated => "replaced by a newer revision",
            StopReason::Draining => "the machine is being drained",
            StopReason::Preempted => "its room went to work of a higher priority",
            StopReason::Ungathered => "its gang could not be placed completely",
            StopReason::Unleased => "its lease from the lock group ended",
            StopReason::Isolated => "the machine was isolated for too long",
            StopReason::Astray => "its volume is on another machine",
            StopReason::GivenUp => "its volume was released, and another volume now has that name",
            StopReason::Unhealthy => "replaced because it was unhealthy",
            StopReason::Restarted => "restarted on request",
            StopReason::Replaced => crate::model::cancellation::REPLACED,
            StopReason::Overdue => "it ran for longer than its deadline",
            StopReason::Readdressed => "its machine's subnet conflicts with that of another machine",
        }
    }

    /// Returns the reason for which a claim was stopped, if it is one that scheduling depends on.
    ///
    /// A claim stores its reason only as text, and peers of protocol 2 read and write that text. These texts
    /// are therefore part of the wire format. This is the only code that may match them.
    #[doc(hidden)]
    pub fn of_claim(claim: &crate::model::Claim) -> Option<Self> {
        Self::from_legacy_text(claim.reason.as_deref()?)
    }

    fn from_legacy_text(text: &str) -> Option<Self> {
        match text {
            "no longer wanted" => Some(Self::Unwanted),
            "another copy of the task goes on" => Some(Self::Duplicate),
            "the machine is being drained" => Some(Self::Draining),
            "its room went to work of a higher priority" => Some(Self::Preempted),
            preempted::RECLAIMED | preempted::OVER_LIMIT => Some(Self::Preempted),
            preempted::MEMORY_NEEDED | preempted::STARVED | preempted::DRAINED => Some(Self::Preempted),
            preempted::LIMIT_NEEDED | preempted::ADDRESS_NEEDED => Some(Self::Preempted),
            "it ran for longer than its deadline" | OVER_DISK_LIMIT => Some(Self::Overdue),
            GANG_BROKEN => Some(Self::Ungathered),
            "replaced because it was unhealthy" => Some(Self::Unhealthy),
            _ => None,
        }
    }
}

/// A decoded message from a peer.
#[derive(Clone, Debug, PartialEq)]
pub enum Incoming {
    Message(Message),
    /// A well-formed message whose kind or contents only a later version knows. It holds the start of the kind's name.
    Unknown(String),
}

/// Decodes a message from a peer. A message from a later version is not an error: it is returned as
/// [`Incoming::Unknown`].
pub fn receive(bytes: &[u8]) -> Result<Incoming, DecodeError> {
    if let Some(frame) = packed::decode(bytes) {
        return Ok(Incoming::Message(Message::Frame(Arc::new(frame?))));
    }
    decode(bytes).map(Incoming::Message).or_else(|unread| match decode::<Shape>(bytes) {
        Ok(Shape(name)) => Ok(Incoming::Unknown(name.chars().take(NAME_CHARS_MAX).collect())),
        Err(_) => Err(unread),
    })
}

/// The maximum number of characters kept from the name of an unknown message.
const NAME_CHARS_MAX: usize = 32;

/// The envelope that messages of all versions share: a name, or a map from one name to any payload.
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
                let unnamed = || serde::de::Error::custom("the message has no kind");
                let (name, IgnoredAny) = map.next_entry::<String, IgnoredAny>()?.ok_or_else(unnamed)?;
                match map.next_key::<IgnoredAny>()? {
                    None => Ok(Shape(name)),
                    Some(IgnoredAny) => Err(serde::de::Error::custom("the message has more than one kind")),
                }
            }
        }

        from.deserialize_any(Outline)
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::Incoming as Came;
#[doc(hidden)]
pub use crate::base::codec::{DecodeError, MESSAGE_BYTES_MAX, decode, encode, encode_to};
#[doc(hidden)]
pub use crate::ledger::clock_report::{SignedClockReport as SignedVitals, clock_report_to_sign as vitals_to_sign};
#[doc(hidden)]
pub use crate::ledger::sync::{Mark, OwnerDigest as Stand, Records};

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::ledger::Ledger;

    /// Messages that a later version might send.
    #[derive(Serialize)]
    #[serde(rename_all = "snake_case")]
    enum Later {
        Sing { verses: Vec<u64> },
        Hush,
        Stop { claim: ClaimId, app: AppId, why: &'static str },
    }

    #[test]
    fn the_stop_reasons_that_scheduling_reads_keep_their_released_texts() {
        use StopReason::{Draining, Duplicate, Overdue, Preempted, Unhealthy, Unwanted};
        for reason in [Unwanted, Duplicate, Draining, Preempted, Overdue, Unhealthy] {
            assert_eq!(StopReason::from_legacy_text(reason.words()), Some(reason));
            assert_eq!(StopReason::from_legacy_text(&format!("cannot run '{}'", reason.words())), None);
        }
    }

    #[test]
    fn unknown_messages_are_distinguished_from_malformed_ones() {
        let app = AppId { namespace: "default".into(), name: "shop".into(), generation: 0 };
        let unknown = [
            (Later::Sing { verses: vec![1, 2] }, "sing"),
            (Later::Hush, "hush"),
            (Later::Stop { claim: ClaimId([1; 16]), app, why: "bored" }, "stop"),
        ];
        for (message, name) in unknown {
            assert_eq!(receive(&encode(&message)).unwrap(), Incoming::Unknown(name.into()));
        }
        let long = "x".repeat(10_000);
        assert_eq!(receive(&encode(&long)).unwrap(), Incoming::Unknown("x".repeat(NAME_CHARS_MAX)));
        assert_eq!(receive(&encode(&Message::Unfreeze)).unwrap(), Incoming::Message(Message::Unfreeze));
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
        assert!(ledger.differing(&sums).is_empty(), "equal ledgers have no differing ranges");
        let owners = ledger.digest(&[3], sums.len() as u16);
        assert!((4..40).contains(&owners.len()), "one range is a few owners: {}", owners.len());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic_the_decoder(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = receive(&bytes);
        }
    }
}
