//! Selects lines from the consecutive blocks of one log. A line may span blocks, and has the time of its first byte.

use memchr::{memchr, memrchr};
use rialto_data::logs::{Excerpt, LINE_BYTES_MAX};

use crate::block::{Block, Head};
use crate::search::Query;

const STREAMS: [&str; 2] = ["stdout", "stderr"];

/// The state of a search in one log.
pub struct Lines<'a> {
    query: &'a Query,
    task: String,
    /// The position after the last block.
    end: u64,
    /// The position and the time after the last block that was seen, even if it was not needed.
    seen: Option<(u64, u64)>,
    /// The size of the gaps between blocks that touch the query's time range.
    pub lost_bytes: u64,
    /// The time and the bytes of each stream's unfinished line.
    unfinished: [(u64, Vec<u8>); 2],
}

impl<'a> Lines<'a> {
    pub fn new(query: &'a Query, task: &str) -> Self {
        Self { query, task: task.into(), end: 0, seen: None, lost_bytes: 0, unfinished: Default::default() }
    }

    /// Whether a block may have lines in the query's time range, or the end of one. Call it for every block.
    pub fn needs(&mut self, head: &Head) -> bool {
        let times = &self.query.times;
        if let Some((position, at)) = self.seen.replace((head.positions.end, head.times.end))
            && at <= times.end
            && times.start <= head.times.start
        {
            self.lost_bytes += head.positions.start.saturating_sub(position);
        }
        head.times.start < times.end && times.start < head.times.end
            || self.unfinished.iter().any(|(at, line)| !line.is_empty() && times.contains(at))
    }

    /// Returns the selected lines that a block completes.
    pub fn add(&mut self, block: &Block) -> Vec<Excerpt> {
        let mut found = if block.head.positions.start == self.end { Vec::new() } else { self.finish() };
        self.end = block.head.positions.end;
        let mut pieces = Vec::new();
        for stream in 0..STREAMS.len() {
            let text = block.text(stream);
            let mut start = 0;
            if !self.unfinished[stream].1.is_empty() {
                start = memchr(b'\n', text).map_or(text.len(), |end| end + 1);
                let line = &mut self.unfinished[stream].1;
                line.extend_from_slice(&text[..start]);
                if line.ends_with(b"\n") || line.len() > LINE_BYTES_MAX {
                    self.take_unfinished(stream, &mut found);
                }
            }
            let end = memrchr(b'\n', text).map_or(0, |end| end + 1).max(start);
            if end < text.len() {
                self.unfinished[stream] = (block.mark_at(stream, end).at, text[end..].to_vec());
            }
            let runs = match &self.query.pattern {
                Some(pattern) => pattern.lines_in(&text[start..end]),
                None => std::iter::once(0..end - start).collect(),
            };
            for run in runs {
                let (mut from, to) = (start + run.start, start + run.end);
                // The lines that begin in one write form one piece.
                while from < to {
                    let mark = block.mark_at(stream, from);
                    let last = mark.end.min(to) - 1;
                    let next = memchr(b'\n', &text[last..to]).map_or(to, |length| last + length + 1);
                    if self.query.times.contains(&mark.at) {
                        pieces.push((mark.order, stream, mark.at, &text[from..next]));
                    }
                    from = next;
                }
            }
        }
        pieces.sort_by_key(|(order, ..)| *order);
        let surplus = self.query.tail.map_or(0, |lines| pieces.len().saturating_sub(lines));
        pieces[surplus..].iter().for_each(|(_, stream, at, lines)| self.push(*stream, *at, lines, &mut found));
        found
    }

    /// Returns the unfinished lines that are selected.
    pub fn finish(&mut self) -> Vec<Excerpt> {
        let mut found = Vec::new();
        (0..STREAMS.len()).for_each(|stream| self.take_unfinished(stream, &mut found));
        found
    }

    fn take_unfinished(&mut self, stream: usize, found: &mut Vec<Excerpt>) {
        let (at, line) = std::mem::take(&mut self.unfinished[stream]);
        if self.query.times.contains(&at) {
            let selected = self.query.pattern.as_ref().map(|pattern| pattern.filter(&line));
            self.push(stream, at, &selected.unwrap_or(line), found);
        }
    }

    fn push(&self, stream: usize, at: u64, mut lines: &[u8], found: &mut Vec<Excerpt>) {
        while !lines.is_empty() {
            let first = &lines[..lines.len().min(LINE_BYTES_MAX)];
            let cut = memrchr(b'\n', first).filter(|_| first.len() < lines.len());
            let (piece, rest) = lines.split_at(cut.map_or(first.len(), |end| end + 1));
            found.push(Excerpt::new(&self.task, STREAMS[stream], at, piece.to_vec()));
            lines = rest;
        }
    }
}
