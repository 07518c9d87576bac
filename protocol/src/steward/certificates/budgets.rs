//! The limits on new certificates, and each namespace's share of them. Renewals count against none.

use std::collections::BTreeMap;

use super::{HOUR, MINUTE, Planner, WEEK};
use crate::model::pool;

/// The [pools](pool::room) of stored certificates: their number and their size.
const STORED_MAX: usize = 4_096;
const STORED_BYTES_MAX: usize = 32 << 20;
/// The staging directory of Let's Encrypt, whose limit per domain is beyond the one per account.
const STAGING: &str = "https://acme-staging-v02.api.letsencrypt.org/";

/// A limit of the authority. Like those of Let's Encrypt, it is a bucket that refills steadily.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Limit<'a> {
    /// Let's Encrypt allows an account 300 orders in three hours.
    Account,
    /// Let's Encrypt issues 50 certificates a week for a registered domain.
    Domain(&'a str),
}

impl Limit<'_> {
    /// The size of the bucket, and the time in which it regains one, in ms.
    pub(super) fn size(self) -> (u64, u64) {
        if self == Limit::Account { (250, 3 * HOUR / 250) } else { (50, 202 * MINUTE) }
    }
}

/// What counts against one limit.
#[derive(Debug, Default)]
pub(super) struct Bucket<'a> {
    /// When it is full again.
    full_at: u64,
    /// The recent uses of each namespace.
    uses: BTreeMap<&'a str, u64>,
}

pub(super) type Buckets<'a> = BTreeMap<Limit<'a>, Bucket<'a>>;

impl<'a> Bucket<'a> {
    pub fn take(&mut self, limit: Limit<'_>, namespace: &'a str, now: u64) {
        self.full_at = self.full_at.max(now).saturating_add(limit.size().1);
        *self.uses.entry(namespace).or_default() += 1;
    }

    pub fn uses(&self, namespace: &str) -> u64 {
        self.uses.get(namespace).copied().unwrap_or(0)
    }

    /// The time from which a namespace may take one. If namespaces share the bucket, its last fifth is reserved for those
    /// that have used little of it.
    pub fn open_from(&self, limit: Limit<'_>, namespace: &str, is_shared: bool) -> u64 {
        let (size, refill_ms) = limit.size();
        let allowed = if is_shared && self.uses(namespace) >= size / 25 { size / 5 * 4 } else { size };
        self.full_at.saturating_sub((allowed - 1) * refill_ms)
    }
}

/// The ordered certificates that the cluster stores for one namespace.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stored {
    pub count: usize,
    pub bytes: usize,
}

/// Whether a namespace may have another certificate stored.
pub(super) fn has_room(stored: &BTreeMap<&str, Stored>, namespace: &str) -> bool {
    let usage = |amount: fn(&Stored) -> usize| stored.iter().map(move |(owner, stored)| (*owner, amount(stored)));
    pool::room(namespace, STORED_MAX, usage(|stored| stored.count)) > 0
        && pool::room(namespace, STORED_BYTES_MAX, usage(|stored| stored.bytes)) > 0
}

impl<'a> Planner<'a> {
    fn domain_limit(&self, host: &'a str) -> Option<Limit<'a>> {
        let is_public = self.policy.root.is_none() && !self.policy.directory.starts_with(STAGING);
        is_public.then(|| Limit::Domain(registered_domain(host)))
    }

    /// The limits that a host's new certificate counts against, the tightest first.
    pub(super) fn limits(&self, host: &'a str) -> impl Iterator<Item = Limit<'a>> + use<'a> {
        self.domain_limit(host).into_iter().chain([Limit::Account])
    }

    /// When the certificates that were issued for a host's domain no longer count. The record of a new one keeps this time,
    /// so the records of the earlier ones can go.
    pub fn domain_full_at(&self, host: &'a str) -> u64 {
        self.domain_limit(host).and_then(|limit| Some(self.buckets(false).get(&limit)?.full_at)).unwrap_or(0)
    }

    /// With `counts_running`, each order in progress is expected to succeed.
    pub(super) fn buckets(&self, counts_running: bool) -> Buckets<'a> {
        // Each use has its time, its limit, its namespace, and the bucket's earlier `full_at` if that is known.
        let mut uses: BTreeMap<u64, Vec<(Limit<'a>, &'a str, u64)>> = BTreeMap::new();
        for ((host, _), orders) in self.all.orders.iter().filter(|(_, one)| one.directory == self.policy.directory) {
            let mut add =
                |at: u64, limit, earlier| uses.entry(at).or_default().push((limit, &orders.namespace, earlier));
            if !orders.is_renewal {
                orders.begun.iter().for_each(|at| add(*at, Limit::Account, 0));
            }
            let Some(limit) = self.domain_limit(host) else { continue };
            orders.first_issued.into_iter().for_each(|at| add(at, limit, orders.domain_full_at));
            let running = orders.running.as_ref().filter(|_| counts_running && !orders.is_renewal);
            running.into_iter().for_each(|running| add(running.began_at, limit, 0));
        }
        let mut buckets = Buckets::new();
        for (at, uses) in uses.into_iter().filter(|(at, _)| self.is_within(*at, WEEK)) {
            for (limit, namespace, earlier) in uses {
                let (size, refill_ms) = limit.size();
                let bucket = buckets.entry(limit).or_default();
                bucket.full_at = bucket.full_at.max(earlier).clamp(at, at + (size - 1) * refill_ms) + refill_ms;
                *bucket.uses.entry(namespace).or_default() += u64::from(self.is_within(at, size * refill_ms));
            }
        }
        buckets
    }
}

/// Approximates the domain that a host's owner has registered: its last two labels, or three below a suffix such as
/// `co.uk`.
pub(super) fn registered_domain(host: &str) -> &str {
    let labels: Vec<&str> = host.rsplit('.').collect();
    let is_suffix = |second: &str| ["ac", "co", "com", "edu", "gov", "ne", "net", "or", "org"].contains(&second);
    let count = if matches!(labels[..], [top, second, ..] if top.len() == 2 && is_suffix(second)) { 3 } else { 2 };
    host.rmatch_indices('.').nth(count - 1).map_or(host, |(dot, _)| &host[dot + 1..])
}
