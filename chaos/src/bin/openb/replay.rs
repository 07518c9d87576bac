//! One replay: tasks arrive in sequence, and each is auctioned by the real market code.
//!
//! Each machine is a real bidder. The steward selects candidates from a ledger index that lags behind the claims. No
//! task ever ends, so a task that does not fit stays pending, as in the published experiment.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use anyhow::{Context, bail};
use rialto_protocol::base::ids::{AppId, BidId, ClaimId, PeerId, TaskId};
use rialto_protocol::base::time::Now;
use rialto_protocol::ledger::index::{LedgerIndex, Pending, Stewardship};
use rialto_protocol::market::auction::{Auction, BIDS_MS, Candidate, choose, cost_by, decide, summary};
use rialto_protocol::market::bidder::{BidResponse, Bidder, Images};
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::{Claim, ClaimState, Executor, Machine, Resources, TaskSpec, constraint};
use rialto_protocol::placement::mix::Mix;
use rialto_protocol::placement::spread::SpreadCounts;
use rialto_protocol::wire::market::{Award, Slot, Solicit};
use rialto_sim::SimRng;

use super::account::Account;
use super::trace::{Host, Task};

const IMAGE: &str = "host";
const SERVICE: &str = "task";

/// The parameters of a replay.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The number of bids that a steward requests.
    pub bids: usize,
    /// The maximum number of machines that one auction contacts.
    pub asked_max: usize,
    /// The number of placements by which the ledger lags.
    pub lag: usize,
    pub seed: u64,
}

/// The result of one replay.
#[derive(Clone, Copy, Debug, Default)]
pub struct Outcome {
    pub gpu_milli_total: u64,
    pub gpu_milli_allocated: u64,
    pub tasks: u64,
    pub waiting: u64,
    pub asked: u64,
    pub declined: u64,
}

impl Outcome {
    /// The percentage of all GPUs that is allocated.
    pub fn percent(&self) -> f64 {
        100.0 * self.gpu_milli_allocated as f64 / self.gpu_milli_total.max(1) as f64
    }

    /// The mean number of machines contacted per task.
    pub fn asked_per_task(&self) -> f64 {
        self.asked as f64 / self.tasks.max(1) as f64
    }
}

/// An update that has not reached the ledger yet.
enum Update {
    Claim(PeerId, Box<Claim>),
    Waits(Box<(AppId, Stewardship)>),
}

struct Replay<'a> {
    hosts: &'a [Host],
    settings: Settings,
    rng: SimRng,
    view: LedgerIndex,
    /// The constraints of each app's service, which a real peer reads from the app's document.
    constraints: BTreeMap<AppId, Vec<Constraint>>,
    bidders: BTreeMap<PeerId, Bidder>,
    /// The index of each machine, by peer id.
    places: BTreeMap<PeerId, usize>,
    account: Account,
    updates: VecDeque<Update>,
    /// The number of claims among the delayed updates.
    behind: usize,
    now_ms: u64,
    outcome: Outcome,
}

/// Submits tasks until they request as many GPUs as the cluster has.
///
/// # Errors
///
/// Fails if a machine allocates more than it has.
pub fn replay(hosts: &[Host], tasks: &[Task], settings: Settings) -> anyhow::Result<Outcome> {
    let mut replay = Replay::new(hosts, settings);
    let mut rng = SimRng::new(settings.seed, "arrivals");
    let order = rng.sample(tasks.len(), tasks.len());
    let mut arrived = 0;
    for number in 0.. {
        // Once the list is used up, tasks are drawn from it at random.
        let at = order.get(number).copied().unwrap_or_else(|| rng.below(tasks.len() as u64) as usize);
        let task = &tasks[at];
        if arrived + task.gpu_milli > replay.outcome.gpu_milli_total {
            break;
        }
        arrived += task.gpu_milli;
        replay.arrive(number as u64, task)?;
    }
    replay.account.check_against(replay.bidders.iter().map(|(peer, bidder)| (replay.places[peer], bidder)))?;
    Ok(replay.outcome)
}

impl<'a> Replay<'a> {
    fn new(hosts: &'a [Host], settings: Settings) -> Self {
        let mut rng = SimRng::new(settings.seed, "market");
        let mut replay = Self {
            hosts,
            settings,
            view: LedgerIndex::default(),
            constraints: BTreeMap::new(),
            bidders: BTreeMap::new(),
            places: BTreeMap::new(),
            account: Account::new(hosts),
            updates: VecDeque::new(),
            behind: 0,
            now_ms: 1,
            outcome: Outcome::default(),
            rng: rng.clone(),
        };
        for (place, host) in hosts.iter().enumerate() {
            let peer = PeerId(rng.bytes());
            replay.places.insert(peer, place);
            let machine = machine(host);
            let mut bidder = Bidder::default();
            bidder.describe(&machine);
            replay.bidders.insert(peer, bidder);
            replay.view.machines.insert(peer, machine.into());
            replay.outcome.gpu_milli_total += host.gpus * 1000;
        }
        replay.rng = rng;
        replay
    }

    fn arrive(&mut self, number: u64, task: &Task) -> anyhow::Result<()> {
        self.outcome.tasks += 1;
        self.now_ms += BIDS_MS;
        let solicit = Solicit {
            auction: number,
            app: AppId { namespace: "default".into(), name: format!("task-{number}"), generation: 1 },
            service: SERVICE.into(),
            count: 1,
            need: task.need.clone(),
            image: IMAGE.into(),
            constraints: task.constraints.clone(),
            deadline_ms: BIDS_MS,
            ..Solicit::default()
        };
        self.constraints.insert(solicit.app.clone(), task.constraints.clone());
        let mut asked = self.choose(&solicit);
        asked.truncate(self.settings.asked_max);
        let next = asked.split_off(self.settings.bids.min(asked.len())).into();
        let mut auction = Auction {
            app: solicit.app.clone(),
            service: SERVICE.into(),
            revision: 1,
            former: None,
            slots: vec![Slot { slot: "1".into(), attempt: 1, of: 0 }],
            solicit: Arc::new(solicit),
            wanted: self.settings.bids,
            asked: asked.iter().copied().collect::<BTreeSet<_>>(),
            next,
            bids: BTreeMap::new(),
            declines: BTreeMap::new(),
            late: BTreeSet::new(),
            begun_ms: self.now_ms,
            round_ms: self.now_ms,
            deadline_ms: self.now_ms + BIDS_MS,
            alone: false,
            over_others: false,
            moves: false,
        };
        self.collect(&mut auction, asked);
        self.decide(&auction, task)?;
        while self.behind > self.settings.lag {
            self.spread();
        }
        Ok(())
    }

    /// The workload mix. It covers only the tasks that have reached the ledger.
    fn mix(&mut self) -> Arc<Mix> {
        self.view.mix_with(|app, _| self.constraints.get(app).map_or(&[], Vec::as_slice))
    }

    /// Selects the machines to contact, as a real steward does.
    fn choose(&mut self, solicit: &Solicit) -> Vec<PeerId> {
        let mix = self.mix();
        let view = &self.view;
        let allowed =
            |machine: &Machine| constraint::unmet(&solicit.constraints, &machine.name, &machine.labels).is_none();
        let machines = view.machines.iter().filter(|(_, machine)| allowed(machine));
        let candidates = machines
            .map(|(peer, machine)| Candidate::of(*peer, &machine.capacity, view.used(peer), &solicit.need, 1))
            .collect();
        let rng = &mut self.rng;
        choose(candidates, self.settings.bids, cost_by(view, &solicit.need, &mix), || rng.number())
    }

    /// Solicits bids, in as many rounds as the auction needs.
    fn collect(&mut self, auction: &mut Auction, mut ask: Vec<PeerId>) {
        let mix = self.mix();
        let images = Images { known: true, present: true, name: IMAGE };
        // The steward's identity does not affect a bid.
        let steward = PeerId([0; 32]);
        while !ask.is_empty() {
            for peer in std::mem::take(&mut ask) {
                self.outcome.asked += 1;
                let Some(bidder) = self.bidders.get_mut(&peer) else { continue };
                bidder.mix = mix.clone();
                let bid = BidId(self.rng.bytes());
                let now = Now { ms: self.now_ms, wall: self.now_ms };
                match bidder.solicited(now, steward, &auction.solicit, auction.deadline_ms, images, bid) {
                    BidResponse::Bid(bid) => {
                        auction.bids.insert(peer, bid);
                    }
                    BidResponse::Decline(decline) => {
                        self.outcome.declined += 1;
                        auction.declines.insert(peer, decline.reason);
                    }
                    BidResponse::Later => {}
                }
            }
            ask = auction.next_round(self.now_ms);
        }
    }

    fn decide(&mut self, auction: &Auction, task: &Task) -> anyhow::Result<()> {
        let awards = decide(&auction.slots, &auction.bids, SpreadCounts::default(), |_| None);
        let winner = awards.iter().next().map(|(peer, (bid, _))| (*peer, *bid));
        for (peer, bid) in &auction.bids {
            if Some(*peer) != winner.map(|(winner, _)| winner)
                && let Some(bidder) = self.bidders.get_mut(peer)
            {
                bidder.released(&bid.bid);
            }
        }
        let Some((peer, bid)) = winner else {
            self.outcome.waiting += 1;
            self.updates.push_back(Update::Waits(Box::new((auction.app.clone(), waits(auction)))));
            return Ok(());
        };
        let bidder = self.bidders.get_mut(&peer).context("an unknown peer won the auction")?;
        let Some(reservation) = bidder.reservation(&bid).cloned() else { bail!("the winner has no reservation") };
        let claim = claim(auction, bid, ClaimId(self.rng.bytes()), reservation.need_of(0), self.now_ms);
        self.account.take(self.hosts, self.places[&peer], &claim.need, &task.need)?;
        bidder.accept(&award(auction, bid), vec![(claim.clone(), spec(&claim))], None);
        self.outcome.gpu_milli_allocated += task.gpu_milli;
        self.updates.push_back(Update::Claim(peer, Box::new(claim)));
        self.behind += 1;
        Ok(())
    }

    /// Applies the oldest delayed update to the ledger.
    fn spread(&mut self) {
        match self.updates.pop_front() {
            Some(Update::Claim(peer, claim)) => {
                self.behind -= 1;
                self.view.claim(self.now_ms, peer, claim.id, Some(Arc::from(claim)));
            }
            Some(Update::Waits(updates)) => self.view.stewardship(PeerId([0; 32]), updates.0, updates.1),
            None => self.behind = 0,
        }
    }
}

fn machine(host: &Host) -> Machine {
    Machine {
        name: host.name.clone(),
        addresses: Vec::new(),
        labels: host.labels.clone(),
        capacity: host.capacity.clone(),
        allows: Vec::new(),
        protocol: 1,
        version: String::new(),
        life: 1,
        life_since: 0,
        draining: false,
        switched_off: false,
        label_overrides: Default::default(),
        restarting_until: None,
        executor: Executor::Null,
        network: None,
    }
}

fn waits(auction: &Auction) -> Stewardship {
    let pending = Pending {
        service: SERVICE.into(),
        count: 1,
        need: auction.solicit.need.clone(),
        priority: 0,
        rank: auction.solicit.rank,
        reasons: summary(&auction.declines),
        at_limit: false,
    };
    Stewardship { pending: vec![pending], ..Stewardship::default() }
}

fn claim(auction: &Auction, bid: BidId, id: ClaimId, need: Resources, now_ms: u64) -> Claim {
    let task = TaskId { app: auction.app.clone(), service: SERVICE.into(), slot: auction.slots[0].slot.clone() };
    Claim {
        id,
        task,
        attempt: 1,
        bid,
        revision: auction.revision,
        state: ClaimState::Running,
        need,
        accepted_at: now_ms,
        started_at: Some(now_ms),
        ..Claim::default()
    }
}

fn award(auction: &Auction, bid: BidId) -> Award {
    Award {
        auction: auction.solicit.auction,
        bid,
        app: auction.app.clone(),
        service: SERVICE.into(),
        revision: auction.revision,
        slots: auction.slots.clone(),
        image: IMAGE.into(),
        ..Award::default()
    }
}

fn spec(claim: &Claim) -> TaskSpec {
    TaskSpec { task: claim.task.clone(), attempt: claim.attempt, image: IMAGE.into(), ..TaskSpec::default() }
}
