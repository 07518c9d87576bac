//! Read-only access to a brain, for the driver, the simulator and the views.

use std::sync::Arc;

use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::base::table::Table;
use crate::base::time::Now;
use crate::brain::state::State;
use crate::brain::{Brain, Config};
use crate::ledger::index::LedgerIndex;
use crate::ledger::record::RecordKey;
use crate::ledger::{Document, Ledger};
use crate::market::bidder::Bidder;
use crate::membership::Membership;
use crate::wire::{Message, PROTOCOL_SAFETY};

impl Brain {
    /// Whether a message contains anything new, or is a frame that this peer must still forward.
    ///
    /// The driver calls this before the expensive signature check. It passes a message with nothing new to the brain
    /// unverified, because duplicates show which links are redundant.
    pub fn is_news(&self, message: &Message) -> bool {
        match message {
            Message::Frame(frame) => self.state.ledger().is_news(frame) || self.gossip.must_forward(frame),
            // Records of this identity may come from another run of this peer, so they are always examined.
            Message::Records(answer) => self.state.ledger().is_news_in(answer),
            Message::Vitals(all) => all.iter().any(|signed| self.gossip.is_newer(&self.cx, &self.state, signed)),
            _ => true,
        }
    }

    /// Whether a message needs no verification, because the ledger holds each of its records with the same proof.
    pub fn holds_all_of(&self, message: &Message) -> bool {
        let Message::Keep { records, .. } = message else { return false };
        records.iter().all(|one| self.state.ledger().get(&one.record.owner, &one.record.key) == Some(one))
    }

    /// Whether a driver may encode the frames for this peer with [`encode_packed`](crate::wire::encode_packed).
    pub fn reads_packed_frames(&self, peer: &PeerId) -> bool {
        self.state.supports(peer, PROTOCOL_SAFETY)
    }

    /// Owners that recently exceeded their write budget, with the number of rejections.
    pub(crate) fn over_budget(&self, now: Now) -> impl Iterator<Item = (PeerId, u64)> {
        self.gossip.over_budget(now.ms)
    }

    /// The numbers of eager links, which carry whole frames, and of lazy links, which carry only announcements.
    pub fn eager_and_lazy(&self) -> (usize, usize) {
        self.gossip.eager_and_lazy()
    }

    /// The number of records and tombstones that this peer holds, and their approximate size in bytes.
    pub fn held(&self) -> (u64, u64) {
        let each = self.state.ledger().owners().map(|owner| (owner.len() as u64, owner.bytes));
        each.fold((0, 0), |(records, bytes), (more, size)| (records + more, bytes + size))
    }

    /// Hashes of the whole ledger. Two peers with equal hashes hold the same records.
    pub fn sums(&self) -> Vec<u64> {
        self.state.ledger().sums()
    }

    /// The sequence number through which this peer holds every record that `owner` wrote.
    pub fn complete(&self, owner: &PeerId) -> u64 {
        self.state.complete(owner)
    }

    /// The timestamp and value of a record. This peer applies its own records before they are durable, so they count.
    pub(crate) fn applied_record(&self, owner: &PeerId, key: &RecordKey) -> Option<(u64, &[u8])> {
        match self.state.ledger().get(owner, key) {
            Some(stored) => Some((stored.record.stamp, stored.record.value.as_deref()?)),
            None => self.cx.writer().unwritten(key).filter(|_| *owner == self.cx.me()),
        }
    }

    /// The monotonic time at which the commit in progress began, in ms.
    pub(crate) fn commit_began_ms(&self) -> Option<u64> {
        self.cx.writer().flight_began_ms()
    }

    /// Whether the simulator injected this bug.
    pub(crate) fn has_bug(&self, bug: InjectedBug) -> bool {
        self.cx.has(bug)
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
