//! The route of the findings.

use std::time::Duration;

use axum::Json;
use rialto_node_base::background::spawn_blocking;
use rialto_operations::findings::{self, FindingList};
use rialto_operations::forecast::Facts;
use rialto_protocol::api::Envelope;
use rialto_protocol::api::findings::Finding;
use rialto_protocol::model::setting::CLUSTER;
use rialto_protocol::view::{ImageUses, RevisionImages};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::{Instant, timeout, timeout_at};

use crate::apps::image_volumes::declared_volumes;
use crate::http::error::Problem;
use crate::http::extract::Options;
use crate::{Shared, apps, cluster};

/// How long the voters and the machines that have an app's images may take to respond.
const FACTS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the replay of the apps' histories may take.
const HISTORIES_TIMEOUT: Duration = Duration::from_secs(5);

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
    let mut local: Vec<Finding> =
        warnings.into_iter().map(|text| Finding::new(Finding::MACHINE_FAULT, None, &api.machine, text)).collect();
    let sees_all = api.caller.is_cluster_admin && app.is_none();
    let rollbacks = rollback_findings(&api, app.clone(), sees_all).await?;
    local.extend(rollbacks.iter().cloned());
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
        listed.data.findings.extend(findings::rows(rollbacks));
    }
    Ok(listed)
}

/// The findings about last good images. Only a replay of the apps' histories names those, so no view has them.
async fn rollback_findings(api: &Shared, app: Option<String>, sees_all: bool) -> Result<Vec<Finding>, Problem> {
    let namespaces = api.read(move |view| {
        let mut namespaces = view.namespaces_with_earlier_releases();
        namespaces.retain(|namespace| sees_all || namespace.as_str() == view.current_namespace());
        namespaces
    });
    let namespaces = namespaces.await?;

    let deadline = Instant::now() + HISTORIES_TIMEOUT;
    let mut all = Vec::new();
    for namespace in namespaces {
        // The replay of a namespace continues after the timeout, so a later request finds it done.
        let Ok(Some(earlier)) = timeout_at(deadline, earlier_images(api, &namespace, app.clone())).await else {
            let text = "the last good images are not confirmed, because the apps' histories have not been read";
            let finding = Finding::new(Finding::NO_ROLLBACK_IMAGE, Some(namespace.as_str()), "images", text.into());
            all.push(finding.cured_by("check again in a minute"));
            break;
        };
        let found = api.read(move |view| view.in_namespace(&namespace).rollback_image_findings(&earlier));
        all.extend(found.await?);
    }
    Ok(all)
}

/// The images of the recent revisions of a namespace, or of one app of the caller's. `None` if they cannot be read.
async fn earlier_images(api: &Shared, namespace: &str, app: Option<String>) -> Option<ImageUses> {
    let Some(app) = app else {
        let Some(images) = api.images.in_namespace(namespace) else { return Some(ImageUses::default()) };
        return images.earlier_uses().await.ok();
    };

    // One app does not wait for the histories of thousands of others.
    let history = api.read(move |view| view.history_of_images(&app)).await.ok()?;
    spawn_blocking(move || history.images(&mut RevisionImages::default())).await.ok()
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
