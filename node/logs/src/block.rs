//! The compressed form of one file of a task's log.
//!
//! A block is a skippable zstd frame and an ordinary one, so `zstdcat` prints its text. The text is all of stdout and
//! then all of stderr. The skippable frame has the [`Head`] and the compressed marks, which give the time and the order
//! of each write. Integers are little-endian.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::path::Path;

use rialto_data::base::ids::ClaimId;
use rialto_node_task::log_file::Output;
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::CParameter;

/// One of the magic numbers that zstd reserves for skippable frames. A new format takes another.
const MAGIC: u32 = 0x184d_2a52;
/// The size of a head without the task's name, and without the eight bytes that begin the skippable frame.
const HEAD_BYTES: usize = 84;
const MARK_BYTES: usize = 16;
/// Higher levels save little on logs, and cost much time.
const LEVEL: i32 = 1;
/// No part of a block is this large. A damaged head must not cause a huge allocation.
const PART_BYTES_MAX: usize = 16 << 20;

/// Describes a block.
#[derive(Clone, Debug, Default)]
pub struct Head {
    pub claim: ClaimId,
    pub task: String,
    /// The block's part of the whole log, in the positions of `log_file`.
    pub positions: Range<u64>,
    /// Includes the time of each write, in ms.
    pub times: Range<u64>,
    /// The sizes of each stream's text and of its marks.
    text_bytes: [usize; 2],
    marks_bytes: [usize; 2],
    /// The compressed sizes of the marks and of the text.
    stored_bytes: [usize; 2],
}

/// The output in one file of a log.
#[derive(Default)]
pub struct Block {
    pub head: Head,
    text: Vec<u8>,
    marks: Vec<u8>,
}

/// One write of a task.
pub struct Mark {
    /// The wall-clock time, in ms.
    pub at: u64,
    /// The offset after the write, in the text of its stream.
    pub end: usize,
    /// Its number among the writes of both streams.
    pub order: u32,
}

impl Block {
    pub fn new(claim: ClaimId, task: &str, positions: Range<u64>, outputs: &[Output]) -> Self {
        let (mut text, mut marks) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
        let (mut first, mut last) = (u64::MAX, u64::MIN);
        for (order, output) in (0u32..).zip(outputs) {
            let (text, marks) = (&mut text[output.stream as usize], &mut marks[output.stream as usize]);
            text.extend_from_slice(&output.bytes);
            marks.extend_from_slice(&output.at.to_le_bytes());
            marks.extend_from_slice(&(text.len() as u32).to_le_bytes());
            marks.extend_from_slice(&order.to_le_bytes());
            (first, last) = (first.min(output.at), last.max(output.at));
        }
        let head = Head {
            claim,
            task: task.into(),
            positions,
            times: first..last.saturating_add(1),
            text_bytes: text.each_ref().map(Vec::len),
            marks_bytes: marks.each_ref().map(Vec::len),
            stored_bytes: [0; 2],
        };
        Self { head, text: text.concat(), marks: marks.concat() }
    }

    /// The text of stdout (0) or stderr (1).
    pub fn text(&self, stream: usize) -> &[u8] {
        <[_; 2]>::from(self.text.split_at(self.head.text_bytes[0]))[stream]
    }

    /// The write that contains an offset of a stream's text.
    pub fn mark_at(&self, stream: usize, offset: usize) -> Mark {
        let parse = |bytes: &[u8; MARK_BYTES]| {
            let number = u128::from_le_bytes(*bytes);
            Mark { at: number as u64, end: (number >> 64) as u32 as usize, order: (number >> 96) as u32 }
        };
        let (marks, _) = <[_; 2]>::from(self.marks.split_at(self.head.marks_bytes[0]))[stream].as_chunks();
        let found = marks.get(marks.partition_point(|mark| parse(mark).end <= offset)).map(parse);
        found.filter(|mark| mark.end > offset).unwrap_or(Mark { at: self.head.times.start, end: usize::MAX, order: 0 })
    }

    pub fn encode(&self) -> io::Result<Vec<u8>> {
        let mut compressor = Compressor::new(LEVEL)?;
        compressor.set_parameter(CParameter::ChecksumFlag(true))?;
        let (marks, text) = (compressor.compress(&self.marks)?, compressor.compress(&self.text)?);
        let Head { claim, task, positions, times, text_bytes, marks_bytes, .. } = &self.head;
        let mut head = claim.0.to_vec();
        for number in [positions.start, positions.end, times.start, times.end] {
            head.extend(number.to_le_bytes());
        }
        let sizes = [text_bytes[0], text_bytes[1], marks_bytes[0], marks_bytes[1], marks.len(), text.len(), task.len()];
        sizes.iter().for_each(|size| head.extend((*size as u32).to_le_bytes()));
        head.extend(checksum(&head, task.as_bytes()).to_le_bytes());
        let skipped = (head.len() + task.len() + marks.len()) as u32;
        Ok([&MAGIC.to_le_bytes()[..], &skipped.to_le_bytes(), &head, task.as_bytes(), &marks, &text].concat())
    }
}

/// FNV-1a of a head. zstd verifies the rest of a block.
fn checksum(fields: &[u8], task: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    fields.iter().chain(task).fold(0xcbf2_9ce4_8422_2325, step)
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the file is damaged")
}

/// Reads the blocks of one file.
pub struct Reader {
    file: BufReader<File>,
    /// The bytes of the file after the current block.
    left: u64,
    /// The unread bytes of the current block.
    unread: usize,
}

impl Reader {
    /// Opens a file of which the first `length` bytes count. More may be in the middle of being written.
    pub fn open(path: &Path, length: u64) -> io::Result<Self> {
        Ok(Self { file: BufReader::new(File::open(path)?), left: length, unread: 0 })
    }

    /// Moves to the next block. One that a crash has cut short ends the file.
    pub fn next_head(&mut self) -> io::Result<Option<Head>> {
        self.file.seek_relative(std::mem::take(&mut self.unread) as i64)?;
        let mut bytes = [0; 8 + HEAD_BYTES];
        let Some(left) = self.left.checked_sub(bytes.len() as u64) else { return Ok(None) };
        self.file.read_exact(&mut bytes)?;
        let long = |at: usize| u64::from_le_bytes(std::array::from_fn(|i| bytes[at + i]));
        let short = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| bytes[at + i]));
        let sizes: [usize; 7] = std::array::from_fn(|i| short(56 + 4 * i) as usize);
        if short(0) != MAGIC || sizes.iter().any(|size| *size > PART_BYTES_MAX) {
            return Err(damaged());
        }
        let [stdout, stderr, stdout_marks, stderr_marks, stored_marks, stored_text, name] = sizes;
        let Some(left) = left.checked_sub(name as u64) else { return Ok(None) };
        let mut task = vec![0; name];
        self.file.read_exact(&mut task)?;
        let checksum_at = bytes.len() - size_of::<u64>();
        if checksum(&bytes[8..checksum_at], &task) != long(checksum_at) {
            return Err(damaged());
        }
        let Some(left) = left.checked_sub((stored_marks + stored_text) as u64) else { return Ok(None) };
        (self.left, self.unread) = (left, stored_marks + stored_text);
        Ok(Some(Head {
            claim: ClaimId(std::array::from_fn(|i| bytes[8 + i])),
            task: String::from_utf8(task).map_err(|_| damaged())?,
            positions: long(24)..long(32),
            times: long(40)..long(48),
            text_bytes: [stdout, stderr],
            marks_bytes: [stdout_marks, stderr_marks],
            stored_bytes: [stored_marks, stored_text],
        }))
    }
}

/// Decompresses blocks, and reuses its memory.
#[derive(Default)]
pub struct Decoder {
    decompressor: Decompressor<'static>,
    stored: Vec<u8>,
    block: Block,
}

impl Decoder {
    /// Reads the block whose head `reader` has just returned.
    pub fn decode(&mut self, reader: &mut Reader, head: Head) -> io::Result<&Block> {
        self.stored.clear();
        let length = std::mem::take(&mut reader.unread);
        self.stored.reserve(length);
        (&mut reader.file).take(length as u64).read_to_end(&mut self.stored)?;
        let (marks, text) = self.stored.split_at_checked(head.stored_bytes[0]).ok_or_else(damaged)?;
        let Block { text: plain_text, marks: plain_marks, .. } = &mut self.block;
        for (stored, plain, [first, second]) in
            [(marks, plain_marks, head.marks_bytes), (text, plain_text, head.text_bytes)]
        {
            plain.clear();
            plain.reserve(first + second);
            if self.decompressor.decompress_to_buffer(stored, plain).ok() != Some(first + second) {
                return Err(damaged());
            }
        }
        self.block.head = head;
        Ok(&self.block)
    }
}
