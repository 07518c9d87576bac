//! Sums the measurements of many machines over a tree of requests.
//!
//! A peer splits its machines into groups, and queries the first of each group for the group's sum. No peer contacts more
//! than a few others, and all machines measure at the same time.

use std::time::Duration;

use futures::future::join_all;
use rialto_protocol::base::ids::PeerId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::meter::Used;

/// The maximum number of groups.
const FAN_OUT: usize = 32;
/// The time that a machine gets if it queries no others.
pub const LEAF_TIMEOUT: Duration = Duration::from_secs(5);

/// The sum over some machines.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Totals {
    pub used: Used,
    /// The IDs of the machines that are missing from the sum.
    pub unanswered: Vec<String>,
}

impl Totals {
    pub fn add(&mut self, other: Self) {
        for (namespace, amounts) in other.used {
            self.used.entry(namespace).or_default().add(&amounts);
        }
        self.unanswered.extend(other.unanswered);
    }
}

/// Sums the use of `machines`. `ask` requests the sum over one machine and some others from that machine, within a
/// time. If that fails, the next machine of the group takes over.
pub async fn collect<'a, F: Future<Output = Result<Totals, E>>, E>(
    machines: &'a [PeerId],
    within: Duration,
    leaf_timeout: Duration,
    ask: impl Fn(PeerId, &'a [PeerId], Duration) -> F,
) -> Totals {
    let end = Instant::now() + within;
    let mut groups = Vec::new();
    for group in machines.chunks(machines.len().div_ceil(FAN_OUT).max(1)) {
        groups.push(collect_group(group, end, leaf_timeout, &ask));
    }
    let mut totals = Totals::default();
    for group in join_all(groups).await {
        totals.add(group);
    }
    totals
}

async fn collect_group<'a, F: Future<Output = Result<Totals, E>>, E>(
    mut group: &'a [PeerId],
    end: Instant,
    leaf_timeout: Duration,
    ask: &impl Fn(PeerId, &'a [PeerId], Duration) -> F,
) -> Totals {
    let mut totals = Totals::default();
    while let [first, rest @ ..] = group {
        let left = end.saturating_duration_since(Instant::now());
        let within = if rest.is_empty() { left.min(leaf_timeout) } else { left };
        if !within.is_zero()
            && let Ok(Ok(theirs)) = timeout(within, ask(*first, rest, within)).await
        {
            totals.add(theirs);
            break;
        }
        totals.unanswered.push(first.hex());
        group = rest;
    }
    totals
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::LocalBoxFuture;
    use rialto_protocol::model::Resources;

    use super::*;

    fn peer(number: u16) -> PeerId {
        let mut id = [0; 32];
        id[..2].copy_from_slice(&number.to_le_bytes());
        PeerId(id)
    }

    /// A machine that uses one millicore and one byte. Every 256th is unreachable.
    fn ask(peer: PeerId, rest: &[PeerId], within: Duration) -> LocalBoxFuture<'_, Result<Totals, ()>> {
        let sum = async move {
            if peer.0[0] == 0 {
                return Err(());
            }
            let mut totals = collect(rest, within, LEAF_TIMEOUT, ask).await;
            totals.add(Totals { used: [("team".into(), Resources::of(1, 1))].into(), unanswered: Vec::new() });
            Ok(totals)
        };
        sum.boxed_local()
    }

    #[tokio::test]
    async fn each_machine_is_counted_once_or_reported() {
        for (count, unreachable) in [(2, 1), (33, 1), (2_048, 8)] {
            let machines: Vec<PeerId> = (0..count).map(peer).collect();
            let totals = collect(&machines, Duration::from_secs(60), LEAF_TIMEOUT, ask).await;
            let reached = u64::from(count - unreachable);
            assert_eq!(totals.used["team"], Resources::of(reached, reached));
            assert_eq!(totals.unanswered, (0..unreachable).map(|at| peer(at * 256).hex()).collect::<Vec<_>>());
        }
    }

    #[tokio::test]
    async fn a_machine_that_never_responds_is_reported_at_the_deadline() {
        let silent = |_, _, _| std::future::pending::<Result<Totals, ()>>();
        let machines = [peer(1)];
        assert_eq!(
            collect(&machines, Duration::from_millis(10), LEAF_TIMEOUT, silent).await.unanswered,
            [peer(1).hex()]
        );
    }
}
