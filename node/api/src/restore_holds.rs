//! Refuses the requests that would disturb the restore of a whole app.
//!
//! Only handlers make these checks, because the restore itself uses the functions behind them.

use std::time::Duration;

use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::view::View;
use tokio::time::{Instant, sleep};

use crate::Shared;
use crate::http::error::Problem;
use crate::tasks::{WAIT_MS, WAIT_MS_MAX};

/// The interval between two looks at an app that a restore holds.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// Fails with the reason that `hold` finds.
pub(crate) async fn refuse_if(
    api: &Shared,
    hold: impl FnOnce(View<'_>) -> Option<String> + Send + 'static,
) -> Result<(), Problem> {
    api.read(hold).await?.map_or(Ok(()), |reason| Err(Problem::new(ErrorCode::Conflict, reason)))
}

/// Fails if a restore has the volume with this name or ID, which need not exist.
pub(crate) async fn require_free_volume(api: &Shared, name: &str) -> Result<(), Problem> {
    let name = name.to_string();
    refuse_if(api, move |view| match view.volume(&name, None) {
        Ok(at) => view.volume_hold(&at.volume.name),
        Err(_) => view.volume_hold(&qualify(view.current_namespace(), &name)),
    })
    .await
}

/// Fails if a restore has an app or one of its volumes.
pub(crate) async fn require_free_data(api: &Shared, app: &str) -> Result<(), Problem> {
    let app = app.to_string();
    refuse_if(api, move |view| view.data_hold(&app)).await
}

/// Waits until no restore holds an app, and returns what is left of the timeout. A held app has no replicas, so any
/// wait for its tasks would succeed at once.
pub(crate) async fn until_released(api: &Shared, app: &str, timeout_ms: Option<u64>) -> Result<Option<u64>, Problem> {
    let began = Instant::now();
    let limit = Duration::from_millis(timeout_ms.unwrap_or(WAIT_MS).min(WAIT_MS_MAX));
    let mut follower = None;
    loop {
        let asked = app.to_string();
        let Some(reason) = api.read(move |view| view.app_hold(&asked)).await? else { break };
        if began.elapsed() >= limit {
            return Err(Problem::new(ErrorCode::TimedOut, reason));
        }
        if follower.is_none() {
            follower = Some(api.follower()?);
        }

        tokio::select! {
            () = sleep(LOOK_INTERVAL) => {}
            () = api.closing.cancelled() => return Err(Problem::going_down()),
        }
    }

    match follower {
        Some(_) => Ok(Some(u64::try_from(limit.saturating_sub(began.elapsed()).as_millis()).unwrap_or(WAIT_MS_MAX))),
        None => Ok(timeout_ms),
    }
}
