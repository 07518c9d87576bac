//! Redirects UDP flows and unanswered TCP connections away from tasks that the rules no longer forward to.
//!
//! A background job sweeps the conntrack table. A sweep may wait for a stopping task to answer, and the rules for that
//! task's replacement must not wait with it.

use std::collections::BTreeSet;
use std::io;
use std::mem::{replace, take};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rialto_node_base::background::spawn_blocking;
use rialto_node_runner::{Failure, failed, joined, succeeded};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

/// The shortest time between the starts of two sweeps. For each dump, the kernel visits every bucket of a hash table
/// that all network namespaces share. That takes milliseconds, even with a filter or without any flows.
const SWEEP_INTERVAL: Duration = Duration::from_millis(300);
/// The delay of a sweep. It usually follows a task's exit, and would compete with the report of that exit.
const SWEEP_DELAY: Duration = Duration::from_millis(20);

/// Tells whether the flows to a task's address are stale.
pub type IsStale<'a> = &'a dyn Fn(Ipv4Addr) -> bool;

/// Tracks the tasks that the rules forward to.
#[derive(Clone, Default)]
pub struct StaleFlows(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    due: Notify,
}

#[derive(Default)]
struct State {
    /// The tasks that the rules forward to, or are about to.
    backends: BTreeSet<Ipv4Addr>,
    /// The backends that were removed since the last sweep began.
    removed: BTreeSet<Ipv4Addr>,
    /// Those among them that have ended. Their flows are stale even if a new backend has the same address.
    ended: BTreeSet<Ipv4Addr>,
    /// Whether `removed` is complete. It is not while flows may remain from an earlier run or a failed sweep.
    is_tracked: bool,
    /// Whether the next sweep must also find such flows.
    checks_all: bool,
}

impl StaleFlows {
    /// Protects the flows to these backends from a sweep in progress. Call it before their rules are loaded.
    pub fn before_load(&self, backends: &BTreeSet<Ipv4Addr>) {
        self.state().backends.extend(backends);
    }

    /// Records that the rules forward only to `backends`, and schedules a sweep if they forwarded to others. `live` has
    /// the addresses of all tasks that exist.
    pub fn after_load(&self, backends: BTreeSet<Ipv4Addr>, live: &BTreeSet<Ipv4Addr>) {
        let state = &mut *self.state();
        state.removed.extend(state.backends.difference(&backends));
        state.ended.extend(state.removed.difference(live));
        state.backends = backends;
        state.checks_all |= !replace(&mut state.is_tracked, true);
        if state.checks_all || !state.removed.is_empty() {
            self.0.due.notify_one();
        }
    }

    /// Calls `sweep` on a blocking thread whenever flows may be stale. `may_have_flows` can rule that out for removed
    /// backends.
    pub async fn run(
        self,
        may_have_flows: impl Fn(&BTreeSet<Ipv4Addr>) -> bool + Clone + Send + 'static,
        sweep: impl Fn(IsStale<'_>) -> io::Result<usize> + Clone + Send + 'static,
    ) -> Result<(), Failure> {
        if self.state().is_tracked {
            // A restart may have interrupted a sweep.
            self.state().checks_all = true;
            self.0.due.notify_one();
        }
        succeeded();
        loop {
            self.0.due.notified().await;
            sleep(SWEEP_DELAY).await;
            let next = Instant::now() + SWEEP_INTERVAL;
            let (removed, ended) = self.begin_sweep();
            let (flows, may_have_flows, sweep) = (self.clone(), may_have_flows.clone(), sweep.clone());
            let is_stale = move |address| ended.contains(&address) || !flows.state().backends.contains(&address);
            let work = move || if removed.as_ref().is_none_or(may_have_flows) { sweep(&is_stale) } else { Ok(0) };
            if let Err(error) = joined(spawn_blocking(work).await)? {
                failed(format!("cannot delete stale conntrack entries, so traffic may go to stopped tasks: {error}"));
                // Retry at the next change.
                self.state().is_tracked = false;
            } else {
                succeeded();
            }
            sleep_until(next).await;
        }
    }

    /// Returns the backends that were removed since the last sweep, if all are known, and those that have ended.
    fn begin_sweep(&self) -> (Option<BTreeSet<Ipv4Addr>>, BTreeSet<Ipv4Addr>) {
        let state = &mut *self.state();
        let (removed, checks_all) = (take(&mut state.removed), take(&mut state.checks_all));
        ((!checks_all).then_some(removed), take(&mut state.ended))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};
    use tokio::time::timeout;

    use super::*;

    /// Lets a sweep continue. The sweep responds on the enclosed channel with the stale tasks.
    type Paused = oneshot::Sender<oneshot::Sender<Vec<u8>>>;

    fn address(task: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 208, 4, task)
    }

    fn addresses(tasks: &[u8]) -> BTreeSet<Ipv4Addr> {
        tasks.iter().copied().map(address).collect()
    }

    fn load(flows: &StaleFlows, backends: &[u8], live: &[u8]) {
        flows.before_load(&addresses(backends));
        flows.after_load(addresses(backends), &addresses(live));
    }

    /// Starts the job with a sweep that pauses, and then examines the tasks 1 to 4. It fails if it is not continued.
    /// No other task has flows.
    fn start() -> (StaleFlows, mpsc::UnboundedReceiver<Paused>) {
        let (flows, (begun, sweeps)) = (StaleFlows::default(), mpsc::unbounded_channel::<Paused>());
        let may_have_flows = |removed: &BTreeSet<Ipv4Addr>| !removed.is_disjoint(&addresses(&[1, 2, 3, 4]));
        tokio::spawn(flows.clone().run(may_have_flows, move |is_stale| {
            let (paused, continued) = oneshot::channel();
            begun.send(paused).map_err(|_| io::Error::other("the test has ended"))?;
            let result = continued.blocking_recv().map_err(io::Error::other)?;
            result.send((1..=4).filter(|task| is_stale(address(*task))).collect()).unwrap();
            Ok(0)
        }));
        (flows, sweeps)
    }

    async fn next(sweeps: &mut mpsc::UnboundedReceiver<Paused>) -> Paused {
        timeout(Duration::from_secs(30), sweeps.recv()).await.unwrap().unwrap()
    }

    async fn finish(sweep: Paused) -> Vec<u8> {
        let (result, stale) = oneshot::channel();
        sweep.send(result).unwrap();
        stale.await.unwrap()
    }

    #[tokio::test]
    async fn a_backend_that_is_added_during_a_sweep_keeps_its_flows() {
        let (flows, mut sweeps) = start();
        load(&flows, &[1], &[1]);
        let sweep = next(&mut sweeps).await;
        load(&flows, &[1, 2], &[1, 2]);
        flows.before_load(&addresses(&[2, 3]));
        assert_eq!(finish(sweep).await, [4]);
    }

    #[tokio::test]
    async fn a_returning_task_keeps_its_flows_and_a_new_task_inherits_none() {
        let (flows, mut sweeps) = start();
        load(&flows, &[1, 2, 3, 4], &[1, 2, 3, 4]);
        let sweep = next(&mut sweeps).await;
        load(&flows, &[4], &[1, 3, 4]);
        load(&flows, &[4], &[1, 4]);
        load(&flows, &[1, 2, 3, 4], &[1, 2, 3, 4]);
        finish(sweep).await;
        assert_eq!(finish(next(&mut sweeps).await).await, [2, 3]);
    }

    #[tokio::test]
    async fn a_failed_sweep_is_repeated_at_the_next_change() {
        let (flows, mut sweeps) = start();
        load(&flows, &[1], &[1]);
        drop(next(&mut sweeps).await);
        while flows.state().is_tracked {
            tokio::task::yield_now().await;
        }
        load(&flows, &[1, 2], &[1, 2]);
        assert_eq!(finish(next(&mut sweeps).await).await, [3, 4]);
    }

    #[tokio::test]
    async fn removals_in_quick_succession_share_one_sweep() {
        let ((flows, mut sweeps), began) = (start(), Instant::now());
        load(&flows, &[1, 2, 3, 4], &[1, 2, 3, 4]);
        let sweep = next(&mut sweeps).await;
        for backends in [&[2, 3, 4][..], &[3, 4], &[4]] {
            load(&flows, backends, backends);
        }
        finish(sweep).await;
        assert_eq!(finish(next(&mut sweeps).await).await, [1, 2, 3]);
        assert!(began.elapsed() >= SWEEP_INTERVAL);
        load(&flows, &[1, 4, 5], &[1, 4, 5]);
        load(&flows, &[1, 4], &[1, 4]);
        let next = timeout(2 * SWEEP_INTERVAL, sweeps.recv()).await;
        assert!(next.is_err(), "neither a new backend nor one without flows needs a sweep");
    }
}
