//! The metadata of a store: its format, its size, its snapshots and the caller's state.
//!
//! The file has two preallocated slots, so that an update works on a full disk. An update writes the same bytes to the
//! first and then to the second. Damage to one slot therefore never brings back an older epoch.
//!
//! A slot holds [`MAGIC`], three little-endian `u32` (the CRC32 of the rest, the format and the body's length) and a CBOR body.

use rialto_data::base::codec;
use serde::{Deserialize, Serialize};

use super::blocks::{decode_sums, encode_sums, is_zero};
use super::saved::CHUNK_BLOCKS_MAX;
use super::{
    BLOCK, Bug, Disk, Error, File, LABEL_MAX, Layout, Result, SIZE_MAX, SNAPSHOTS_MAX, STATE_MAX, SnapshotInfo,
};

/// The version of the formats of all files of a store.
const FORMAT: u32 = 1;
const MAGIC: &[u8; 8] = b"RIALTOVC";
const HEADER: usize = MAGIC.len() + 12;
const SLOT: u64 = 256 << 10;
pub const LENGTH: u64 = 2 * SLOT;
/// The maximum number of snapshots, including deleted ones that still hold chunks.
const LAYERS_MAX: usize = 2 * SNAPSHOTS_MAX;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    pub layout: Layout,
    pub size: u64,
    #[serde(with = "serde_bytes")]
    pub state: Vec<u8>,
    /// Oldest first.
    pub layers: Vec<Layer>,
    pub last_id: u64,
    pub last_file: u64,
}

/// A snapshot and its file of saved chunks. A chunk that it lacks equals that of the next layer, or finally the image's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    pub snapshot: SnapshotInfo,
    pub file: u64,
    /// A deleted snapshot's layer stays until the previous one has taken over its chunks.
    pub is_deleted: bool,
}

impl Layer {
    pub fn file(&self) -> File {
        File::Saved(self.file)
    }
}

pub fn check_size(size: u64) -> Result<()> {
    require(size > 0 && size <= SIZE_MAX && size.is_multiple_of(BLOCK), || {
        format!("a block volume cannot have {size} bytes: use a multiple of 4 KiB up to {} TiB", SIZE_MAX >> 40)
    })
}

fn require(holds: bool, message: impl FnOnce() -> String) -> Result<()> {
    if holds { Ok(()) } else { Err(Error::Invalid(message())) }
}

impl Metadata {
    pub fn new(layout: Layout, size: u64, state: &[u8]) -> Result<Self> {
        let metadata = Self { layout, size, state: state.to_vec(), layers: Vec::new(), last_id: 0, last_file: 0 };
        metadata.check().map(|()| metadata)
    }

    /// Also checks that the encoding fits a slot.
    pub fn check(&self) -> Result<()> {
        let Layout { chunk, region, .. } = self.layout;
        let is_whole = chunk.is_multiple_of(BLOCK) && region > 0 && region.is_multiple_of(chunk);
        require(is_whole && chunk <= CHUNK_BLOCKS_MAX * BLOCK, || format!("{:?} is not a valid layout", self.layout))?;
        check_size(self.size)?;
        require(self.state.len() <= STATE_MAX, || format!("a copy's state is limited to {STATE_MAX} bytes"))?;
        require(self.snapshots().count() <= SNAPSHOTS_MAX, || {
            format!("a block volume can have {SNAPSHOTS_MAX} snapshots: delete one first")
        })?;
        require(self.layers.len() <= LAYERS_MAX, || {
            "deleted snapshots are still being merged: try again later".into()
        })?;
        require(self.layers.iter().all(|layer| layer.snapshot.label.len() <= LABEL_MAX), || {
            format!("a snapshot's label is limited to {LABEL_MAX} bytes")
        })
    }

    pub fn regions(&self) -> u64 {
        self.size.div_ceil(self.layout.region)
    }

    /// The layers that are not deleted, with their positions.
    pub fn snapshots(&self) -> impl DoubleEndedIterator<Item = (usize, &Layer)> {
        self.layers.iter().enumerate().filter(|(_, layer)| !layer.is_deleted)
    }

    pub fn position(&self, id: u64) -> Result<usize> {
        let found = self.snapshots().find(|(_, layer)| layer.snapshot.id == id);
        found.map(|(position, _)| position).ok_or_else(|| Error::Invalid(format!("snapshot {id} does not exist")))
    }

    /// Reads the metadata, and makes both slots equal and durable.
    pub fn load(disk: &impl Disk) -> Result<Self> {
        if !disk.files()?.contains(&File::Metadata) {
            return Err(Error::Missing);
        }
        let (first, second) = (read_slot(disk, 0)?, read_slot(disk, SLOT)?);
        let (slot, other) = match (&first, &second) {
            (Slot::Valid(slot), _) => (slot, SLOT),
            (_, Slot::Valid(slot)) => (slot, 0),
            (_, Slot::Blank) => return Err(Error::Missing),
            (_, Slot::Damaged) => return Err(Error::Failed("the copy's metadata is damaged".into())),
        };
        let format = decode_sums(&slot[MAGIC.len()..HEADER])[1];
        if format != FORMAT {
            return Err(Error::Failed(format!("the copy has format {format}, which needs a newer Rialto")));
        }
        let unreadable =
            |error: &dyn std::error::Error| Error::Failed(format!("the copy's metadata is invalid: {error}"));
        let metadata: Self = codec::decode(&slot[HEADER..]).map_err(|error| unreadable(&error))?;
        metadata.check().map_err(|error| unreadable(&error))?;
        disk.sync(File::Metadata)?;
        if first != second {
            disk.write(File::Metadata, other, slot)?;
            disk.sync(File::Metadata)?;
        }
        Ok(metadata)
    }

    pub fn save(&self, disk: &impl Disk, bug: Option<Bug>) -> Result<()> {
        let body = codec::encode(self);
        let checked = [encode_sums(&[FORMAT, body.len() as u32]), body].concat();
        let slot = [MAGIC, &crc32fast::hash(&checked).to_le_bytes()[..], &checked].concat();
        disk.write(File::Metadata, 0, &slot)?;
        if bug != Some(Bug::UnorderedMetadata) {
            disk.sync(File::Metadata)?;
        }
        disk.write(File::Metadata, SLOT, &slot)?;
        disk.sync(File::Metadata)
    }
}

#[derive(PartialEq)]
enum Slot {
    Valid(Vec<u8>),
    Blank,
    Damaged,
}

fn read_slot(disk: &impl Disk, offset: u64) -> Result<Slot> {
    let mut slot = vec![0; HEADER];
    disk.read(File::Metadata, offset, &mut slot)?;
    let fields = decode_sums(&slot[MAGIC.len()..]);
    let length = HEADER as u64 + u64::from(fields[2]);
    if !slot.starts_with(MAGIC) || length > SLOT {
        return Ok(if is_zero(&slot) { Slot::Blank } else { Slot::Damaged });
    }
    slot.resize(length as usize, 0);
    disk.read(File::Metadata, offset, &mut slot)?;
    Ok(if crc32fast::hash(&slot[MAGIC.len() + 4..]) == fields[0] { Slot::Valid(slot) } else { Slot::Damaged })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_metadata_fits_a_slot() {
        let mut metadata = Metadata::new(Layout::STANDARD, SIZE_MAX, &[0xff; STATE_MAX]).unwrap();
        let snapshot = SnapshotInfo { id: u64::MAX, label: "x".repeat(LABEL_MAX), size: SIZE_MAX };
        metadata.layers = vec![Layer { snapshot, file: u64::MAX, is_deleted: true }; LAYERS_MAX];
        assert!(HEADER + codec::encode(&metadata).len() < SLOT as usize);
    }
}
