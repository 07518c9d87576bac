//! The messages between copies, and their encoding.
//!
//! A copy's process outlives upgrades, so different builds talk to each other. A message is CBOR with named fields, and
//! a reader ignores fields that it does not know. A new field therefore needs a default. A new message needs a higher
//! [`VERSION`], and may go only to a copy whose [`Message::Hello`] names that version.

use std::collections::BTreeMap;

use bytes::Bytes;
use rialto_data::base::ids::PeerId;
use rialto_data::model::register::Register;
use serde::{Deserialize, Serialize};

use crate::IO_BYTES_MAX;
use crate::store::{FixedBitSet, Layout, Patch, SnapshotInfo, Summary};

/// The newest version of the messages that this build speaks.
pub(crate) const VERSION: u32 = 2;
/// The first version with [`Message::FindHoles`].
pub(crate) const VERSION_HOLES: u32 = 2;
/// The maximum length of a frame's head. The longest holds a chunk with its versions in all snapshots.
const HEAD_BYTES_MAX: usize = 32 << 20;
/// The memory that a queued frame needs besides its content, in bytes.
const FRAME_OVERHEAD: u64 = 256;

/// An encoded message. A link carries its [`Frame::prefix`], its head and its payload, in that order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub head: Vec<u8>,
    /// The data of a write, which is never copied.
    pub payload: Bytes,
}

impl Frame {
    /// The length of the prefix, in bytes.
    pub const PREFIX: usize = 8;

    /// The lengths of the head and the payload, as two big-endian 32-bit numbers.
    pub fn prefix(&self) -> [u8; Self::PREFIX] {
        ((self.head.len() as u64) << 32 | self.payload.len() as u64).to_be_bytes()
    }

    /// Returns the lengths of the head and the payload, or `None` if one exceeds its limit.
    pub fn lengths(prefix: [u8; Self::PREFIX]) -> Option<(usize, usize)> {
        let both = u64::from_be_bytes(prefix);
        let (head, payload) = ((both >> 32) as usize, both as u32 as usize);
        (head <= HEAD_BYTES_MAX && payload <= IO_BYTES_MAX).then_some((head, payload))
    }

    pub(crate) fn encode(message: &Message, payload: Bytes) -> Self {
        let head = cbor4ii::serde::to_vec(Vec::with_capacity(64), message);
        Self { head: head.expect("messages are always representable in CBOR"), payload }
    }

    pub(crate) fn decode(&self) -> Option<Message> {
        cbor4ii::serde::from_slice(&self.head).ok()
    }

    /// What the frame adds to a link's backlog. Both ends must count alike.
    pub(crate) fn cost(&self) -> u64 {
        (self.head.len() + self.payload.len()) as u64 + FRAME_OVERHEAD
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    /// The first message in each direction. It names the versions that the sender speaks.
    Hello {
        oldest: u32,
        newest: u32,
        layout: Layout,
    },
    /// Sent after each change, and as a heartbeat.
    Status(Status),
    /// The total cost of the frames that the sender has handled.
    Handled(u64),
    /// From the primary to a secondary.
    Stream(Command),
    /// From a secondary to the primary.
    Answer(Answer),
    /// Asks for a chunk, to repair it.
    Fetch(u64),
    Fetched(Patch),
    /// From a full copy to the primary. It asks which blocks from byte `offset` on hold zeros.
    FindHoles {
        offset: u64,
    },
    /// The answer. The set has a bit for each block from `offset` on.
    Holes {
        offset: u64,
        blocks: Regions,
    },
}

/// What a copy tells all the others about itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    /// Differs between copies that one machine has had at different times.
    pub id: u64,
    pub size: u64,
    /// The newest register that it knows.
    pub register: Option<Register>,
    /// The lock group that answered it last.
    pub group: Option<u64>,
    pub is_whole: bool,
    pub is_primary: bool,
    pub has_fault: bool,
    pub can_follow: bool,
    pub has_marks: bool,
    /// The IDs of the primary's snapshots, while another copy has a fault.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<Vec<u64>>,
}

/// An element of the primary's stream. A secondary applies them in order. The stream ends with its link.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Command {
    Begin(Begin),
    /// The frame's payload is the data.
    Write {
        offset: u64,
    },
    Discard {
        offset: u64,
        length: u64,
    },
    Grow {
        size: u64,
    },
    CreateSnapshot {
        id: u64,
        label: String,
    },
    DeleteSnapshot {
        id: u64,
    },
    /// Comes only after the resync has ended.
    Flush(u64),
    Summarise {
        region: u64,
    },
    Import(Vec<Patch>),
    Checkpoint(u64),
    /// All copies in `family` have finished the last checkpoint, and are equal outside `keep`.
    Clear {
        family: BTreeMap<PeerId, u64>,
        keep: Regions,
    },
}

/// The primary's state at the start of a stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Begin {
    pub epoch: u64,
    pub size: u64,
    pub snapshots: Vec<SnapshotInfo>,
    #[serde(default)]
    pub last_snapshot: u64,
    /// The ID under which the receiver is in the primary's family.
    pub relative: Option<u64>,
    pub marked: Regions,
    pub used: Regions,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Answer {
    /// Answers `Begin` with the regions that may differ. The secondary has marked them.
    Following(Regions),
    Summary(Summary),
    Flushed(u64),
    Checkpointed(u64),
}

/// A set of regions, or of blocks. Number `n` is bit `n % 8` of byte `n / 8`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Regions(#[serde(with = "serde_bytes")] Vec<u8>);

impl Regions {
    pub fn of(set: &FixedBitSet) -> Self {
        let mut bytes = vec![0; set.maximum().map_or(0, |last| last / 8 + 1)];
        set.ones().for_each(|region| bytes[region / 8] |= 1 << (region % 8));
        Self(bytes)
    }

    /// Returns the first `regions` bits.
    pub fn to_set(&self, regions: u64) -> FixedBitSet {
        let mut set = FixedBitSet::with_capacity(regions as usize);
        let known = 0..set.len().min(self.0.len() * 8);
        set.extend(known.filter(|region| self.0[region / 8] >> (region % 8) & 1 == 1));
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mirror::Saved;

    fn frame(head: &[u8]) -> Frame {
        Frame { head: head.to_vec(), payload: Bytes::new() }
    }

    /// The fixture is frozen. It holds a copy's saved state and the messages of version 1.
    #[test]
    fn version_1_still_decodes() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../compat/formats/volume-messages-1.cbor");
        let fixture = std::fs::read(path).unwrap();
        let (saved, messages): (Saved, Vec<Message>) = cbor4ii::serde::from_slice(&fixture).unwrap();
        let peer = PeerId([1; 32]);
        let (register, family) = (Some(Register::first(peer, 9)), BTreeMap::from([(peer, 2)]));
        assert_eq!((saved.id, saved.is_whole, &saved.register, &saved.family), (2, true, &register, &family));
        assert_eq!((saved.last_snapshot, saved.scrub.began_at, saved.scrub_from), (7, 13, Some(11)));

        let regions = || Regions::of(&[0, 2].into_iter().collect());
        let (is_whole, is_primary, has_fault, can_follow, has_marks) = (true, true, true, true, true);
        let status = Status {
            id: 2,
            size: 3,
            register,
            group: Some(9),
            is_whole,
            is_primary,
            has_fault,
            can_follow,
            has_marks,
            snapshots: None,
        };
        let snapshots = vec![SnapshotInfo { id: 6, label: "a".into(), size: 3 }];
        let begin = Begin {
            epoch: 2,
            size: 3,
            snapshots,
            last_snapshot: 7,
            relative: Some(2),
            marked: regions(),
            used: regions(),
        };
        let commands = [
            Command::Begin(begin),
            Command::Write { offset: 8 },
            Command::Discard { offset: 8, length: 9 },
            Command::Grow { size: 3 },
            Command::CreateSnapshot { id: 6, label: "a".into() },
            Command::DeleteSnapshot { id: 6 },
            Command::Flush(10),
            Command::Summarise { region: 11 },
            Command::Import(Vec::new()),
            Command::Checkpoint(12),
            Command::Clear { family, keep: regions() },
        ];
        let answers = [Answer::Following(regions()), Answer::Flushed(10), Answer::Checkpointed(12)];
        let hello = Message::Hello { oldest: 1, newest: 1, layout: Layout::STANDARD };
        let mut expected = vec![hello, Message::Status(status), Message::Handled(4), Message::Fetch(5)];
        expected.extend(commands.map(Message::Stream).into_iter().chain(answers.map(Message::Answer)));
        assert_eq!(messages, expected);
    }

    #[test]
    fn the_messages_of_version_2_keep_their_encoding() {
        assert_eq!(frame(b"\xa1\x6afind_holes\xa1\x66offset\x00").decode(), Some(Message::FindHoles { offset: 0 }));
        let holes = Message::Holes { offset: 0, blocks: Regions::of(&[0, 2].into_iter().collect()) };
        assert_eq!(frame(b"\xa1\x65holes\xa2\x66offset\x00\x66blocks\x41\x05").decode(), Some(holes));
    }

    #[test]
    fn a_write_keeps_its_encoding_and_shares_its_buffer() {
        let data = Bytes::from(vec![7; 4096]);
        let frame = Frame::encode(&Message::Stream(Command::Write { offset: 4096 }), data.clone());
        assert_eq!(frame.head, b"\xa1\x66stream\xa1\x65write\xa1\x66offset\x19\x10\x00");
        assert_eq!(frame.prefix(), [0, 0, 0, 26, 0, 0, 16, 0]);
        assert_eq!(Frame::lengths(frame.prefix()), Some((26, 4096)));
        assert_eq!(frame.payload.as_ptr(), data.as_ptr());
    }

    #[test]
    fn unknown_fields_are_ignored_and_unknown_messages_are_refused() {
        let later = frame(b"\xa1\x66status\xa2\x62id\x05\x65later\x82\x01\x02");
        assert_eq!(later.decode(), Some(Message::Status(Status { id: 5, ..Status::default() })));
        assert_eq!(frame(b"\xa1\x65later\x01").decode(), None);
        assert_eq!(frame(b"").decode(), None);
    }

    #[test]
    fn excessive_lengths_are_refused() {
        assert_eq!(Frame::lengths([255, 0, 0, 0, 0, 0, 0, 0]), None);
        assert_eq!(Frame::lengths([0, 0, 0, 1, 0, 64, 0, 1]), None);
    }

    #[test]
    fn regions_beyond_the_volume_are_dropped() {
        let regions = Regions::of(&[0, 9, 70].into_iter().collect());
        assert_eq!(regions.to_set(71).ones().collect::<Vec<_>>(), [0, 9, 70]);
        assert_eq!(regions.to_set(70).ones().collect::<Vec<_>>(), [0, 9]);
        assert_eq!(regions.to_set(500).len(), 500);
    }
}
