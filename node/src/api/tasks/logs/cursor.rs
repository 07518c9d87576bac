//! How far the log of a claim on another machine was told. That machine's peer may be started anew, or be away for a
//! while; its task writes on, and is read on from here when the peer is back.

use rialto_protocol::api::{ErrorBody, ErrorCode};
use serde::Deserialize;

use super::store::Part;
use crate::api::http::error::Problem;

/// What is still wanted of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    part: Part,
    /// So many lines of the first moment that is wanted were told.
    told: usize,
    /// So many of them are still to come once more.
    again: usize,
    /// All that was printed before it was followed was told.
    follows: bool,
}

/// What is to be done with a line.
#[derive(Debug, PartialEq)]
pub enum Line {
    New,
    /// It was told before the log was lost.
    Known,
    /// There is no more for now.
    Lost(Problem),
}

/// What is read of a line on its way.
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

impl Place {
    pub fn at_the_beginning_of(part: Part) -> Self {
        Self { part, told: 0, again: 0, follows: false }
    }

    /// Whether nothing was told yet.
    pub fn is_untouched(&self) -> bool {
        self.told == 0 && !self.follows
    }

    /// Whether more was told than before.
    pub fn is_beyond(&self, before: &Self) -> bool {
        (self.part, self.told, self.follows) != (before.part, before.told, before.follows)
    }

    /// The part to ask for now.
    pub fn ask(&mut self) -> Part {
        self.again = self.told;
        self.part
    }

    /// Goes past a line of what was asked for.
    pub fn pass(&mut self, line: &[u8]) -> Line {
        match serde_json::from_slice(line) {
            Ok(Head::Output { at, data: "" }) => self.begin(at),
            Ok(Head::Output { at, .. }) => self.step(at),
            Ok(Head::Failed(body)) if is_passing(body.code) => Line::Lost(body.into()),
            // Whoever reads it may know what it is.
            _ => Line::New,
        }
    }

    /// All until then was printed before it was followed.
    fn begin(&mut self, at: u64) -> Line {
        if self.told == 0 {
            // None of it was wanted.
            self.part.since = self.part.since.max(Some(at.saturating_add(1)));
        }
        self.part.tail = None;
        if std::mem::replace(&mut self.follows, true) { Line::Known } else { Line::New }
    }

    fn step(&mut self, at: u64) -> Line {
        let is_of_first_moment = self.part.since == Some(at);
        if is_of_first_moment && self.again > 0 {
            self.again -= 1;
            return Line::Known;
        }
        self.again = 0;
        self.told = if is_of_first_moment { self.told + 1 } else { 1 };
        (self.part.since, self.part.tail) = (Some(at), None);
        Line::New
    }
}

/// Whether what is refused so may be granted a moment later.
pub fn is_passing(code: ErrorCode) -> bool {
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

    /// What of a log is told by a place, of which `before` lines come before the log is lost; a mark is at `past`.
    fn told(part: Part, log: &[(u64, &str)], past: usize, before: usize) -> String {
        let mut place = Place::at_the_beginning_of(part);
        let mut told = String::new();
        for most in [before, usize::MAX] {
            let asked = place.ask();
            // As a machine's own log gives it: the past, cut, and a mark.
            let past = if most == before { past } else { log.len() };
            let from = past.saturating_sub(asked.tail.unwrap_or(usize::MAX));
            let wanted = |(at, _): &&(u64, &str)| asked.times().contains(at);
            let mut lines: Vec<_> = log[from..past].iter().filter(wanted).copied().collect();
            lines.push((log[..past].last().map_or(0, |(at, _)| *at), ""));
            lines.extend(log[past..].iter().filter(wanted));
            for (at, data) in lines.into_iter().take(most) {
                match place.pass(&line(at, data)) {
                    Line::New => told += if data.is_empty() { "|" } else { data },
                    Line::Known => {}
                    Line::Lost(problem) => panic!("{problem:?}"),
                }
            }
        }
        told
    }

    #[test]
    fn whenever_a_log_is_lost_nothing_is_left_out_and_nothing_told_twice() {
        let log = [(5, "a"), (5, "b"), (6, "c"), (6, "d"), (6, "e"), (9, "f")];
        let (all, tail) = (Part::default(), |lines| Part { tail: Some(lines), ..Part::default() });
        for before in 0..=log.len() + 1 {
            let wanted = if before <= 2 { "abcdef|" } else { "ab|cdef" };
            assert_eq!(told(all, &log, 2, before), wanted, "{before}");
            let since = Part { since: Some(6), ..all };
            let wanted = if before == 0 { "cdef|" } else { "|cdef" };
            assert_eq!(told(since, &log, 2, before), wanted, "{before}");
        }
        for before in 1..=5 {
            assert_eq!(told(tail(0), &log, 2, before), "|cdef", "{before}");
        }
    }

    #[test]
    fn a_peer_that_goes_down_has_not_said_everything() {
        let mut place = Place::at_the_beginning_of(Part::default());
        let failed = |problem: Problem| serde_json::to_vec(&LogLine::Failed(problem.into_body())).unwrap();
        assert!(matches!(place.pass(&failed(Problem::going_down())), Line::Lost(_)));
        assert_eq!(place.pass(&failed(Problem::not_found("the log"))), Line::New);
        assert_eq!(place.pass(b"something new"), Line::New);
        assert!(place.is_untouched());
    }
}
