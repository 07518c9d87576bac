//! Splits one task's output into lines, and stores how far it has been read.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use prost::Message;
use rialto_node_task::log_file::{Output, Stream};

/// A longer line is split.
const LINE_BYTES_MAX: usize = 64 << 10;
pub const NS_PER_MS: u64 = 1_000_000;

/// A line without its line break.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    pub stream: Stream,
    pub at_ns: u64,
    pub text: String,
}

/// The start of a line whose end has not been written yet.
#[derive(Clone, PartialEq, Message)]
struct Fragment {
    #[prost(bytes = "vec", tag = "1")]
    bytes: Vec<u8>,
    /// The time of its first byte, in ms.
    #[prost(uint64, tag = "2")]
    at: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Cursor {
    /// The position of the next frame in the log.
    #[prost(uint64, tag = "1")]
    pub position: u64,
    #[prost(uint64, tag = "2")]
    last_ns: u64,
    #[prost(message, required, tag = "3")]
    stdout: Fragment,
    #[prost(message, required, tag = "4")]
    stderr: Fragment,
}

impl Cursor {
    /// Reads a stored cursor. A missing or damaged one starts at the beginning.
    pub fn load(path: &Path) -> Self {
        fs::read(path).ok().and_then(|bytes| Self::decode_length_delimited(&bytes[..]).ok()).unwrap_or_default()
    }

    /// Overwrites the file in place. Replacing it would make ext4 write it to the disk each time.
    pub fn store(&self, path: &Path) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        file.write_all_at(&self.encode_length_delimited_to_vec(), 0)
    }

    /// Adds the lines that a frame completes.
    pub fn split(&mut self, output: &Output, lines: &mut Vec<Line>) {
        for piece in output.bytes.split_inclusive(|byte| *byte == b'\n') {
            let fragment = self.fragment(output.stream);
            if fragment.bytes.is_empty() {
                fragment.at = output.at;
            }
            fragment.bytes.extend_from_slice(piece);
            let mut bytes = std::mem::take(&mut fragment.bytes);
            let is_complete = bytes.pop_if(|last| *last == b'\n').is_some();
            if is_complete {
                bytes.pop_if(|last| *last == b'\r');
            }
            while bytes.len() > LINE_BYTES_MAX {
                let is_start = |at: &usize| bytes[*at] & 0xc0 != 0x80;
                let end = (LINE_BYTES_MAX - 3..=LINE_BYTES_MAX).rev().find(is_start).unwrap_or(LINE_BYTES_MAX);
                lines.push(self.line(output.stream, output.at, &bytes[..end]));
                bytes.drain(..end);
            }
            match is_complete {
                true => lines.push(self.line(output.stream, output.at, &bytes)),
                false => self.fragment(output.stream).bytes = bytes,
            }
        }
    }

    /// Adds the incomplete lines that began before a time in ms.
    pub fn flush(&mut self, before: u64, lines: &mut Vec<Line>) {
        for stream in [Stream::Stdout, Stream::Stderr] {
            let fragment = self.fragment(stream);
            if !fragment.bytes.is_empty() && fragment.at < before {
                let Fragment { bytes, at } = std::mem::take(fragment);
                lines.push(self.line(stream, at, &bytes));
            }
        }
    }

    fn fragment(&mut self, stream: Stream) -> &mut Fragment {
        if stream == Stream::Stdout { &mut self.stdout } else { &mut self.stderr }
    }

    /// The lines of one millisecond get consecutive nanoseconds. Receivers order lines by time, and some discard a line
    /// that repeats both the time and the text of another.
    fn line(&mut self, stream: Stream, at: u64, bytes: &[u8]) -> Line {
        self.last_ns = if self.last_ns / NS_PER_MS == at { self.last_ns + 1 } else { at.saturating_mul(NS_PER_MS) };
        Line { stream, at_ns: self.last_ns, text: String::from_utf8_lossy(bytes).into_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(cursor: &mut Cursor, stream: Stream, bytes: &[u8]) -> Vec<(u64, String)> {
        let mut lines = Vec::new();
        cursor.split(&Output { stream, bytes: bytes.into(), at: 1 }, &mut lines);
        lines.into_iter().map(|line| (line.at_ns - NS_PER_MS, line.text)).collect()
    }

    #[test]
    fn a_line_survives_frames_the_other_stream_and_a_restart() {
        let (dir, mut cursor) = (tempfile::tempdir().unwrap(), Cursor::default());
        assert_eq!(split(&mut cursor, Stream::Stdout, b"a\r\n\nlo"), [(0, "a".into()), (1, String::new())]);
        assert_eq!(split(&mut cursor, Stream::Stderr, b"\xff\n"), [(2, "\u{fffd}".into())]);
        let path = dir.path().join("cursor");
        fs::write(&path, [b'x'; 99]).unwrap();
        cursor.store(&path).unwrap();
        assert_eq!(split(&mut Cursor::load(&path), Stream::Stdout, b"ng\n"), [(3, "long".into())]);
    }

    #[test]
    fn a_long_line_is_split_between_characters() {
        let text = "€".repeat(60_000);
        let (mut cursor, mut parts) = (Cursor::default(), Vec::new());
        for frame in format!("{text}\n").as_bytes().chunks(50_000) {
            parts.extend(split(&mut cursor, Stream::Stdout, frame).into_iter().map(|(_, part)| part));
        }
        assert!(parts.len() == 3 && parts.iter().all(|part| part.len() <= LINE_BYTES_MAX));
        assert!(parts.concat() == text);
    }
}
