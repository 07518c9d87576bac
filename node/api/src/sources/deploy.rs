//! Deploys a fetched commit like an uploaded directory, and restores an earlier revision. Both act as a deployer of
//! the source's namespace.

use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background::spawn_blocking;
use rialto_node_workers::sources::Fetched;
use rialto_node_workers::system_task::new_change;
use rialto_operations::sources::Refusal;
use rialto_protocol::api::{ErrorCode, RollbackBody};
use tokio::time::sleep;

use super::checkout;
use crate::compose::load::load;
use crate::compose::upload::ComposeUpload;
use crate::http::caller::Caller;
use crate::http::error::{Problem, sentence};
use crate::http::extract::{Json, NoOptions, Options, Segment};
use crate::http::principal::Identity;
use crate::{Api, Shared, apps, compose};

/// The variable in which Compose files find the commit's full hash.
const COMMIT_VARIABLE: &str = "RIALTO_COMMIT";
/// How often a rollback is repeated while the peer slows the namespace down, and the pause before each attempt.
const BUSY_RETRIES_MAX: usize = 60;
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

fn as_deployer(api: &Arc<Api>, namespace: &str, author: &str) -> Result<Shared, Problem> {
    Shared::new(api.clone(), Arc::new(Caller::of_deployer(author, namespace))).with_own_images()
}

/// Returns the warnings of the deploy.
pub async fn deploy(api: &Arc<Api>, namespace: &str, author: &str, fetched: Fetched) -> Result<Vec<String>, Refusal> {
    let (app, commit) = (fetched.spec.name.clone(), fetched.commit.id.clone());
    let result = store(as_deployer(api, namespace, author).map_err(of_cluster)?, fetched).await;
    let entry = api.audit.begin(&format!("source {app}"), "sources.deploy");
    entry.namespace(namespace).app(&app).target(&app).detail(&commit).finish(result.is_ok());
    result
}

async fn store(api: Shared, fetched: Fetched) -> Result<Vec<String>, Refusal> {
    let Fetched { spec, commit, archive, turn: _turn, .. } = fetched;
    let slot = Arc::new(api.pools.uploads.take(api.namespace()).await);
    let read = spawn_blocking(move || checkout::read(&archive?)).await;
    let (files, mut warnings) = read.map_err(|_| of_cluster(Problem::going_down()))?.map_err(Refusal::Files)?;
    let upload = ComposeUpload {
        files,
        compose_files: spec.files,
        app: Some(spec.name),
        profiles: spec.profiles,
        variables: [(COMMIT_VARIABLE.to_owned(), commit.id)].into(),
        ..ComposeUpload::default()
    };
    let (loaded, report) = load(&api, upload, slot.clone()).await.map_err(|problem| match problem.body().code {
        ErrorCode::Invalid => Refusal::Files(reworded(&sentence(&problem))),
        _ => of_cluster(problem),
    })?;
    warnings.extend(report.warnings.iter().map(|one| reworded(&format!("{}: {}", one.place(), one.message))));
    let Some(mut loaded) = loaded else {
        let problem = report.into_problem();
        let place = problem.body().place.clone().unwrap_or_default();
        return Err(Refusal::Files(reworded(&format!("{place}: {}", sentence(&problem)))));
    };
    compose::admit(&api, &mut loaded).await.map_err(of_cluster)?;
    let mut started = loaded.spec.clone();
    started.services.retain(|_, service| service.replicas > 0);
    if let Some(problem) = api.read(move |view| apps::placement_error(view, &started)).await.map_err(of_cluster)? {
        return Err(of_cluster(problem));
    }
    let changed = compose::store(&api, Identity::Token, new_change().hex(), loaded).await.map_err(of_cluster)?;
    warnings.extend(changed.0.data.remarks);
    Ok(warnings)
}

fn of_cluster(problem: Problem) -> Refusal {
    Refusal::Cluster(sentence(&problem))
}

/// Words a message about an upload for a commit.
fn reworded(text: &str) -> String {
    text.replace("the upload", "the checkout").replace("an upload", "a checkout")
}

pub async fn restore(api: &Arc<Api>, namespace: &str, author: &str, app: &str, revision: &str) -> Result<(), String> {
    let deployer = as_deployer(api, namespace, author).map_err(|problem| sentence(&problem))?;
    let (body, mut retries) = (RollbackBody { change: new_change().hex(), to: revision.into() }, 0);
    let result = loop {
        match apps::rollback(deployer.clone(), Segment(app.into()), Options(NoOptions {}), Json(body.clone())).await {
            Err(problem) if problem.body().code == ErrorCode::Busy && retries < BUSY_RETRIES_MAX => retries += 1,
            result => break result.map(drop).map_err(|problem| sentence(&problem)),
        }
        sleep(BUSY_INTERVAL).await;
    };
    let entry = api.audit.begin(&format!("source {app}"), "sources.restore");
    entry.namespace(namespace).app(app).target(app).detail(revision).finish(result.is_ok());
    result
}
