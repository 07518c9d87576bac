//! Deploys a fetched commit like an uploaded directory, and restores an earlier revision. Both act as a deployer of
//! the source's namespace.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use rialto_node_images::LookupError;
use rialto_node_workers::sources::{Fetched, Prepared};
use rialto_node_workers::system_task::new_change;
use rialto_operations::sources::{Applied, Commit, Previous, Refusal, SourceSpec, damage, fingerprint};
use rialto_protocol::api::{ErrorCode, RollbackBody};
use rialto_protocol::model::namespace::{cli_for, qualify};
use tokio::sync::watch::Sender;
use tokio::time::sleep;

use super::of_cluster;
use super::project::{self, App};
use crate::apps::resolve::Lookups;
use crate::compose::load::Report;
use crate::http::caller::Caller;
use crate::http::error::{Problem, sentence};
use crate::http::extract::{Json, NoOptions, Options, Segment};
use crate::http::principal::Identity;
use crate::{Api, Shared, apps, compose};

/// The variable in which Compose files find the commit's full hash.
const COMMIT_VARIABLE: &str = "RIALTO_COMMIT";
/// A shorter value of a secret would occur in messages by chance.
const HIDDEN_BYTES_MIN: usize = 4;
/// The parser quotes only this much of a value.
const QUOTED_CHARS_MAX: usize = 60;
/// It leaves room for the cure in a source's error.
const LOSSES_CHARS_MAX: usize = 1_500;
/// How often a rollback is repeated while the peer slows the namespace down, and the pause before each attempt.
const BUSY_RETRIES_MAX: usize = 60;
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

fn as_deployer(api: &Arc<Api>, namespace: &str, author: &str) -> Result<Shared, Problem> {
    Shared::new(api.clone(), Arc::new(Caller::of_deployer(author, namespace))).with_own_images()
}

/// Reads and builds a commit. The result deploys it.
pub async fn prepare(api: Arc<Api>, author: String, fetched: Fetched, builds: Sender<String>) -> Prepared {
    let mut hidden = Vec::new();
    let read = async {
        let deployer = as_deployer(&api, fetched.namespace(), &author).map_err(of_cluster)?;
        let mut variables = secret_variables(&deployer, &fetched.spec).await?;
        hidden.extend(variables.values().filter(|value| value.len() >= HIDDEN_BYTES_MIN).cloned());
        variables.extend(fetched.spec.variables.clone());
        variables.insert(COMMIT_VARIABLE.into(), fetched.commit.id.clone());
        Ok((project::read(&deployer, &fetched, &variables, &builds).await?, deployer))
    };
    let read: Result<_, Refusal> = read.await;
    let deploy = async move |previous: Previous| {
        let Fetched { spec, commit, .. } = &fetched;
        let mut result = match read {
            Ok((app, deployer)) => store(&deployer, spec, commit, app, &previous).await,
            Err(refusal) => Err(refusal),
        };
        let is_unchanged = result.as_ref().is_ok_and(|applied| applied.fingerprint == previous.fingerprint);
        if !is_unchanged && !matches!(result, Err(Refusal::MissingImage(_) | Refusal::Overload(_))) {
            let entry = api.audit.begin(&format!("source {}", spec.name), "sources.deploy");
            entry
                .namespace(fetched.namespace())
                .app(&spec.name)
                .target(&spec.name)
                .detail(&commit.id)
                .finish(result.is_ok());
        }
        match &mut result {
            Ok(applied) => applied.warnings.iter_mut().chain(&mut applied.notes).for_each(|text| reword(text, &hidden)),
            Err(Refusal::Files(text) | Refusal::Cluster(text) | Refusal::MissingImage(text)) => reword(text, &hidden),
            Err(_) => {}
        }
        result
    };
    Box::new(move |previous| deploy(previous).boxed())
}

async fn secret_variables(api: &Shared, spec: &SourceSpec) -> Result<BTreeMap<String, String>, Refusal> {
    let mut all = BTreeMap::new();
    for (variable, name) in &spec.secret_variables {
        let value = api
            .secrets
            .read(qualify(api.namespace(), name))
            .await
            .map_err(|error| Refusal::Cluster(error.to_string()))?;
        let value = value.ok_or_else(|| Refusal::Cluster(format!("secret {name} is not set")))?;
        let text = String::from_utf8(value).map_err(|_| Refusal::Cluster(format!("secret {name} is not text")))?;
        // As in a shell's `$(cat FILE)`.
        all.insert(variable.clone(), text.trim_end_matches(['\r', '\n']).into());
    }
    Ok(all)
}

async fn store(
    api: &Shared,
    source: &SourceSpec,
    commit: &Commit,
    mut app: App,
    previous: &Previous,
) -> Result<Applied, Refusal> {
    let mut lookups = Lookups::new();
    let admitted = compose::admit(api, &mut app.loaded, &mut lookups).await;
    let name = source.name.clone();
    let mut pinned = app.loaded.spec.clone();
    let found = api.read(move |view| {
        let deployed = view.app_spec(&name).unwrap_or_default();
        for (name, service) in pinned.services.iter_mut().filter(|(_, service)| service.image_digest.is_none()) {
            let held = deployed.services.get(name).filter(|held| held.image == service.image);
            let stored = || view.image_builds(&service.image).into_iter().find(|build| build.is_newest);
            service.image_digest =
                held.map_or_else(|| stored().map(|build| build.digest), |held| held.image_digest.clone());
        }
        (deployed, pinned)
    });
    let (deployed, pinned) = found.await.map_err(of_cluster)?;
    for service in pinned.services.values().filter(|service| service.replicas > 0 && service.image_digest.is_none()) {
        let image = &service.image;
        let lookup = lookups.get(image).or_else(|| lookups.get(&api.images.whole_name(image)?));
        if let Some(Err(LookupError::NotFound(reason))) = lookup {
            return Err(Refusal::MissingImage(format!("the image {image} does not exist ({reason})")));
        }
    }
    admitted.map_err(of_cluster)?;
    let App { loaded, reading, warnings } = app;
    let mut applied = Applied::default();
    applied.fingerprint = Some(fingerprint(&pinned, &loaded.secrets));
    applied.warnings = warnings;
    if applied.fingerprint == previous.fingerprint {
        return Ok(applied);
    }
    applied.file = Some(reading.file.clone());
    let mut losses = damage(source, previous, &reading, &deployed, &loaded.spec);
    losses.extend(api.image_volume_effects(&source.name, &loaded.spec).await.0);
    if !losses.is_empty() && source.accept.as_ref().is_none_or(|accepted| !commit.id.starts_with(accepted)) {
        let command = format!("{} source update {} --accept {}", cli_for(api.namespace()), source.name, commit.short());
        let losses = losses.join("; ");
        return Err(Refusal::Files(format!("{losses:.LOSSES_CHARS_MAX$}; to deploy it anyway, run `{command}`")));
    }
    let mut started = loaded.spec.clone();
    started.services.retain(|_, service| service.replicas > 0);
    if let Some(problem) = api.read(move |view| apps::placement_error(view, &started)).await.map_err(of_cluster)? {
        return Err(of_cluster(problem));
    }

    let change = new_change();
    let checked = api.check_load_to_deploy(&loaded.app, change, &loaded.spec, &loaded.secrets, &[]).await;
    checked.map_err(|problem| match problem.body().code {
        ErrorCode::Busy => Refusal::Overload(problem.body().message.clone()),
        _ => of_cluster(problem),
    })?;

    applied.notes = compose::compare(api, &loaded, &mut Report::default()).await.map_err(of_cluster)?.plan.notes;
    let changed = compose::store(api, Identity::Token, change.hex(), loaded).await.map_err(of_cluster)?;
    applied.warnings.extend(changed.0.data.remarks);
    Ok(applied)
}

/// Words a message about an upload for a commit, and removes the values of secrets.
fn reword(text: &mut String, hidden: &[String]) {
    for (of_upload, of_commit) in [
        ("add its value to the upload", "set its variable with --env-secret"),
        ("upload a directory that", "with --path and --file, choose a directory that"),
        ("call it compose.yaml, or list the Compose files", "name it with --file, and do not mark it as export-ignore"),
        ("set it in the shell or", "set it with the source's --env or --env-secret, or"),
        ("the upload", "the checkout"),
        ("an upload", "a checkout"),
    ] {
        *text = text.replace(of_upload, of_commit);
    }
    for value in hidden {
        *text = text.replace(value, "***").replace(&format!("{value:.QUOTED_CHARS_MAX$}"), "***");
    }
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
