//! `POST /v1/runs`: deploys a one-off run and optionally streams its output until it ends.

use axum::response::{IntoResponse, Response};
use rialto_node_base::background;
use rialto_protocol::api::{ErrorCode, RunBody};
use rialto_protocol::event::Request;
use rialto_protocol::model::AppSpec;
use rialto_protocol::view::new_work::Work;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::oneshot;

use super::placement_error;
use super::validate::{check_app_name, check_spec};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Json, Options, change_id, switch};
use crate::http::ndjson::{Lines, stream_of};
use crate::tasks::logs::follow::{Follow, follow};
use crate::tasks::logs::store::LogRange;
use crate::tasks::progress::Target;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RunOptions {
    /// Streams the run's states and output until it ends.
    #[serde(default, deserialize_with = "switch")]
    follow: bool,
}

pub async fn run(
    api: Shared,
    Options(RunOptions { follow: following }): Options<RunOptions>,
    Json(body): Json<RunBody>,
) -> Result<Response, Problem> {
    let RunBody { change, app, mut spec } = body;
    check_app_name(&app)?;
    spec.single_run = true;
    check_spec(&spec)?;
    let change = change_id(&change)?;
    for service in spec.services.values_mut() {
        service.replicas = service.replicas.max(1);

        // Nobody sees a detached run fail, so it is kept longer for a retry.
        if !following {
            let mut options = service.options().clone();
            options.detached = true;
            service.set_options(options);
        }
    }
    if spec.services.values().any(|service| service.container.base_service().is_some()) {
        spec = api.read(move |view| view.with_base_builds(spec)).await??;
    }
    // A registry can be slow, so check that the app name is free only afterwards.
    let (spec, remarks) = api.resolved(&app, spec, false, &mut Default::default()).await?;
    let spec = api.with_architectures(&app, spec).await?;
    // Start watching before the deploy, to recognize the claims of an earlier app with the same name.
    let watching = async {
        api.fetch_runs(&app).await;
        api.watch(&app).await
    };
    let (placeable, watcher) = tokio::join!(check_placeable(&api, spec), watching);
    // The runs have been fetched by now, so a repeated request is recognized.
    api.check_load(&app, Some(change), || Work::Run).await?;
    let spec = placeable.map_err(|problem| remarks.into_iter().fold(problem, Problem::hint))?;
    let (watcher, named) = (watcher?, app.clone());
    if watcher.seen.app.is_some() && !api.read(move |view| view.has_change(&named, &change)).await? {
        let problem = Problem::new(ErrorCode::Conflict, format!("the app {app} already exists")).at("app");
        return Err(problem.hint(format!("choose another name, or run `rialto rm {app}` first")));
    }
    let request = Request::Deploy { change, author: api.user(), app: app.clone(), spec };
    if !following {
        return Ok(api.change(request).await?.into_response());
    }
    // Start following before the deploy is acknowledged, because the task may have finished by then.
    let permit = api.follower()?;
    let (lines, body) = Lines::open();
    let (deployed, on_deployed) = oneshot::channel();
    let what =
        Follow { target: Target::of(&app), part: LogRange::default(), states: true, deployed: Some(on_deployed) };
    background::spawn(follow(api.clone(), what, watcher, lines, permit));
    api.request(request).await?;
    // The follower may have ended because of a shutdown. Its last line reports that.
    let _ = deployed.send(());
    Ok(stream_of(body))
}

/// Rejects a spec that no known machine could ever run.
async fn check_placeable(api: &Shared, spec: AppSpec) -> Result<AppSpec, Problem> {
    api.read(move |view| placement_error(view, &spec).map_or(Ok(spec), Err)).await?
}
