//! Decides when a host's certificate is ordered, with which challenge and by which machine.
//!
//! Every peer computes the same answer from the ledger. The delays keep the cluster within the rate limits of Let's
//! Encrypt, whichever machines place the orders.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::base::ids::{PeerId, rendezvous, ring};
use crate::base::order::OrderBy;
use crate::ledger::index::certificates::Certificates;
use crate::model::certificate::{AcmePolicy, CertificateFacts, ChallengeType, Failure, Orders, Running, Success};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
pub(crate) const WEEK: u64 = 7 * 24 * HOUR;

/// The delay after each consecutive failure, in ms. The first ones are short, because the next order tries another
/// challenge or machine. The last one repeats.
const RETRY_MS: [u64; 8] = [5_000, 20_000, 2 * MINUTE, 15 * MINUTE, 45 * MINUTE, 2 * HOUR, 4 * HOUR, 6 * HOUR];
/// After this many failures, a host gets one order a day. Let's Encrypt pauses a name that keeps failing more often.
const FAILURES_MANY: u32 = 128;
/// After this many unsuccessful orders in an hour, the next one waits for [`REFILL_MS`], even if an administrator
/// retries. Let's Encrypt allows five failed validations, and one more every 12 minutes.
const HOURLY_MAX: usize = 4;
const REFILL_MS: u64 = 12 * MINUTE;
/// How long an order keeps other machines from ordering, in ms. The daemon ends an order sooner.
const RUNNING_MS_MAX: u64 = 15 * MINUTE;
/// How long one ranking of the machines lasts, in ms. A live machine that cannot order delays a host only this long.
const TURN_MS: u64 = 10 * MINUTE;
/// A time that is further ahead of the clock does not count, or one wrong clock could suspend the orders.
const AHEAD_MS_MAX: u64 = 10 * MINUTE;

/// A limit on the orders for new certificates. Let's Encrypt exempts renewals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Limit<'a> {
    /// Let's Encrypt allows an account 300 orders in three hours.
    Account,
    /// Let's Encrypt issues 50 certificates a week for a registered domain.
    Domain(&'a str),
}

impl Limit<'_> {
    /// The allowed number, and the period in ms.
    fn size(self) -> (usize, u64) {
        if self == Limit::Account { (250, 3 * HOUR) } else { (50, WEEK) }
    }
}

/// A host that gets its certificate through ACME.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Need<'a> {
    pub host: &'a str,
    pub namespace: &'a str,
    /// The stored certificate, which may be from another directory.
    pub held: Option<&'a CertificateFacts>,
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
}

impl<'a> Planner<'a> {
    fn is_past(&self, at: u64) -> bool {
        at <= self.now.saturating_add(AHEAD_MS_MAX)
    }

    fn is_within(&self, at: u64, period_ms: u64) -> bool {
        self.is_past(at) && self.now < at.saturating_add(period_ms)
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
        let version = self.all.setting().map(|setting| setting.version);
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
    fn current(&self, need: &Need<'a>) -> Option<&'a CertificateFacts> {
        need.held.filter(|held| held.directory.as_ref() == Some(&self.policy.directory))
    }

    /// The reason of the host itself why no order may begin now. The order that began at `except` does not count.
    pub fn obstacle(&self, need: &Need<'a>, except: Option<u64>) -> Option<Next<'a>> {
        let succeeded = self.last_success(need.host).map(|(_, success)| success.began_at);
        match self.current(need) {
            Some(held) => {
                // A minority gives the other machines time to renew.
                let due = held.last_part(if self.is_minority { 4 } else { 3 });
                // To a clock that is far ahead, every new certificate is due at once.
                let due = due.max(succeeded.map_or(0, |at| at.saturating_add(held.lifetime_ms() / 4)));
                if self.now < due {
                    return Some(Next::Renew(due));
                }
            }
            None if self.is_newly_cut_off => return Some(Next::CutOff),
            None => {}
        }
        let backed_off = self.last_failure(need.host).map_or(0, |(_, last)| {
            let delay_ms = match self.failures(need.host) {
                0 => 0,
                FAILURES_MANY.. => 24 * HOUR,
                count => RETRY_MS[(count as usize).min(RETRY_MS.len()) - 1],
            };
            let refused_until = last.refused_until.min(last.ended_at.saturating_add(WEEK));
            last.ended_at.saturating_add(delay_ms).max(refused_until)
        });
        let begun = self.orders(need.host).flat_map(|(_, orders)| orders.begun.iter().copied());
        let recent: Vec<u64> =
            begun.filter(|at| Some(*at) > succeeded && Some(*at) != except && self.is_within(*at, HOUR)).collect();
        let refilled = recent.iter().max().filter(|_| recent.len() >= HOURLY_MAX).map_or(0, |last| last + REFILL_MS);
        Some(backed_off.max(refilled)).filter(|at| self.now < *at).map(Next::Retry)
    }

    fn can_answer(&self, peer: &PeerId, challenge: ChallengeType) -> bool {
        self.all.challenge_types.get(peer).is_some_and(|types| types.contains(&challenge))
    }

    /// The challenge that worked last, or the next one after a challenge that failed.
    fn challenge(&self, host: &'a str) -> Option<ChallengeType> {
        let mut usable = vec![ChallengeType::Http, ChallengeType::TlsAlpn, ChallengeType::Dns];
        usable.retain(|challenge| *challenge == ChallengeType::Dns || !host.starts_with("*."));
        usable.retain(|challenge| self.live.iter().any(|one| self.can_answer(&one.peer, *challenge)));
        let next = match (self.last_failure(host), self.last_success(host)) {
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

    /// The limits that a host's new certificate counts against. A private directory has no limit per domain.
    fn limits(&self, host: &'a str) -> impl Iterator<Item = Limit<'a>> + use<'a> {
        let domain = self.policy.root.is_none().then(|| Limit::Domain(registered_domain(host)));
        [Limit::Account].into_iter().chain(domain)
    }

    fn usage(&self) -> BTreeMap<Limit<'a>, Usage<'a>> {
        let mut usage: BTreeMap<Limit<'a>, Usage<'a>> = BTreeMap::new();
        for ((host, _), orders) in self.all.orders.iter().filter(|(_, one)| one.directory == self.policy.directory) {
            for limit in self.limits(host) {
                let times: Vec<u64> = match (limit, &orders.running) {
                    (Limit::Account, _) if orders.is_renewal => Vec::new(),
                    (Limit::Account, _) => orders.begun.clone(),
                    (_, Some(running)) if !orders.is_renewal => vec![running.began_at],
                    _ => orders.first_issued.into_iter().collect(),
                };
                for at in times.into_iter().filter(|at| self.is_within(*at, limit.size().1)) {
                    usage.entry(limit).or_default().add(&orders.namespace, at);
                }
            }
        }
        usage
    }

    /// Decides the next step for each host. Hosts with fewer failures get the remainder of a limit first.
    pub fn plan(&self, mut needs: Vec<Need<'a>>) -> BTreeMap<&'a str, Next<'a>> {
        needs.order_by_cached_key(|need| (self.failures(need.host), need.host));
        let mut usage = self.usage();
        needs.iter().map(|need| (need.host, self.next(need, &mut usage))).collect()
    }

    fn next(&self, need: &Need<'a>, usage: &mut BTreeMap<Limit<'a>, Usage<'a>>) -> Next<'a> {
        let running = self.running(need.host).map(|(owner, _)| Next::Running(owner));
        if let Some(next) = running.or_else(|| self.obstacle(need, None)) {
            return next;
        }
        let Some(challenge) = self.challenge(need.host) else { return Next::Unanswerable };
        let is_renewal = self.current(need).is_some();
        if !is_renewal {
            let reached = |limit: Limit<'a>| Some((limit, usage.get(&limit)?.full_until(limit, need.namespace)?));
            if let Some((limit, until)) = self.limits(need.host).find_map(reached) {
                return Next::Limited(limit, until);
            }
            self.limits(need.host).for_each(|limit| usage.entry(limit).or_default().add(need.namespace, self.now));
        }
        // Any proxy answers the other challenges, but only the ordering machine changes DNS records.
        let mut able = self.ranking(need.host).into_iter();
        let by = able.find(|peer| challenge != ChallengeType::Dns || self.can_answer(peer, challenge));
        by.map_or(Next::Unanswerable, |by| Next::Order { by, challenge, is_renewal })
    }
}

/// What counts against one limit.
#[derive(Debug, Default)]
struct Usage<'a> {
    total: usize,
    by_namespace: BTreeMap<&'a str, usize>,
    oldest: Option<u64>,
}

impl<'a> Usage<'a> {
    fn add(&mut self, namespace: &'a str, at: u64) {
        self.total += 1;
        *self.by_namespace.entry(namespace).or_default() += 1;
        self.oldest = Some(self.oldest.map_or(at, |oldest| oldest.min(at)));
    }

    /// If a namespace has no room, the time at which the oldest use ends. The last fifth of a limit is reserved for
    /// namespaces that have used little of it.
    fn full_until(&self, limit: Limit<'_>, namespace: &str) -> Option<u64> {
        let (count, period_ms) = limit.size();
        let is_modest = self.by_namespace.get(namespace).is_none_or(|own| *own < count / 25);
        let allowed = if is_modest { count } else { count / 5 * 4 };
        self.oldest.filter(|_| self.total >= allowed).map(|oldest| oldest + period_ms)
    }
}

/// Approximates the domain that a host's owner has registered: its last two labels, or three below a suffix such as
/// `co.uk`.
fn registered_domain(host: &str) -> &str {
    let labels: Vec<&str> = host.rsplit('.').collect();
    let is_suffix = |second: &str| ["ac", "co", "com", "edu", "gov", "ne", "net", "or", "org"].contains(&second);
    let count = if matches!(labels[..], [top, second, ..] if top.len() == 2 && is_suffix(second)) { 3 } else { 2 };
    host.rmatch_indices('.').nth(count - 1).map_or(host, |(dot, _)| &host[dot + 1..])
}

#[cfg(test)]
mod tests;
