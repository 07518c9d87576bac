//! Remembers which parts of the task network fail, and which of those failures have lasted.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::Network;

/// A shorter failure is usually a repair in progress, and must not move tasks away.
const LASTING: Duration = Duration::from_secs(5);

/// A source of failures. The trials come first, because their messages name the missing kernel feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    NetworkTrial,
    SeparationTrial,
    /// The reconciler's setup of the bridge and of the main table.
    Setup,
    /// The reconciler's table in the bridge family.
    BridgeTable,
    Dns,
}

/// What this machine cannot do. Each message has the form "piece; cure".
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lacks {
    /// Why no task can get an address.
    pub network: Option<String>,
    /// Why only the tasks of the default namespace can.
    pub separation: Option<String>,
}

#[derive(Default)]
pub(super) struct Faults(watch::Sender<BTreeMap<Part, Fault>>);

struct Fault {
    since: Instant,
    /// Present once the failure has lasted. It then stays, so that a varying error is published only once.
    message: Option<String>,
}

impl Faults {
    /// Records the result of an attempt. A failure counts if the attempts have failed for [`LASTING`].
    pub fn note(&self, part: Part, error: Option<String>) {
        self.note_after(LASTING, part, error);
    }

    /// Like [`Faults::note`], with another duration.
    pub fn note_after(&self, lasting: Duration, part: Part, error: Option<String>) {
        self.0.send_if_modified(|faults| {
            let Some(error) = error else {
                return faults.remove(&part).is_some_and(|fault| fault.message.is_some());
            };

            let fault = faults.entry(part).or_insert_with(|| Fault { since: Instant::now(), message: None });
            let begins_to_count = fault.message.is_none() && fault.since.elapsed() >= lasting;
            if begins_to_count {
                fault.message = Some(error);
            }
            begins_to_count
        });
    }

    /// Waits until a task of the default namespace, or else a separated one, cannot start. Returns the reason.
    pub async fn blocker(&self, is_separated: bool) -> String {
        let blocker = |faults: &BTreeMap<Part, Fault>| {
            let Lacks { network, separation } = lacks_of(faults);
            if is_separated { network.or(separation) } else { network }
        };
        let mut changes = self.0.subscribe();
        let found = changes.wait_for(|faults| blocker(faults).is_some()).await;
        // The channel cannot close while `self` exists.
        found.ok().and_then(|faults| blocker(&faults)).unwrap_or_default()
    }

    fn lacks(&self) -> Lacks {
        lacks_of(&self.0.borrow())
    }
}

fn lacks_of(faults: &BTreeMap<Part, Fault>) -> Lacks {
    let first = |parts: &[Part]| parts.iter().find_map(|part| faults.get(part)?.message.clone());
    Lacks {
        network: first(&[Part::NetworkTrial, Part::Setup, Part::Dns]),
        separation: first(&[Part::SeparationTrial, Part::BridgeTable]),
    }
}

impl Network {
    /// Returns what the trials and the lasting failures show that this machine cannot do.
    pub fn lacks(&self) -> Lacks {
        self.0.faults.lacks()
    }

    /// Waits until [`Network::lacks`] differs from `known`. Cancel-safe.
    pub async fn lacks_other_than(&self, known: &Lacks) {
        // The channel cannot close while `self` exists.
        let _ = self.0.faults.0.subscribe().wait_for(|faults| lacks_of(faults) != *known).await;
    }
}

/// Makes an error fit for the first half of "piece; cure".
pub(super) fn as_piece(error: &impl ToString) -> String {
    const CHARS_MAX: usize = 200;
    let text = error.to_string().replace(';', ",");
    let words: Vec<&str> = text.split_whitespace().filter(|word| !word.starts_with('^')).collect();
    words.join(" ").chars().take(CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_a_lasting_failure_counts_and_success_clears_it() {
        let faults = Faults::default();
        faults.note_after(Duration::MAX, Part::Setup, Some("brief".into()));
        assert_eq!(faults.lacks(), Lacks::default());

        faults.note_after(Duration::ZERO, Part::Setup, Some("first".into()));
        faults.note_after(Duration::ZERO, Part::Setup, Some("second".into()));
        assert_eq!(faults.blocker(false).now_or_never().as_deref(), Some("first"));

        faults.note(Part::Setup, None);
        assert_eq!(faults.lacks(), Lacks::default());
    }

    #[test]
    fn a_missing_bridge_table_blocks_only_separated_tasks() {
        let faults = Faults::default();
        faults.note_after(Duration::ZERO, Part::BridgeTable, Some("no table".into()));
        assert_eq!(faults.blocker(false).now_or_never(), None);
        assert_eq!(faults.blocker(true).now_or_never().as_deref(), Some("no table"));
    }
}
