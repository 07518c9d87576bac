//! Shares the space of one minute among namespaces.
//!
//! Each minute has the same budget, so a crowded machine never has to delete recent samples to make room for new ones.

use std::collections::BTreeMap;

use crate::minute::Minute;
use crate::{ServiceId, line};

/// The bytes of one minute's samples. A service with one task takes about 140.
pub const MINUTE_BYTES_MAX: usize = 64 << 10;

/// Encodes as many of one minute's lines as fit. A namespace that loses a line gets a note of that instead.
pub fn encode_minute(number: u64, services: &BTreeMap<ServiceId, Minute>) -> String {
    let mut by_namespace: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (id, minute) in services {
        by_namespace.entry(&id.namespace).or_default().push(line::encode_service(id, &minute.to_stored(number)));
    }

    // The small namespaces go first, so what they leave of their equal shares goes to the large ones.
    let mut namespaces = Vec::from_iter(by_namespace);
    namespaces.sort_by_cached_key(|(_, lines)| lines.iter().map(String::len).sum::<usize>());

    let mut text = String::new();
    let mut notes = String::new();
    let count = namespaces.len();
    for (index, (namespace, lines)) in namespaces.into_iter().enumerate() {
        let share = (MINUTE_BYTES_MAX - text.len()) / (count - index);
        let end = text.len() + share;

        // The lines are in the order of their names, so the same services keep their samples from minute to minute.
        let mut has_dropped = false;
        for line in lines {
            if text.len() + line.len() <= end {
                text += &line;
            } else {
                has_dropped = true;
            }
        }
        if has_dropped {
            notes += &line::encode_dropped(namespace, number);
        }
    }
    text + &notes
}
