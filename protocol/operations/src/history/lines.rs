//! The stored layout of the history: one JSON object for each line of a file.
//!
//! Each line has the number of its layout, because a machine also holds copies of the files of other versions.

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::Hours;

const LAYOUT: u32 = 1;

/// What the tasks of one user have reserved on one machine in a period.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Charge {
    /// In ms since the Unix epoch.
    pub from: u64,
    pub to: u64,
    pub user: Option<String>,
    pub hours: Hours,
}

/// A charge or a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Line<T> {
    layout: u32,
    pub entry: T,
}

/// The meaning of a stored line.
#[derive(Debug, PartialEq)]
pub enum Parsed<T> {
    Entry(T),
    /// A crash has interrupted its write, or its copy is under way. The machine records the entry again.
    Torn,
    /// This version cannot read it.
    Unknown,
}

impl<T> Line<T> {
    pub fn new(entry: T) -> Self {
        Self { layout: LAYOUT, entry }
    }
}

impl<T: DeserializeOwned> Line<T> {
    pub fn parse(text: &str) -> Parsed<T> {
        match serde_json::from_str::<Self>(text) {
            Ok(line) if line.layout == LAYOUT => Parsed::Entry(line.entry),
            _ if serde_json::from_str::<IgnoredAny>(text).is_err_and(|error| error.is_eof()) => Parsed::Torn,
            _ => Parsed::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use rialto_protocol::model::facts::RunFact;

    use super::*;

    /// A line of a file of hours, and one of a file of runs. Never change them.
    const LAYOUT_1: &str = include_str!("layout-1.jsonl");

    #[test]
    fn the_first_layout_keeps_its_meaning() {
        let lines: Vec<&str> = LAYOUT_1.lines().collect();
        let hours = Hours { cpu_hours: 0.5, memory_gib_hours: 2.0, gpu_hours: 0.25 };
        let charge = Charge { from: 1_000, to: 301_000, user: Some("ada".into()), hours };
        let run = RunFact {
            run: "sweep".into(),
            serial: "7".into(),
            user: Some("ada".into()),
            state: "failed".into(),
            reason: Some("exit code 1".into()),
            tasks: 40,
            succeeded: 38,
            failed: 2,
            requested_at: Some(1_000),
            started_at: Some(2_000),
            ended_at: Some(9_000),
            is_inferred: false,
        };
        assert_eq!(Line::<Charge>::parse(lines[0]), Parsed::Entry(charge));
        assert_eq!(Line::<RunFact>::parse(lines[1]), Parsed::Entry(run));
    }

    #[test]
    fn a_torn_line_differs_from_one_of_a_later_layout() {
        let line = LAYOUT_1.lines().next().unwrap();
        assert_eq!(Line::<Charge>::parse(&line[..40]), Parsed::Torn);
        assert_eq!(Line::<Charge>::parse(&line.replace("\"layout\":1", "\"layout\":2")), Parsed::Unknown);
    }
}
