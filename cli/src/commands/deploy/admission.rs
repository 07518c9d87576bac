//! Asks the peer whether it would accept a deploy, before anything is uploaded or set.

use std::time::Duration;

use rialto_client::{Client, Error};
use rialto_protocol::api::{DeployCheck, DeployCheckBody, ErrorCode};
use rialto_protocol::model::AppSpec;
use tokio::time::sleep;

use super::paths::LocalPaths;
use super::secrets::Secrets;
use crate::exit::Failure;
use crate::output::one_line;

/// The time in which the peer learns of a machine or an image that was just added elsewhere.
const GOSSIP_DELAY: Duration = Duration::from_secs(1);

/// Describes a deploy. `built` are the services whose images it imports.
pub fn describe(spec: &AppSpec, secrets: &Secrets, paths: &LocalPaths, built: Vec<String>) -> DeployCheckBody {
    let mut body = DeployCheckBody::default();
    body.spec = spec.clone();
    body.secrets = secrets.iter().map(|(name, value)| (name.clone(), value.len() as u32)).collect();
    body.seeded = paths.seeded();
    body.shipped = paths.shipped();
    body.built = built;
    body
}

/// Fails if the deploy would be refused. If it `must_run`, it also fails if no known machine could run it; otherwise
/// it returns that reason.
pub async fn require(
    client: &Client,
    app: &str,
    body: &DeployCheckBody,
    must_run: bool,
) -> Result<Option<String>, Failure> {
    let mut found = ask(client, app, body).await?;
    if must_run && found.unplaceable.is_some() {
        sleep(GOSSIP_DELAY).await;
        found = ask(client, app, body).await?;
    }
    match found.refusal.or(found.unplaceable.take_if(|_| must_run)) {
        Some(refusal) => {
            let failure = Failure::from(Error::Refused(refusal));
            Err(Failure { message: format!("{}; nothing was changed", failure.message), ..failure })
        }
        None => Ok(found.unplaceable.map(|error| error.message)),
    }
}

/// Adds the findings to the notes of a plan, and returns the deploy's refusal.
pub async fn for_plan(
    client: &Client,
    app: &str,
    body: &DeployCheckBody,
    notes: &mut Vec<String>,
) -> Result<Option<Failure>, Failure> {
    let found = match ask(client, app, body).await {
        Err(error) if error.code() == Some(ErrorCode::Denied) => {
            notes.push(one_line(&format!("cannot check whether a deploy would be accepted: {error}")));
            return Ok(None);
        }
        found => found?,
    };
    notes.extend(found.unplaceable.map(|error| one_line(&format!("a deploy would fail: {}", error.message))));
    Ok(found.refusal.map(|refusal| {
        let failure = Failure::from(Error::Refused(refusal));
        Failure { message: format!("a deploy would be refused: {}", failure.message), ..failure }
    }))
}

/// Whether the cluster lets a job keep its finished tasks when its limits change. A viewer may not ask, and then gets
/// the answer of an upgraded cluster.
pub async fn keeps_revisions(client: &Client, app: &str, spec: &AppSpec) -> Result<bool, Error> {
    let mut body = DeployCheckBody::default();
    body.spec = spec.clone();
    match ask(client, app, &body).await {
        Err(error) if error.code() == Some(ErrorCode::Denied) => Ok(true),
        found => found.map(|found| found.keeps_revisions),
    }
}

async fn ask(client: &Client, app: &str, body: &DeployCheckBody) -> Result<DeployCheck, Error> {
    match client.check_deploy(app, body).await {
        // A peer of protocol 3 lacks the route.
        Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(DeployCheck::default()),
        answer => answer.map(|answer| answer.data),
    }
}
