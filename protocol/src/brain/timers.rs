//! Per-app timers.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::AppId;

/// One deadline per app, indexed by app and by time, so that the few due apps are found among thousands.
#[derive(Debug, Default)]
pub(super) struct Timers {
    by_app: BTreeMap<AppId, u64>,
    by_time: BTreeSet<(u64, AppId)>,
}

impl Timers {
    /// Schedules an app for the monotonic time `ms`, unless it is already scheduled earlier.
    pub(super) fn schedule(&mut self, app: &AppId, ms: u64) {
        match self.by_app.get_mut(app) {
            Some(held) if *held <= ms => return,
            Some(held) => {
                self.by_time.remove(&(*held, app.clone()));
                *held = ms;
            }
            None => drop(self.by_app.insert(app.clone(), ms)),
        }
        self.by_time.insert((ms, app.clone()));
    }

    /// Cancels an app's timer.
    pub(super) fn cancel(&mut self, app: &AppId) {
        if let Some(ms) = self.by_app.remove(app) {
            self.by_time.remove(&(ms, app.clone()));
        }
    }

    /// Takes the apps that are due. The caller schedules them again if necessary.
    pub(super) fn take_due(&mut self, now_ms: u64) -> Vec<AppId> {
        let mut due = Vec::new();
        while self.next().is_some_and(|ms| ms <= now_ms) {
            let Some((_, app)) = self.by_time.pop_first() else { break };
            self.by_app.remove(&app);
            due.push(app);
        }
        due
    }

    /// The earliest deadline.
    pub(super) fn next(&self) -> Option<u64> {
        self.by_time.first().map(|(ms, _)| *ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earliest_deadline_wins_and_each_app_is_due_once() {
        let app = |name: &str| AppId { namespace: "default".into(), name: name.into(), generation: 1 };
        let mut timers = Timers::default();
        for (name, ms) in [("a", 9), ("b", 5), ("a", 3), ("b", 7), ("c", 4)] {
            timers.schedule(&app(name), ms);
        }
        timers.cancel(&app("c"));
        assert_eq!(timers.next(), Some(3));
        assert_eq!(timers.take_due(5), [app("a"), app("b")]);
        assert_eq!((timers.next(), timers.take_due(u64::MAX)), (None, vec![]));
    }
}
