//! Measures the CPU and memory that each namespace's tasks use on this machine.

use std::collections::BTreeMap;
use std::time::Duration;

use rialto_node_executor::UsageSample;
use rialto_protocol::model::Resources;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::Api;
use crate::http::error::Problem;

/// The time over which the CPU use is averaged, in ms. A result is also reused for this long.
const WINDOW_MS: u64 = 1_000;
const WINDOW: Duration = Duration::from_millis(WINDOW_MS);

/// The measured use, by namespace.
pub type Used = BTreeMap<String, Resources>;

/// Holds the last result, so that the cost of measuring does not grow with the number of requests.
#[derive(Default)]
pub struct Meter(Mutex<Option<(Instant, Used)>>);

impl Meter {
    /// Returns a recent result, or measures now.
    pub(super) async fn read(&self, api: &Api) -> Result<Used, Problem> {
        let mut last = self.0.lock().await;
        if let Some((_, used)) = last.as_ref().filter(|(at, _)| at.elapsed() < WINDOW) {
            return Ok(used.clone());
        }
        let used = measure(api).await?;
        *last = Some((Instant::now(), used.clone()));
        Ok(used)
    }
}

async fn measure(api: &Api) -> Result<Used, Problem> {
    let first = api.containers.usage().await;
    if first.is_empty() {
        return Ok(Used::new());
    }
    let first = UsageSample::new(first);
    sleep(WINDOW).await;
    let second = UsageSample::new(api.containers.usage().await);
    by_namespace(api, &first, &second, WINDOW_MS).await
}

/// Sums the use between two samples that are `window_ms` apart.
pub(super) async fn by_namespace(
    api: &Api,
    first: &UsageSample,
    second: &UsageSample,
    window_ms: u64,
) -> Result<Used, Problem> {
    let tasks = second.since(first).map(|(task, millis)| {
        // A task without a first sample started within the window.
        let millis = millis.unwrap_or(task.cpu_us / task.ran_ms.max(window_ms));
        (task.claim, Resources::of(millis, task.memory_bytes))
    });
    let tasks: Vec<_> = tasks.collect();
    let used = api.handle.read(move |brain, now| {
        let (view, mut used) = (brain.view(now), Used::new());
        for (claim, amounts) in tasks {
            if let Some(task) = view.own_task(&claim) {
                used.entry(task.app.namespace.clone()).or_default().add(&amounts);
            }
        }
        used
    });
    used.await.ok_or_else(Problem::going_down)
}
