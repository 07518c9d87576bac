//! Measures the CPU use of this machine's autoscaled tasks, and reports it to the brain.

use std::time::Duration;

use rialto_node_driver::handle::Handle;
use rialto_node_executor::{Sessions, UsageSample};
use rialto_protocol::Event;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

/// The interval between measurements.
const INTERVAL: Duration = Duration::from_secs(3);
/// A task is measured once it has run for this long, in ms. The work of starting a program is not load.
const WARM_UP_MS: u64 = 5_000;

/// Measures periodically until the brain stops. While the machine has no autoscaled task, it waits for a change.
pub async fn run(sessions: Sessions, handle: Handle, events: mpsc::Sender<Event>) {
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut earlier: Option<UsageSample> = None;
    let mut changes = handle.changes();
    loop {
        ticks.tick().await;
        changes.mark_unchanged();
        let Some(claims) = handle.read(|brain, now| brain.view(now).own_autoscaled_tasks()).await else { return };
        if claims.is_empty() {
            earlier = None;
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        }
        let mut usage = sessions.usage_of(claims).await;
        usage.retain(|task| task.ran_ms >= WARM_UP_MS);
        let sample = UsageSample::new(usage);
        if let Some(earlier) = &earlier {
            let tasks = sample.since(earlier).filter_map(|(task, millis)| Some((task.claim, millis?))).collect();
            if events.send(Event::CpuMeasured { tasks }).await.is_err() {
                return;
            }
        }
        earlier = Some(sample);
    }
}
