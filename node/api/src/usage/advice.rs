//! `GET /v1/advice`: the reservations that the use of a namespace's services recommends.

use axum::Json;
use rialto_node_base::background::spawn_blocking;
use rialto_protocol::api::{Advice, Envelope};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Shared;
use crate::apps::no_such_app;
use crate::http::error::Problem;
use crate::http::extract::Options;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AdviceOptions {
    /// Selects one app.
    app: Option<String>,
}

pub async fn read(api: Shared, Options(options): Options<AdviceOptions>) -> Result<Json<Envelope<Advice>>, Problem> {
    let slot = api.follower()?;
    let app = options.app.clone();
    let draft = api.read(move |view| view.advice(app.as_deref())).await?;
    let draft = draft.ok_or_else(|| no_such_app(&options.app.unwrap_or_default()))?;
    let advice = spawn_blocking(move || {
        let _slot = slot;
        draft.finish()
    });
    api.answer_with(advice.await.map_err(|_| Problem::going_down())?).await
}
