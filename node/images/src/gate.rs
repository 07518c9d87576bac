//! Decides whether a request may go to a registry.
//!
//! The gate lets one machine at a time request a manifest, caches the response, backs off after failures and enforces
//! `Retry-After`. One peer keeps the gate of each registry for the whole cluster. The state machine does no I/O.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rialto_primitives::Backoff;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::blob::Digest;
use super::registry::{Kind, RegistryError};

/// The delay after the first failure. It triples with each further one.
const BACKOFF_MIN: Duration = Duration::from_secs(2);
/// The longest `Retry-After` that is obeyed.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(86_400);
/// Failures are no longer counted this long after their back-off has ended.
const FAILURES_KEPT: Duration = Duration::from_secs(3_600);
/// The time that other machines wait for a machine that has started an exclusive request.
pub(super) const EXCLUSIVE_FOR: Duration = Duration::from_secs(10);
/// The longest time to cache a response.
const CACHED_MAX: Duration = Duration::from_secs(86_400);
/// Beyond these limits, the least recently used entries are dropped.
const ENTRIES_MAX: usize = 4_096;
const BYTES_MAX: usize = 16 << 20;

/// A message to the gate: the body of `POST /v1/registries/gate`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "GateQuery")]
pub struct Query {
    /// Identifies a registry and the credentials for it. A rate limit applies to the whole scope.
    pub scope: String,
    /// Identifies a tag, manifest or blob within the scope.
    pub item: String,
    pub step: Step,
}

/// The stage of a registry request.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "GateStep")]
pub enum Step {
    Begin(Options),
    Succeeded {
        response: Option<String>,
        cache_ms: u64,
    },
    Failed(RegistryError),
    /// The request failed for a reason that concerns only its machine.
    Abandoned,
}

/// The rules for one request.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "GateOptions")]
pub struct Options {
    /// Other machines wait for the response instead of sending the same request.
    pub exclusive: bool,
    pub skip_cache: bool,
    /// A user waits for the request. It ignores the back-off, but not a rate limit.
    pub skip_backoff: bool,
}

/// The gate's decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "decision", rename_all = "snake_case")]
#[schemars(rename = "GateDecision")]
pub enum Decision {
    Proceed,
    /// Another machine is sending the same request.
    Wait,
    Cached {
        response: String,
    },
    /// An earlier request failed. `retry_after_ms` of the error is the remaining delay.
    Blocked {
        error: RegistryError,
    },
}

/// The state of all scopes and items that this peer keeps.
#[derive(Default)]
pub struct Gate(Mutex<BTreeMap<Digest, Entry>>);

struct Entry {
    used: Instant,
    exclusive_until: Option<Instant>,
    cached: Option<(String, Instant)>,
    failure: Option<Failure>,
}

struct Failure {
    error: RegistryError,
    count: u32,
    until: Instant,
}

impl Query {
    /// Returns the position on the hash ring that selects the peer with the gate.
    pub fn ring(&self) -> u64 {
        Digest::of(self.scope.as_bytes()).ring()
    }
}

impl Gate {
    /// Applies a message. The decision for a report is the block that it causes, if any.
    pub fn handle(&self, query: Query, now: Instant) -> Decision {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let scope = Digest::of(query.scope.as_bytes());
        let item = Digest::of(format!("{} {}", query.scope, query.item).as_bytes());
        let limit = entries.get_mut(&scope).and_then(|entry| entry.touch(now).blocked(now));
        let entry = entries.entry(item).or_insert_with(|| Entry::new(now)).touch(now);
        let decision = match query.step {
            Step::Begin(options) => entry.begin(options, limit, now),
            Step::Succeeded { response, cache_ms } => {
                let until = now + Duration::from_millis(cache_ms).min(CACHED_MAX);
                *entry = Entry { cached: response.map(|response| (response, until)), ..Entry::new(now) };
                if limit.is_none() {
                    entries.remove(&scope);
                }
                Decision::Proceed
            }
            Step::Failed(error) if error.kind == Kind::Limited => {
                entry.exclusive_until = None;
                entries.entry(scope).or_insert_with(|| Entry::new(now)).fail(error, now)
            }
            Step::Failed(error) => {
                entry.exclusive_until = None;
                entry.fail(error, now)
            }
            Step::Abandoned => {
                entry.exclusive_until = None;
                Decision::Proceed
            }
        };
        evict(&mut entries);
        decision
    }
}

impl Entry {
    fn new(now: Instant) -> Self {
        Self { used: now, exclusive_until: None, cached: None, failure: None }
    }

    /// Records a use and drops expired state.
    fn touch(&mut self, now: Instant) -> &mut Self {
        self.used = now;
        self.exclusive_until.take_if(|until| *until <= now);
        self.cached.take_if(|(_, until)| *until <= now);
        self.failure.take_if(|failure| failure.until + FAILURES_KEPT <= now);
        self
    }

    fn begin(&mut self, options: Options, limit: Option<Decision>, now: Instant) -> Decision {
        if let Some((response, _)) = self.cached.as_ref().filter(|_| !options.skip_cache) {
            return Decision::Cached { response: response.clone() };
        }
        if let Some(blocked) = limit.or_else(|| self.blocked(now).filter(|_| !options.skip_backoff)) {
            return blocked;
        }
        if options.exclusive {
            if self.exclusive_until.is_some() {
                return Decision::Wait;
            }
            self.exclusive_until = Some(now + EXCLUSIVE_FOR);
        }
        Decision::Proceed
    }

    fn blocked(&self, now: Instant) -> Option<Decision> {
        let failure = self.failure.as_ref().filter(|failure| failure.until > now)?;
        let retry_after_ms = Some((failure.until - now).as_micros().div_ceil(1_000) as u64);
        Some(Decision::Blocked { error: RegistryError { retry_after_ms, ..failure.error.clone() } })
    }

    fn fail(&mut self, error: RegistryError, now: Instant) -> Decision {
        // A broken connection after an error response is a new problem, and starts its own count.
        let same = self.failure.as_ref().filter(|failure| failure.error.kind.is_shared() == error.kind.is_shared());
        let (count, earlier) = same.map_or((0, now), |failure| (failure.count, failure.until));
        let requested = now + Duration::from_millis(error.retry_after_ms.unwrap_or(0)).min(RETRY_AFTER_MAX);
        // Requests that were sent at the same time count as one failure.
        let (count, until) = match earlier > now {
            true => (count, earlier),
            false => (count.saturating_add(1), now + backoff(error.kind, count)),
        };
        self.failure = Some(Failure { error, count, until: until.max(requested) });
        self.blocked(now).unwrap_or(Decision::Proceed)
    }

    fn bytes(&self) -> usize {
        self.cached.as_ref().map_or(0, |(response, _)| response.len())
            + self.failure.as_ref().map_or(0, |failure| failure.error.reason.len())
    }
}

/// Returns the delay after `earlier` failures. Failures that tend to end by themselves have a lower maximum.
fn backoff(kind: Kind, earlier: u32) -> Duration {
    let max = match kind {
        Kind::Unreachable | Kind::Interrupted | Kind::Local => 20,
        Kind::Busy => 60,
        Kind::Missing | Kind::Denied | Kind::Refused | Kind::Limited => 300,
    };
    Backoff::new(BACKOFF_MIN, Duration::from_secs(max)).with_factor(3).delay(earlier)
}

fn evict(entries: &mut BTreeMap<Digest, Entry>) {
    let mut bytes: usize = entries.values().map(Entry::bytes).sum();
    while entries.len() > ENTRIES_MAX || bytes > BYTES_MAX {
        let oldest = entries.iter().min_by_key(|(_, entry)| entry.used).map(|(key, _)| key.clone());
        bytes -= oldest.and_then(|key| entries.remove(&key)).map_or(0, |entry| entry.bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TASK: Step = Step::Begin(Options { exclusive: true, skip_cache: false, skip_backoff: false });
    const USER: Step = Step::Begin(Options { exclusive: false, skip_cache: true, skip_backoff: true });

    /// Returns a function that sends a step for an item at a time in seconds.
    fn gate() -> impl Fn(u64, &str, Step) -> Decision {
        let (gate, start) = (Gate::default(), Instant::now());
        move |second, item, step| {
            gate.handle(Query { scope: "r".into(), item: item.into(), step }, start + Duration::from_secs(second))
        }
    }

    fn succeeded(response: &str) -> Step {
        Step::Succeeded { response: Some(response.into()), cache_ms: 60_000 }
    }

    #[test]
    fn the_request_rate_does_not_depend_on_the_number_of_machines() {
        for machines in [1, 3, 50] {
            let (send, mut sent) = (gate(), Vec::new());
            for second in 0..1_000 {
                let allowed = (0..machines).filter(|_| send(second, "a", TASK) == Decision::Proceed).count();
                for _ in 0..allowed {
                    sent.push(second);
                    send(second, "a", Step::Failed(Kind::Missing.because("")));
                }
            }
            assert_eq!(sent, [0, 2, 8, 26, 80, 242, 542, 842], "{machines} machines");
        }
    }

    #[test]
    fn a_rate_limit_blocks_every_request_but_not_the_cache() {
        let send = gate();
        send(0, "cached", succeeded("x"));
        send(0, "a", Step::Failed(RegistryError { retry_after_ms: Some(3_600_000), ..Kind::Limited.because("") }));
        // Neither a shorter limit nor a late success ends it.
        send(1, "b", Step::Failed(Kind::Limited.because("")));
        send(1, "c", succeeded("y"));
        assert_eq!(send(2, "cached", TASK), Decision::Cached { response: "x".into() });
        let blocked = send(3_599, "other", USER);
        assert!(matches!(&blocked, Decision::Blocked { error } if error.retry_after_ms == Some(1_000)), "{blocked:?}");
        assert_eq!(send(3_600, "other", TASK), Decision::Proceed);
    }

    #[test]
    fn a_users_request_ends_the_backoff() {
        let send = gate();
        send(0, "a", Step::Failed(Kind::Missing.because("")));
        assert!(matches!(send(1, "a", TASK), Decision::Blocked { .. }));
        assert_eq!(send(1, "a", USER), Decision::Proceed);
        send(1, "a", succeeded("x"));
        assert_eq!(send(1, "a", TASK), Decision::Cached { response: "x".into() });
        assert_eq!(send(61, "a", TASK), Decision::Proceed, "the response has expired");
    }

    #[test]
    fn a_machine_that_never_reports_delays_others_briefly() {
        let send = gate();
        let decisions = [0, 9, 10].map(|second| send(second, "a", TASK));
        assert_eq!(decisions, [Decision::Proceed, Decision::Wait, Decision::Proceed]);
        send(11, "a", Step::Abandoned);
        assert_eq!(send(11, "a", TASK), Decision::Proceed);
    }

    #[test]
    fn the_cache_is_bounded() {
        let (send, large) = (gate(), "x".repeat(BYTES_MAX / 4));
        for second in 0..5 {
            send(second, &second.to_string(), succeeded(&large));
        }
        assert_eq!(send(5, "0", TASK), Decision::Proceed);
        assert!(matches!(send(5, "4", TASK), Decision::Cached { .. }));
    }
}
