//! Waits until other machines store an imported image. Each machine fetches its copy by itself.

use std::time::Duration;

use rialto_protocol::api::{ImageRow, Pulls};
use tokio::time::{Instant, sleep};

use crate::Shared;
use crate::http::ask_peers::{Machine, read_peers};
use crate::http::error::Problem;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The wait lasts this long, plus one second for each [`BYTES_PER_SECOND`]. It is extended by [`WAIT_MIN`] at a
/// time while the copies advance, up to [`WAIT_MAX`].
const WAIT_MIN: Duration = Duration::from_secs(15);
const BYTES_PER_SECOND: u64 = 4 << 20;
const WAIT_MAX: Duration = Duration::from_secs(120);

/// Returns the row with the machines that have the image when its copies are complete, or when the wait ends.
pub async fn await_copies(api: &Shared, mut row: ImageRow) -> Result<ImageRow, Problem> {
    let end = Instant::now() + WAIT_MAX;
    let mut until = Instant::now() + (WAIT_MIN + Duration::from_secs(row.bytes / BYTES_PER_SECOND)).min(WAIT_MAX);
    let mut received = 0;
    loop {
        let (name, digest) = (row.name.clone(), row.digest.clone());
        let state = api.read(move |view| {
            let builds = view.image_builds(&name);
            let own = builds.iter().find(|build| build.digest == digest)?;
            let is_done = own.wanted_on.is_empty() && builds.iter().all(|build| build.misnamed_on.is_empty());
            let mut machines: Vec<String> = own.holders.iter().map(|peer| view.name_of(peer)).collect();
            machines.sort();
            let wanted_on: Vec<_> = own.wanted_on.iter().map(|peer| Machine::of(&view, *peer)).collect();
            Some((machines, is_done, wanted_on))
        });
        // The image may have been removed already.
        let Some((machines, is_done, wanted_on)) = state.await? else { return Ok(row) };
        row.machines = machines;
        if !is_done && (until..end).contains(&Instant::now()) {
            let answers = read_peers::<Pulls>(api, wanted_on, "/v1/pulls").await.answers;
            let pulls = answers.iter().filter_map(|theirs| theirs.pulls.iter().find(|pull| pull.image == row.name));
            if std::mem::replace(&mut received, pulls.map(|pull| pull.bytes).fold(0, u64::saturating_add)) != received {
                until = end.min(Instant::now() + WAIT_MIN);
            }
        }
        if is_done || Instant::now() >= until || api.closing.is_cancelled() {
            return Ok(row);
        }
        sleep(POLL_INTERVAL).await;
    }
}
