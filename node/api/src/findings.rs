//! The route of the findings.

use std::time::Duration;

use axum::Json;
use rialto_operations::findings::{self, FindingList};
use rialto_operations::forecast::Facts;
use rialto_protocol::api::Envelope;
use rialto_protocol::api::findings::Finding;
use rialto_protocol::model::setting::CLUSTER;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::timeout;

use crate::apps::image_volumes::declared_volumes;
use crate::http::error::Problem;
use crate::http::extract::Options;
use crate::{Shared, apps, cluster};

/// How long the voters and the machines that have an app's images may take to respond.
const FACTS_TIMEOUT: Duration = Duration::from_secs(2);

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
    let only = app.clone();
    let listed = api.answer(move |view| {
        if let Some(app) = app.as_ref().filter(|app| view.app_spec(app).is_none()) {
            return Err(apps::no_such_app(app));
        }
        Ok(findings::list(&view, if sees_all { CLUSTER } else { view.current_namespace() }, app.as_deref(), local))
    });
    let mut listed = listed.await?;

    // The forecast waits until the whole cluster has settled, and the findings of one app need not.
    if let Some(app) = only
        && listed.data.is_checking
        && let Some(ahead) = ahead_of_forecast(&api, app).await
    {
        listed.data = ahead;
    }
    Ok(listed)
}

/// `None` if the app's risks are unknown until the standing forecast is current, and that is worth waiting for.
async fn ahead_of_forecast(api: &Shared, app: String) -> Option<FindingList> {
    let facts = timeout(api.handle.exchange_time(FACTS_TIMEOUT), facts(api, app.clone())).await.ok().flatten();
    let listed = api.read(move |view| {
        let complete = facts.clone().and_then(|facts| findings::list_ahead_of_forecast(&view, &app, facts));
        complete.or_else(|| findings::list_despite_slow_forecast(&view, &app, facts.unwrap_or_default()))
    });
    listed.await.ok()?
}

/// Asks for the voters, and for the volumes that the app's images declare.
async fn facts(api: &Shared, app: String) -> Option<Facts> {
    let found = api.read(move |view| {
        let mut apps = view.lasting_apps();
        let (id, spec) = apps.find(|(id, _)| id.namespace == view.current_namespace() && id.name == app)?;
        Some((id.clone(), spec.clone()))
    });
    let (id, spec) = found.await.ok()??;

    let mut facts = Facts::default();
    facts.voters = api.voters.find().await.into_iter().collect();

    for (name, service) in spec.services {
        if service.image != apps::HOST {
            facts.image_volumes.push((id.clone(), name, image_volumes(api, service.image).await?));
        }
    }
    Some(facts)
}

/// Like the forecast, it covers the images that a machine has. `None` if such an image cannot be read.
async fn image_volumes(api: &Shared, image: String) -> Option<Vec<String>> {
    let (image, paths) = declared_volumes(api.clone(), image).await;
    if paths.is_some() {
        return paths;
    }

    let names = [api.images.whole_name(&image), Some(image)];
    let is_held = api.read(move |view| names.iter().flatten().any(|name| !view.image_builds(name).is_empty()));
    (!is_held.await.ok()?).then(Vec::new)
}
