//! The record of a machine's drains: who asked for each, whether it is forced, and how it ended.
//!
//! It is a report that only the drained machine writes, so a partition cannot produce two results. A steward of protocol
//! 5 does not read it, and treats every drain as forced.

use serde::{Deserialize, Serialize};

use crate::model::setting::Topic;

/// The number of drains that a machine remembers.
const KEPT: usize = 10;

/// A machine's latest drains, oldest first. Only the last one can be open.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Drains {
    pub all: Vec<Drain>,
}

impl Topic for Drains {
    const NAME: &'static str = "drains";
    const MAX: usize = 1;
}

impl Drains {
    /// The name of the report.
    pub const REPORT: &str = "latest";

    /// The drain that has not ended.
    pub fn open_mut(&mut self) -> Option<&mut Drain> {
        self.all.last_mut().filter(|drain| drain.end.is_none())
    }

    /// Adds a drain, and forgets the oldest if there are too many.
    pub fn add(&mut self, drain: Drain) {
        self.all.push(drain);
        if self.all.len() > KEPT {
            self.all.remove(0);
        }
    }
}

/// One request to drain a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Drain {
    pub id: String,
    pub author: String,
    /// By the majority clock, in ms since the Unix epoch.
    pub asked_at: u64,
    /// Since when the machine has been draining, by its own clock. A repeated request keeps this time.
    pub since: u64,
    /// Whether working tasks stop although their successors fail.
    pub is_forced: bool,
    pub end: Option<DrainEnd>,
}

/// How a drain has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ending {
    Succeeded,
    Cancelled,
    /// An ending from a later version is no success either.
    #[default]
    #[serde(other)]
    Failed,
}

/// The end of a drain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainEnd {
    pub ending: Ending,
    /// By the majority clock, in ms since the Unix epoch.
    pub at: u64,
    pub reason: Option<String>,
    pub blame: Option<Blame>,
    pub warnings: Vec<String>,
}

/// The successor that has made a drain fail.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Blame {
    pub service: String,
    pub task: String,
    pub claim: String,
}

/// A change to this machine's drains.
#[derive(Clone, Debug)]
pub enum DrainChange {
    /// Starts a drain, unless one is open. `force` also applies to an open one.
    Start { author: String, force: bool },
    /// Records the end of a drain, unless it has one.
    End { id: String, end: DrainEnd },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::{decode, encode};

    #[test]
    fn the_stored_form_is_pinned() {
        let text = include_str!("../../../compat/formats/drains-6.json");
        let stored: serde_json::Value = serde_json::from_str(text).unwrap();
        let drains: Drains = serde_json::from_str(text).unwrap();
        assert_eq!(decode::<Drains>(&encode(&drains)).unwrap(), drains);
        assert_eq!(decode::<serde_json::Value>(&encode(&drains)).unwrap(), stored);
    }
}
