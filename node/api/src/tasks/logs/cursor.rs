//! Tracks how much of a remote log has been sent. The remote peer may restart or be unreachable while its task keeps
//! writing; reading then resumes without gaps or duplicates.

use rialto_protocol::api::{ErrorBody, ErrorCode};
use serde::Deserialize;

use super::store::LogRange;
use crate::http::error::Problem;

/// A resumable position in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogCursor {
    part: LogRange,
    /// The number of lines already sent whose timestamp equals `part.since`.
    sent: usize,
    /// The number of those lines that the current request will repeat.
    repeats: usize,
    /// Whether all output from before the request began has been sent.
    follows: bool,
}

/// How to handle a received line.
#[derive(Debug, PartialEq)]
pub enum Line {
    New,
    /// The line was already sent before the connection was lost.
    Known,
    /// The line reports a transient failure.
    Lost(Problem),
}

/// The fields of a forwarded line that the cursor needs.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Head<'a> {
    Output {
        at: u64,
        #[serde(borrow)]
        data: &'a str,
    },
    Failed(ErrorBody),
}

impl LogCursor {
    pub fn start_of(part: LogRange) -> Self {
        Self { part, sent: 0, repeats: 0, follows: false }
    }

    /// Whether nothing has been sent yet.
    pub fn is_untouched(&self) -> bool {
        self.sent == 0 && !self.follows
    }

    /// Whether the cursor has advanced since `before`.
    pub fn is_beyond(&self, before: &Self) -> bool {
        (self.part, self.sent, self.follows) != (before.part, before.sent, before.follows)
    }

    /// Returns the range for the next request.
    pub fn next_range(&mut self) -> LogRange {
        self.repeats = self.sent;
        self.part
    }

    /// Advances past a received line.
    pub fn pass(&mut self, line: &[u8]) -> Line {
        match serde_json::from_slice(line) {
            Ok(Head::Output { at, data: "" }) => self.begin(at),
            Ok(Head::Output { at, .. }) => self.step(at),
            Ok(Head::Failed(body)) if is_transient(body.code) => Line::Lost(body.into()),
            // Pass unknown lines on: the client may understand them.
            _ => Line::New,
        }
    }

    /// Handles the marker that separates past output from live output.
    fn begin(&mut self, at: u64) -> Line {
        if self.sent == 0 {
            // No past output was in range.
            self.part.since = self.part.since.max(Some(at.saturating_add(1)));
        }
        self.part.tail = None;
        if std::mem::replace(&mut self.follows, true) { Line::Known } else { Line::New }
    }

    fn step(&mut self, at: u64) -> Line {
        let is_of_first_moment = self.part.since == Some(at);
        if is_of_first_moment && self.repeats > 0 {
            self.repeats -= 1;
            return Line::Known;
        }
        self.repeats = 0;
        self.sent = if is_of_first_moment { self.sent + 1 } else { 1 };
        (self.part.since, self.part.tail) = (Some(at), None);
        Line::New
    }
}

/// Whether a retry may succeed after this error.
pub fn is_transient(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::Busy | ErrorCode::Unreachable)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::api::LogLine;

    fn line(at: u64, data: &str) -> Vec<u8> {
        let (task, stream) = ("shop.web.1".into(), "stdout".into());
        serde_json::to_vec(&LogLine::Output { task, stream, at, data: data.into() }).unwrap()
    }

    /// Returns the output sent when the connection is lost after `before` lines. The live marker is at `past`.
    fn sent(part: LogRange, log: &[(u64, &str)], past: usize, before: usize) -> String {
        let mut cursor = LogCursor::start_of(part);
        let mut sent = String::new();
        for most in [before, usize::MAX] {
            let asked = cursor.next_range();
            // Mimic a local log: the selected past output, then the marker.
            let past = if most == before { past } else { log.len() };
            let from = past.saturating_sub(asked.tail.unwrap_or(usize::MAX));
            let wanted = |(at, _): &&(u64, &str)| asked.times().contains(at);
            let mut lines: Vec<_> = log[from..past].iter().filter(wanted).copied().collect();
            lines.push((log[..past].last().map_or(0, |(at, _)| *at), ""));
            lines.extend(log[past..].iter().filter(wanted));
            for (at, data) in lines.into_iter().take(most) {
                match cursor.pass(&line(at, data)) {
                    Line::New => sent += if data.is_empty() { "|" } else { data },
                    Line::Known => {}
                    Line::Lost(problem) => panic!("{problem:?}"),
                }
            }
        }
        sent
    }

    #[test]
    fn resuming_neither_skips_nor_repeats_lines() {
        let log = [(5, "a"), (5, "b"), (6, "c"), (6, "d"), (6, "e"), (9, "f")];
        let (all, tail) = (LogRange::default(), |lines| LogRange { tail: Some(lines), ..LogRange::default() });
        for before in 0..=log.len() + 1 {
            let wanted = if before <= 2 { "abcdef|" } else { "ab|cdef" };
            assert_eq!(sent(all, &log, 2, before), wanted, "{before}");
            let since = LogRange { since: Some(6), ..all };
            let wanted = if before == 0 { "cdef|" } else { "|cdef" };
            assert_eq!(sent(since, &log, 2, before), wanted, "{before}");
        }
        for before in 1..=5 {
            assert_eq!(sent(tail(0), &log, 2, before), "|cdef", "{before}");
        }
    }

    #[test]
    fn peer_shutdown_is_a_transient_failure() {
        let mut cursor = LogCursor::start_of(LogRange::default());
        let failed = |problem: Problem| serde_json::to_vec(&LogLine::Failed(problem.into_body())).unwrap();
        assert!(matches!(cursor.pass(&failed(Problem::going_down())), Line::Lost(_)));
        assert_eq!(cursor.pass(&failed(Problem::not_found("the log"))), Line::New);
        assert_eq!(cursor.pass(b"something new"), Line::New);
        assert!(cursor.is_untouched());
    }
}
