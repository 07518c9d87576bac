//! Keeps a refused deploy from changing anything.
//!
//! A deploy needs its files, volumes and secrets in the cluster first. Clients therefore check it before they store
//! those. Another change may still cause a refusal afterwards, and [`commit`] then restores the secrets.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use rialto_node_base::background;
use rialto_protocol::api::{Changed, DeployBody, DeployCheck, DeployCheckBody, Envelope, ErrorCode, SecretDeployBody};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::{Request, ServiceAction};
use rialto_protocol::model::AppSpec;
use rialto_protocol::wire::PROTOCOL_V6;
use tracing::Instrument;

use super::precondition::Precondition;
use super::validate::{check_app_name, check_spec};
use super::{HOST, Load, deploy_services, placement_error};
use crate::Shared;
use crate::compose::Received;
use crate::http::error::Problem;
use crate::http::extract::{self, BODY_BYTES_MAX, NoOptions, Options, Segment};
use crate::secrets::{check_variables, describe, stored_name, value_of};

/// The maximum number of secrets of one deploy.
const SECRETS_MAX: usize = 4_096;
/// How often a deferred write is repeated, and the pause before each attempt.
const BUSY_RETRIES_MAX: usize = 40;
const BUSY_INTERVAL: Duration = Duration::from_millis(250);

/// The namespace-wide names and the values of the secrets that a deploy sets.
pub type Secrets = Vec<(String, Vec<u8>)>;

/// A secret that a deploy has changed.
struct Replaced {
    name: String,
    stored: String,
    value: Vec<u8>,
    /// `Some(None)` if the secret was not set, and `None` if its value could not be read.
    before: Option<Option<Vec<u8>>>,
}

/// `POST /v1/apps/{app}/check`.
pub async fn check(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<DeployCheckBody>,
) -> Result<Json<Envelope<DeployCheck>>, Problem> {
    check_app_name(&app)?;
    let DeployCheckBody { mut spec, secrets, seeded, built, shipped, services, .. } = body;
    let sizes = secrets.into_iter().map(|(name, bytes)| (name, bytes as usize)).collect();
    let mut found = DeployCheck::default();
    found.keeps_revisions = api.read(|view| view.all_support(PROTOCOL_V6)).await?;
    let checked = api.check_deploy(&app, &spec, sizes, seeded).await;
    match checked.and(api.check_room(shipped).await) {
        Err(problem) if problem.body().code == ErrorCode::Busy => return Err(problem),
        Err(problem) => found.refusal = Some(problem.into_body()),
        Ok(()) => {
            spec.services
                .retain(|name, service| service.replicas > 0 && (services.is_empty() || services.contains(name)));
            for (_, service) in spec.services.iter_mut().filter(|(name, _)| built.contains(name)) {
                service.image = HOST.into();
            }
            found.unplaceable = api.read(move |view| placement_error(view, &spec)).await?.map(Problem::into_body);
        }
    }
    api.answer_with(found).await
}

/// `POST /v1/apps/{app}/deploy`.
pub async fn deploy(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    Received(body, slot): Received<SecretDeployBody>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    let SecretDeployBody { change, mut spec, secrets, services, .. } = body;
    let secrets: Result<Secrets, Problem> =
        secrets.into_iter().map(|(name, body)| Ok((name, value_of(&body)?))).collect();
    let secrets = secrets?;
    // Only the secrets may make this body larger than others.
    if !serde_json::to_vec(&spec).is_ok_and(|json| json.len() <= BODY_BYTES_MAX) {
        return Err(extract::too_large(BODY_BYTES_MAX).at("spec"));
    }
    keep_jobs(&api, &app, &mut spec).await?;
    let is_large = secrets.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > BODY_BYTES_MAX;
    let body = DeployBody { change, spec, resolve: false, asked: true };
    let work = deploy_services(api, app, body, secrets, services, Load::Check, Precondition::default());
    if !is_large {
        drop(slot);
        return work.await;
    }
    // The secrets stay in memory if the client disconnects, so the work keeps the slot.
    let work = async move {
        let _slot = slot;
        work.await
    };
    background::spawn(work.in_current_span()).await.map_err(|_| Problem::going_down())?
}

/// Keeps the jobs of a client that cannot state a job mode from becoming servers. A deployed server stays one.
pub(super) async fn keep_jobs(api: &Shared, app: &str, spec: &mut AppSpec) -> Result<(), Problem> {
    if spec.possible_jobs().is_empty() {
        return Ok(());
    }

    let app = app.to_string();
    let deployed = api.read(move |view| view.app_spec(&app)).await?;
    spec.keep_jobs(deployed.as_deref());
    Ok(())
}

/// The name and the size of each secret.
pub fn sizes(secrets: &Secrets) -> Vec<(String, usize)> {
    secrets.iter().map(|(name, value)| (name.clone(), value.len())).collect()
}

impl Shared {
    /// Fails if the content that is not stored yet exceeds the namespace's disk limit. `shipped` has sizes by digest.
    pub async fn check_room(&self, mut shipped: BTreeMap<String, u64>) -> Result<(), Problem> {
        if shipped.is_empty() {
            return Ok(());
        }
        let limited = self.read(|view| view.image_room().map(|room| (room, view.stored_images()))).await?;
        let Some(((room, limit), stored)) = limited else { return Ok(()) };
        for row in stored {
            shipped.remove(&row.digest);
        }
        if shipped.into_values().fold(0, u64::saturating_add) <= room {
            return Ok(());
        }
        let problem = Problem::new(ErrorCode::Denied, format!("the app's local paths do not fit: {limit}"));
        Err(problem.hint("remove images or volumes, or have the limit raised"))
    }

    /// Fails if a deploy would be refused. It asks no registry, and assumes that the shipped content will be stored.
    pub async fn check_deploy(
        &self,
        app: &str,
        spec: &AppSpec,
        secrets: Vec<(String, usize)>,
        seeded: Vec<String>,
    ) -> Result<(), Problem> {
        self.check_deploy_as(None, app, spec, secrets, seeded).await
    }

    /// Like [`Self::check_deploy`]. A restore that holds the app admits the deploy if `change` is one of its own.
    pub(crate) async fn check_deploy_as(
        &self,
        change: Option<ChangeId>,
        app: &str,
        spec: &AppSpec,
        mut secrets: Vec<(String, usize)>,
        seeded: Vec<String>,
    ) -> Result<(), Problem> {
        check_spec(spec)?;
        if secrets.len() > SECRETS_MAX {
            return Err(Problem::invalid(format!("a deploy can set at most {SECRETS_MAX} secrets")).at("secrets"));
        }
        for (name, _) in &mut secrets {
            *name = stored_name(self, name)?;
        }
        self.check_policy(spec).await?;
        self.check_bind_mounts(spec).await?;
        let (app, spec, by) = (app.to_owned(), spec.clone(), self.caller.scope.clone());
        let checked = self.read(move |view| {
            view.check_deploy_as(&by, change, &app, spec.clone(), &secrets)?;
            let unplaceable = |message: String| Problem::new(ErrorCode::Unplaceable, message).at("spec");
            view.place_volumes(&app, &spec, &seeded).map(drop).map_err(unplaceable)
        });
        checked.await?
    }
}

/// Sets the secrets and stores the spec. The response has a remark for each secret that has changed.
pub(super) async fn commit(
    api: Shared,
    change: ChangeId,
    app: String,
    spec: AppSpec,
    secrets: Secrets,
    services: Vec<String>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    crate::routing::certificates::check_secrets(&api, &app, &spec, &secrets).await?;
    check_variables(&app, &spec, &secrets)?;
    if secrets.is_empty() {
        return store(&api, change, app, spec, services).await;
    }
    api.check_deploy_as(Some(change), &app, &spec, sizes(&secrets), Vec::new()).await?;
    // A client that disconnects must not stop the work between the secrets and the spec.
    let slot = api.follower()?;
    let work = async move {
        let (_slot, mut replaced) = (slot, Vec::new());
        let mut result = match replace(&api, secrets, &mut replaced).await {
            Ok(()) => until_not_busy(|| store(&api, change, app.clone(), spec.clone(), services.clone())).await,
            Err(problem) => Err(problem),
        };
        match &mut result {
            Ok(answer) => {
                let remarks = &mut answer.0.data.remarks;
                remarks.extend(replaced.iter().map(|one| format!("updated secret {}", one.name)));
                remarks.extend(other_holders(&api, app, services, &replaced).await.unwrap_or_default());
            }
            Err(_) => restore(&api, replaced).await,
        }
        result
    };
    background::spawn(work.in_current_span()).await.map_err(|_| Problem::going_down())?
}

/// The remarks about the tasks that keep an old value of a replaced secret, because the deploy leaves them alone.
async fn other_holders(api: &Shared, app: String, services: Vec<String>, replaced: &[Replaced]) -> Option<Vec<String>> {
    if replaced.is_empty() {
        return None;
    }
    let secrets: Vec<String> = replaced.iter().map(|one| one.name.clone()).collect();
    let is_deployed = move |of: &str, service: &str| {
        of == app && (services.is_empty() || services.iter().any(|name| name == service))
    };
    let holders = api.read(move |view| view.secret_holders(&secrets, is_deployed)).await.ok()?;
    describe(api, holders).await
}

async fn store(
    api: &Shared,
    change: ChangeId,
    app: String,
    spec: AppSpec,
    services: Vec<String>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    match services.is_empty() {
        true => api.change(Request::Deploy { change, author: api.user(), app, spec }).await,
        false => api.change_services(change, app, ServiceAction::Deploy { spec, services }).await,
    }
}

async fn replace(api: &Shared, secrets: Secrets, replaced: &mut Vec<Replaced>) -> Result<(), Problem> {
    for (name, value) in secrets {
        let stored = stored_name(api, &name)?;
        let before = api.secrets.read(stored.clone()).await.ok();
        if until_not_busy(|| put(api, &stored, Some(value.clone()))).await? {
            replaced.push(Replaced { name, stored, value, before });
        }
    }
    Ok(())
}

/// Gives the secrets their earlier values, except those that somebody has set again since.
async fn restore(api: &Shared, replaced: Vec<Replaced>) {
    for Replaced { stored, value, before, .. } in replaced {
        if let Some(before) = before
            && api.secrets.read(stored.clone()).await == Ok(Some(value))
            && let Err(error) = until_not_busy(|| put(api, &stored, before.clone())).await
        {
            tracing::warn!(error = %error.body().message, secret = %stored, "cannot restore a secret after a refused deploy");
        }
    }
}

async fn put(api: &Shared, stored: &str, value: Option<Vec<u8>>) -> Result<bool, Problem> {
    Ok(api.secrets.put_as(api.caller.scope.clone(), stored.into(), value).await?)
}

/// Repeats a write while the peer slows the namespace down. A deploy's own secrets can use up its share of the writes.
pub(crate) async fn until_not_busy<T, F>(write: impl Fn() -> F) -> Result<T, Problem>
where
    F: Future<Output = Result<T, Problem>>,
{
    for _ in 0..BUSY_RETRIES_MAX {
        match write().await {
            Err(problem) if problem.body().code == ErrorCode::Busy => {}
            result => return result,
        }
        tokio::time::sleep(BUSY_INTERVAL).await;
    }
    write().await
}
