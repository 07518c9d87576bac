//! `GET /v1/apps/{app}/history/{revision}`: the changes that one revision made, and those that restoring it would make.

use std::collections::BTreeMap;

use axum::Json;
use rialto_node_base::background::spawn_blocking;
use rialto_protocol::api::plan::{WordedPlan, plan};
use rialto_protocol::api::{Envelope, ErrorCode, credentials};
use rialto_protocol::model::AppSpec;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segments};

/// The response of `GET /v1/apps/{app}/history/{revision}`. Values that look like credentials are masked.
#[derive(Serialize, JsonSchema)]
pub struct RevisionDetail {
    /// The difference from the state that the revision's author saw.
    changes: WordedPlan,
    /// The changes that a rollback to this revision would make now.
    rollback: WordedPlan,
    /// The specification of each service at this revision.
    services: BTreeMap<String, Value>,
}

pub async fn one(
    api: Shared,
    Segments(app, revision): Segments,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<RevisionDetail>>, Problem> {
    let permit = api.follower()?;
    let history = api.pools.histories.take(api.namespace()).await;
    let missing = Problem::not_found(format!("revision {revision} of app {app}")).at("revision");
    let name = app.clone();
    let (stored, current) = api.read(move |view| (view.stored_revision(&name, &revision), view.app(&name))).await?;
    let stored = stored.ok_or(missing)?;
    // Rebuilding a long history takes time, so it happens outside the brain's thread.
    let detail = spawn_blocking(move || {
        let _permits = (permit, history);
        let (before, after) = stored.specs()?;
        let deployed = current.as_ref().map(|current| &current.spec);
        let mut restored = AppSpec::clone(&after);
        restored.keep_jobs(deployed);

        let masked = |from: Option<&AppSpec>, to: &AppSpec| {
            let mut found = WordedPlan::new(plan(&app, from, to), from, to);
            found.mask();
            found
        };
        let services = after.services.iter();
        let services = services.map(|(name, service)| (name.clone(), credentials::masked_json("", json!(service))));
        Some(RevisionDetail {
            changes: masked(before.as_ref(), &after),
            rollback: masked(deployed, &restored),
            services: services.collect(),
        })
    });
    let unreadable = || Problem::new(ErrorCode::Conflict, "this peer cannot read the revision").at("revision");
    api.answer_with(detail.await.ok().flatten().ok_or_else(unreadable)?).await
}
