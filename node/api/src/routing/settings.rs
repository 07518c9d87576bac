//! Reads and changes the cluster's settings for routes.

use axum::Json;
use rialto_protocol::api::Envelope;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::route::{RouteSettings, RouteSettingsChange};

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options};

pub async fn read(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<RouteSettings>>, Problem> {
    let settings = api.read(|view| view.route_settings().clone()).await?;
    api.answer_with(settings).await
}

pub async fn change(
    api: Shared,
    options: Options<NoOptions>,
    extract::Json(change): extract::Json<RouteSettingsChange>,
) -> Result<Json<Envelope<RouteSettings>>, Problem> {
    api.handle.submit(ClientRequest::RouteSettings { user: api.user(), change }).await?;
    read(api, options).await
}
