//! Helpers for the examples that count the words of the license texts in their images.

use std::collections::BTreeMap;

use rialto_chaos::netns::Lab;

use crate::live;

/// Every Debian image has this directory.
pub const TEXTS: &str = "/usr/share/common-licenses";

/// Asserts that `printed` has exactly one line `WORD<tab>COUNT` for each distinct word, in sorted order.
pub fn assert_counts<'a>(printed: &str, words: impl Iterator<Item = &'a str>) {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for word in words.filter(|word| !word.is_empty()) {
        *counts.entry(word).or_default() += 1;
    }
    assert!(counts.len() > 100, "the text is too short: {counts:?}");
    let expected: String = counts.iter().map(|(word, count)| format!("{word}\t{count}\n")).collect();
    assert_eq!(printed, expected);
}

/// The index of the machine that runs a task, as machine `at` reports it.
pub fn machine_of(lab: &Lab, at: usize, task: &str) -> usize {
    let rows = lab.machine(at).ps().unwrap();
    let app = task.split('.').next().unwrap();
    let row = live(&rows, app).into_iter().find(|row| row.task == task).unwrap();
    lab.index_of(row.machine.as_ref().unwrap()).unwrap()
}
