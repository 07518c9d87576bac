//! Measures the CPU and memory that each namespace's tasks use on this machine.

use std::time::Duration;

use rialto_node_executor::UsageSample;
pub use rialto_node_workers::usage::Used;
use rialto_node_workers::usage::by_namespace;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::Api;
use crate::http::error::Problem;

/// The time over which the CPU use is averaged, in ms. A result is also reused for this long.
const WINDOW_MS: u64 = 1_000;
const WINDOW: Duration = Duration::from_millis(WINDOW_MS);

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
    by_namespace(&api.context, &first, &second, WINDOW_MS).await
}
