//! Logs the machines that are marked down or return, at a limited rate.
//!
//! A partition changes the state of thousands of machines at once. The log names the first few, and counts the others.

use std::collections::HashSet;

use rialto_protocol::effect::Note;

/// Maximum number of machines that are named in one period.
const NAMED_MAX: u32 = 20;
/// The length of a period, in ms.
const PERIOD_MS: u64 = 10_000;

#[derive(Debug, PartialEq, Eq)]
enum Transition {
    Down,
    Returned,
}

/// The transitions of one period that the log does not name.
#[derive(Debug, Default, PartialEq, Eq)]
struct Omitted {
    down: u32,
    returned: u32,
}

#[derive(Default)]
pub(super) struct LivenessLog {
    /// The names of the members that are down. Without them, a return looks like a new member or a refuted suspicion.
    down: HashSet<String>,
    /// The end of the current period, in monotonic ms. A period begins with its first transition.
    period_end_ms: Option<u64>,
    named: u32,
    omitted: Omitted,
}

impl LivenessLog {
    /// Logs an event if it says that a machine is down or has returned.
    pub fn observe(&mut self, note: &Note, now_ms: u64) {
        match self.transition_to_name(note, now_ms) {
            Some(Transition::Down) => tracing::warn!(machine = %note.subject, "marked a machine down"),
            Some(Transition::Returned) => tracing::info!(machine = %note.subject, "a machine has returned"),
            None => {}
        }
    }

    /// Logs the counts of a period that has ended.
    pub fn summarize(&mut self, now_ms: u64) {
        if let Some(Omitted { down, returned }) = self.end_period(now_ms) {
            tracing::warn!(down, returned, "more machines were marked down or have returned; see `rialto events`");
        }
    }

    fn transition_to_name(&mut self, note: &Note, now_ms: u64) -> Option<Transition> {
        let transition = match note.what {
            "down" => {
                self.down.insert(note.subject.clone());
                Transition::Down
            }
            // A member that has returned can already be under a new suspicion.
            "alive" | "suspect" if self.down.remove(&note.subject) => Transition::Returned,
            "left" => {
                self.down.remove(&note.subject);
                return None;
            }
            _ => return None,
        };

        self.period_end_ms.get_or_insert(now_ms + PERIOD_MS);
        if self.named < NAMED_MAX {
            self.named += 1;
            return Some(transition);
        }

        match transition {
            Transition::Down => self.omitted.down += 1,
            Transition::Returned => self.omitted.returned += 1,
        }
        None
    }

    fn end_period(&mut self, now_ms: u64) -> Option<Omitted> {
        self.period_end_ms.take_if(|end_ms| *end_ms <= now_ms)?;
        self.named = 0;

        let omitted = std::mem::take(&mut self.omitted);
        (omitted != Omitted::default()).then_some(omitted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(what: &'static str, machine: u32) -> Note {
        Note { what, subject: format!("m{machine}"), text: String::new() }
    }

    #[test]
    fn only_a_machine_that_was_down_returns() {
        let mut log = LivenessLog::default();
        for what in ["alive", "suspect", "alive", "suspect"] {
            assert_eq!(log.transition_to_name(&note(what, 1), 0), None);
        }
        assert_eq!(log.transition_to_name(&note("down", 1), 0), Some(Transition::Down));
        assert_eq!(log.transition_to_name(&note("alive", 1), 0), Some(Transition::Returned));

        assert_eq!(log.transition_to_name(&note("down", 1), 0), Some(Transition::Down));
        assert_eq!(log.transition_to_name(&note("left", 1), 0), None);
        assert_eq!(log.transition_to_name(&note("alive", 1), 0), None, "a new machine has taken the name");
        assert_eq!(log.end_period(PERIOD_MS), None);
    }

    #[test]
    fn a_partition_of_a_large_cluster_is_counted() {
        let mut log = LivenessLog::default();
        let named = (0..5_000).filter_map(|machine| log.transition_to_name(&note("down", machine), 0)).count();
        assert_eq!(named, NAMED_MAX as usize);
        assert_eq!(log.transition_to_name(&note("alive", 4_000), 1), None);

        assert_eq!(log.end_period(PERIOD_MS - 1), None);
        assert_eq!(log.end_period(PERIOD_MS), Some(Omitted { down: 5_000 - NAMED_MAX, returned: 1 }));
        assert_eq!(log.transition_to_name(&note("alive", 4_001), PERIOD_MS), Some(Transition::Returned));
    }
}
