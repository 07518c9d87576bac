//! Decides when a host's certificate is ordered, with which challenge and by which machine.
//!
//! Every peer computes the same answer from the ledger. The delays keep the cluster within the rate limits of Let's
//! Encrypt, whichever machines place the orders.

mod budgets;
mod timing;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use self::budgets::{Buckets, has_room};
pub(crate) use self::budgets::{Limit, Stored};
use crate::base::ids::{PeerId, rendezvous, ring};
use crate::base::order::OrderBy;
use crate::ledger::index::certificates::Certificates;
use crate::model::certificate::{
    AcmePolicy, CertificateFacts, ChallengeType, Failure, Orders, Running, Success, local_domain,
};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
pub(crate) const WEEK: u64 = 7 * DAY;

/// After this many failures of a wildcard, the names below it order their own certificates.
const WILDCARD_FAILURES_MAX: u32 = 3;
/// How long an order keeps other machines from ordering, in ms. The daemon ends an order sooner.
const RUNNING_MS_MAX: u64 = 15 * MINUTE;
/// How long one ranking of the machines lasts, in ms. A live machine that cannot order delays a host only this long.
const TURN_MS: u64 = 10 * MINUTE;
/// A time that is further ahead of the clock does not count, or one wrong clock could suspend the orders.
const AHEAD_MS_MAX: u64 = 10 * MINUTE;

/// A host that gets its certificate through ACME.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Need<'a> {
    pub host: &'a str,
    pub namespace: &'a str,
    /// The stored certificate, which may be from another directory.
    pub held: Option<&'a CertificateFacts>,
    /// The timestamp of its secret, or 0.
    pub version: u64,
    pub wildcard: Option<Wildcard<'a>>,
}

/// A wildcard of the same namespace that covers a host.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wildcard<'a> {
    pub host: &'a str,
    pub held: Option<&'a CertificateFacts>,
    /// False if its certificate comes from a user.
    pub is_ordered: bool,
}

/// A live machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub peer: PeerId,
    /// Whether it may be a steward. Such a machine has not just started, and is not about to stop.
    pub is_eligible: bool,
}

/// What happens next for a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next<'a> {
    /// Nothing, until the renewal at this time.
    Renew(u64),
    Running(PeerId),
    /// The back-off ends at this time.
    Retry(u64),
    /// A limit is reached, at least until this time.
    Limited(Limit<'a>, u64),
    /// The namespace has used its share of the stored certificates.
    Full,
    /// Nothing, because the certificate of a wildcard serves the host.
    Covered,
    /// The certificate of this wildcard is about to serve it.
    AwaitsWildcard(&'a str),
    /// DNS has no address for the host. The order waits for one until this time.
    AwaitsAddress(u64),
    /// No public authority signs names in this top-level domain.
    Local(&'static str),
    /// No live machine can answer a challenge for the host.
    Unanswerable,
    /// The machines that this peer has just lost may be ordering.
    CutOff,
    Order {
        by: PeerId,
        challenge: ChallengeType,
        is_renewal: bool,
    },
}

/// The orders at the current directory, at one moment.
pub(crate) struct Planner<'a> {
    pub policy: &'a AcmePolicy,
    pub all: &'a Certificates,
    pub now: u64,
    pub live: Vec<Candidate>,
    /// Whether this peer reaches at most half of the members.
    pub is_minority: bool,
    /// Whether it has lost the others only recently.
    pub is_newly_cut_off: bool,
    /// Whether the cluster has several namespaces.
    pub is_shared: bool,
}

impl<'a> Planner<'a> {
    fn is_past(&self, at: u64) -> bool {
        at <= self.now.saturating_add(AHEAD_MS_MAX)
    }

    fn is_within(&self, at: u64, period_ms: u64) -> bool {
        self.is_past(at) && self.now < at.saturating_add(period_ms)
    }

    /// The version of the setting.
    pub fn version(&self) -> Option<u64> {
        self.all.setting().map(|setting| setting.version)
    }

    fn orders(&self, host: &'a str) -> impl Iterator<Item = (PeerId, &'a Orders)> + use<'a> {
        let directory = &self.policy.directory;
        self.all.orders_of(host).filter(move |(_, orders)| orders.directory == *directory)
    }

    pub fn last_success(&self, host: &'a str) -> Option<(PeerId, &'a Success)> {
        let all = self.orders(host).filter_map(|(owner, orders)| Some((owner, orders.success.as_ref()?)));
        all.filter(|(_, success)| self.is_past(success.began_at)).max_by_key(|(_, success)| success.began_at)
    }

    /// The latest failure, unless a success has followed.
    pub fn last_failure(&self, host: &'a str) -> Option<(PeerId, &'a Failure)> {
        let succeeded = self.last_success(host).map(|(_, success)| success.began_at);
        let all = self.orders(host).filter_map(|(owner, orders)| Some((owner, orders.failure.as_ref()?)));
        // No machine can delete the record of one that has left, so its failure must expire.
        let open = all.filter(|(_, one)| Some(one.began_at) > succeeded && self.is_within(one.ended_at, 2 * WEEK));
        open.max_by_key(|(_, failure)| failure.began_at)
    }

    /// The number of consecutive failures since an administrator last set the policy.
    pub fn failures(&self, host: &'a str) -> u32 {
        let version = self.version();
        self.last_failure(host).filter(|(_, last)| Some(last.version) == version).map_or(0, |(_, last)| last.count)
    }

    /// The earliest order that a live machine has announced and not ended. The others give way to it.
    pub fn running(&self, host: &'a str) -> Option<(PeerId, &'a Running)> {
        let all = self.orders(host).filter_map(|(owner, orders)| Some((owner, orders.running.as_ref()?)));
        let counts = |(owner, running): &(PeerId, &Running)| {
            self.is_within(running.began_at, RUNNING_MS_MAX) && self.live.iter().any(|one| one.peer == *owner)
        };
        all.filter(counts).min_by_key(|(owner, running)| (running.began_at, *owner))
    }

    /// The stored certificate, if it is from the current directory.
    pub fn current(&self, need: &Need<'a>) -> Option<&'a CertificateFacts> {
        need.held.filter(|held| held.directory.as_ref() == Some(&self.policy.directory))
    }

    /// The reason of the host itself why no order may begin now. The order that began at `except` does not count.
    pub fn obstacle(&self, need: &Need<'a>, except: Option<u64>) -> Option<Next<'a>> {
        match self.current(need) {
            Some(held) => {
                let due = self.renewal(need, held, except);
                if self.now < due {
                    return Some(Next::Renew(due));
                }
            }
            None => {
                if let Some(domain) = local_domain(need.host).filter(|_| self.policy.root.is_none()) {
                    return Some(Next::Local(domain));
                }
            }
        }
        let is_new = self.current(need).is_none() || self.is_forced(need);
        let cut_off = (is_new && self.is_newly_cut_off).then_some(Next::CutOff);
        let retry = || Some(self.retry(need.host, except)).filter(|at| self.now < *at).map(Next::Retry);
        self.cover(need).or(cut_off).or_else(retry)
    }

    /// Whether a wildcard spares the host an order. A host with a certificate of its own keeps it, as a renewal is free.
    fn cover(&self, need: &Need<'a>) -> Option<Next<'a>> {
        let wildcard = need.wildcard.filter(|_| need.held.is_none_or(|held| held.not_after <= self.now))?;
        let serves = |held: &CertificateFacts| {
            let is_current = held.directory.as_ref().is_none_or(|directory| *directory == self.policy.directory);
            is_current && held.covers(need.host) && self.is_past(held.not_before) && self.now < held.last_part(6)
        };
        if wildcard.held.is_some_and(serves) {
            return Some(Next::Covered);
        }
        let is_coming = wildcard.is_ordered
            && self.challenge(wildcard.host).is_some()
            && self.failures(wildcard.host) < WILDCARD_FAILURES_MAX
            && self.retry(wildcard.host, None) < self.now + TURN_MS;
        is_coming.then_some(Next::AwaitsWildcard(wildcard.host))
    }

    fn can_answer(&self, peer: &PeerId, challenge: ChallengeType) -> bool {
        self.all.challenge_types.get(peer).is_some_and(|types| types.contains(&challenge))
    }

    /// The challenge that worked last, or the next one after a challenge that failed.
    fn challenge(&self, host: &'a str) -> Option<ChallengeType> {
        let mut usable = vec![ChallengeType::Http, ChallengeType::TlsAlpn, ChallengeType::Dns];
        if host.starts_with("*.") || self.awaits_address(host).is_some() {
            usable = vec![ChallengeType::Dns];
        }
        usable.retain(|challenge| self.live.iter().any(|one| self.can_answer(&one.peer, *challenge)));
        let next = match (self.last_failure(host).filter(|_| !self.has_moved(host)), self.last_success(host)) {
            (Some((_, failure)), _) if failure.is_challenge => usable.iter().find(|one| **one > failure.challenge),
            (Some((_, failure)), _) => usable.iter().find(|one| **one == failure.challenge),
            (None, success) => usable.iter().find(|one| success.is_some_and(|(_, last)| last.challenge == **one)),
        };
        next.or(usable.first()).copied()
    }

    /// The live machines in the order in which they get a host's turn. One that has failed passes its turn on, because
    /// it may be the only one without a route to the directory.
    pub fn ranking(&self, host: &'a str) -> Vec<PeerId> {
        let failed = self.last_failure(host).map(|(owner, _)| owner);
        let (key, mut live) = (rendezvous(ring(host.as_bytes()), self.now / TURN_MS), self.live.clone());
        live.order_by_cached_key(|one| {
            (!one.is_eligible, Some(one.peer) == failed, Reverse(rendezvous(key, one.peer.ring())), one.peer)
        });
        live.into_iter().map(|one| one.peer).collect()
    }

    /// Decides the next step for each host. `stored` lists the stored certificates by namespace.
    ///
    /// What is left of a limit goes to the namespace that has used the least of it. Within a namespace, hosts with fewer
    /// failures come first.
    pub fn plan(&self, mut needs: Vec<Need<'a>>, stored: &BTreeMap<&str, Stored>) -> BTreeMap<&'a str, Next<'a>> {
        needs.order_by_cached_key(|need| (self.failures(need.host), need.host));
        let mut buckets = self.buckets(true);
        let mut plan = BTreeMap::new();
        let mut new = Vec::new();
        let mut turns: BTreeMap<(Option<Limit<'a>>, &str), u64> = BTreeMap::new();
        for need in needs {
            let next = self.next(&need);
            plan.insert(need.host, next);
            if matches!(next, Next::Order { is_renewal: false, .. }) {
                let limit = self.limits(need.host).next();
                let used = || limit.and_then(|limit| buckets.get(&limit)).map_or(0, |one| one.uses(need.namespace));
                let turn = turns.entry((limit, need.namespace)).or_insert_with(used);
                *turn += 1;
                new.push((*turn, need));
            }
        }
        new.order_by_key(|(turn, _)| *turn);
        let mut rooms = BTreeMap::new();
        for (_, need) in new {
            let fits =
                need.version > 0 || *rooms.entry(need.namespace).or_insert_with(|| has_room(stored, need.namespace));
            let refusal = if fits { self.charge(&need, &mut buckets) } else { Some(Next::Full) };
            plan.extend(refusal.map(|refusal| (need.host, refusal)));
        }
        plan
    }

    /// Counts a new certificate against the limits, unless one of them is reached.
    fn charge(&self, need: &Need<'a>, buckets: &mut Buckets<'a>) -> Option<Next<'a>> {
        let reached = self.limits(need.host).find_map(|limit| {
            let from = buckets.get(&limit)?.open_from(limit, need.namespace, self.is_shared);
            (self.now < from).then_some(Next::Limited(limit, from))
        });
        if reached.is_none() {
            self.limits(need.host)
                .for_each(|limit| buckets.entry(limit).or_default().take(limit, need.namespace, self.now));
        }
        reached
    }

    /// The next step of a host, regardless of the others.
    fn next(&self, need: &Need<'a>) -> Next<'a> {
        let running = self.running(need.host).map(|(owner, _)| Next::Running(owner));
        if let Some(next) = running.or_else(|| self.obstacle(need, None)) {
            return next;
        }
        let Some(challenge) = self.challenge(need.host) else {
            return self.awaits_address(need.host).map_or(Next::Unanswerable, Next::AwaitsAddress);
        };
        let is_renewal = self.current(need).is_some();
        // Any proxy answers the other challenges, but only the ordering machine changes DNS records.
        let mut able = self.ranking(need.host).into_iter();
        let by = able.find(|peer| challenge != ChallengeType::Dns || self.can_answer(peer, challenge));
        by.map_or(Next::Unanswerable, |by| Next::Order { by, challenge, is_renewal })
    }
}

#[cfg(test)]
mod tests;
