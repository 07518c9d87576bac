//! Joins chunks of task output into whole lines.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rialto_protocol::api::LogLine;

/// The most bytes of one incomplete line, and of all together. A line is split only beyond these limits.
const LINE_BYTES_MAX: usize = 16 << 20;
const TOTAL_BYTES_MAX: usize = 128 << 20;
/// How long live JSON output waits for the rest of a line. A prompt has no line end.
pub const IDLE_MAX: Duration = Duration::from_secs(1);

/// A task's name and one of its streams.
type Source = (String, String);

/// Holds the incomplete last line of each stream.
#[derive(Default)]
pub struct WholeLines {
    /// The time of the first chunk and the bytes of each incomplete line.
    incomplete: BTreeMap<Source, (u64, Vec<u8>)>,
    bytes: usize,
}

impl WholeLines {
    /// Adds a chunk and returns the lines that it completes. A line has the time of its first chunk. Anything other
    /// than output is returned unchanged.
    pub fn add(&mut self, line: LogLine) -> Vec<LogLine> {
        let LogLine::Output { task, stream, at, data } = &line else { return vec![line] };
        let Some(data) = STANDARD.decode(data).ok().filter(|data| !data.is_empty()) else { return vec![line] };
        let source = (task.clone(), stream.clone());
        let (mut ready, mut rest) = (Vec::new(), &data[..]);
        let is_end = |byte: &u8| *byte == b'\n';
        if let Some(end) = rest.iter().position(is_end).filter(|_| self.incomplete.contains_key(&source)) {
            self.hold(&source, *at, &rest[..=end]);
            ready.extend(self.take(&source).map(|(at, line)| output(&source, at, &line)));
            rest = &rest[end + 1..];
        }
        if let Some(end) = rest.iter().rposition(is_end) {
            ready.push(output(&source, *at, &rest[..=end]));
            rest = &rest[end + 1..];
        }
        self.hold(&source, *at, rest);
        if self.incomplete.get(&source).is_some_and(|(_, line)| line.len() > LINE_BYTES_MAX) {
            ready.extend(self.split(&source));
        }
        if self.bytes > TOTAL_BYTES_MAX {
            let longest = self.incomplete.iter().max_by_key(|(_, (_, line))| line.len());
            ready.extend(longest.map(|(source, _)| source.clone()).and_then(|source| self.split(&source)));
        }
        ready
    }

    /// Returns whether no incomplete line is held.
    pub fn is_empty(&self) -> bool {
        self.incomplete.is_empty()
    }

    /// Removes and returns the incomplete lines.
    pub fn flush(&mut self) -> Vec<LogLine> {
        let incomplete = std::mem::take(self).incomplete;
        incomplete.iter().map(|(source, (at, line))| output(source, *at, line)).collect()
    }

    fn hold(&mut self, source: &Source, at: u64, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.bytes += bytes.len();
            self.incomplete.entry(source.clone()).or_insert((at, Vec::new())).1.extend_from_slice(bytes);
        }
    }

    fn take(&mut self, source: &Source) -> Option<(u64, Vec<u8>)> {
        self.incomplete.remove(source).inspect(|(_, line)| self.bytes -= line.len())
    }

    /// Returns an incomplete line up to its last character, which may itself be incomplete.
    fn split(&mut self, source: &Source) -> Option<LogLine> {
        const CHARACTER_BYTES_MAX: usize = 4;
        let (at, line) = self.take(source)?;
        let is_first_byte = |index: &usize| line[*index] & 0xc0 != 0x80;
        let end = (1..line.len()).rev().take(CHARACTER_BYTES_MAX).find(is_first_byte).unwrap_or(line.len());
        self.hold(source, at, &line[end..]);
        Some(output(source, at, &line[..end]))
    }
}

fn output((task, stream): &Source, at: u64, data: &[u8]) -> LogLine {
    LogLine::Output { task: task.clone(), stream: stream.clone(), at, data: STANDARD.encode(data) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(task: &str, stream: &str, at: u64, data: impl AsRef<[u8]>) -> LogLine {
        output(&(task.into(), stream.into()), at, data.as_ref())
    }

    #[test]
    fn lines_are_joined_for_each_task_and_stream() {
        let mut lines = WholeLines::default();
        assert_eq!(lines.add(chunk("a", "stdout", 1, "one\ntw")), [chunk("a", "stdout", 1, "one\n")]);
        assert_eq!(lines.add(chunk("a", "stderr", 2, "x\n")), [chunk("a", "stderr", 2, "x\n")]);
        assert_eq!(lines.add(chunk("b", "stdout", 3, "y")), []);
        assert_eq!(lines.add(chunk("a", "stdout", 3, "")), [chunk("a", "stdout", 3, "")], "a marker");
        let completed = [chunk("a", "stdout", 1, "two\n"), chunk("a", "stdout", 4, "3\n4\n")];
        assert_eq!(lines.add(chunk("a", "stdout", 4, "o\n3\n4\n5")), completed);
        assert_eq!(lines.flush(), [chunk("a", "stdout", 4, "5"), chunk("b", "stdout", 3, "y")]);
        assert!(lines.is_empty());
    }

    #[test]
    fn a_line_is_split_only_beyond_the_limit_and_between_characters() {
        let mut lines = WholeLines::default();
        lines.hold(&("a".into(), "stdout".into()), 1, &vec![b'x'; LINE_BYTES_MAX - 3]);
        assert_eq!(lines.add(chunk("a", "stdout", 2, "€")), []);
        assert_eq!(lines.add(chunk("a", "stdout", 3, &"€".as_bytes()[..2])).len(), 1);
        assert_eq!(lines.add(chunk("a", "stdout", 4, &"€\n".as_bytes()[2..])), [chunk("a", "stdout", 1, "€\n")]);
        assert_eq!(lines.bytes, 0);
    }
}
