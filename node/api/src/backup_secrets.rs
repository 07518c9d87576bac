//! The routes that check the secrets of a deploy's backups, and that rotate a password.

use std::time::Duration;

use axum::Json;
use axum::body::to_bytes;
use axum::response::Response;
use futures::{StreamExt, stream};
use rialto_node_base::background;
use rialto_node_workers::Scoped;
use rialto_node_workers::cluster::scheduled_backups::record;
use rialto_node_workers::volume_backups::rotation::Rotation;
use rialto_node_workers::volume_backups::trial;
use rialto_protocol::api::{Envelope, ErrorCode, SecretBody, SecretSet, listed};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::Request;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::cluster_backup::BackupChange;
use rialto_protocol::wire::PROTOCOL_V6;
use rialto_recovery::api::RecoveryLine;
use rialto_recovery::secrets::{SecretCheck, SecretCheckBody};
use tokio::time::{Instant, sleep, timeout};

use crate::Shared;
use crate::apps::admission::{Secrets, until_not_busy};
use crate::apps::validate::{check_app_name, check_spec};
use crate::compose::Received;
use crate::http::error::{Problem, sentence};
use crate::http::extract::{self, BODY_BYTES_MAX, NoOptions, Options, Segment};
use crate::http::ndjson::{Lines, stream_of};
use crate::secrets::{ForceOptions, stored_name, value_of};
use crate::volumes::send_json;

/// How long a client that does not read may delay a rotation for each line. It then misses the line.
const LINE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the other machines may take to learn of the new secret, and the pause before they are asked again.
const SPREAD_TIME: Duration = Duration::from_secs(30);
const SPREAD_INTERVAL: Duration = Duration::from_millis(500);
/// The number of machines that are asked at once.
const QUERIES_MAX: usize = 16;

/// Fails if a deploy's secrets are invalid for its backups, or would cut backups off. Returns warnings about the others.
pub async fn check_deploy(api: &Shared, app: &str, spec: &AppSpec, secrets: &Secrets) -> Result<Vec<String>, Problem> {
    trial::check_deploy(&Scoped::new(&api.context, api.namespace()), app, spec, secrets).await
}

/// `POST /v1/backup-secrets/check`.
pub async fn check(
    api: Shared,
    _: Options<NoOptions>,
    Received(body, _slot): Received<SecretCheckBody>,
) -> Result<Json<Envelope<SecretCheck>>, Problem> {
    check_app_name(&body.app)?;
    check_spec(&body.spec)?;
    let mut secrets = Secrets::new();
    for (name, value) in &body.secrets {
        stored_name(&api, name)?;
        secrets.push((name.clone(), value_of(value)?));
    }

    let mut found = SecretCheck::default();
    found.warnings = check_deploy(&api, &body.app, &body.spec, &secrets).await?;
    api.answer_with(found).await
}

/// `POST /v1/backup-secrets/{name}/rotate`. The rotation continues if the client disconnects.
pub async fn rotate(
    api: Shared,
    Segment(name): Segment,
    Options(ForceOptions { force }): Options<ForceOptions>,
    extract::Json(body): extract::Json<SecretBody>,
) -> Result<Response, Problem> {
    stored_name(&api, &name)?;
    let value = value_of(&body)?;
    let permit = api.follower()?;
    // Older peers do not tell whether they have the new secret.
    let feature = "the rotation of a password".into();
    api.handle.request(Request::RequireProtocol { protocol: PROTOCOL_V6, feature }).await?;
    let rotation = Rotation::begin(&Scoped::new(&api.context, api.namespace()), &name, value, force).await?;

    let (lines, response) = Lines::open();
    background::spawn(async move {
        let _permit = permit;
        let work = Box::pin(run(&api, rotation, (&name, &body), force, &lines));
        let last = api.closing.run_until_cancelled(work).await.unwrap_or_else(|| Err(Problem::going_down()));
        lines.send(&last.unwrap_or_else(|problem| RecoveryLine::Failed(problem.into_body()))).await;
    });
    Ok(stream_of(response))
}

/// With `force`, a repository that fails is left as it is.
async fn run(
    api: &Shared,
    rotation: Rotation,
    (name, value): (&str, &SecretBody),
    force: bool,
    lines: &Lines,
) -> Result<RecoveryLine, Problem> {
    let mut skipped = Vec::new();
    for repository in rotation.repositories().await? {
        let location = &repository.location;
        match rotation.add_key(&repository).await {
            Ok(true) => note(lines, format!("the new password opens {location}")).await,
            Ok(false) => {}
            Err(problem) if force => {
                note(lines, format!("warning: {location} keeps its old password: {}", sentence(&problem))).await;
                skipped.push(location.clone());
            }
            Err(problem) => {
                let hint = "the secret is unchanged; repeat the command, or add --force to leave that repository out";
                return Err(Problem::new(problem.body().code, sentence(&problem)).hint(hint));
            }
        }
    }

    until_not_busy(|| rotation.switch(api.caller.scope.clone())).await?;
    note(lines, format!("secret {name} has the new password")).await;
    let unfinished = |problem: Problem| {
        let hint = "the new password is in use, but the old one may still work; repeat the command to finish";
        Problem::new(problem.body().code, sentence(&problem)).hint(hint)
    };
    await_spread(api, name, value).await.map_err(unfinished)?;

    // A cluster that is restored from its backup gets the secret from there.
    if api.read_unconfined(|view| view.cluster_backup().is_some_and(|status| status.policy.is_some())).await? {
        record(&api.context, BackupChange::Request).await.map_err(unfinished)?;
        note(lines, "requested a backup of the cluster, because the earlier ones have the old password".into()).await;
    }

    let mut repositories = Vec::new();
    let mut is_complete = skipped.is_empty();
    for repository in rotation.repositories().await? {
        let location = &repository.location;
        // The other secret may have the old password, whose key must then stay.
        if repository.has_other_secret || skipped.contains(location) {
            continue;
        }
        match rotation.remove_old_keys(&repository).await {
            Ok(true) => {
                note(lines, format!("the old password no longer opens {location}")).await;
                repositories.push(location.to_string());
            }
            Ok(false) => {}
            Err(problem) if force => {
                note(lines, format!("warning: the old password may still open {location}: {}", sentence(&problem)))
                    .await;
                is_complete = false;
            }
            Err(problem) => return Err(unfinished(problem)),
        }
    }

    // A later rotation needs the old passwords for the repositories that this one has left out.
    if is_complete {
        rotation.end().await.map_err(unfinished)?;
    }
    Ok(RecoveryLine::Rotated { repositories })
}

async fn note(lines: &Lines, text: String) {
    let _ = timeout(LINE_TIMEOUT, lines.send(&RecoveryLine::Note(text))).await;
}

/// Waits until every machine that is up has the new value. They must be a majority, or this one may be cut off.
async fn await_spread(api: &Shared, name: &str, value: &SecretBody) -> Result<(), Problem> {
    let deadline = Instant::now() + api.handle.exchange_time(SPREAD_TIME);
    let mut confirmed = vec![api.me];
    loop {
        let members = api.read(|view| {
            let live = view.live_members().into_iter().map(|peer| (peer, view.name_of(&peer)));
            (live.collect::<Vec<_>>(), view.secret_readers().len())
        });
        let (mut waiting, total) = members.await?;
        waiting.retain(|(peer, _)| !confirmed.contains(peer));

        let queries = waiting.iter().map(|(peer, machine)| confirmation(api, (*peer, machine), name, value));
        let answers = stream::iter(queries.collect::<Vec<_>>()).buffer_unordered(QUERIES_MAX);
        confirmed.extend(answers.collect::<Vec<_>>().await.into_iter().flatten());
        waiting.retain(|(peer, _)| !confirmed.contains(peer));

        if waiting.is_empty() && 2 * confirmed.len() > total {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let message = match waiting.is_empty() {
                true => format!("only {} of {total} machines have the new secret", confirmed.len()),
                false => {
                    format!("the new secret has not reached {}", listed(waiting.into_iter().map(|(_, name)| name)))
                }
            };
            return Err(Problem::new(ErrorCode::TimedOut, message));
        }
        sleep(SPREAD_INTERVAL).await;
    }
}

/// Returns the peer if it confirms that a secret has this value.
async fn confirmation(api: &Shared, (peer, machine): (PeerId, &str), name: &str, value: &SecretBody) -> Option<PeerId> {
    let path = format!("/v1/secrets/{}/compare", name.replace('/', "%2F"));
    let response = send_json(api, peer, machine, path, value).await.ok()?;
    let body = timeout(SPREAD_TIME, to_bytes(response.into_body(), BODY_BYTES_MAX)).await.ok()?.ok()?;
    let answer: Envelope<SecretSet> = serde_json::from_slice(&body).ok()?;
    (!answer.data.changed).then_some(peer)
}
