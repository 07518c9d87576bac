//! Read-only access to a brain, for the driver, the simulator and the views.

use std::sync::Arc;

use crate::base::ids::{AppId, PeerId};
use crate::base::table::Table;
use crate::base::time::Now;
use crate::brain::state::State;
use crate::brain::{Brain, Config};
use crate::ledger::index::LedgerIndex;
use crate::ledger::{Document, Ledger};
use crate::market::bidder::Bidder;
use crate::membership::Membership;
use crate::wire::Message;

impl Brain {
    /// Whether a message holds anything that is not known yet: asked before its signatures are
    /// checked, for that is what costs. What is no news is handed in unverified: it tells which links are of use.
    pub fn is_news(&self, message: &Message) -> bool {
        match message {
            Message::Frame(frame) => self.state.ledger().is_news(frame),
            // What others hold of this identity may be what an earlier life of it wrote: known or not, it is looked at.
            Message::Records(answer) => self.state.ledger().is_news_in(answer),
            Message::Vitals(all) => all.iter().any(|signed| self.gossip.is_newer(&self.cx, &self.state, signed)),
            _ => true,
        }
    }

    /// Owners of whose writing something was refused lately, and how often.
    pub(crate) fn over_budget(&self, now: Now) -> impl Iterator<Item = (PeerId, u64)> {
        self.gossip.over_budget(now.ms)
    }

    /// How many standing links bring everything, and how many only numbers.
    pub fn eager_and_lazy(&self) -> (usize, usize) {
        self.gossip.eager_and_lazy()
    }

    /// How many records and tombstones this peer holds, and roughly how many bytes they take.
    pub fn held(&self) -> (u64, u64) {
        let each = self.state.ledger().owners().map(|owner| (owner.len() as u64, owner.bytes));
        each.fold((0, 0), |(records, bytes), (more, size)| (records + more, bytes + size))
    }

    /// Hashes over everything that this peer holds: two with the same hold the same.
    pub fn sums(&self) -> Vec<u64> {
        self.state.ledger().sums()
    }

    /// The sequence number through which this peer holds every record that `owner` wrote.
    pub fn complete(&self, owner: &PeerId) -> u64 {
        self.state.complete(owner)
    }

    pub(crate) fn me(&self) -> PeerId {
        self.cx.me()
    }

    pub(crate) fn config(&self) -> &Config {
        self.cx.config()
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    pub(crate) fn ledger(&self) -> &Ledger {
        self.state.ledger()
    }

    pub(crate) fn index(&self) -> &LedgerIndex {
        self.state.index()
    }

    pub(crate) fn documents(&self) -> &Table<AppId, Arc<Document>> {
        self.state.documents()
    }

    pub(crate) fn members(&self) -> &Membership {
        self.cluster.members()
    }

    /// This machine's own claims and reservations.
    pub(crate) fn bidder(&self) -> &Bidder {
        self.agent.bidder()
    }

    /// How far the majority of neighbouring wall clocks is ahead of this peer's, in ms.
    pub(crate) fn majority_offset_ms(&self, now: Now) -> i64 {
        self.cluster.majority_offset_ms(now)
    }
}
