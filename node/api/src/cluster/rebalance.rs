//! Plans and starts the rebalancing of tasks and primaries across machines.

use axum::Json;
use rialto_protocol::api::{Envelope, Rebalance};
use rialto_protocol::event::{Relocation, Request};
use rialto_protocol::view::{PrimaryMove, View};

use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options};
use crate::{Shared, mirrors};

/// Returns the planned moves and their expected effect.
pub async fn plan(api: Shared) -> Result<Json<Envelope<Rebalance>>, Problem> {
    api.answer(|view| Ok(planned(&view).0)).await
}

/// Starts the planned moves. Each steward moves one task of an app at a time.
pub async fn begin(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<Rebalance>>, Problem> {
    let (mut plan, tasks, primaries) = api.read_unconfined(|view| planned(&view)).await?;
    if !tasks.is_empty() {
        api.handle.request(Request::Relocate(tasks)).await?;
    }
    for primary in primaries {
        let in_namespace = Shared::of_daemon(api.api.clone(), &primary.namespace, &api.user());
        mirrors::switch_over(&in_namespace, primary).await?;
    }
    plan.begun = !plan.moves.is_empty();
    api.answer_with(plan).await
}

fn planned(view: &View<'_>) -> (Rebalance, Vec<Relocation>, Vec<PrimaryMove>) {
    let (mut plan, tasks) = view.rebalance();
    let primaries = view.primary_moves();
    plan.moves.extend(primaries.iter().map(|primary| primary.row.clone()));
    (plan, tasks, primaries)
}
