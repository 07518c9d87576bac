//! The format of a pass: batches of steps that describe a tree, depth first.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// The largest block, in bytes.
pub const BLOCK_BYTES_MAX: usize = 4 << 20;
/// The maximum size of a batch's steps, and of its data, in bytes.
pub const PART_BYTES_MAX: usize = 2 * BLOCK_BYTES_MAX;
/// The maximum depth of directories. Each side holds one descriptor per level.
pub const DEPTH_MAX: usize = 256;

/// The first half of a block's BLAKE3 hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Hash(#[serde(with = "serde_bytes")] [u8; 16]);

impl Hash {
    pub fn of(bytes: &[u8]) -> Self {
        let mut hash = [0; 16];
        hash.copy_from_slice(&blake3::hash(bytes).as_bytes()[..16]);
        Self(hash)
    }
}

/// The metadata of a directory entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    pub uid: u32,
    pub gid: u32,
    /// The type and the permissions.
    pub mode: u32,
    /// The modification time, in seconds and nanoseconds.
    pub modified: (i64, i64),
    pub extended: Vec<(String, ByteBuf)>,
}

/// One step of a pass. A name is that of an entry in the current directory, which starts as the volume's root.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// The first step. `bytes` is the disk space that the pass is expected to add.
    Begin {
        bytes: u64,
        is_last: bool,
    },
    /// Makes a subdirectory the current one.
    Enter {
        name: ByteBuf,
    },
    /// Deletes the entries of the current directory that no step has named, and returns to its parent. Leaving the root
    /// ends the pass.
    Leave(Attributes),
    /// A file that has not changed since an earlier pass.
    Unchanged {
        name: ByteBuf,
        size: u64,
        modified: (i64, i64),
    },
    /// Begins a file. Unless it is new, the copy has it from an earlier pass. Its blocks follow in ascending order, and
    /// the gaps between them are holes.
    File {
        name: ByteBuf,
        is_new: bool,
    },
    /// A block of that file. If `is_sent`, it is next in the batch's data. Otherwise the copy already has it.
    Block {
        offset: u64,
        length: u32,
        hash: Hash,
        is_sent: bool,
    },
    EndFile {
        size: u64,
        attributes: Attributes,
    },
    /// A hard link to an earlier entry, by its path from the root.
    Link {
        name: ByteBuf,
        to: Vec<ByteBuf>,
    },
    Symlink {
        name: ByteBuf,
        target: ByteBuf,
        attributes: Attributes,
    },
    /// A named pipe, a socket or a device.
    Special {
        name: ByteBuf,
        device: u64,
        attributes: Attributes,
    },
}

/// Encoded steps, and the data of the blocks that they send. An empty batch is a heartbeat.
#[derive(Debug, Default)]
pub struct Batch {
    /// A sequence of steps, each as its length in four bytes and its CBOR.
    pub steps: Vec<u8>,
    pub data: Vec<u8>,
}

impl Batch {
    pub fn push(&mut self, step: &Step) {
        let encoded = rialto_data::wire::encode(step);
        self.steps.extend_from_slice(&(encoded.len() as u32).to_be_bytes());
        self.steps.extend_from_slice(&encoded);
    }
}

/// Takes the next step from the encoded steps of a batch.
pub fn next_step(steps: &mut &[u8]) -> std::io::Result<Step> {
    let parts = steps
        .split_first_chunk()
        .and_then(|(length, rest)| rest.split_at_checked(u32::from_be_bytes(*length) as usize));
    let (encoded, rest) = parts.ok_or_else(|| malformed("a step is incomplete"))?;
    *steps = rest;
    rialto_data::wire::decode(encoded).map_err(|error| malformed(&error.to_string()))
}

pub fn malformed(what: &str) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, format!("invalid transfer: {what}"))
}
