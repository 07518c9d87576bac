//! Counts how often each pair of release and step has occurred, and which results the changes had.

use std::collections::BTreeMap;
use std::fmt;

use super::{Release, Report, Step};

/// The totals of many incidents. It is displayed as a table.
#[derive(Debug, Default)]
pub struct Tally {
    /// For each pair, the number of steps that the cluster accepted, and of those that it refused.
    pairs: BTreeMap<(Release, Step), (u64, u64)>,
    /// The number of changes that ended in each state.
    results: BTreeMap<&'static str, u64>,
    with_faults: u64,
}

impl Tally {
    pub fn add(&mut self, report: &Report) {
        if let Some(was_accepted) = report.step_was_accepted {
            let (accepted, refused) = self.pairs.entry((report.release, report.step)).or_default();
            *accepted += u64::from(was_accepted);
            *refused += u64::from(!was_accepted);
        }
        for state in &report.results {
            *self.results.entry(state.name()).or_default() += 1;
        }
        self.with_faults += u64::from(report.has_faults);
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:16}", "")?;
        for release in Release::ALL {
            write!(f, "  {release:?}")?;
        }
        writeln!(f)?;

        for step in Step::ALL {
            let name = format!("{step:?}");
            write!(f, "{name:16}")?;
            for release in Release::ALL {
                let cell = match self.pairs.get(&(release, step)).copied().unwrap_or_default() {
                    (accepted, 0) => accepted.to_string(),
                    (accepted, refused) => format!("{accepted}+{refused}"),
                };
                let width = format!("{release:?}").len();
                write!(f, "  {cell:>width$}")?;
            }
            writeln!(f)?;
        }

        writeln!(f, "A number after + counts the steps that the cluster refused, or that had no task to act on.")?;
        writeln!(f, "seeds with faults: {}", self.with_faults)?;
        let results: Vec<String> = self.results.iter().map(|(state, count)| format!("{count} {state}")).collect();
        write!(f, "results: {}", results.join(", "))
    }
}
