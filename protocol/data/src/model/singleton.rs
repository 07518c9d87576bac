//! At-most-once guarantees: strict singleton services and exactly-once scheduled runs.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Mode, OnLost, Restart, Sequence, ServiceSpec};

/// The guarantee that a task must obtain from the lock group before it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Guard {
    /// A lease on the service's name, held while the task runs.
    Lease,
    /// A permanent, exclusive claim on the run's name.
    Once,
}

/// `x-rialto.singleton`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Singleton {
    /// No guarantee. Extra copies may run during a network partition.
    #[default]
    No,
    /// At most one task runs at a time. None runs while the lock group is unreachable.
    Strict,
}

impl ServiceSpec {
    /// The guarantee that the service's tasks must obtain before they start.
    pub fn guard(&self) -> Option<Guard> {
        let once = || self.schedule.as_ref().is_some_and(|schedule| schedule.exactly_once);
        match self.singleton {
            Singleton::Strict => Some(Guard::Lease),
            Singleton::No => once().then_some(Guard::Once),
        }
    }

    /// Whether a task that has started must not be started again, so that preempting it would lose its work.
    #[doc(hidden)]
    pub fn runs_once(&self) -> bool {
        self.on_lost == OnLost::Retry(0) || self.guard() == Some(Guard::Once)
    }

    /// Finds an option that conflicts with `singleton` or `exactly_once`. Returns the field and an error message.
    ///
    /// Concurrent edits can still merge into such a combination. In that case one task runs and the others wait.
    pub fn guard_fault(&self) -> Option<(&'static str, String)> {
        let wrong = |field, message: &str| Some((field, message.to_string()));
        match self.guard()? {
            Guard::Lease => {
                if self.replicas > 1 {
                    let message = format!("a strict singleton can have only one replica, not {}", self.replicas);
                    return Some(("replicas", message));
                }
                if self.mode == Mode::Global {
                    return wrong("singleton", "a global service cannot be a singleton");
                }
                if self.gang {
                    return wrong("gang", "a strict singleton cannot be a gang");
                }
                let paces = [&self.rollout.update, &self.rollout.rollback];
                if paces.into_iter().flatten().any(|pace| pace.order == Sequence::StartFirst) {
                    let message = "a strict singleton cannot use start-first, which runs two tasks at once: set order: \
                             stop-first";
                    return wrong("rollout", message);
                }
                if self.schedule.as_ref().is_some_and(|schedule| schedule.exactly_once) {
                    let message = "a strict singleton cannot use exactly_once: use overlap: forbid to keep runs from \
                             overlapping";
                    return wrong("schedule", message);
                }
            }
            Guard::Once if self.restart == Restart::OnFailure || self.batch.retries.is_some() => {
                return wrong("schedule", "an exactly_once run cannot be retried: remove retries and set restart: no");
            }
            Guard::Once => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Pace, Schedule};

    #[test]
    fn conflicting_options_are_reported() {
        let strict = || ServiceSpec { replicas: 1, singleton: Singleton::Strict, ..ServiceSpec::default() };
        let once = || ServiceSpec {
            schedule: Some(Schedule { cron: "@daily".into(), exactly_once: true, ..Schedule::default() }),
            restart: Restart::No,
            ..ServiceSpec::default()
        };
        let start_first = Some(Pace { order: Sequence::StartFirst, ..Pace::default() });
        let mut starts_first = strict();
        starts_first.rollout.update = start_first;
        for (spec, said) in [
            (strict(), None),
            (once(), None),
            (ServiceSpec { replicas: 2, ..ServiceSpec::default() }, None),
            (ServiceSpec { replicas: 0, ..strict() }, None),
            (ServiceSpec { replicas: 2, ..strict() }, Some("only one replica, not 2")),
            (ServiceSpec { mode: Mode::Global, ..strict() }, Some("cannot be a singleton")),
            (ServiceSpec { gang: true, ..strict() }, Some("cannot be a gang")),
            (starts_first, Some("set order: stop-first")),
            (ServiceSpec { singleton: Singleton::Strict, ..once() }, Some("cannot use exactly_once")),
            (ServiceSpec { restart: Restart::OnFailure, ..once() }, Some("cannot be retried")),
        ] {
            let found = spec.guard_fault().map(|(_, message)| message);
            match said {
                None => assert_eq!(found, None),
                Some(said) => assert!(found.as_ref().is_some_and(|found| found.contains(said)), "{found:?}: {said}"),
            }
        }
        assert_eq!((strict().guard(), once().guard()), (Some(Guard::Lease), Some(Guard::Once)));
        assert_ne!(strict().revision(), ServiceSpec { singleton: Singleton::No, ..strict() }.revision());
    }
}
