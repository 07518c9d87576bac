//! Refuses the requests that would disturb the restore of a whole app.
//!
//! Only handlers make these checks, because the restore itself uses the functions behind them.

use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::view::View;

use crate::Shared;
use crate::http::error::Problem;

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
