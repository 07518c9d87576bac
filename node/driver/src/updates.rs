//! Change notifications for the watchers of the brain.

use std::collections::{BTreeSet, VecDeque};

use tokio::sync::watch;

/// Number of retained notifications. A watcher that has missed more must read everything again.
const RECENT_MAX: usize = 64;

/// The state that a change may have affected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Only these apps, by [qualified](rialto_protocol::model::namespace::qualify) name.
    Apps(BTreeSet<String>),
    /// Everything: machines have changed, which affects how their tasks are shown.
    Everything,
}

impl Scope {
    /// Whether the named app may have changed.
    pub fn holds(&self, app: &str) -> bool {
        match self {
            Scope::Apps(apps) => apps.contains(app),
            Scope::Everything => true,
        }
    }

    /// Extends this scope to include `other`.
    pub fn add(&mut self, other: &Scope) {
        match (self, other) {
            (Scope::Apps(apps), Scope::Apps(more)) => apps.extend(more.iter().cloned()),
            (all, _) => *all = Scope::Everything,
        }
    }
}

/// A numbered history of recent change notifications.
#[derive(Debug, Default)]
pub struct Updates {
    count: u64,
    recent: VecDeque<Scope>,
    /// Signals only the notifications about everything.
    everything: watch::Sender<()>,
}

impl Updates {
    /// Appends a notification.
    pub fn tell(&mut self, scope: Scope) {
        self.count += 1;
        if scope == Scope::Everything {
            self.everything.send_replace(());
        }
        self.recent.push_back(scope);
        if self.recent.len() > RECENT_MAX {
            self.recent.pop_front();
        }
    }

    /// Subscribes to the later notifications about everything. Changes to apps alone do not wake the receiver.
    pub(crate) fn cluster_changes(&self) -> watch::Receiver<()> {
        self.everything.subscribe()
    }

    /// Returns the number of the latest notification.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the combined scope of all notifications after number `count`.
    pub fn since(&self, count: u64) -> Scope {
        let missed = self.count.saturating_sub(count) as usize;
        if missed > self.recent.len() {
            return Scope::Everything;
        }
        let mut scope = Scope::Apps(BTreeSet::new());
        self.recent.iter().rev().take(missed).for_each(|update| scope.add(update));
        scope
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apps(names: &[&str]) -> Scope {
        Scope::Apps(names.iter().map(|name| name.to_string()).collect())
    }

    #[test]
    fn missed_notifications_are_merged() {
        let mut updates = Updates::default();
        for name in ["a", "b", "c"] {
            updates.tell(apps(&[name]));
        }
        assert_eq!(updates.since(3), apps(&[]));
        assert_eq!(updates.since(1), apps(&["b", "c"]));
        assert!(updates.since(1).holds("b") && !updates.since(1).holds("a"));
        updates.tell(Scope::Everything);
        assert_eq!(updates.since(2), Scope::Everything);
        (0..RECENT_MAX).for_each(|_| updates.tell(apps(&["d"])));
        assert_eq!(updates.since(updates.count() - RECENT_MAX as u64), apps(&["d"]));
        assert_eq!(updates.since(0), Scope::Everything);
    }
}
