//! Read-only access to a brain, for the driver, the simulator and the views.

use std::sync::Arc;

use crate::base::histogram::Histogram;
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::base::table::Table;
use crate::base::time::Now;
use crate::brain::state::State;
use crate::brain::{Brain, Config};
use crate::ledger::index::LedgerIndex;
use crate::ledger::{Document, Ledger};
use crate::market::bidder::Bidder;
use crate::membership::{Loss, Membership};
use crate::model::Claim;
use crate::steward::reconcile::ClusterState;
use crate::wire::{Message, PROTOCOL_SAFETY};

impl Brain {
    /// Whether a message contains anything new, or is a frame that this peer must still forward.
    ///
    /// The driver calls this before the expensive signature check. It passes a message with nothing new to the brain
    /// unverified, because duplicates show which links are redundant.
    pub fn is_news(&self, message: &Message) -> bool {
        match message {
            Message::Frame(frame) => self.env.state.ledger().is_news(frame) || self.gossip.must_forward(frame),
            // Records of this identity may come from another run of this peer, so they are always examined.
            Message::Records(answer) => self.env.state.ledger().is_news_in(answer),
            Message::Vitals(all) => {
                all.iter().any(|signed| self.gossip.is_newer(&self.env.cx, &self.env.state, signed))
            }
            _ => true,
        }
    }

    /// Whether a message needs no verification, because the ledger holds each of its records with the same proof.
    pub fn holds_all_of(&self, message: &Message) -> bool {
        let Message::Keep { records, .. } = message else { return false };
        records.iter().all(|one| self.env.state.ledger().get(&one.record.owner, &one.record.key) == Some(one))
    }

    /// Whether a driver may encode the frames for this peer with [`encode_packed`](crate::wire::encode_packed).
    pub fn reads_packed_frames(&self, peer: &PeerId) -> bool {
        self.env.state.supports(peer, PROTOCOL_SAFETY)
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
        let each = self.env.state.ledger().owners().map(|owner| (owner.len() as u64, owner.bytes));
        each.fold((0, 0), |(records, bytes), (more, size)| (records + more, bytes + size))
    }

    /// Hashes of the whole ledger. Two peers with equal hashes hold the same records.
    pub fn sums(&self) -> Vec<u64> {
        self.env.state.ledger().sums()
    }

    /// The sequence number through which this peer holds every record that `owner` wrote.
    pub fn complete(&self, owner: &PeerId) -> u64 {
        self.env.state.complete(owner)
    }

    /// The monotonic time at which the commit in progress began, in ms.
    pub(crate) fn commit_began_ms(&self) -> Option<u64> {
        self.env.cx.writer().flight_began_ms()
    }

    /// Whether the simulator injected this bug.
    pub(crate) fn has_bug(&self, bug: InjectedBug) -> bool {
        self.env.cx.has(bug)
    }

    pub(crate) fn me(&self) -> PeerId {
        self.env.cx.me()
    }

    pub(crate) fn config(&self) -> &Config {
        self.env.cx.config()
    }

    pub(crate) fn state(&self) -> &State {
        &self.env.state
    }

    pub(crate) fn ledger(&self) -> &Ledger {
        self.env.state.ledger()
    }

    pub(crate) fn index(&self) -> &LedgerIndex {
        self.env.state.index()
    }

    pub(crate) fn documents(&self) -> &Table<AppId, Arc<Document>> {
        self.env.state.documents()
    }

    pub(crate) fn members(&self) -> &Membership {
        self.env.peers.members()
    }

    /// This machine's own claims and reservations.
    pub(crate) fn bidder(&self) -> &Bidder {
        self.agent.bidder()
    }

    /// How far the majority of neighbouring wall clocks is ahead of this peer's, in ms.
    pub(crate) fn majority_offset_ms(&self, now: Now) -> i64 {
        self.env.peers.majority_offset_ms(now)
    }

    /// Whether a peer could reasonably consider itself an app's steward, given that views of the membership differ.
    /// That is the case if fewer than three eligible peers outrank it, or if it was the steward recently.
    pub fn may_steward(&self, app: &AppId, peer: &PeerId) -> bool {
        self.env.is_plausible_steward(app, peer)
    }

    /// The table of a framework, as this peer knows it.
    pub fn framework_table(&self, app: &AppId) -> Option<&crate::framework::Table> {
        self.env.state.table(app)
    }

    /// The durations of the auctions that this peer has decided.
    pub fn auction_durations(&self) -> Histogram {
        self.steward.auction_durations()
    }

    /// How long the tasks that this peer has placed waited for their awards.
    pub fn scheduling_delays(&self) -> Histogram {
        self.steward.scheduling_delays()
    }
}

impl ClusterState for Brain {
    fn loss(&self, machine: &PeerId, lost_after_ms: u64) -> Loss {
        self.steward.surroundings(&self.env).loss(machine, lost_after_ms)
    }

    fn awaited(&self, machine: &PeerId) -> Option<u64> {
        self.steward.surroundings(&self.env).awaited(machine)
    }

    fn gives_way(&self, claim: &Claim) -> bool {
        self.steward.surroundings(&self.env).gives_way(claim)
    }

    fn astray(&self, machine: &PeerId, claim: &Claim) -> bool {
        self.steward.surroundings(&self.env).astray(machine, claim)
    }

    fn draining(&self, machine: &PeerId) -> bool {
        self.steward.surroundings(&self.env).draining(machine)
    }
}
