//! Tracks how much of an output stream was printed, to resume from a log that may have lost its beginning.

use std::cmp::Ordering;

/// A position in a stream: the latest printed timestamp (ms), and the number of bytes printed with that timestamp.
#[derive(Clone, Debug, Default)]
pub struct Cursor {
    at: u64,
    bytes: usize,
}

impl Cursor {
    /// Advances past `bytes` bytes with the timestamp `at`.
    pub fn pass(&mut self, at: u64, bytes: usize) {
        let before = if at == self.at { self.bytes } else { 0 };
        *self = Self { at, bytes: before + bytes };
    }

    /// Returns how many bytes of a re-read chunk were already printed.
    pub fn known(&mut self, at: u64, bytes: usize) -> usize {
        match at.cmp(&self.at) {
            Ordering::Less if self.bytes > 0 => bytes,
            Ordering::Equal => {
                let known = self.bytes.min(bytes);
                self.bytes -= known;
                known
            }
            // Everything after the position is new, even if a clock was set back.
            _ => {
                self.bytes = 0;
                0
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_resumes_in_a_truncated_log() {
        let log = [(5, "ab"), (6, "c"), (6, "de"), (7, "fg")];
        for passed in 0..=log.len() {
            let mut cursor = Cursor::default();
            log[..passed].iter().for_each(|(at, text)| cursor.pass(*at, text.len()));
            let kept = &log[passed.min(1)..];
            let rest: String = kept.iter().map(|(at, text)| &text[cursor.known(*at, text.len())..]).collect();
            let wanted: String = log[passed..].iter().map(|(_, text)| *text).collect();
            assert_eq!(rest, wanted, "{passed}");
        }
    }
}
