//! Quotas and fair share: what each namespace holds, how much more it may have, and which namespace comes first.
//!
//! All amounts are in the dimensions of [`quota_amounts`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use crate::base::order::OrderBy;
use crate::model::namespace::{Quota, quota_amounts};
use crate::model::resources::DISK_BYTES;
use crate::model::{Claim, ClaimState, Resources};

/// A dominant share divided by a weight, in units of [`WHOLE`].
pub(crate) type Level = u128;
/// The level of a namespace of weight 1 that holds all of some resource.
pub const WHOLE: Level = 1 << 60;
/// The largest amount that one claim or machine counts for. A faulty one then cannot saturate a total, which would stay
/// too low after its removal.
const AMOUNT_MAX: u64 = 1 << 50;
/// The most that a namespace's volumes, its images or its guarantee count for, for the same reason.
const STORED_MAX: u64 = 1 << 56;
/// [`Shares::divide`] hands out this fraction of the remaining capacity in each step.
const STEPS: u32 = 16;

/// The position of a namespace in the order for free capacity. The smallest is served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Turn {
    beyond_guarantee: bool,
    level: Level,
}

/// The amounts that remain under a bound. A dimension that is absent is unlimited.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headroom(BTreeMap<String, u64>);

impl Headroom {
    pub fn under(bound: &Resources, used: &Resources) -> Self {
        let mut headroom = Self(bound.0.clone());
        headroom.take(used, 1);
        headroom
    }

    pub fn is_unlimited(&self) -> bool {
        self.0.is_empty()
    }

    /// The remaining amount of a bounded dimension.
    pub fn left(&self, name: &str) -> Option<u64> {
        self.0.get(name).copied()
    }

    /// The dimension that allows the fewest copies of `amounts`, and that number.
    pub fn scarcest<'a>(&self, amounts: &'a Resources) -> Option<(&'a str, u32)> {
        let each = amounts.0.iter().filter_map(|(name, amount)| Some((name, self.left(name)?.checked_div(*amount)?)));
        let (name, copies) = each.min_by_key(|(_, copies)| *copies)?;
        Some((name, u32::try_from(copies).unwrap_or(u32::MAX)))
    }

    pub fn copies(&self, amounts: &Resources) -> u32 {
        self.scarcest(amounts).map_or(u32::MAX, |(_, copies)| copies)
    }

    pub fn take(&mut self, amounts: &Resources, copies: u32) {
        for (name, left) in &mut self.0 {
            *left = left.saturating_sub(amounts.get(name).saturating_mul(copies.into()));
        }
    }

    pub fn give(&mut self, amounts: &Resources) {
        self.0.iter_mut().for_each(|(name, left)| *left = left.saturating_add(amounts.get(name)));
    }
}

/// `copies` times `amounts`.
pub fn times(amounts: &Resources, copies: u32) -> Resources {
    Resources(amounts.0.iter().map(|(name, amount)| (name.clone(), amount.saturating_mul(copies.into()))).collect())
}

fn at_most(mut amounts: Resources, most: u64) -> Resources {
    amounts.0.values_mut().for_each(|amount| *amount = most.min(*amount));
    amounts
}

/// The totals of one namespace's claims, volumes and images.
#[derive(Clone, Debug, Default)]
pub struct Account {
    pub quota: Quota,
    /// All claims that have not ended, the volumes and the images. The limit applies to these.
    pub held: Resources,
    /// The ordinary claims that are not stopping. They determine the share.
    pub active: Resources,
    /// What cannot be preempted: some of the active claims, and the volumes.
    pub pinned: Resources,
    /// The sizes of the volumes. They use the guarantee before any claim does.
    volumes: Resources,
    /// The size of the images in bytes, if the namespace has a disk limit. They take no capacity from tasks.
    pub image_bytes: u64,
    /// The number of the other active claims, by priority.
    priorities: BTreeMap<i32, u32>,
}

impl Account {
    /// The lowest priority of a claim that can be preempted.
    pub fn lowest_priority(&self) -> Option<i32> {
        self.priorities.keys().next().copied()
    }

    /// Whether the guarantee names a resource that a task uses.
    pub fn covers(&self, amounts: &Resources) -> bool {
        amounts.0.keys().any(|name| self.quota.guaranteed.get(name) > 0)
    }

    /// How many more such tasks fit into the guarantee in addition to `active`.
    pub fn guaranteed_copies(&self, active: &Resources, amounts: &Resources) -> u32 {
        if !self.covers(amounts) {
            return 0;
        }
        let mut left = Headroom::under(&self.quota.guaranteed, active);
        left.take(&self.volumes, 1);
        left.copies(amounts)
    }

    /// The part of `held` that belongs to claims.
    pub fn held_by_claims(&self) -> Resources {
        let mut held = self.held.clone();
        held.resize_disk(self.volumes.get(DISK_BYTES) + self.image_bytes, 0);
        held
    }

    /// The capacity that is promised to the namespace or that it cannot return.
    fn committed(&self) -> Resources {
        self.quota.guaranteed.most(&self.pinned)
    }
}

/// A service that competes for the free capacity of one machine.
#[derive(Clone, Debug)]
pub struct Contender<'a> {
    pub namespace: &'a str,
    pub amounts: Resources,
    pub count: u32,
}

/// The accounts of all namespaces. Each update costs the same, however many namespaces and claims there are.
#[derive(Clone, Debug, Default)]
pub struct Shares {
    /// The capacity of the machines that accept tasks.
    pub capacity: Resources,
    /// The sum of all guarantees.
    guaranteed: Resources,
    /// The sum of [`Account::committed`].
    committed: Resources,
    /// The sum of [`Account::active`].
    active: Resources,
    accounts: BTreeMap<String, Account>,
    over_limit: BTreeSet<String>,
    /// The accounts of the spare claims alone. They have the weights, but no guarantees and no limits.
    spare: Option<Box<Shares>>,
}

impl Shares {
    /// The accounts by which namespaces share spare capacity.
    pub fn spare(&self) -> &Shares {
        static EMPTY: LazyLock<Shares> = LazyLock::new(Shares::default);
        self.spare.as_deref().unwrap_or(&EMPTY)
    }

    /// The accounts that decide whose turn it is in a tier.
    pub fn tier(&self, is_spare: bool) -> &Shares {
        if is_spare { self.spare() } else { self }
    }

    /// Applies the change of one machine's capacity to both tiers.
    pub fn update_capacity(&mut self, before: Resources, after: Resources) {
        self.capacity.sub(&at_most(before, AMOUNT_MAX));
        self.capacity.add(&at_most(after, AMOUNT_MAX));
        self.spare.get_or_insert_default().capacity = self.capacity.clone();
    }

    pub fn account(&self, namespace: &str) -> &Account {
        static EMPTY: LazyLock<Account> = LazyLock::new(Account::default);
        self.accounts.get(namespace).unwrap_or(&EMPTY)
    }

    pub fn accounts(&self) -> impl Iterator<Item = (&str, &Account)> {
        self.accounts.iter().map(|(name, account)| (name.as_str(), account))
    }

    /// The namespaces whose active claims exceed their limit.
    pub fn over_limit(&self) -> &BTreeSet<String> {
        &self.over_limit
    }

    pub fn set_quota(&mut self, namespace: &str, quota: Quota) {
        self.spare.get_or_insert_default().accounts.entry(namespace.into()).or_default().quota.weight = quota.weight;
        let account = self.accounts.entry(namespace.into()).or_default();
        self.guaranteed.sub(&account.quota.guaranteed);
        self.committed.sub(&account.committed());
        account.quota = Quota { guaranteed: at_most(quota.guaranteed, STORED_MAX), ..quota };
        self.guaranteed.add(&account.quota.guaranteed);
        self.committed.add(&account.committed());
        self.check_limit(namespace);
    }

    /// Sets the bytes of every namespace's volumes and images. They never make a running task exceed the limit.
    pub fn set_stored(&mut self, volumes: &BTreeMap<&str, u64>, images: impl Fn(&str) -> u64) {
        for namespace in volumes.keys() {
            self.accounts.entry((*namespace).into()).or_default();
        }
        for (namespace, account) in &mut self.accounts {
            let before = account.volumes.get(DISK_BYTES);
            let after = volumes.get(namespace.as_str()).map_or(0, |bytes| STORED_MAX.min(*bytes));
            let image_bytes = STORED_MAX.min(images(namespace));
            if (before, account.image_bytes) == (after, image_bytes) {
                continue;
            }
            account.held.resize_disk(before + account.image_bytes, after + image_bytes);
            account.image_bytes = image_bytes;
            account.volumes.resize_disk(before, after);
            self.committed.sub(&account.committed());
            account.pinned.resize_disk(before, after);
            self.committed.add(&account.committed());
        }
    }

    /// Applies the change of a claim. `None` stands for a claim that is absent or does not count.
    pub fn update(&mut self, before: Option<&Claim>, after: Option<&Claim>) {
        let [before, after] = [before, after].map(|claim| claim.filter(|claim| !claim.state.has_ended()));
        let class = |claim: &Claim| (claim.state == ClaimState::Stopping, claim.pinned, claim.priority);
        if let (Some(old), Some(new)) = (before, after)
            && class(old) == class(new)
            && (&old.task.app.namespace, &old.need) == (&new.task.app.namespace, &new.need)
        {
            return;
        }
        before.into_iter().for_each(|claim| self.post(claim, false));
        after.into_iter().for_each(|claim| self.post(claim, true));
    }

    fn post(&mut self, claim: &Claim, adds: bool) {
        self.post_to(claim, adds, false);
    }

    /// A spare claim counts for the limit here, and for the share only in the accounts of its tier.
    fn post_to(&mut self, claim: &Claim, adds: bool, is_spare_tier: bool) {
        let namespace = &claim.task.app.namespace;
        let amounts = at_most(quota_amounts(&claim.need), AMOUNT_MAX);
        let apply = if adds { Resources::add } else { Resources::sub };
        let account = self.accounts.entry(namespace.clone()).or_default();
        apply(&mut account.held, &amounts);
        if claim.need.is_spare() && !is_spare_tier {
            self.spare.get_or_insert_default().post_to(claim, adds, true);
            return self.check_limit(namespace);
        }
        if claim.state == ClaimState::Stopping {
            return;
        }
        apply(&mut account.active, &amounts);
        apply(&mut self.active, &amounts);
        if claim.pinned {
            self.committed.sub(&account.committed());
            apply(&mut account.pinned, &amounts);
            self.committed.add(&account.committed());
        } else {
            let count = account.priorities.entry(claim.priority).or_default();
            *count = if adds { *count + 1 } else { count.saturating_sub(1) };
            if *count == 0 {
                account.priorities.remove(&claim.priority);
            }
        }
        self.check_limit(namespace);
    }

    fn check_limit(&mut self, namespace: &str) {
        let Account { quota, active, .. } = self.account(namespace);
        let spare = &self.spare().account(namespace).active;
        if quota.limit.0.iter().any(|(name, limit)| active.get(name).saturating_add(spare.get(name)) > *limit) {
            self.over_limit.insert(namespace.into());
        } else {
            self.over_limit.remove(namespace);
        }
    }

    /// The resource of which `amounts` is the largest part of the cluster, and that part divided by `weight`.
    pub fn dominant<'a>(&self, amounts: &'a Resources, weight: u32) -> Option<(&'a str, Level)> {
        let level = |(name, amount): (&'a String, &u64)| {
            let whole = Level::from(self.capacity.get(name)) * Level::from(weight);
            Some((name.as_str(), (Level::from(*amount) * WHOLE).checked_div(whole)?))
        };
        amounts.0.iter().filter_map(level).max_by_key(|(_, level)| *level)
    }

    /// The level of a namespace that holds `active`.
    pub fn level(&self, account: &Account, active: &Resources) -> Level {
        self.dominant(active, account.quota.weight).map_or(0, |(_, level)| level)
    }

    /// The turn of a namespace that holds `active` and asks for one task of `amounts`.
    pub fn turn(&self, account: &Account, active: &Resources, amounts: &Resources) -> Turn {
        Turn { beyond_guarantee: account.guaranteed_copies(active, amounts) == 0, level: self.level(account, active) }
    }

    /// The amounts that a guarantee protects. In a resource that it does not name, it protects the capacity that is
    /// guaranteed to no namespace.
    fn protection(&self, account: &Account) -> Headroom {
        let mut bound = Headroom::under(&self.capacity, &self.guaranteed);
        bound.0.extend(account.quota.guaranteed.0.clone());
        bound.take(&account.volumes, 1);
        bound
    }

    /// Returns those of a namespace's active claims that its guarantee does not protect, and the rest of the guarantee.
    ///
    /// Every peer that knows the same claims gets the same result, and the removal of a borrowed claim changes nothing
    /// for the others. Machines can therefore reclaim at the same time without taking too much.
    pub fn borrowed<'a>(&self, account: &Account, claims: Vec<&'a Claim>) -> (Vec<&'a Claim>, Headroom) {
        let mut left = self.protection(account);
        match account.quota.guaranteed.0.is_empty() {
            true => (claims.into_iter().filter(|claim| !claim.pinned).collect(), left),
            false => (beyond(claims, &mut left, |amounts| account.covers(amounts)), left),
        }
    }

    /// How much more work that cannot be preempted a namespace may run: the rest of its guarantee, plus the capacity
    /// that is neither guaranteed nor held by such work. Only resources that others are guaranteed are bounded.
    pub fn pinned_headroom(&self, account: &Account) -> Headroom {
        let own = &account.quota.guaranteed;
        let at_risk = self.guaranteed.0.iter().filter(|(name, all)| **all > own.get(name));
        let left = |name: &String| {
            let unpromised = self.capacity.get(name).saturating_sub(self.committed.get(name));
            (name.clone(), own.get(name).saturating_sub(account.pinned.get(name)).saturating_add(unpromised))
        };
        Headroom(at_risk.map(|(name, _)| left(name)).collect())
    }

    /// Estimates how many machines divide as much as `free` at this moment, from the capacity that the ledger shows as
    /// free in the whole cluster.
    pub fn machines_dividing(&self, free: &Headroom, contenders: &[Contender<'_>]) -> u32 {
        let all = Headroom::under(&self.capacity, &self.active);
        let ratio = |one: &Contender<'_>| all.copies(&one.amounts).checked_div(free.copies(&one.amounts));
        contenders.iter().filter_map(ratio).min().unwrap_or(1).max(1)
    }

    /// Divides a machine's free capacity by progressive filling, and returns the number of tasks of each contender. Of
    /// two contenders with the same turn, the earlier one is served first.
    ///
    /// A task raises its namespace's level as if each of `machines` had started one. Otherwise they would all give
    /// everything to the namespace that is slightly behind.
    pub fn divide(&self, mut free: Headroom, contenders: &[Contender<'_>], machines: u32) -> Vec<u32> {
        let mut standings: BTreeMap<&str, Standing<'_>> = BTreeMap::new();
        for Contender { namespace, .. } in contenders {
            standings.entry(namespace).or_insert_with(|| Standing::of(self.account(namespace)));
        }
        let mut counts = vec![0; contenders.len()];
        loop {
            let open = contenders.iter().enumerate().filter_map(|(at, one)| {
                let standing = &standings[one.namespace];
                let fits = free.copies(&one.amounts);
                let step = fits.div_ceil(STEPS).min(standing.limit.copies(&one.amounts)).min(one.count - counts[at]);
                (step > 0).then(|| (standing.turn(self, &one.amounts), at, step))
            });
            let Some((_, at, step)) = open.min() else { return counts };
            let Contender { namespace, amounts, .. } = &contenders[at];
            counts[at] += step;
            free.take(amounts, step);
            if let Some(standing) = standings.get_mut(namespace) {
                standing.active.add(&times(amounts, step));
                standing.expected.add(&times(amounts, step.saturating_mul(machines)));
                standing.limit.take(amounts, step);
            }
        }
    }
}

/// The amounts of one namespace during [`Shares::divide`].
struct Standing<'a> {
    account: &'a Account,
    /// With the tasks that this machine has handed out. A guarantee does not rely on an estimate.
    active: Resources,
    /// With the tasks that the other machines probably hand out too.
    expected: Resources,
    limit: Headroom,
}

impl<'a> Standing<'a> {
    fn of(account: &'a Account) -> Self {
        let limit = Headroom::under(&account.quota.limit, &account.held);
        Self { account, active: account.active.clone(), expected: account.active.clone(), limit }
    }

    fn turn(&self, shares: &Shares, amounts: &Resources) -> Turn {
        let beyond_guarantee = self.account.guaranteed_copies(&self.active, amounts) == 0;
        Turn { beyond_guarantee, level: shares.level(self.account, &self.expected) }
    }
}

/// The order in which claims give way: the lowest priority first, then the newest.
pub(crate) fn eviction_order(claim: &Claim) -> impl Ord + '_ {
    (claim.priority, Reverse((claim.accepted_at, claim.task.slot.len(), &claim.task.slot, claim.id)))
}

/// Fills `left` with the claims that give way last, and returns the others. A claim that cannot be preempted is never
/// returned, and any other claim that `qualifies` rejects always is. Spare claims give way first.
pub fn beyond<'a>(
    mut claims: Vec<&'a Claim>,
    left: &mut Headroom,
    qualifies: impl Fn(&Resources) -> bool,
) -> Vec<&'a Claim> {
    claims.order_by_key(|claim| Reverse((claim.pinned, !claim.need.is_spare(), eviction_order(claim))));
    claims.retain(|claim| {
        let amounts = quota_amounts(&claim.need);
        let stays = claim.pinned || qualifies(&amounts) && left.copies(&amounts) > 0;
        left.take(&amounts, stays.into());
        !stays
    });
    claims
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::base::ids::{AppId, ClaimId, TaskId};
    use crate::model::resources::CPU_MILLIS;

    pub fn cpu(millis: u64) -> Resources {
        Resources([(CPU_MILLIS.to_string(), millis)].into())
    }

    /// A running claim. A higher number is newer.
    pub fn claim(number: u8, namespace: &str, need: Resources) -> Claim {
        let task = TaskId { app: AppId { namespace: namespace.into(), ..AppId::default() }, ..TaskId::default() };
        let (id, state) = (ClaimId([number; 16]), ClaimState::Running);
        Claim { id, task, need, state, accepted_at: number.into(), ..Claim::default() }
    }

    pub fn cluster(capacity: Resources, quotas: &[(&str, Quota)], claims: &[Claim]) -> Shares {
        let mut shares = Shares { capacity, ..Shares::default() };
        quotas.iter().for_each(|(name, quota)| shares.set_quota(name, quota.clone()));
        claims.iter().for_each(|claim| shares.update(None, Some(claim)));
        shares
    }

    pub fn guarantee(millis: u64) -> Quota {
        Quota { guaranteed: cpu(millis), ..Quota::default() }
    }

    #[test]
    fn an_absurd_capacity_or_guarantee_leaves_no_trace_in_the_totals() {
        let mut shares = cluster(cpu(10), &[("a", guarantee(3)), ("b", guarantee(u64::MAX))], &[]);
        shares.update_capacity(Resources::default(), cpu(u64::MAX));
        shares.update_capacity(cpu(u64::MAX), Resources::default());
        shares.set_quota("b", Quota::default());
        assert_eq!([&shares.capacity, &shares.spare().capacity], [&cpu(10); 2]);
        assert_eq!([&shares.guaranteed, &shares.committed], [&cpu(3); 2]);
    }

    #[test]
    fn a_stopping_claim_counts_for_the_limit_but_not_for_the_share() {
        let running = claim(1, "a", cpu(3));
        let limited = Quota { limit: cpu(2), ..Quota::default() };
        let mut shares = cluster(cpu(10), &[("a", limited)], std::slice::from_ref(&running));
        assert!(shares.over_limit().contains("a"));
        let stopping = Claim { state: ClaimState::Stopping, ..running.clone() };
        shares.update(Some(&running), Some(&stopping));
        let account = shares.account("a");
        assert_eq!((&account.held, &account.active, account.lowest_priority()), (&cpu(3), &Resources::default(), None));
        assert!(shares.over_limit().is_empty());
        shares.update(Some(&stopping), Some(&Claim { state: ClaimState::Stopped, ..running }));
        assert_eq!(shares.account("a").held, Resources::default());
    }

    #[test]
    fn a_spare_claim_counts_for_the_limit_and_gives_way_first_but_uses_no_guarantee() {
        let claims = [claim(1, "a", Resources::of(3, 1).into_spare()), claim(2, "a", cpu(2))];
        let shares = cluster(cpu(10), &[("a", Quota { limit: cpu(4), ..guarantee(4) })], &claims);
        let account = shares.account("a");
        assert!(shares.over_limit().contains("a"));
        assert_eq!(account.guaranteed_copies(&account.active, &cpu(1)), 2);
        assert_eq!(shares.spare().account("a").active, Resources::of(3, 1));
        let mut limit = Headroom::under(&cpu(4), &Resources::default());
        assert_eq!(beyond(claims.iter().collect(), &mut limit, |_| true), [&claims[0]]);
    }

    #[test]
    fn free_capacity_goes_to_guarantees_and_then_by_weighted_dominant_share() {
        let divide = |capacity: Resources, quotas: &[(&str, Quota)], needs: [Resources; 2]| {
            let free = Headroom::under(&capacity, &Resources::default());
            let [a, b] = needs;
            let all = [("a", a), ("b", b)].map(|(namespace, amounts)| Contender { namespace, amounts, count: 99 });
            cluster(capacity, quotas, &[]).divide(free, &all, 1)
        };
        assert_eq!(divide(Resources::of(9, 18), &[], [Resources::of(1, 4), Resources::of(3, 1)]), [3, 2]);
        let same = || [cpu(1), cpu(1)];
        assert_eq!(divide(cpu(12), &[("b", Quota { weight: 2, ..Quota::default() })], same()), [4, 8]);
        assert_eq!(divide(cpu(12), &[("b", guarantee(10))], same()), [2, 10]);
        assert_eq!(divide(cpu(12), &[("a", Quota { limit: cpu(1), ..Quota::default() })], same()), [1, 11]);
    }

    #[test]
    fn machines_that_divide_at_once_do_not_all_favour_the_namespace_that_is_slightly_behind() {
        let divide = |capacity: u64, quota: Quota| {
            let shares = cluster(cpu(capacity), &[("a", quota)], &[claim(1, "a", cpu(90)), claim(2, "b", cpu(110))]);
            let free = Headroom::under(&cpu(10), &Resources::default());
            let all = ["a", "b"].map(|namespace| Contender { namespace, amounts: cpu(1), count: 99 });
            let machines = shares.machines_dividing(&free, &all);
            (machines, shares.divide(free, &all, machines))
        };
        assert_eq!(divide(210, Quota::default()), (1, vec![10, 0]));
        assert_eq!(divide(300, Quota::default()), (10, vec![6, 4]), "both namespaces end at 150");
        assert_eq!(divide(300, guarantee(98)), (10, vec![8, 2]));
    }

    #[test]
    fn a_guarantee_protects_the_highest_priorities_and_then_the_oldest() {
        let mut claims = [1, 2, 3, 4, 5].map(|number| claim(number, "a", cpu(2)));
        (claims[0].priority, claims[3].priority, claims[4].pinned) = (-1, 1, true);
        let shares = cluster(cpu(20), &[("a", guarantee(7))], &claims);
        let (borrowed, left) = shares.borrowed(shares.account("a"), claims.iter().collect());
        assert_eq!(borrowed.iter().map(|claim| claim.id.0[0]).collect::<Vec<_>>(), [3, 1]);
        assert_eq!(left.left(CPU_MILLIS), Some(1));
    }

    #[test]
    fn a_guarantee_of_cpu_does_not_protect_memory_that_is_guaranteed_to_others() {
        let claims = [1, 2].map(|number| claim(number, "a", Resources::of(1, 30)));
        let memory = Quota { guaranteed: Resources::of(1, 50), ..Quota::default() };
        let shares = cluster(Resources::of(10, 100), &[("a", guarantee(5)), ("b", memory)], &claims);
        assert_eq!(shares.borrowed(shares.account("a"), claims.iter().collect()).0, [&claims[1]]);
    }

    #[test]
    fn volumes_and_images_count_against_the_disk_quota_but_preempt_nothing() {
        let disk = |bytes| Resources([(DISK_BYTES.to_string(), bytes)].into());
        let quota = |guaranteed, limit| Quota { guaranteed: disk(guaranteed), limit: disk(limit), ..Quota::default() };
        let running = claim(1, "a", disk(10));
        let quotas = [("a", quota(30, 40)), ("b", quota(50, 100))];
        let mut shares = cluster(disk(100), &quotas, std::slice::from_ref(&running));
        shares.set_stored(&[("a", 35)].into(), |namespace| if namespace == "a" { 5 } else { 0 });
        let account = shares.account("a");
        assert_eq!((&account.held, account.held_by_claims()), (&disk(50), disk(10)));
        assert!(shares.over_limit().is_empty());
        assert_eq!(shares.pinned_headroom(account).left(DISK_BYTES), Some(15));
        assert_eq!(account.guaranteed_copies(&Resources::default(), &disk(1)), 0);
        assert_eq!(shares.borrowed(account, vec![&running]).0, [&running], "the volumes have used the guarantee");
        shares.set_stored(&BTreeMap::new(), |_| 0);
        let account = shares.account("a");
        assert_eq!((&account.held, shares.pinned_headroom(account).left(DISK_BYTES)), (&disk(10), Some(50)));
    }

    #[test]
    fn work_that_cannot_be_preempted_leaves_every_guarantee_available() {
        let copies = |shares: &Shares, name| shares.pinned_headroom(shares.account(name)).copies(&cpu(1));
        assert_eq!(copies(&cluster(cpu(10), &[], &[]), "fresh"), u32::MAX);
        let pinned = Claim { pinned: true, ..claim(1, "fresh", cpu(2)) };
        let shares = cluster(cpu(10), &[("a", guarantee(4)), ("b", guarantee(3))], &[pinned]);
        assert_eq!([copies(&shares, "fresh"), copies(&shares, "a")], [1, 5]);
    }
}
