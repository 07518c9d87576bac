//! Measures the data of the namespaces that have a disk limit, and reports it to the brain.
//!
//! A measurement reads every directory entry, so the monitor polls only the disk's free space. It measures a namespace
//! at once when that has changed by enough to bring the namespace near its limit, and otherwise rarely.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rialto_node_runner::{Failure, Name, OrClosed, joined, succeeded};
use rialto_node_task::disk_use::free_space;
use rialto_protocol::Input;
use rialto_protocol::view::DiskWatch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::cache_eviction::measure_within_limit;
use crate::peer::context::Context;

/// The interval at which the free space is read: while it changes quickly, while tasks run, and without tasks.
const POLL_BUSY: Duration = Duration::from_millis(50);
const POLL: Duration = Duration::from_millis(200);
const POLL_IDLE: Duration = Duration::from_secs(5);
/// A smaller change of the free space is never urgent, in bytes.
const CHANGE_BYTES_MIN: u64 = 512 << 10;
/// The interval between routine measurements, and the same while the free space has not changed at all.
const ROUTINE: Duration = Duration::from_secs(5);
const ROUTINE_QUIET: Duration = Duration::from_secs(60);
/// The pause before an urgent and before a routine measurement, as a multiple of the duration of the last one.
const URGENT_PAUSE: u32 = 4;
const ROUTINE_PAUSE: u32 = 100;
/// The number of namespaces that are measured at once, so that one with many files does not delay the others.
const MEASURING_MAX: usize = 4;

/// The schedule of one namespace.
#[derive(Default)]
struct Watched {
    watch: DiskWatch,
    /// Whether the next measurement is urgent whatever the free space does.
    is_outdated: bool,
    is_measuring: bool,
    /// The end and the duration of the last measurement.
    last: Option<(Instant, Duration)>,
    /// The bytes by which the free space has changed since that began, in either direction.
    changed: u64,
}

impl Watched {
    fn follow(&mut self, watch: DiskWatch) {
        let old = std::mem::replace(&mut self.watch, watch);
        let new = &self.watch;
        self.is_outdated |= (&old.targets, old.limit, old.room == 0) != (&new.targets, new.limit, new.room == 0);
    }

    fn is_due(&self, now: Instant) -> bool {
        let Some((ended, took)) = self.last else { return !self.is_measuring };
        // Other machines may use the other half of the room.
        let is_urgent = self.is_outdated || self.changed >= CHANGE_BYTES_MIN.max(self.watch.room / 2);
        let pause = match (is_urgent, self.changed) {
            (true, _) => took * URGENT_PAUSE,
            (false, 0) => ROUTINE_QUIET.max(took * ROUTINE_PAUSE),
            (false, _) => ROUTINE.max(took * ROUTINE_PAUSE),
        };
        !self.is_measuring && now >= ended + pause
    }
}

/// While the cluster has no disk limit, the worker only waits for one.
pub fn start(cx: &Context) {
    cx.lasting().supervise(Name::DiskLimits, (), |cx, ()| Box::pin(run(cx)));
}

async fn run(cx: &Context) -> Result<(), Failure> {
    let Context { data, handle, .. } = cx;
    let mut watched: BTreeMap<String, Watched> = BTreeMap::new();
    let (mut measuring, mut changes, mut free) = (JoinSet::new(), handle.changes(), free_space(data));
    let mut must_read = true;
    loop {
        succeeded();
        if std::mem::take(&mut must_read) || changes.has_changed().or_closed()? {
            changes.mark_unchanged();
            let cluster_change = handle.cluster_change();
            let Some(watches) = cx.read(|view| view.disk_watches()).await? else {
                watched.clear();
                cluster_change.await.or_closed()?;
                must_read = true;
                continue;
            };
            watched.retain(|namespace, one| one.is_measuring || watches.contains_key(namespace));
            watches.into_iter().for_each(|(namespace, watch)| watched.entry(namespace).or_default().follow(watch));
        }
        let before = std::mem::replace(&mut free, free_space(data));
        let changed = before.iter().zip(free).map(|(before, now)| before.abs_diff(now)).max().unwrap_or(0);
        watched.values_mut().for_each(|one| one.changed = one.changed.saturating_add(changed));
        let now = Instant::now();
        let mut due: Vec<_> = watched.iter_mut().filter(|(_, one)| one.is_due(now)).collect();
        due.sort_by_key(|(_, one)| one.last);
        for (namespace, one) in due.into_iter().take(MEASURING_MAX - measuring.len()) {
            (one.is_measuring, one.is_outdated, one.changed) = (true, false, 0);
            let (data, namespace, watch) = (data.clone(), namespace.clone(), one.watch.clone());
            measuring
                .spawn_blocking(move || (measure_within_limit(&data, &namespace, &watch), namespace, now.elapsed()));
        }
        let is_idle = watched.values().all(|one| one.watch.targets.tasks.is_empty() && !one.is_outdated);
        let pause = async {
            sleep(if changed >= CHANGE_BYTES_MIN && !is_idle { POLL_BUSY } else { POLL }).await;
            if is_idle {
                // The clone leaves the change for the next round to see.
                let _ = timeout(POLL_IDLE, changes.clone().changed()).await;
            }
        };
        let ((measured, must_repeat), namespace, took) = tokio::select! {
            () = pause => continue,
            Some(done) = measuring.join_next() => joined(done)?,
        };
        if let Some(one) = watched.get_mut(&namespace) {
            (one.is_measuring, one.last) = (false, Some((Instant::now(), took)));
            one.is_outdated |= must_repeat;
        }
        cx.send(Input::DiskMeasured { namespace, measured }).await?;
        must_read = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_is_measured_early_only_when_it_may_be_near_its_limit() {
        let (ended, second) = (Instant::now(), Duration::from_secs(1));
        let first_due = |room: u64, changed: u64, took: Duration| {
            let mut one = Watched { last: Some((ended, took)), changed, ..Watched::default() };
            one.watch.room = room;
            (0..1_000).find(|seconds| one.is_due(ended + second * *seconds))
        };
        let (gib, quick) = (1 << 30, Duration::ZERO);
        assert_eq!(first_due(gib, 0, quick), Some(60));
        assert_eq!(first_due(gib, gib / 4, quick), Some(5));
        assert_eq!(first_due(gib, gib / 2, quick), Some(0));
        assert_eq!(first_due(0, 4_096, quick), Some(5));
        assert_eq!(first_due(gib, gib / 4, 2 * second), Some(200), "a large tree is measured rarely");
        assert_eq!(first_due(gib, gib, 2 * second), Some(8));
    }
}
