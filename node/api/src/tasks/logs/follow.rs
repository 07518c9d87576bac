//! Follows the output and state changes of a set of tasks, on any machine.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use rialto_node_base::pool::Permit;
use rialto_protocol::api::{ErrorCode, LogLine, TaskRow};
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::view::ClaimAt;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::cursor::LogCursor;
use super::earlier::{EarlierAttempts, print_earlier};
use super::reader::{SuspendedLog, print};
use super::store::LogRange;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::ndjson::Lines;
use crate::tasks::progress::{Target, has_ended, is_finished, present};
use crate::tasks::watch::{AppSnapshot, Watcher};

/// Maximum number of logs of ended claims that are read concurrently.
const ENDED_READS_MAX: usize = 8;
/// The number of a framework's logs in progress above which no further ones are begun.
const FRAMEWORK_READS_MAX: usize = 1_024;
/// How long a new run's log is not opened while its task has not started. A `pre_start` step may write output earlier.
const START_WAIT: Duration = Duration::from_millis(100);

/// The parameters of a follow request.
pub struct Follow {
    pub target: Target,
    /// The range of output to send.
    pub part: LogRange,
    /// Whether to send state changes as well.
    pub states: bool,
    /// Fires when the app is deployed. Until then, a missing app does not end the stream.
    pub deployed: Option<oneshot::Receiver<()>>,
}

/// Streams until all tasks have finished, the client disconnects or the peer shuts down.
pub async fn follow(api: Shared, what: Follow, mut watcher: Watcher, lines: Lines, _permit: Permit) {
    let Follow { target, part, states, mut deployed } = what;
    let mut selector = ClaimSelector::new(target.clone(), part);
    let is_run = deployed.is_some();
    if is_run && watcher.seen.app.is_none() {
        // Claims of an earlier app with the same name do not belong to this run.
        selector.skip_existing(&watcher.seen);
    }

    let mut sent = SentStates::default();
    let mut printing: JoinSet<(String, Option<SuspendedLog>)> = JoinSet::new();
    let slots = Arc::new(Semaphore::new(ENDED_READS_MAX));
    let mut suspended: Vec<SuspendedLog> = Vec::new();
    // The claims whose output is still being sent. Their final states must wait for it.
    let mut unfinished: BTreeSet<String> = BTreeSet::new();
    let mut end_of_range = pin!(sleep_until_wall(&api, part.until));
    let mut earlier: Option<EarlierAttempts> = None;
    loop {
        if watcher.seen.is_framework {
            // A framework's tasks never stop coming. A slow client misses some, instead of having them queued.
            api.closing.run_until_cancelled(lines.writable()).await;
            selector.forget_dropped(&watcher.seen);
            sent.forget_dropped(&watcher.seen);
        }

        // Start a reader for each new claim, and for each suspended log whose machine has returned.
        let is_saturated = watcher.seen.is_framework && printing.len() >= FRAMEWORK_READS_MAX;
        let fresh = if is_saturated { Vec::new() } else { selector.fresh(&watcher.seen) };
        let earlier = earlier.get_or_insert_with(|| EarlierAttempts::select(&target, &watcher.seen, part, &fresh));
        let fresh = fresh.into_iter().filter(|(claim, _)| !is_run || !watcher.seen.silent.contains(&claim.claim));
        let fresh = fresh.map(|(claim, part)| (claim, LogCursor::start_of(part)));
        for (claim, cursor) in fresh.chain(take_resumable(&mut suspended, &watcher.seen)) {
            let name = claim.claim.hex();
            unfinished.insert(name.clone());

            let api = api.clone();
            let mut watcher = watcher.clone();
            let lines = lines.clone();
            // There may be a thousand ended logs. Reading all at once would exhaust follower slots and memory.
            let slots = slots.clone();
            let earlier = earlier.take(&claim);
            printing.spawn(async move {
                if !earlier.is_empty() {
                    let _slot = slots.acquire().await;
                    print_earlier(&api, &earlier, &claim, part, &lines).await;
                }
                if is_run && ends_silently(&mut watcher, claim.claim).await {
                    return (name, None);
                }
                let _slot = OptionFuture::from(has_ended(&claim.row).then(|| slots.acquire())).await;
                let suspended = print(&api, &claim, cursor, Some(watcher), &lines).await;
                (name, suspended)
            });
        }

        let is_there = deployed.is_none() || watcher.seen.app.is_some();
        if states && is_there && !sent.send_changes(&watcher.seen, &target, &unfinished, &lines).await {
            return;
        }

        // The stream is complete once the tasks have finished and all their output has been sent.
        let seen = &watcher.seen;
        if deployed.is_none() && printing.is_empty() && is_complete(&target, seen) {
            let present = present(seen.rows.iter().filter(|row| target.means(row)));
            if states && present.is_empty() {
                let message = format!("{} was removed before any of its tasks was placed", target.app());
                lines.fail(Problem::new(ErrorCode::NotFound, message).at("app")).await;
            }
            return;
        }

        tokio::select! {
            changed = watcher.changed() => if !changed {
                lines.fail(Problem::going_down()).await;
                return;
            },
            Some(printed) = printing.join_next(), if !printing.is_empty() => match printed {
                Ok((claim, left)) => {
                    unfinished.remove(&claim);
                    suspended.extend(left);
                }
                Err(_) => unfinished.clear(),
            },
            answered = async { deployed.as_mut().expect("the branch is enabled only if it is set").await },
                if deployed.is_some() =>
            {
                if answered.is_err() {
                    return;
                }
                deployed = None;
                // A snapshot from before the deploy cannot show that the run has finished, so take a new one.
                if watcher.seen.app.is_none() {
                    let Ok(fresh) = api.watch(target.app()).await else { return };
                    watcher = fresh;
                }
            }
            () = lines.closed() => return,
            () = &mut end_of_range => return,
            () = api.closing.cancelled() => {
                lines.fail(Problem::going_down()).await;
                return;
            }
        }
    }
}

/// Waits briefly for a task to start, and returns whether it has ended without any output by then. Opening its log would
/// cost more than everything else that such a task needs.
async fn ends_silently(watcher: &mut Watcher, id: ClaimId) -> bool {
    let is_unstarted = |claim: &ClaimAt| claim.claim == id && claim.row.started_at.is_none() && !has_ended(&claim.row);
    let started = async { while watcher.seen.claims.iter().any(is_unstarted) && watcher.changed().await {} };
    let _ = timeout(START_WAIT, started).await;
    watcher.seen.silent.contains(&id)
}

/// Removes and returns the suspended logs whose machines are reachable again.
fn take_resumable(suspended: &mut Vec<SuspendedLog>, seen: &AppSnapshot) -> Vec<(ClaimAt, LogCursor)> {
    let is_back = |suspended: &SuspendedLog, claim: &ClaimAt| {
        claim.claim == suspended.claim && claim.reachable && seen.at > suspended.seen_at
    };
    let mut back = Vec::new();
    suspended.retain(|suspended| {
        let claim = seen.claims.iter().find(|claim| is_back(suspended, claim));
        back.extend(claim.map(|claim| (claim.clone(), suspended.cursor)));
        claim.is_none()
    });
    back
}

/// Sleeps until the given wall-clock time of this peer, in milliseconds. Without a time it never returns.
async fn sleep_until_wall(api: &Shared, until: Option<u64>) {
    let Some(until) = until else { return pending().await };
    let wall = api.handle.read(|_, now| now.wall).await.unwrap_or(until);
    sleep(Duration::from_millis(until.saturating_sub(wall))).await;
}

/// Whether the target will produce no more output.
fn is_complete(target: &Target, seen: &AppSnapshot) -> bool {
    match target {
        Target::Tasks { slot: None, .. } if seen.is_framework => false,
        Target::Tasks { .. } => is_finished(target, seen.app.as_deref(), &seen.rows),
        Target::Claim { claim, .. } => {
            let claim = seen.claims.iter().find(|other| other.claim.hex() == *claim);
            claim.is_none_or(|claim| has_ended(&claim.row))
        }
    }
}

/// Selects the claims whose output is sent. For each task these are the live claims, the newest claim that had started
/// when the request began, and all later claims.
pub struct ClaimSelector {
    target: Target,
    part: LogRange,
    seen: BTreeSet<ClaimId>,
    begun: bool,
    reads_failed_starts: bool,
}

impl ClaimSelector {
    pub fn new(target: Target, part: LogRange) -> Self {
        Self { target, part, seen: BTreeSet::new(), begun: false, reads_failed_starts: false }
    }

    /// Also selects the last attempt of a task that has never started. Its `pre_start` steps may have written output.
    pub fn with_failed_starts(self) -> Self {
        Self { reads_failed_starts: true, ..self }
    }

    /// Marks all current claims as already read.
    fn skip_existing(&mut self, seen: &AppSnapshot) {
        self.begun = true;
        self.seen.extend(seen.claims.iter().map(|claim| claim.claim));
    }

    /// Forgets the claims that no longer exist.
    fn forget_dropped(&mut self, seen: &AppSnapshot) {
        if self.seen.len() > 2 * seen.claims.len() {
            self.seen = seen.claims.iter().map(|claim| claim.claim).filter(|claim| self.seen.contains(claim)).collect();
        }
    }

    /// Returns the selected claims that were not returned before, each with the range to read.
    pub fn fresh(&mut self, seen: &AppSnapshot) -> Vec<(ClaimAt, LogRange)> {
        let first = !std::mem::replace(&mut self.begun, true);
        let mut settled = BTreeSet::new();
        let mut fresh: Vec<(ClaimAt, LogRange)> = Vec::new();
        let is_one = matches!(self.target, Target::Claim { .. });
        let counts = |row: &TaskRow| row.started_at.is_some() && row.state != "superseded";
        let others: BTreeSet<&str> =
            seen.claims.iter().filter(|claim| counts(&claim.row)).map(|claim| claim.row.task.as_str()).collect();
        for claim in seen.claims.iter().filter(|claim| self.target.means(&claim.row)) {
            let (ended, begun) = (has_ended(&claim.row), claim.row.started_at.is_some());
            let is_only_output = is_one || !others.contains(claim.row.task.as_str());
            let begun =
                begun || self.reads_failed_starts && claim.row.state == "failed" && claim.reachable && is_only_output;
            // Any other claim that ended before it started has no output. A superseded duplicate is skipped if the task
            // has another claim, unless the request names that duplicate.
            let is_superseded = claim.row.state == "superseded" && others.contains(claim.row.task.as_str()) && !is_one;
            if ended && (!begun || is_superseded) || !self.seen.insert(claim.claim) {
                continue;
            }
            let newest = !begun || settled.insert(&claim.row.task);
            if !first {
                fresh.push((claim.clone(), LogRange { tail: None, ..self.part }));
            } else if newest || !ended && claim.reachable {
                fresh.push((claim.clone(), self.part));
            }
        }
        fresh.sort_by(|(a, _), (b, _)| (&a.row.task, a.row.attempt).cmp(&(&b.row.task, b.row.attempt)));
        fresh
    }
}

/// The last state sent for each task.
#[derive(Default)]
struct SentStates(BTreeMap<String, TaskRow>);

impl SentStates {
    /// Forgets the tasks that no longer exist.
    fn forget_dropped(&mut self, seen: &AppSnapshot) {
        if self.0.len() > 2 * seen.rows.len() {
            self.0 = seen.rows.iter().filter_map(|row| self.0.remove_entry(&row.task)).collect();
        }
    }

    /// Sends the states that changed. The end of a claim is held back until all its output has been sent.
    async fn send_changes(
        &mut self,
        seen: &AppSnapshot,
        target: &Target,
        printing: &BTreeSet<String>,
        lines: &Lines,
    ) -> bool {
        for (task, row) in present(seen.rows.iter().filter(|row| target.means(row))) {
            let ended = has_ended(row) || row.lost;
            let held_back = ended && row.claim.as_ref().is_some_and(|claim| printing.contains(claim));
            if held_back || self.0.get(task) == Some(row) {
                continue;
            }
            self.0.insert(task.to_string(), row.clone());
            if !lines.send(&LogLine::State(Box::new(row.clone()))).await {
                return false;
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::base::ids::PeerId;

    fn claim(number: u8, attempt: u32, state: &str, begun: bool) -> ClaimAt {
        let claim = ClaimId([number; 16]);
        let mut row = crate::tasks::progress::tests::row("1", state, attempt);
        row.claim = Some(claim.hex());
        row.started_at = begun.then(|| "2026-01-01T00:00:00.000Z".to_string());
        ClaimAt { claim, owner: PeerId([1; 32]), owner_name: "m1".into(), reachable: true, row }
    }

    fn numbers(selector: &mut ClaimSelector, claims: &[ClaimAt]) -> Vec<(u8, Option<usize>)> {
        let seen = AppSnapshot { claims: claims.to_vec(), ..Default::default() };
        selector.fresh(&seen).into_iter().map(|(claim, part)| (claim.claim.0[0], part.tail)).collect()
    }

    #[test]
    fn newest_started_claim_and_all_later_ones_are_read() {
        let mut selector = ClaimSelector::new(Target::of("shop"), LogRange { tail: Some(5), ..LogRange::default() });
        let old = [claim(1, 1, "exited", true), claim(2, 2, "exited", true), claim(3, 3, "failed", false)];
        let mut now = vec![claim(4, 4, "accepted", false), old[2].clone(), old[1].clone(), old[0].clone()];
        assert_eq!(numbers(&mut selector, &now), [(2, Some(5)), (4, Some(5))]);
        now.insert(0, claim(5, 5, "running", true));
        assert_eq!(numbers(&mut selector, &now), [(5, None)]);
        assert_eq!(numbers(&mut selector, &now), []);
    }

    #[test]
    fn superseded_duplicate_is_skipped() {
        let claims = [claim(2, 2, "superseded", true), claim(1, 1, "exited", true)];
        assert_eq!(numbers(&mut ClaimSelector::new(Target::of("shop"), LogRange::default()), &claims), [(1, None)]);
        assert_eq!(
            numbers(&mut ClaimSelector::new(Target::of("shop"), LogRange::default()), &claims[..1]),
            [(2, None)]
        );
        let named = Target::Claim { app: "shop".into(), claim: claims[0].claim.hex() };
        assert_eq!(numbers(&mut ClaimSelector::new(named, LogRange::default()), &claims), [(2, None)]);
    }

    #[test]
    fn both_live_duplicates_are_read() {
        let mut selector = ClaimSelector::new(Target::of("shop.web.1"), LogRange::default());
        let pair = [claim(1, 2, "running", true), claim(2, 2, "running", true), claim(3, 1, "exited", true)];
        assert_eq!(numbers(&mut selector, &pair).len(), 2);
    }

    #[test]
    fn lost_claim_is_read_only_until_it_is_replaced() {
        let lost = ClaimAt { reachable: false, ..claim(1, 1, "running", true) };
        let next = |begun| claim(2, 2, if begun { "running" } else { "accepted" }, begun);
        let mut selector = ClaimSelector::new(Target::of("shop"), LogRange::default());
        assert_eq!(numbers(&mut selector, &[next(false), lost.clone()]).len(), 2);
        let mut selector = ClaimSelector::new(Target::of("shop"), LogRange::default());
        assert_eq!(numbers(&mut selector, &[next(true), lost]), [(2, None)]);
    }

    #[test]
    fn log_resumes_when_its_machine_returns() {
        let cursor = LogCursor::start_of(LogRange::default());
        let mut suspended = vec![SuspendedLog { claim: ClaimId([1; 16]), cursor, seen_at: 5 }];
        let back = claim(1, 1, "running", true);
        let down = ClaimAt { reachable: false, ..back.clone() };
        for (at, claim, count) in [(5, &back, 0), (6, &down, 0), (7, &back, 1), (8, &back, 0)] {
            let seen = AppSnapshot { claims: vec![claim.clone()], at, ..Default::default() };
            assert_eq!(take_resumable(&mut suspended, &seen).len(), count, "{at}");
        }
    }

    #[test]
    fn new_run_ignores_an_old_run_with_the_same_name() {
        let mut selector = ClaimSelector::new(Target::of("shop"), LogRange::default());
        let old = claim(1, 7, "exited", true);
        selector.skip_existing(&AppSnapshot { claims: vec![old.clone()], ..Default::default() });
        assert_eq!(numbers(&mut selector, &[claim(2, 1, "running", true), old]), [(2, None)]);
    }
}
