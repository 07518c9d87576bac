//! Limits the rate at which this machine accepts tasks.
//!
//! Every task causes several records on every peer. Without a limit, tasks that end at once would exhaust this peer's
//! write budget and fill the queues that also carry heartbeats. Three token buckets apply:
//!
//! | Bucket | Limits |
//! |---|---|
//! | The write budget | All starts. It counts the bytes of everything that this peer has written |
//! | `prompt` | Starts while the peer is slow. A task that starts promptly returns its token |
//! | `crashing` | Starts of services whose tasks have recently failed soon after their start |
//!
//! Large requests leave a part of each bucket to small ones. A namespace that starts many tasks leaves half of that
//! part to the other namespaces, however small its requests are.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Agent;
use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::ledger::budget::BURST_BYTES;
use crate::model::{Claim, ClaimState};
use crate::wire::market::{DeclineReason, Solicit, full};

/// No task is accepted while this much of the write budget is used, in bytes. The rest is for requests, for the ends of
/// running tasks, and for peers that receive the records of several seconds at once.
const STARTS_BYTES_MAX: u64 = BURST_BYTES / 4 * 3;
/// The part of the write budget that a task is expected to need, in bytes: four versions of its claim, and a tombstone.
const TASK_BYTES: u64 = 2_500;
/// The size of each other bucket in tasks, and its refill rate in tasks per second.
const PROMPT: (u64, u64) = (2_560, 250);
const CRASHING: (u64, u64) = (200, 50);
/// The same for the starts of one namespace that may empty the other buckets.
const QUIET: (u64, u64) = (100, 20);
/// A request for more tasks than this leaves the fraction `1 / RESERVE_SHARE` of each bucket.
const SMALL_MAX: u32 = 32;
const RESERVE_SHARE: u64 = 5;
/// A task that runs this soon after its award has started promptly, in ms.
const PROMPT_MS: u64 = 250;
/// A task that fails sooner than this after its award has crashed, in ms.
const CRASH_MS: u64 = 10_000;
/// How long a service counts as crashing after a crash, in ms.
const CRASHING_MS: u64 = 30_000;

/// The number of an app's claims that share one record, and so one [`TASK_BYTES`].
fn tasks_per_record(app: &AppId) -> usize {
    if app.is_framework() { crate::ledger::bundle::BUNDLE_CLAIMS_MAX } else { 1 }
}

/// How much of each bucket a request must leave to others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reserve {
    None,
    Half,
    Whole,
    /// Spare tasks leave that part a second time, for large ordinary requests.
    Twice,
}

impl Reserve {
    /// The reserved part of a bucket of this size.
    fn of(self, size: u64) -> u64 {
        match self {
            Reserve::None => 0,
            Reserve::Half => size / RESERVE_SHARE / 2,
            Reserve::Whole => size / RESERVE_SHARE,
            Reserve::Twice => 2 * size / RESERVE_SHARE,
        }
    }
}

/// A token bucket, represented by the monotonic time in µs at which it is full again.
#[derive(Clone, Copy, Debug, Default)]
struct Bucket(u64);

impl Bucket {
    /// The number of tokens that a request may take.
    fn available(self, (size, per_second): (u64, u64), now_ms: u64, reserve: Reserve) -> u64 {
        let missing = self.0.saturating_sub(now_ms * 1_000).div_ceil(1_000_000 / per_second);
        size.saturating_sub(missing).saturating_sub(reserve.of(size))
    }

    fn take(&mut self, (_, per_second): (u64, u64), now_ms: u64, count: u64) {
        self.0 = self.0.max(now_ms * 1_000) + count * (1_000_000 / per_second);
    }
}

/// This machine's allowance of task starts.
#[derive(Debug, Default)]
pub(super) struct StartRate {
    prompt: Bucket,
    crashing: Bucket,
    /// By namespace. A full bucket has no entry.
    quiet: BTreeMap<String, Bucket>,
    /// By app and service, the revision that crashed last and the monotonic time of that crash in ms.
    crashes: BTreeMap<(AppId, String), (u64, u64)>,
    /// The monotonic time at which old crashes are next removed, in ms.
    prune_ms: u64,
}

impl StartRate {
    fn is_crashing(&self, now_ms: u64, app: &AppId, service: &str, revision: u64) -> bool {
        let last = self.crashes.get(&(app.clone(), service.to_string()));
        last.is_some_and(|(crashed, at_ms)| *crashed == revision && now_ms < at_ms + CRASHING_MS)
    }

    /// The reserve that applies to a request for `count` tasks. `namespace` is `None` if there is only one.
    fn reserve(&self, now_ms: u64, namespace: Option<&str>, count: u32) -> Reserve {
        let own = namespace.and_then(|namespace| self.quiet.get(namespace));
        match own.is_some_and(|own| own.available(QUIET, now_ms, Reserve::None) < u64::from(count)) {
            _ if count > SMALL_MAX => Reserve::Whole,
            true => Reserve::Half,
            false => Reserve::None,
        }
    }

    /// The number of an app's tasks that fit into the write budget, of which `used` bytes are gone.
    fn within_budget(&self, now_ms: u64, used: u64, app: &AppId, reserve: Reserve) -> u64 {
        let left = STARTS_BYTES_MAX.saturating_sub(used + reserve.of(STARTS_BYTES_MAX));
        // Tasks that are still starting have most of their writes ahead.
        let starting = PROMPT.0 - self.prompt.available(PROMPT, now_ms, Reserve::None);
        (left / TASK_BYTES * tasks_per_record(app) as u64).saturating_sub(starting)
    }

    /// Counts accepted tasks of one revision of a service.
    pub(super) fn accepted(&mut self, now_ms: u64, (app, service, revision): (&AppId, &str, u64), count: usize) {
        self.prompt.take(PROMPT, now_ms, count as u64);
        self.quiet.retain(|_, own| own.0 > now_ms * 1_000);
        let own = self.quiet.entry(app.namespace.clone()).or_default();
        own.take(QUIET, now_ms, own.available(QUIET, now_ms, Reserve::None).min(count as u64));
        if self.is_crashing(now_ms, app, service, revision) {
            self.crashing.take(CRASHING, now_ms, count as u64);
        }
    }

    fn crashed(&mut self, now_ms: u64, claim: &Claim) {
        if self.prune_ms <= now_ms {
            self.prune_ms = now_ms + CRASHING_MS;
            self.crashes.retain(|_, (_, at_ms)| now_ms < *at_ms + CRASHING_MS);
        }
        self.crashes.insert((claim.task.app.clone(), claim.task.service.clone()), (claim.revision, now_ms));
    }
}

impl Agent {
    /// Reduces a solicitation to the number of tasks that may start now. A gang cannot be divided, so it gets all that
    /// it requests or nothing.
    pub(super) fn within_start_rate(&self, env: &Env, solicit: &Arc<Solicit>) -> Result<Arc<Solicit>, DeclineReason> {
        let (rate, now_ms, count) = (&self.start_rate, env.cx.now().ms, solicit.count);
        let revision_of = |app: &AppId, service: &str| env.state.documents().get(app)?.revisions.get(service).copied();
        let is_crashing = |app: &AppId, service: &str| {
            revision_of(app, service).is_some_and(|revision| rate.is_crashing(now_ms, app, service, revision))
        };
        let reserve = rate.reserve(now_ms, env.shares().map(|_| solicit.app.namespace.as_str()), count);
        let reserve = if solicit.need.is_spare() { Reserve::Twice } else { reserve };
        // Open bids may all be awarded. This auction's own bid is repeated, and does not count.
        let bids = || self.bidder.reservations().filter(|bid| bid.auction != solicit.auction);
        let sustained = rate.within_budget(now_ms, env.cx.writer().budget_used(now_ms), &solicit.app, reserve);
        let general = sustained.min(rate.prompt.available(PROMPT, now_ms, reserve));
        let mut most = general.saturating_sub(bids().map(|bid| u64::from(bid.count)).sum());
        if is_crashing(&solicit.app, &solicit.service) {
            let open = bids().filter(|bid| is_crashing(&bid.app, &bid.service)).map(|bid| u64::from(bid.count));
            most = most.min(rate.crashing.available(CRASHING, now_ms, reserve).saturating_sub(open.sum()));
        }
        match u32::try_from(most).unwrap_or(u32::MAX) {
            0 => Err(DeclineReason::Full(full::START_RATE.into())),
            most if most >= count || solicit.gang => Ok(solicit.clone()),
            most => Ok(Arc::new(Solicit { count: most, ..Solicit::clone(solicit) })),
        }
    }

    /// Updates the allowance after the executor has reported a new state of a task.
    pub(super) fn count_start(&mut self, env: &Env, before: ClaimState, claim: &Claim) {
        let now = env.cx.now();
        let age_ms = now.wall.saturating_sub(claim.accepted_at);
        if before < ClaimState::Running && claim.state >= ClaimState::Running && age_ms <= PROMPT_MS {
            let prompt = &mut self.start_rate.prompt;
            prompt.0 = prompt.0.saturating_sub(1_000_000 / PROMPT.1);
        }
        if matches!(claim.state, ClaimState::Exited | ClaimState::Failed) && age_ms < CRASH_MS {
            let document = env.state.documents().get(&claim.task.app);
            let service = document.and_then(|document| document.spec.services.get(&claim.task.service));
            if service.is_some_and(|service| !service.finishes(claim.exit_code)) {
                self.start_rate.crashed(now.ms, claim);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_requests_of_one_namespace_leave_starts_to_another() {
        let (mut rate, busy) = (StartRate::default(), AppId { namespace: "busy".into(), ..AppId::default() });
        let available = |rate: &StartRate, now_ms, namespace| {
            rate.prompt.available(PROMPT, now_ms, rate.reserve(now_ms, namespace, 1))
        };
        for now_ms in (0..20_000).step_by(10) {
            while available(&rate, now_ms, Some("busy")) > 0 {
                rate.accepted(now_ms, (&busy, "web", 1), 1);
            }
            assert!(available(&rate, now_ms, Some("other")) > 200, "at {now_ms} ms");
            assert!(available(&rate, now_ms, None) > 200, "without namespaces, a small request may take all");
        }
    }
}
