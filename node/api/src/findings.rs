//! The route of the findings.

use axum::Json;
use rialto_operations::findings::{self, FindingList};
use rialto_protocol::api::Envelope;
use rialto_protocol::api::findings::Finding;
use rialto_protocol::model::setting::CLUSTER;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::http::error::Problem;
use crate::http::extract::Options;
use crate::{Shared, apps, cluster};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FindingOptions {
    /// Lists only the findings that concern this app.
    app: Option<String>,
}

pub async fn list(
    api: Shared,
    Options(options): Options<FindingOptions>,
) -> Result<Json<Envelope<FindingList>>, Problem> {
    let FindingOptions { app } = options;
    let warnings = if app.is_none() { cluster::machines::own_warnings(&api).await } else { Vec::new() };
    let local =
        warnings.into_iter().map(|text| Finding::new(Finding::MACHINE_FAULT, None, &api.machine, text)).collect();
    let sees_all = api.caller.is_cluster_admin && app.is_none();
    api.answer(move |view| {
        if let Some(app) = app.as_ref().filter(|app| view.app_spec(app).is_none()) {
            return Err(apps::no_such_app(app));
        }
        Ok(findings::list(&view, if sees_all { CLUSTER } else { view.current_namespace() }, app.as_deref(), local))
    })
    .await
}
