//! Sums the charges of a period, and merges the sums of several machines.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Charge, Hours, HoursRow};

/// Hours by namespace and user.
#[derive(Debug, Default)]
pub struct Totals(BTreeMap<(String, Option<String>), Hours>);

impl Totals {
    /// Adds the part of a charge that lies after `since`.
    pub fn add_charge(&mut self, namespace: &str, charge: Charge, since: u64) {
        let counted_ms = charge.to.saturating_sub(charge.from.max(since));
        if counted_ms > 0 {
            let part = counted_ms as f64 / (charge.to - charge.from) as f64;
            self.0.entry((namespace.into(), charge.user)).or_default().add_scaled(charge.hours, part);
        }
    }

    pub fn into_rows(self) -> Vec<HoursRow> {
        self.0.into_iter().map(|((namespace, user), hours)| HoursRow { namespace, user, hours }).collect()
    }
}

/// What one machine knows of the hours.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct MachineHours {
    /// The machine's ID.
    pub machine: String,
    /// The hours of its own tasks.
    pub own: Vec<HoursRow>,
    /// Its copies of the files of machines that are down or removed.
    pub copies: Vec<CopiedHours>,
    /// The reasons why hours may be missing.
    pub gaps: BTreeSet<String>,
}

/// The sums of a copy of one file.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct CopiedHours {
    /// The ID of the machine that wrote the file.
    pub origin: String,
    pub file: String,
    /// The copy's length, in bytes.
    pub length: u64,
    pub rows: Vec<HoursRow>,
}

/// Counts each machine once: by its own answer, or else by the longest copy of each of its files.
pub fn merge_hours(answers: &[MachineHours]) -> Vec<HoursRow> {
    let answered: BTreeSet<&String> = answers.iter().map(|answer| &answer.machine).collect();
    let mut longest: BTreeMap<&String, &CopiedHours> = BTreeMap::new();
    for copy in answers.iter().flat_map(|answer| &answer.copies).filter(|copy| !answered.contains(&copy.origin)) {
        if longest.get(&copy.file).is_none_or(|known| known.length < copy.length) {
            longest.insert(&copy.file, copy);
        }
    }

    let own = answers.iter().flat_map(|answer| &answer.own);
    let copied = longest.into_values().flat_map(|copy| &copy.rows);
    let mut totals = Totals::default();
    for row in own.chain(copied) {
        totals.0.entry((row.namespace.clone(), row.user.clone())).or_default().add_scaled(row.hours, 1.0);
    }
    totals.into_rows()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rows of one charge from 100 to 200.
    fn rows(cpu_hours: f64, since: u64) -> Vec<HoursRow> {
        let mut totals = Totals::default();
        let hours = Hours { cpu_hours, ..Hours::default() };
        totals.add_charge("lab", Charge { from: 100, to: 200, user: None, hours }, since);
        totals.into_rows()
    }

    #[test]
    fn only_the_part_within_the_period_counts() {
        assert_eq!(rows(8.0, 175), rows(2.0, 0));
        assert!(rows(8.0, 200).is_empty());
    }

    #[test]
    fn a_machine_counts_once_however_many_copies_exist() {
        let copy = |origin: &str, length: u64| CopiedHours {
            origin: origin.into(),
            file: format!("of {origin}"),
            length,
            rows: rows(length as f64, 0),
        };
        let answer = |machine: &str, copies: Vec<CopiedHours>| MachineHours {
            machine: machine.into(),
            own: rows(1.0, 0),
            copies,
            gaps: BTreeSet::new(),
        };
        let answers = [answer("a", vec![copy("dead", 20), copy("b", 500)]), answer("b", vec![copy("dead", 10)])];
        assert_eq!(merge_hours(&answers), rows(22.0, 0));
    }
}
