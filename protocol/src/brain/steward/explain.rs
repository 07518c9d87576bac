//! The reasons for a steward's decisions: how the machines responded, and why a service waits.

use std::collections::BTreeMap;

use super::{Steward, Waiting};
use crate::base::ids::{AppId, PeerId};
use crate::brain::env::Env;
use crate::market::auction::Auction;
use crate::market::reasons::AuctionResponses;
use crate::model::AppSpec;
use crate::steward::reconcile::Plan;

/// The state of this peer's attempts to place one service.
#[derive(Debug)]
pub(crate) struct PlacementAttempts<'a> {
    /// The current plan. On a peer that is not the steward, the plan that it would make as the steward.
    pub plan: Plan,
    /// The monotonic end of the settling period, in ms. Until then the steward waits to learn which tasks already run.
    pub settle_ms: Option<u64>,
    /// The slots in open auctions, each with the auction's monotonic deadline in ms.
    pub in_auction: BTreeMap<&'a str, u64>,
    /// The numbers of machines solicited and of responses received in open auctions.
    pub asked: (usize, usize),
    /// The slots with an outstanding award, each with its machine.
    pub awarded: BTreeMap<&'a str, PeerId>,
    /// The slots whose replacement is being prepared, each with a description of its state.
    pub preparations: BTreeMap<&'a str, String>,
    pub waiting: Option<&'a Waiting>,
    pub answers: Option<&'a AuctionResponses>,
    /// The quota that keeps new tasks from being placed, as a message for users.
    pub quota: Option<String>,
    /// The number of the service's tasks on each machine.
    pub has: BTreeMap<PeerId, u32>,
}

impl Steward {
    /// Keeps the responses of an auction that left tasks unplaced, until the next auction.
    pub(super) fn keep_answers(&mut self, auction: &Auction) {
        if let Some(stewarded) = self.stewarded.get_mut(&auction.app) {
            stewarded.answers.insert(auction.service.clone(), AuctionResponses::of(auction));
        }
    }

    /// The state of this peer's attempts to place one service.
    pub(crate) fn attempts<'a>(
        &'a self,
        env: &'a Env,
        app: &AppId,
        spec: &AppSpec,
        service: &str,
    ) -> PlacementAttempts<'a> {
        let stewarded = self.stewarded.get(app);
        let mut attempts = PlacementAttempts {
            plan: self.plan(env, app, spec, service),
            settle_ms: stewarded.and_then(|stewarded| stewarded.settle_until),
            in_auction: BTreeMap::new(),
            asked: (0, 0),
            awarded: BTreeMap::new(),
            preparations: self.describe_preparations(env, app, service),
            waiting: stewarded.and_then(|stewarded| stewarded.waiting.get(service)),
            answers: stewarded.and_then(|stewarded| stewarded.answers.get(service)),
            quota: None,
            has: self.tasks_by_machine(env, app, service),
        };
        if let Some(wanted) = spec.services.get(service) {
            let count = if attempts.plan.together { wanted.run_size() } else { 1 };
            let hold =
                self.quota_hold(env, (app, service, wanted), attempts.waiting.map(|waiting| waiting.rank), count);
            attempts.quota = hold.map(|(_, text)| text);
        }
        for auction in self.auctions.values().filter(|one| one.app == *app && one.service == service) {
            attempts.in_auction.extend(auction.slots.iter().map(|slot| (slot.slot.as_str(), auction.deadline_ms)));
            attempts.asked.0 += auction.asked.len();
            attempts.asked.1 += auction.bids.len() + auction.declines.len();
        }
        for out in self.outstanding.values().filter(|out| out.app == *app && out.service == service) {
            attempts.awarded.extend(out.award.slots.iter().map(|slot| (slot.slot.as_str(), out.machine)));
        }
        attempts
    }
}
