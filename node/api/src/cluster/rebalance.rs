//! Plans and starts the rebalancing of tasks across machines.

use axum::Json;
use rialto_protocol::api::{Envelope, Rebalance};
use rialto_protocol::event;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options};

/// Returns the planned moves and their expected effect.
pub async fn plan(api: Shared) -> Result<Json<Envelope<Rebalance>>, Problem> {
    api.answer(|view| Ok(view.rebalance().0)).await
}

/// Starts the planned moves. Each steward moves one task of an app at a time.
pub async fn begin(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<Rebalance>>, Problem> {
    let (mut plan, moves) = api.read_unconfined(|view| view.rebalance()).await?;
    if !moves.is_empty() {
        api.handle.request(event::Request::Relocate(moves)).await?;
        plan.begun = true;
    }
    api.answer_with(plan).await
}
