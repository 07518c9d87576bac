//! When a host's next order is due: the renewal of its certificate, and the delay after a failure.

use super::{DAY, HOUR, MINUTE, Need, Planner, WEEK};
use crate::base::ids::{rendezvous, ring};
use crate::base::order::OrderBy;
use crate::model::certificate::{Advice, CertificateFacts, Look};

/// The delay after each consecutive failure, in ms. The first ones are short, because the next order tries another
/// challenge or machine. The last one repeats.
const RETRY_MS: [u64; 8] = [5_000, 20_000, 2 * MINUTE, 15 * MINUTE, 45 * MINUTE, 2 * HOUR, 4 * HOUR, 6 * HOUR];
/// After this many failures, a host gets one order a day. Let's Encrypt pauses a name that keeps failing more often.
const FAILURES_MANY: u32 = 128;
/// Let's Encrypt allows a host this many failed validations at once, and one more after each [`REFILL_MS`].
const VALIDATIONS_MAX: u64 = 5;
pub(super) const REFILL_MS: u64 = 12 * MINUTE;
/// How many of them are kept for an administrator's retry, and for a change of the host's DNS records.
const VALIDATIONS_KEPT: u64 = 2;
/// How long an order waits for a host's first address, in ms. The authority may see records that the machines cannot.
const ADDRESS_MS: u64 = HOUR;
/// A certificate with a shorter lifetime is renewed halfway.
const SHORT_LIFETIME_MS: u64 = 10 * DAY;
/// After this many orders in a week, a host follows the authority's advice at most once a day.
const ADVISED_MAX: usize = 3;

impl<'a> Planner<'a> {
    /// The latest change of a host's addresses.
    pub fn look(&self, host: &'a str) -> Option<&'a Look> {
        let all = self.orders(host).filter_map(|(_, orders)| orders.look.as_ref());
        all.filter(|look| self.is_past(look.at)).max_by_key(|look| look.at)
    }

    /// The time until which an order waits because the host has no address. An administrator's retry ends the wait.
    pub fn awaits_address(&self, host: &'a str) -> Option<u64> {
        let look = self.look(host).filter(|look| look.addresses.is_empty() && Some(look.version) == self.version())?;
        Some(look.at + ADDRESS_MS).filter(|until| self.now < *until)
    }

    /// Whether the host has other addresses than when its validation failed.
    pub(super) fn has_moved(&self, host: &'a str) -> bool {
        let failure = self.last_failure(host).filter(|(_, last)| last.is_challenge && last.count < FAILURES_MANY);
        let look = self.look(host).filter(|look| !look.addresses.is_empty());
        failure.zip(look).is_some_and(|((_, failure), look)| look.at > failure.ended_at)
    }

    /// The authority's latest advice about the certificate whose secret has this timestamp.
    pub fn advice(&self, host: &'a str, certificate: u64) -> Option<&'a Advice> {
        let all = self.orders(host).filter_map(|(_, orders)| orders.advice.as_ref());
        all.filter(|advice| advice.certificate == certificate && self.is_past(advice.at)).max_by_key(|advice| advice.at)
    }

    /// Whether a user wants the stored certificate replaced.
    pub fn is_forced(&self, need: &Need<'a>) -> bool {
        self.orders(need.host).any(|(_, orders)| orders.forced == Some(need.version))
    }

    fn begun(&self, host: &'a str) -> impl Iterator<Item = u64> + use<'a> {
        self.orders(host).flat_map(|(_, orders)| orders.begun.iter().copied())
    }

    /// When the stored certificate is renewed. A minority gives the other machines time to do it.
    pub(super) fn renewal(&self, need: &Need<'a>, held: &CertificateFacts, except: Option<u64>) -> u64 {
        if self.is_forced(need) {
            return 0;
        }
        let lifetime_ms = held.lifetime_ms();
        let succeeded = self.last_success(need.host).map(|(_, success)| success.began_at);
        let after_success = |delay_ms: u64| succeeded.map_or(0, |at| at.saturating_add(delay_ms));
        // To a clock that is far ahead, every new certificate is due at once.
        let by_calendar =
            |parts: u64| held.last_part(parts + u64::from(self.is_minority)).max(after_success(lifetime_ms / 4));
        let Some(advice) = self.advice(need.host, need.version) else {
            return by_calendar(if lifetime_ms < SHORT_LIFETIME_MS { 2 } else { 3 });
        };
        let offset =
            rendezvous(ring(need.host.as_bytes()), need.version) % advice.end.saturating_sub(advice.start).max(1);
        let delay_ms = if self.is_minority { HOUR.min(lifetime_ms / 12) } else { 0 };
        let recent = self.begun(need.host).filter(|at| Some(*at) != except && self.is_within(*at, WEEK));
        let earliest = if recent.count() >= ADVISED_MAX { after_success(DAY.min(lifetime_ms / 4)) } else { 0 };
        advice.start.saturating_add(offset).saturating_add(delay_ms).max(earliest).min(by_calendar(4))
    }

    /// When the delay after a host's failed orders ends. The order that began at `except` does not count.
    pub(super) fn retry(&self, host: &'a str, except: Option<u64>) -> u64 {
        let failures = if self.has_moved(host) { 0 } else { self.failures(host) };
        let backed_off = self.last_failure(host).map_or(0, |(_, last)| {
            let refused_until = last.refused_until.min(last.ended_at.saturating_add(WEEK));
            let delay_ms = match failures {
                0 => return refused_until,
                FAILURES_MANY.. => DAY,
                count => RETRY_MS[(count as usize).min(RETRY_MS.len()) - 1],
            };
            last.ended_at.saturating_add(delay_ms).max(refused_until)
        });
        let succeeded = self.last_success(host).map(|(_, success)| success.began_at);
        let counts = |at: &u64| Some(*at) > succeeded && Some(*at) != except && self.is_past(*at);
        let mut spent: Vec<u64> = self.begun(host).filter(counts).collect();
        spent.order_by_key(|at| *at);
        let full_at = spent.iter().fold(0, |full_at: u64, at| full_at.max(*at) + REFILL_MS);
        let allowed = VALIDATIONS_MAX - if failures == 0 { 0 } else { VALIDATIONS_KEPT };
        let refilled = full_at.saturating_sub((allowed - 1) * REFILL_MS);
        backed_off.max(refilled.min(spent.last().map_or(0, |last| last + REFILL_MS)))
    }
}
