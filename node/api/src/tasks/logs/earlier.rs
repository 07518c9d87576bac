//! Selects and sends the output of a task's earlier attempts.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rialto_protocol::api::LogLine;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::view::ClaimAt;

use super::cursor::LogCursor;
use super::reader::print;
use super::store::LogRange;
use crate::Shared;
use crate::http::ndjson::Lines;
use crate::tasks::progress::{Target, has_ended};
use crate::tasks::watch::AppSnapshot;

/// The end of the year 9999, in Unix milliseconds. Up to then, RFC 3339 times sort as text.
const TIME_MAX: u64 = 253_402_300_799_999;

/// Returns whether an attempt ran and is over. A superseded duplicate does not count as an attempt.
fn is_past(claim: &ClaimAt) -> bool {
    claim.row.started_at.is_some() && claim.row.state != "superseded" && (has_ended(&claim.row) || !claim.reachable)
}

/// Returns the attempt before the current one of each task. A task that waits to restart has no current attempt.
pub fn previous(target: &Target, seen: &AppSnapshot) -> Vec<ClaimAt> {
    let waiting = seen.rows.iter().filter(|row| row.state == "pending");
    let mut current_is_skipped: BTreeSet<&str> = waiting.map(|row| row.task.as_str()).collect();
    let mut found: BTreeMap<&str, &ClaimAt> = BTreeMap::new();
    for claim in seen.claims.iter().filter(|claim| target.means(&claim.row) && claim.row.state != "superseded") {
        if !current_is_skipped.insert(&claim.row.task) && is_past(claim) {
            found.entry(&claim.row.task).or_insert(claim);
        }
    }
    found.into_values().cloned().collect()
}

/// The earlier attempts that a request covers, by task and newest first.
#[derive(Default)]
pub struct EarlierAttempts(BTreeMap<String, Vec<ClaimAt>>);

impl EarlierAttempts {
    /// Selects the attempts that ran within the time range of `part`, except those in `selected`. A request without a
    /// time range covers none.
    pub fn select(target: &Target, seen: &AppSnapshot, part: LogRange, selected: &[(ClaimAt, LogRange)]) -> Self {
        let mut earlier = Self::default();
        if part.since.is_none() && part.until.is_none() {
            return earlier;
        }
        let times = part.times();
        let [since, until] = [times.start, times.end].map(|time| rfc3339(time.min(TIME_MAX)));
        let selected: BTreeSet<_> = selected.iter().map(|(claim, _)| claim.claim).collect();
        let mut next_starts: BTreeMap<&str, &String> = BTreeMap::new();
        for claim in seen.claims.iter().filter(|claim| target.means(&claim.row)) {
            let Some(start) = &claim.row.started_at else { continue };
            let next_start = next_starts.insert(&claim.row.task, start);
            // An attempt on a lost machine has no recorded end. It counts until its replacement started.
            let end = claim.row.ended_at.as_ref().or(next_start);
            let overlaps = *start < until && end.is_none_or(|end| *end >= since);
            if overlaps && is_past(claim) && !selected.contains(&claim.claim) {
                earlier.0.entry(claim.row.task.clone()).or_default().push(claim.clone());
            }
        }
        earlier
    }

    pub fn all(&self) -> impl Iterator<Item = &ClaimAt> {
        self.0.values().flatten()
    }

    /// Removes and returns the attempts of the claim's task.
    pub fn take(&mut self, claim: &ClaimAt) -> Vec<ClaimAt> {
        self.0.remove(&claim.row.task).unwrap_or_default()
    }
}

/// Sends the output of the attempts before `current`, oldest first. `part.tail` limits the lines of all of them and of
/// `current` together.
pub async fn print_earlier(api: &Shared, earlier: &[ClaimAt], current: &ClaimAt, part: LogRange, lines: &Lines) {
    let mut reads = Vec::new();
    let (mut remaining, mut later) = (part, current);
    for claim in earlier {
        if let Some(tail) = remaining.tail {
            remaining.tail = Some(tail.saturating_sub(read(api, later, remaining, None).await));
        }
        if remaining.tail == Some(0) {
            break;
        }
        reads.push((claim, remaining));
        later = claim;
    }
    for (claim, part) in reads.into_iter().rev() {
        tokio::select! {
            _ = read(api, claim, part, Some(lines)) => {}
            () = lines.closed() => return,
        }
    }
}

/// Reads a claim's stored output, sends it to `to` and returns its number of lines.
///
/// It ends an incomplete last line, so that the output of the next attempt begins on a new line.
async fn read(api: &Shared, claim: &ClaimAt, part: LogRange, to: Option<&Lines>) -> usize {
    let (sender, mut receiver) = Lines::open();
    let reading = async move { print(api, claim, LogCursor::start_of(part), None, &sender).await };
    let counting = async move {
        let (mut count, mut incomplete) = (0, BTreeMap::new());
        while let Some(line) = receiver.recv().await {
            if let Ok(LogLine::Output { stream, at, data, .. }) = serde_json::from_slice(&line) {
                let data = STANDARD.decode(data).unwrap_or_default();
                count += data.iter().filter(|byte| **byte == b'\n').count();
                match data.last() {
                    Some(b'\n') => drop(incomplete.remove(&stream)),
                    Some(_) => drop(incomplete.insert(stream, at)),
                    None => {}
                }
            }
            if let Some(to) = to {
                to.send_raw(line).await;
            }
        }
        count += incomplete.len();
        if let Some(to) = to {
            for (stream, at) in incomplete {
                to.send(&LogLine::Output { task: claim.row.task.clone(), stream, at, data: STANDARD.encode("\n") })
                    .await;
            }
        }
        count
    };
    tokio::join!(reading, counting).1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tasks::progress::tests::row;
    use rialto_protocol::base::ids::{ClaimId, PeerId};

    /// Attempt `n` runs from second `10 n` to second `10 n + 5`.
    fn attempt(number: u8, state: &str) -> ClaimAt {
        let mut row = row("1", state, number.into());
        let start = u64::from(number) * 10_000;
        row.started_at = (!matches!(state, "accepted" | "failed")).then(|| rfc3339(start));
        row.ended_at = has_ended(&row).then(|| rfc3339(start + 5_000));
        ClaimAt { claim: ClaimId([number; 16]), owner: PeerId([1; 32]), owner_name: "m1".into(), reachable: true, row }
    }

    fn lost(number: u8) -> ClaimAt {
        ClaimAt { reachable: false, ..attempt(number, "running") }
    }

    fn numbers(claims: &[ClaimAt]) -> Vec<u32> {
        claims.iter().map(|claim| claim.row.attempt).collect()
    }

    #[test]
    fn the_previous_attempt_is_the_last_one_that_ran_before_the_current_one() {
        let exited = |number| attempt(number, "exited");
        for (claims, waits, expected) in [
            (vec![attempt(1, "running")], false, vec![]),
            (vec![exited(1)], false, vec![]),
            (vec![exited(2), exited(1)], true, vec![2]),
            (vec![exited(2), exited(1)], false, vec![1]),
            (vec![attempt(3, "accepted"), exited(2), exited(1)], false, vec![2]),
            (vec![attempt(4, "running"), attempt(3, "failed"), attempt(2, "superseded"), exited(1)], false, vec![1]),
            (vec![attempt(3, "running"), lost(2), exited(1)], false, vec![2]),
        ] {
            let rows = waits.then(|| row("1", "pending", 3)).into_iter().collect();
            let seen = AppSnapshot { claims, rows, ..Default::default() };
            assert_eq!(numbers(&previous(&Target::of("shop"), &seen)), expected, "{:?}", seen.claims);
        }
    }

    #[test]
    fn a_time_range_covers_the_attempts_that_ran_in_it() {
        let claims = vec![attempt(4, "running"), attempt(3, "exited"), lost(2), attempt(1, "exited")];
        let seen = AppSnapshot { claims, ..Default::default() };
        for (since, until, expected) in [
            (None, None, vec![]),
            (Some(0), None, vec![3, 2, 1]),
            (Some(16_000), None, vec![3, 2]),
            (Some(31_000), None, vec![3]),
            (Some(u64::MAX), None, vec![]),
            (None, Some(20_000), vec![1]),
        ] {
            let part = LogRange { tail: None, since, until };
            let selected = [(seen.claims[0].clone(), part)];
            let mut earlier = EarlierAttempts::select(&Target::of("shop"), &seen, part, &selected);
            assert_eq!(numbers(&earlier.take(&seen.claims[0])), expected, "{part:?}");
        }
    }
}
