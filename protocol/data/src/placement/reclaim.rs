//! Chooses the tasks that give way to a namespace that is entitled to their resources.
//!
//! A steward plans over all machines and names the victims. Each machine then repeats the plan for itself, with its own
//! knowledge, before it bids.
//!
//! # Invariants
//!
//! - Only a claim outside its namespace's guarantee gives way to another namespace, and every peer selects the same
//!   such claims.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::preemption::is_preemptible;
use super::shares::{Account, Headroom, Level, Shares, eviction_order, times};
use crate::base::ids::{ClaimId, PeerId};
use crate::base::order::OrderBy;
use crate::model::namespace::quota_amounts;
use crate::model::resources::{GPU_SHARE, GPU_WHOLE, GPUS, PORT_PREFIX};
use crate::model::{Claim, ClaimState, Resources};

/// A namespace gives way for fair share only while its level exceeds the other's by more than one part in this many.
const HYSTERESIS: Level = 100;

/// The tasks of one service that need resources.
#[derive(Clone, Debug)]
pub struct Request<'a> {
    pub namespace: &'a str,
    pub need: &'a Resources,
    pub priority: i32,
    pub count: u32,
    /// Whether all tasks must be placed, or none.
    pub gang: bool,
    /// Whether the tasks have waited long enough to preempt for fair share.
    pub has_waited: bool,
    /// The amounts that the namespace is about to get, and those that it is about to give up.
    pub gains: Resources,
    pub loses: Resources,
}

impl Request<'_> {
    fn adjusted(&self, amounts: &Resources) -> Resources {
        let mut amounts = amounts.clone();
        amounts.add(&self.gains);
        amounts.sub(&self.loses);
        amounts
    }
}

/// The reason why a request may preempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ground {
    /// Its namespace is below its guarantee. Borrowers give way.
    Guarantee,
    /// Borrowers whose namespace has a larger weighted share give way.
    Share,
    /// Its namespace is at its limit. That namespace's tasks of a lower priority give way.
    Priority,
}

/// A claim that gives way, and the resources that no earlier successor may need from it.
#[derive(Clone, Debug)]
pub struct Victim<'a> {
    pub claim: &'a Claim,
    pub frees: Resources,
}

/// The placement of one task. It may also use what the victims of earlier steps on its machine leave over.
#[derive(Clone, Debug)]
pub struct Step<'a> {
    pub machine: PeerId,
    /// The GPUs that the task gets.
    pub gpus: Resources,
    pub victims: Vec<Victim<'a>>,
}

/// A machine on which the tasks may run.
#[derive(Clone, Debug)]
pub struct Host<'a> {
    peer: PeerId,
    capacity: &'a Resources,
    taken: Resources,
    /// How many more of the tasks it may run.
    most: u32,
    /// The claims that could give way.
    claims: BTreeMap<ClaimId, Victim<'a>>,
    /// The claims whose turn has come, but that do not free enough yet, and their total.
    marked: Vec<Victim<'a>>,
    marked_frees: Resources,
}

impl<'a> Host<'a> {
    pub fn new(peer: PeerId, capacity: &'a Resources, claims: impl Iterator<Item = &'a Claim>, most: u32) -> Self {
        let live = claims.filter(|claim| !claim.state.has_ended());
        let mut claims: BTreeMap<ClaimId, Victim<'a>> =
            live.map(|claim| (claim.id, Victim { claim, frees: claim.need.clone() })).collect();
        let (mut taken, mut unavailable) = (Resources::default(), Vec::new());
        let mut left: BTreeMap<ClaimId, Resources> = BTreeMap::new();
        for claim in claims.values().map(|one| one.claim).collect::<Vec<_>>() {
            // A successor and its victims count once.
            let mut own = claim.need.clone();
            for id in &claim.takes_over {
                let Some(victim) = claims.get_mut(id) else { continue };
                inherit(left.entry(*id).or_insert_with(|| victim.claim.need.clone()), &mut own);
                // Victims end in any order, so a successor of several may come to need this one alone.
                victim.frees.sub(&claim.need);
                unavailable.push(claim.id);
                unavailable.extend((victim.claim.state < ClaimState::Stopping).then_some(*id));
            }
            taken.add(&own);
        }
        unavailable.iter().for_each(|id| drop(claims.remove(id)));
        Self { peer, capacity, taken, most, claims, marked: Vec::new(), marked_frees: Resources::default() }
    }

    /// Accounts for open bids and earmarks, and for the victims of those bids.
    pub fn reserve(&mut self, resources: &Resources, victims: impl Iterator<Item = ClaimId>) {
        self.taken.add(resources);
        victims.for_each(|id| drop(self.claims.remove(&id)));
    }

    /// Treats a claim as ended, if it is on this machine.
    pub fn release(&mut self, id: &ClaimId) {
        if let Some(old) = self.claims.remove(id) {
            self.taken.sub(&old.frees);
        }
    }

    /// Returns the GPUs for one task, if it fits once `freed` is free.
    fn fit(&self, need: &Resources, freed: &Resources) -> Option<Resources> {
        let mut taken = self.taken.clone();
        taken.sub(freed);
        if self.most == 0 || self.capacity.copies(&taken, need, 1) == 0 {
            return None;
        }
        let mut gpus = Resources::default();
        let share = Some(need.get(GPU_SHARE)).filter(|share| *share > 0);
        for amount in (0..need.get(GPUS)).map(|_| GPU_WHOLE).chain(share) {
            let open = self.capacity.gpus(&taken).filter(|(name, free)| *free >= amount && gpus.get(name) == 0);
            let (name, _) = open.min_by_key(|(_, free)| *free)?;
            gpus.set(name, amount);
        }
        Some(gpus)
    }
}

/// Moves as much as possible of `need` onto what a victim has `left`. Returns whether that was anything.
pub fn inherit(left: &mut Resources, need: &mut Resources) -> bool {
    let both = left.least(need);
    left.sub(&both);
    need.sub(&both);
    !both.0.is_empty()
}

/// Plans the placement of a request. The result is empty if the request is entitled to nothing.
///
/// `claims_in` lists a namespace's active claims on all machines. `preference` excludes a claim with `None`, and
/// otherwise ranks it before any other criterion, lowest first.
pub fn plan<'a>(
    shares: &'a Shares,
    request: &Request<'_>,
    claims_in: impl Fn(&str) -> Vec<&'a Claim>,
    hosts: impl FnOnce() -> Vec<Host<'a>>,
    preference: impl Fn(&Claim) -> Option<u8>,
) -> Vec<Step<'a>> {
    plan_sparing(shares, request, claims_in, hosts, preference, |_| false)
}

/// Like [`plan`], but a claim that `is_spared` gives way only to a guarantee, and after the others of its rank.
#[doc(hidden)]
pub fn plan_sparing<'a>(
    shares: &'a Shares,
    request: &Request<'_>,
    claims_in: impl Fn(&str) -> Vec<&'a Claim>,
    hosts: impl FnOnce() -> Vec<Host<'a>>,
    preference: impl Fn(&Claim) -> Option<u8>,
    is_spared: impl Fn(&Claim) -> bool,
) -> Vec<Step<'a>> {
    let Some(mut planner) = Planner::new(shares, request, &claims_in) else { return Vec::new() };
    let is_guaranteed = planner.ground == Ground::Guarantee;
    let preference = |claim: &Claim| {
        let rank = preference(claim)?;
        let is_last = is_spared(claim);
        (is_guaranteed || !is_last).then_some((rank, is_last))
    };

    let mut hosts = hosts();
    hosts.iter_mut().for_each(|host| planner.fill(host));
    let mut queues = planner.queues(&mut hosts, &claims_in, preference);
    while planner.left > 0 {
        queues.retain(|namespace, queue| !queue.is_empty() && namespace.is_none_or(|name| planner.is_above(name)));
        let first = queues.iter_mut().max_by_key(|(namespace, _)| namespace.map_or(Level::MAX, |n| planner.level(n)));
        let Some((at, victim)) = first.and_then(|(_, queue)| queue.pop_front()) else { break };
        let host = &mut hosts[at];
        host.marked_frees.add(&victim.frees);
        host.marked.push(victim);
        planner.fill(host);
    }
    if request.gang && planner.left > 0 { Vec::new() } else { planner.steps }
}

/// Victims with the index of their host, in the order in which they give way. For fair share each namespace has its own
/// queue. The queue without a namespace comes first.
type Queues<'a> = BTreeMap<Option<&'a str>, VecDeque<(usize, Victim<'a>)>>;

/// The state of a plan.
struct Planner<'a, 'r> {
    shares: &'a Shares,
    request: &'r Request<'r>,
    ground: Ground,
    amounts: Resources,
    /// The number of tasks that remain to be placed.
    left: u32,
    limit: Headroom,
    /// The active amounts of the requesting namespace after the next task, or after the whole gang.
    goal: Resources,
    /// The amounts that other namespaces have lost so far.
    lost: BTreeMap<&'a str, Resources>,
    steps: Vec<Step<'a>>,
}

impl<'a, 'r> Planner<'a, 'r> {
    /// Determines the ground of a request. It looks at no machine, so a request without one costs little.
    fn new(shares: &'a Shares, request: &'r Request<'r>, claims_in: &impl Fn(&str) -> Vec<&'a Claim>) -> Option<Self> {
        let (account, amounts) = (shares.account(request.namespace), quota_amounts(request.need));
        let active = request.adjusted(&account.active);
        let least = if request.gang { request.count } else { 1 };
        let mut limit = Headroom::under(&account.quota.limit, &request.adjusted(&account.held));
        let mut guaranteed = account.guaranteed_copies(&active, &amounts);
        if guaranteed >= least {
            let (_, mut protection) = shares.borrowed(account, claims_in(request.namespace));
            protection.give(&request.loses);
            protection.take(&request.gains, 1);
            guaranteed = guaranteed.min(protection.copies(&amounts));
        }
        let (ground, left) = if limit.copies(&amounts) < least {
            // Tasks that are already stopping may make enough room.
            limit = Headroom::under(&account.quota.limit, &active);
            let lowest = Claim { priority: account.lowest_priority()?, ..Claim::default() };
            // Above a limit that was lowered, a victim's resources are not the namespace's to use again.
            let is_over = |name: &String| account.quota.limit.0.get(name).is_some_and(|most| active.get(name) > *most);
            let applies = !amounts.0.keys().any(is_over)
                && limit.copies(&amounts) < least
                && is_preemptible(&lowest, request.priority);
            applies.then_some((Ground::Priority, request.count))?
        } else if guaranteed >= least {
            (Ground::Guarantee, request.count.min(guaranteed).min(limit.copies(&amounts)))
        } else {
            request.has_waited.then_some((Ground::Share, request.count.min(limit.copies(&amounts))))?
        };
        let mut goal = active;
        goal.add(&times(&amounts, least));
        let (lost, steps) = (BTreeMap::new(), Vec::new());
        let planner = Self { shares, request, ground, amounts, left, limit, goal, lost, steps };
        (ground != Ground::Share || shares.accounts().any(|(name, _)| planner.is_above(name))).then_some(planner)
    }

    fn goal_level(&self) -> Level {
        self.shares.level(self.shares.account(self.request.namespace), &self.goal)
    }

    /// A namespace's level after its losses so far, and after it has also lost `more`.
    fn level_without(&self, namespace: &str, more: &Resources) -> Level {
        let account = self.shares.account(namespace);
        let mut active = account.active.clone();
        self.lost.get(namespace).into_iter().chain([more]).for_each(|lost| active.sub(lost));
        self.shares.level(account, &active)
    }

    fn level(&self, namespace: &str) -> Level {
        self.level_without(namespace, &Resources::default())
    }

    /// Whether a namespace is far enough above the requesting one to give way for fair share.
    fn is_above(&self, namespace: &str) -> bool {
        let goal = self.goal_level();
        namespace != self.request.namespace && self.level(namespace) > goal + goal / HYSTERESIS
    }

    /// Takes the claims that may give way out of the hosts, and orders them.
    fn queues(
        &self,
        hosts: &mut [Host<'a>],
        claims_in: &impl Fn(&str) -> Vec<&'a Claim>,
        preference: impl Fn(&Claim) -> Option<(u8, bool)>,
    ) -> Queues<'a> {
        let mut borrowed: BTreeMap<&str, Option<BTreeSet<ClaimId>>> = BTreeMap::new();
        let mut gives_way = |claim: &'a Claim| {
            let (namespace, is_stopping) = (claim.task.app.namespace.as_str(), claim.state == ClaimState::Stopping);
            if self.ground == Ground::Priority || namespace == self.request.namespace {
                let is_lower = !is_stopping && !claim.pinned && is_preemptible(claim, self.request.priority);
                return self.ground == Ground::Priority && namespace == self.request.namespace && is_lower;
            }
            let account = self.shares.account(namespace);
            let ids = borrowed.entry(namespace).or_insert_with(|| {
                let list = || self.shares.borrowed(account, claims_in(namespace)).0.iter().map(|one| one.id).collect();
                (self.ground == Ground::Guarantee || self.is_above(namespace)).then(list)
            });
            ids.as_ref().is_some_and(|ids| if is_stopping { borrows(account, claim) } else { ids.contains(&claim.id) })
        };
        let mut all = Vec::new();
        for (at, host) in hosts.iter_mut().enumerate() {
            let victims = std::mem::take(&mut host.claims).into_values();
            let ranked = victims.filter_map(|victim| Some((preference(victim.claim)?, victim)));
            let mut victims: Vec<_> = ranked.filter(|(_, victim)| gives_way(victim.claim)).collect();
            victims.order_by_key(|(_, victim)| Reverse(eviction_order(victim.claim)));
            let mut counts: BTreeMap<Option<&str>, u32> = BTreeMap::new();
            for (rank, mut victim) in victims {
                // No quota entitles a namespace to another's port.
                if self.ground != Ground::Priority {
                    victim.frees.0.retain(|name, _| !name.starts_with(PORT_PREFIX));
                }
                let claim = victim.claim;
                let is_running = claim.state < ClaimState::Stopping;
                let queue = (is_running && self.ground == Ground::Share).then_some(claim.task.app.namespace.as_str());
                // For fair share a namespace gives way where it has the most tasks. Machines then keep a mix of
                // namespaces, which is the only way to use up resources that each needs in different proportions.
                let count = counts.entry(queue).or_default();
                *count += u32::from(queue.is_some());
                all.push((
                    (rank, is_running, claim.priority, Reverse(*count), eviction_order(claim)),
                    queue,
                    at,
                    victim,
                ));
            }
        }
        all.order_by(|(one, ..), (other, ..)| one.cmp(other));
        let mut queues = Queues::new();
        all.into_iter().for_each(|(_, queue, at, victim)| queues.entry(queue).or_default().push_back((at, victim)));
        queues
    }

    /// Returns the GPUs for one task, if it fits on a host and under the limit once `freed` is free.
    fn fit(&self, host: &Host<'_>, freed: &Resources) -> Option<Resources> {
        let gpus = host.fit(self.request.need, freed)?;
        let mut limit = self.limit.clone();
        if self.ground == Ground::Priority {
            limit.give(&quota_amounts(freed));
        }
        (limit.copies(&self.amounts) > 0).then_some(gpus)
    }

    /// Places tasks on a host for as long as its free capacity and its marked claims suffice.
    fn fill(&mut self, host: &mut Host<'a>) {
        while self.left > 0
            && let Some(mut gpus) = self.fit(host, &host.marked_frees)
        {
            // Spare the claims that are not needed, starting with those whose turn came last.
            let (mut victims, mut freed) = (Vec::new(), std::mem::take(&mut host.marked_frees));
            for victim in std::mem::take(&mut host.marked).into_iter().rev() {
                freed.sub(&victim.frees);
                if let Some(others) = self.fit(host, &freed) {
                    gpus = others;
                    host.marked_frees.add(&victim.frees);
                    host.marked.push(victim);
                } else {
                    freed.add(&victim.frees);
                    victims.push(victim);
                }
            }
            host.marked.reverse();
            if !self.take_from(&victims) {
                return;
            }
            host.taken.sub(&freed);
            host.taken.add(&self.request.need.without_gpus());
            host.taken.add(&gpus);
            host.most -= 1;
            if self.ground == Ground::Priority {
                self.limit.give(&quota_amounts(&freed));
            }
            self.limit.take(&self.amounts, 1);
            if !self.request.gang {
                self.goal.add(&self.amounts);
            }
            self.left -= 1;
            self.steps.push(Step { machine: host.peer, gpus, victims });
        }
    }

    /// Records the losses of the victims' namespaces, unless one would end up below the requesting namespace. That rule
    /// keeps two namespaces from taking the same capacity back and forth.
    fn take_from(&mut self, victims: &[Victim<'a>]) -> bool {
        if self.ground != Ground::Share {
            return true;
        }
        let mut losses: BTreeMap<&'a str, Resources> = BTreeMap::new();
        for claim in victims.iter().map(|victim| victim.claim).filter(|claim| claim.state < ClaimState::Stopping) {
            losses.entry(&claim.task.app.namespace).or_default().add(&quota_amounts(&claim.need));
        }
        let goal = self.goal_level();
        let is_fair = losses.iter().all(|(name, loss)| self.is_above(name) && self.level_without(name, loss) >= goal);
        for (namespace, loss) in losses.into_iter().filter(|_| is_fair) {
            self.lost.entry(namespace).or_default().add(&loss);
        }
        is_fair
    }
}

/// Whether a stopping claim holds more than its namespace is guaranteed. Its grace period may then be cut short.
fn borrows(account: &Account, claim: &Claim) -> bool {
    let exceeds = |(name, guaranteed): (&String, &u64)| account.held.get(name) > *guaranteed;
    !account.covers(&quota_amounts(&claim.need)) || account.quota.guaranteed.0.iter().any(exceeds)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::namespace::Quota;
    use crate::placement::shares::tests::{claim, cluster, cpu, guarantee};

    fn request(need: &Resources, count: u32) -> Request<'_> {
        let (gains, loses) = Default::default();
        Request { namespace: "new", need, priority: 0, count, gang: false, has_waited: true, gains, loses }
    }

    /// Plans on two machines of one size, which have the even and the odd claims. Returns each step's victims.
    fn victims(each: &Resources, quotas: &[(&str, Quota)], claims: &[Claim], request: &Request<'_>) -> Vec<Vec<u8>> {
        let shares = cluster(quota_amounts(&times(each, 2)), quotas, claims);
        let active = claims.iter().filter(|claim| claim.state < ClaimState::Stopping);
        let claims_in = |name: &str| active.clone().filter(|claim| claim.task.app.namespace == name).collect();
        let host = |n: u8| Host::new(PeerId([n; 32]), each, claims.iter().filter(|one| one.id.0[0] % 2 == n), 99);
        let steps = plan(&shares, request, claims_in, || vec![host(0), host(1)], |_| Some(0));
        steps.iter().map(|step| step.victims.iter().map(|victim| victim.claim.id.0[0]).collect()).collect()
    }

    fn full(count: u8, size: u64) -> Vec<Claim> {
        (1..=count).map(|number| claim(number, "old", cpu(size))).collect()
    }

    #[test]
    fn a_spared_claim_gives_way_only_to_a_guarantee_and_last() {
        let (each, need, claims) = (cpu(4), cpu(1), full(4, 1));
        let taken = |quota: Quota| -> Vec<u8> {
            let shares = cluster(cpu(4), &[("new", quota)], &claims);
            let claims_in = |name: &str| claims.iter().filter(|claim| claim.task.app.namespace == name).collect();
            let hosts = || vec![Host::new(PeerId([0; 32]), &each, claims.iter(), 99)];
            let is_spared = |claim: &Claim| claim.id.0[0] > 1;
            let steps = plan_sparing(&shares, &request(&need, 2), claims_in, hosts, |_| Some(0), is_spared);
            steps.iter().flat_map(|step| &step.victims).map(|victim| victim.claim.id.0[0]).collect()
        };

        assert_eq!(taken(Quota::default()), [1]);
        assert_eq!(taken(guarantee(2)), [1, 4]);
    }

    #[test]
    fn a_guarantee_does_not_take_a_port() {
        let mut need = cpu(1);
        need.set(Resources::port(8080), 1);
        let claims = [claim(1, "old", need.clone()), claim(2, "old", need.clone())];
        assert!(victims(&cpu(4), &[("new", guarantee(3))], &claims, &request(&need, 1)).is_empty());
    }

    #[test]
    fn a_priority_preempts_at_the_limit_but_not_above_it() {
        let (need, claims) = (cpu(1), [claim(1, "new", cpu(1)), claim(2, "new", cpu(1))]);
        let urgent = Request { priority: 10, ..request(&need, 1) };
        let steps = |limit| {
            let quotas = [("new", Quota { limit: cpu(limit), ..Quota::default() })];
            victims(&cpu(4), &quotas, &claims, &urgent).len()
        };
        assert_eq!([steps(2), steps(1), steps(0)], [1, 0, 0]);
    }

    #[test]
    fn a_guarantee_takes_the_lowest_priority_and_then_the_newest_but_no_other_guarantee() {
        let mut claims = full(8, 1);
        claims[0].priority = -1;
        let quotas = |old, new| [("old", guarantee(old)), ("new", guarantee(new))];
        assert_eq!(victims(&cpu(4), &quotas(0, 3), &claims, &request(&cpu(1), 9)), [[1], [8], [7]]);
        assert_eq!(victims(&cpu(4), &quotas(6, 3), &claims, &request(&cpu(1), 9)), [[1], [8]]);
        claims[0].pinned = true;
        assert_eq!(victims(&cpu(4), &quotas(0, 1), &claims, &request(&cpu(1), 9)), [[8]]);
    }

    #[test]
    fn small_tasks_share_a_victim_and_use_stopping_claims_first() {
        let (mut claims, quotas) = (full(2, 4), [("new", guarantee(3))]);
        assert_eq!(victims(&cpu(4), &quotas, &claims, &request(&cpu(1), 9)), [vec![2], vec![], vec![]]);
        claims[0].state = ClaimState::Stopping;
        claims.push(Claim { takes_over: vec![claims[0].id], ..claim(3, "other", cpu(3)) });
        assert_eq!(victims(&cpu(4), &quotas, &claims, &request(&cpu(1), 2)), [[1], [2]]);
    }

    #[test]
    fn no_task_gets_the_part_of_a_victim_that_another_successor_needs() {
        let stopping = |number, size| Claim { state: ClaimState::Stopping, ..claim(number, "old", cpu(size)) };
        let (small, large) = (stopping(2, 1), stopping(4, 2));
        let successor = |number, over: &[&Claim]| Claim {
            takes_over: over.iter().map(|victim| victim.id).collect(),
            ..claim(number, "other", cpu(1))
        };
        // In the order of their IDs, the successors seem to leave half of the large victim.
        let successors = [successor(6, &[&small, &large]), successor(8, &[&large]), successor(10, &[&small])];
        let claims = [&[small, large, claim(12, "old", cpu(2)), claim(1, "other", cpu(5))], &successors[..]].concat();
        let quotas = [("new", guarantee(2)), ("other", guarantee(8))];
        assert_eq!(victims(&cpu(5), &quotas, &claims, &request(&cpu(1), 2)), [[12]]);
    }

    #[test]
    fn fair_share_stops_at_equal_weighted_shares_whatever_the_priority() {
        let (claims, need) = (full(12, 1), cpu(1));
        let urgent = Request { priority: 1_000, ..request(&need, 99) };
        let count = |weight, request| {
            victims(&cpu(6), &[("new", Quota { weight, ..Quota::default() })], &claims, request).len()
        };
        assert_eq!([count(1, &urgent), count(2, &urgent)], [6, 8]);
        let early = Request { has_waited: false, ..urgent.clone() };
        let gangs = [6, 7].map(|count| Request { gang: true, ..request(&need, count) });
        assert_eq!([count(1, &early), count(1, &gangs[0]), count(1, &gangs[1])], [0, 6, 0]);
    }

    #[test]
    fn an_odd_task_does_not_change_hands() {
        let mut claims = full(6, 1);
        (claims[0].task.app.namespace, claims[1].task.app.namespace) = ("new".into(), "new".into());
        claims[2].task.app.namespace = "third".into();
        assert!(victims(&cpu(3), &[], &claims, &request(&cpu(1), 9)).is_empty());
    }

    #[test]
    fn at_the_limit_a_higher_priority_replaces_tasks_of_its_own_namespace() {
        let claims = [claim(1, "new", cpu(1)), claim(2, "new", cpu(1)), claim(3, "old", cpu(1))];
        let (quotas, need) = ([("new", Quota { limit: cpu(2), ..Quota::default() })], cpu(1));
        assert_eq!(victims(&cpu(9), &quotas, &claims, &Request { priority: 10, ..request(&need, 9) }), [[2], [1]]);
        assert!(victims(&cpu(9), &quotas, &claims, &Request { priority: 9, ..request(&need, 9) }).is_empty());
    }

    #[test]
    fn only_the_holder_of_a_gpu_gives_way_for_it() {
        let with = |name: &str, amount| Resources([("cpu_millis".to_string(), 1), (name.to_string(), amount)].into());
        let mut each = with("gpu_milli:0", GPU_WHOLE);
        each.add(&cpu(8));
        let claims = [1, 2].map(|number| claim(number, "old", with("gpu_milli:0", 600)));
        let claims = [&claims[..], &[claim(4, "old", cpu(1))]].concat();
        let quotas = [("new", Quota { guaranteed: with(GPU_SHARE, GPU_WHOLE), ..Quota::default() })];
        assert_eq!(victims(&each, &quotas, &claims, &request(&with(GPUS, 1), 2)), [[2]]);
    }
}
