//! What a peer believes, in the shapes that people, DNS and the API read.

mod apps;
pub mod cursor;
mod endpoints;
mod events;
pub mod explain;
pub mod history;
mod images;
mod machines;
pub mod network;
mod rebalance;
pub mod snapshot;
mod tasks;

use std::sync::Arc;

use crate::base::ids::{AppId, PeerId};
use crate::base::time::Now;
use crate::brain::Brain;
use crate::ledger::Document;
use crate::model::ClaimState;

pub use endpoints::{Endpoint, Endpoints};
use tasks::is_apart;
pub use tasks::{ClaimAt, TaskFilter};

/// A read-only look at a brain at one moment.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    pub(crate) brain: &'a Brain,
    pub(crate) now: Now,
}

impl Brain {
    /// What this peer believes, for people and for DNS.
    pub fn view(&self, now: Now) -> View<'_> {
        View { brain: self, now }
    }
}

impl View<'_> {
    /// Machines held for alive, this one included.
    pub fn members_seen(&self) -> u32 {
        self.brain.members().live_count() as u32
    }

    /// Whether a task has finished: the document says so, or a claim of which it does not tell yet. `revision`: of the
    /// service.
    pub(crate) fn is_finished(&self, document: &Document, service: &str, revision: u64, slot: &str) -> bool {
        let is_meant = |of: u64| of == revision || is_apart(slot);
        let outcome = document.outcomes.get(service).and_then(|all| all.get(slot));
        if outcome.is_some_and(|outcome| is_meant(outcome.revision)) {
            return true;
        }
        // What finished before another revision did says nothing of this one, even where the same was deployed before.
        let floor = outcome.map(|outcome| outcome.attempt);
        let entries = self.brain.index().slots(&document.app, service).and_then(|slots| slots.get(slot));
        entries.into_iter().flatten().any(|entry| {
            let claim = &entry.claim;
            claim.state == ClaimState::Exited
                && is_meant(claim.revision)
                && Some(claim.attempt) > floor
                && document.spec.services[service].finishes(claim.exit_code)
        })
    }

    /// The services of the apps that live.
    pub(crate) fn services(&self) -> impl Iterator<Item = (&Arc<Document>, &String)> {
        self.living().flat_map(|(_, document)| document.spec.services.keys().map(move |name| (document, name)))
    }

    pub(crate) fn living(&self) -> impl Iterator<Item = (&AppId, &Arc<Document>)> {
        self.brain.documents().iter().filter(|(_, document)| !document.deleted && !document.is_empty())
    }

    /// The name people know a machine by.
    pub fn name_of(&self, peer: &PeerId) -> String {
        self.brain.state().machine_name(peer)
    }

    /// Whether a peer was a member and is none any more.
    pub fn has_departed(&self, peer: &PeerId) -> bool {
        self.brain.index().departed.contains_key(peer)
    }
}

#[cfg(test)]
mod tests;
