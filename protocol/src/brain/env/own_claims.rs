//! Stores this machine's confined claims under local keys. The agent writes them, and `confined::claims` sends them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::{Env, PUBLISH_MS};
use crate::base::codec::{decode, encode};
use crate::base::ids::{BidId, ClaimId, PeerId};
use crate::brain::context::Urgency;
use crate::ledger::store_op::Local;
use crate::model::{Claim, ClaimState, Health};

/// The prefix of the local keys under which the claims are stored.
const KEY_PREFIX: &str = "claim/";
/// The number of announced awards that are remembered. An award follows its announcement at once.
const ANNOUNCED_MAX: usize = 64;

/// This machine's claims that are not in the ledger.
#[derive(Debug, Default)]
pub(in crate::brain) struct OwnClaims {
    /// The bids whose awards may be confined.
    announced: VecDeque<BidId>,
    /// The steward that awarded each claim. After a restart, it is this peer.
    pub stewards: BTreeMap<ClaimId, PeerId>,
    /// The claims that are published unless they have a result by then, each with that monotonic time in ms, in order.
    pub deadlines: VecDeque<(u64, ClaimId)>,
    /// The versions that the next commit stores.
    pub unsaved: BTreeMap<ClaimId, Arc<Claim>>,
}

impl OwnClaims {
    pub fn announce(&mut self, bid: BidId) {
        self.announced.truncate(ANNOUNCED_MAX - 1);
        self.announced.push_front(bid);
    }

    /// Whether the award for a bid was announced. Each announcement counts once.
    pub fn take_announcement(&mut self, bid: &BidId) -> bool {
        self.announced.iter().position(|one| one == bid).and_then(|at| self.announced.remove(at)).is_some()
    }

    pub fn contains(&self, id: &ClaimId) -> bool {
        self.stewards.contains_key(id)
    }
}

/// Whether a task is on its way to success. Any other claim concerns more peers: it causes retries, warnings or moves.
fn is_uneventful(claim: &Claim) -> bool {
    match claim.state {
        ClaimState::Accepted | ClaimState::Starting => true,
        ClaimState::Running => claim.health != Health::Unhealthy,
        ClaimState::Exited => claim.exit_code == Some(0),
        _ => false,
    }
}

impl Env {
    /// Keeps a new claim out of the ledger. Call it before the claim's first write.
    pub(in crate::brain) fn confine_claim(&mut self, id: ClaimId, steward: PeerId) {
        self.own_claims.stewards.insert(id, steward);
        self.own_claims.deadlines.push_back((self.cx.now().ms + PUBLISH_MS, id));
    }

    /// Whether this version of one of this machine's claims stays out of the ledger.
    pub(in crate::brain) fn stays_confined(&self, claim: &Claim) -> bool {
        self.own_claims.contains(&claim.id) && is_uneventful(claim)
    }

    /// Stores a claim that stays confined. Otherwise it returns `false`, and the caller writes the claim to the ledger.
    pub(in crate::brain) fn write_confined_claim(&mut self, claim: &Arc<Claim>, urgency: Urgency) -> bool {
        if !self.stays_confined(claim) {
            self.end_confinement(&claim.id);
            return false;
        }
        let value = encode(claim);
        self.cx.charge_payer(value.len());
        self.cx.write_local(Local { key: format!("{KEY_PREFIX}{}", claim.id.hex()), value: Some(value) }, urgency);
        self.own_claims.unsaved.insert(claim.id, claim.clone());
        true
    }

    /// Deletes the stored version of a claim that is being published or dropped. Returns whether it was confined.
    pub(in crate::brain) fn end_confinement(&mut self, id: &ClaimId) -> bool {
        let was_confined = self.own_claims.stewards.remove(id).is_some();
        if was_confined {
            self.own_claims.unsaved.remove(id);
            self.cx.write_local(Local { key: format!("{KEY_PREFIX}{}", id.hex()), value: None }, Urgency::Ordinary);
        }
        was_confined
    }

    /// Applies the claims on this peer's disk. Those without a result are due for publication.
    pub(in crate::brain) fn restore_confined_claims(&mut self, local: &BTreeMap<String, Vec<u8>>) {
        let (me, now_ms) = (self.cx.me(), self.cx.now().ms);
        let stored = local.iter().filter(|(key, _)| key.starts_with(KEY_PREFIX));
        for claim in stored.filter_map(|(_, value)| decode::<Claim>(value).ok()) {
            let id = claim.id;
            self.own_claims.stewards.insert(id, me);
            if self.state.index().claim_of(&me, &id).is_some() {
                // A repair has fetched a published version.
                self.end_confinement(&id);
                continue;
            }
            self.own_claims.deadlines.push_back((now_ms, id));
            self.apply_own_claim(id, Some(Arc::new(claim)));
        }
    }
}
