//! Waits until other machines store an imported image. Each machine fetches its copy by itself.

use std::time::Duration;

use rialto_protocol::api::ImageRow;
use tokio::time::{Instant, sleep};

use crate::Shared;
use crate::http::error::Problem;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The wait lasts this long, plus one second for each [`BYTES_PER_SECOND`], up to [`WAIT_MAX`].
const WAIT_MIN: Duration = Duration::from_secs(15);
const BYTES_PER_SECOND: u64 = 4 << 20;
const WAIT_MAX: Duration = Duration::from_secs(120);

/// Returns the row with the machines that have the image when its copies are complete, or when the wait ends.
pub async fn await_copies(api: &Shared, mut row: ImageRow) -> Result<ImageRow, Problem> {
    let until = Instant::now() + (WAIT_MIN + Duration::from_secs(row.bytes / BYTES_PER_SECOND)).min(WAIT_MAX);
    loop {
        let (name, digest) = (row.name.clone(), row.digest.clone());
        let state = api.read(move |view| {
            let builds = view.image_builds(&name);
            let own = builds.iter().find(|build| build.digest == digest)?;
            let is_done = own.wanted_on.is_empty() && builds.iter().all(|build| build.misnamed_on.is_empty());
            let mut machines: Vec<String> = own.holders.iter().map(|peer| view.name_of(peer)).collect();
            machines.sort();
            Some((machines, is_done))
        });
        // The image may have been removed already.
        let Some((machines, is_done)) = state.await? else { return Ok(row) };
        row.machines = machines;
        if is_done || Instant::now() >= until || api.closing.is_cancelled() {
            return Ok(row);
        }
        sleep(POLL_INTERVAL).await;
    }
}
