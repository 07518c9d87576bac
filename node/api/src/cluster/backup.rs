//! `POST /v1/backup`: collects the cluster's state at this peer and returns it as an encrypted file.
//!
//! A backup must hold everything that was acknowledged before the request. The peer therefore catches up with other
//! members' ledgers, and reads the lock store through a quorum. Peers serve the two internal routes that this needs.

use std::future::Future;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::{Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use rialto_locks::store::StoreBackup;
use rialto_locks_service::Group;
use rialto_node_base::background::spawn_blocking;
use rialto_protocol::api::{BACKUP_SUMMARY_HEADER, BackupBody, BackupSummary, ErrorCode};
use rialto_protocol::base::ids::{ClusterId, PeerId};
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::ledger::budget::CHANGED_BYTES_MAX;
use rialto_protocol::model::certificate::is_cluster_secret;
use rialto_protocol::model::cluster_backup::SECRET;
use rialto_protocol::model::namespace::unqualify;
use rialto_protocol::model::secret::registry_of;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::backup::{Backup, BackupError, Key, Origin, PlainSecret};
use crate::http::ask_peers::{LISTING_TIMEOUT, Machine, ask_peers};
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, switch};
use crate::http::forward::{self, CallError};
use crate::{Api, Shared};

/// How long each step is retried. It covers a leader election and the first synchronization of a new machine.
const RETRY_FOR: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for reading the lock store from one voter.
const VOTER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of an encoded lock store.
const LOCKS_BYTES_MAX: usize = rialto_locks::wire::ENVELOPE_BYTES_MAX;
/// Maximum number of members with which the ledger is compared.
const COMPARED_MAX: usize = 16;
const STALE_HINT: &str = "try again or at another peer, or pass --allow-stale to back up the state that is reachable";

/// Backups run one at a time, because each holds the whole state and the key derivation's memory.
pub(super) static RUNNING: Semaphore = Semaphore::const_new(1);

pub async fn create(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<BackupBody>,
) -> Result<Response, Problem> {
    let BackupBody { passphrase, allow_stale, .. } = body;
    if passphrase.is_empty() {
        return Err(Problem::invalid("the passphrase is empty").at("passphrase"));
    }
    let _slot = api.follower()?;
    let _running = RUNNING.acquire().await;
    let (mut backup, mut summary) = collect_state(&api, allow_stale).await?;
    let (files, warnings) = super::backup_files::collect(&api, allow_stale).await?;
    backup.files = files;
    summary.warnings.extend(warnings);
    let file = seal(backup, passphrase).await?;
    let summary = serde_json::to_string(&summary).map_err(internal)?;
    let headers =
        [(header::CONTENT_TYPE.as_str(), "application/octet-stream"), (BACKUP_SUMMARY_HEADER, summary.as_str())];
    Ok((headers, file).into_response())
}

/// Collects everything but the shipped content. The caller holds [`RUNNING`].
pub(super) async fn collect_state(api: &Api, allow_stale: bool) -> Result<(Backup, BackupSummary), Problem> {
    let mut summary = BackupSummary::default();
    let (ledger_warning, locks) = tokio::join!(catch_up(api, allow_stale), lock_store(api, allow_stale));
    let (locks, locks_warning) = locks?;
    summary.warnings.extend(ledger_warning?.into_iter().chain(locks_warning));
    let read = api.read_unconfined(|view| {
        let cluster = ClusterId::from_hex(&view.status().cluster_id).unwrap_or_default();
        let origin = Origin { cluster, taken_at: view.cluster_time(), version: env!("CARGO_PKG_VERSION").into() };
        (origin, view.backup(), view.secret_versions())
    });
    let (origin, ledger, versions) = read.await?;
    if ledger.bytes() > CHANGED_BYTES_MAX {
        let (size, limit) = (ledger.bytes() >> 20, CHANGED_BYTES_MAX >> 20);
        let message = format!("the history of all apps takes {size} MiB, and a restore can hold {limit} MiB");
        return Err(
            Problem::invalid(message).hint("remove apps that you no longer need; their history expires in 30 days")
        );
    }
    let secrets = retry(|| secrets(api, &versions)).await?;
    summary.taken_at = rfc3339(origin.taken_at);
    (summary.apps, summary.volumes) = (ledger.apps() as u64, ledger.volumes() as u64);
    summary.logins = secrets.iter().filter(|secret| registry_of(unqualify(&secret.name).1).is_some()).count() as u64;
    let of_users =
        secrets.iter().filter(|secret| secret.name != SECRET && !is_cluster_secret(&secret.name)).count() as u64;
    (summary.secrets, summary.lock_keys) = (of_users - summary.logins, locks.key_count() as u64);
    Ok((Backup { origin, ledger, secrets, locks, files: Default::default() }, summary))
}

/// Returns the backup file.
pub(super) async fn seal(backup: Backup, passphrase: String) -> Result<Vec<u8>, Problem> {
    let seal = move || backup.seal(Key::new(passphrase.as_bytes())?);
    spawn_blocking(seal).await.map_err(internal)?.map_err(|error: BackupError| internal(error))
}

/// `GET /v1/backup/position`: how far this peer has read each member's records.
pub async fn position(api: Shared) -> Result<Json<Vec<(String, u64)>>, Problem> {
    let position = api.read_unconfined(|view| view.ledger_position()).await?;
    Ok(Json(position.into_iter().map(|(owner, seq)| (owner.hex(), seq)).collect()))
}

/// The query of `GET /v1/backup/locks`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LocksOptions {
    /// Reads the local copy without asking a quorum.
    #[serde(default, deserialize_with = "switch")]
    stale: bool,
}

/// `GET /v1/backup/locks`: this voter's copy of the lock store, as CBOR.
pub async fn locks(api: Shared, Options(options): Options<LocksOptions>) -> Result<Vec<u8>, Problem> {
    let unreachable = |why: String| Problem::new(ErrorCode::Unreachable, why);
    let group = voter(&api).ok_or_else(|| unreachable("it is no longer a voter".into()))?;
    let store = local_store(group, options.stale).await.map_err(unreachable)?;
    spawn_blocking(move || cbor4ii::serde::to_vec(Vec::new(), &store).map_err(internal)).await.map_err(internal)?
}

/// Waits until this peer holds the records that other members hold now. Returns a warning if that is not certain.
async fn catch_up(api: &Api, allow_stale: bool) -> Result<Option<String>, Problem> {
    let members = api.read_unconfined(|view| {
        let members = view.other_members().into_iter();
        members.map(|(peer, is_down)| Machine { is_down, ..Machine::of(&view, peer) }).collect::<Vec<_>>()
    });
    let (down, mut live): (Vec<_>, Vec<_>) = members.await?.into_iter().partition(|machine| machine.is_down);
    let total = down.len() + live.len();
    live.truncate(COMPARED_MAX);
    let read = |peer| async move {
        match forward::read::<Vec<(String, u64)>>(&*api.peers, peer, "/v1/backup/position".into()).await {
            // An older peer has no such route, but it is reachable, so its records arrive.
            Err(CallError::Refused(_)) => Ok(Vec::new()),
            other => other,
        }
    };
    let asked = ask_peers(live, api.handle.exchange_time(LISTING_TIMEOUT), read).await;
    let unreachable = down.len() + asked.missing.len();
    let entries = asked.answers.into_iter().flatten();
    let position: Vec<(PeerId, u64)> =
        entries.filter_map(|(owner, seq)| Some((PeerId::from_hex(&owner)?, seq))).collect();
    let reached = retry(|| async {
        let position = position.clone();
        match api.read_unconfined(move |view| view.has_reached(&position)).await? {
            true => Ok(()),
            false => Err(Problem::new(ErrorCode::Unreachable, "this peer has not caught up with the other machines")),
        }
    });
    match reached.await {
        Ok(()) => Ok((unreachable > 0).then(|| {
            format!(
                "{unreachable} of {total} other machines cannot be reached; changes that only they hold are missing"
            )
        })),
        Err(problem) if allow_stale => Ok(Some(format!("{}; recent changes may be missing", problem.body().message))),
        Err(problem) => Err(problem.hint(STALE_HINT)),
    }
}

/// Reads the lock store through a quorum. With `allow_stale`, falls back to any copy and returns a warning.
async fn lock_store(api: &Api, allow_stale: bool) -> Result<(StoreBackup, Option<String>), Problem> {
    let why = match retry(|| from_voters(api, false)).await {
        Ok(store) => return Ok((store, None)),
        Err(why) => why,
    };
    if !allow_stale {
        let message = format!("cannot read the lock store through a quorum of the lock group: {why}");
        return Err(Problem::new(ErrorCode::Unreachable, message).hint(STALE_HINT));
    }
    Ok(match from_voters(api, true).await {
        Ok(store) => (store, Some("the lock group has no quorum; the lock store may lack its latest writes".into())),
        Err(_) => (StoreBackup::default(), Some("no voter can be read; the backup has an empty lock store".into())),
    })
}

/// Reads the lock store here if this peer votes, and otherwise at the first voter that responds.
async fn from_voters(api: &Api, stale: bool) -> Result<StoreBackup, String> {
    if let Some(group) = voter(api) {
        return local_store(group, stale).await;
    }
    let mut why = "no voter can be reached".to_string();
    for peer in api.voters.find().await.into_iter().filter(|peer| *peer != api.me) {
        match timeout(VOTER_TIMEOUT, remote_store(api, peer, stale)).await.unwrap_or(Err(CallError::TimedOut)) {
            Ok(store) => return Ok(store),
            Err(CallError::Refused(problem)) if problem.status() == StatusCode::NOT_FOUND => {
                why = "a voter runs an older version of rialtod; upgrade it, or run the backup at a voter".into();
            }
            Err(CallError::Refused(problem)) => why = problem.into_body().message,
            Err(error) => why = error.to_string(),
        }
    }
    Err(why)
}

fn voter(api: &Api) -> Option<&Group> {
    api.locks.as_ref().filter(|group| group.told().votes())
}

async fn local_store(group: &Group, stale: bool) -> Result<StoreBackup, String> {
    if !stale {
        group.fresh().await.map_err(|_| "too few voters are reachable")?;
    }
    group.look(|replica| replica.store().backup()).await.map_err(|_| "a voter's replica has failed".into())
}

async fn remote_store(api: &Api, peer: PeerId, stale: bool) -> Result<StoreBackup, CallError> {
    let request = Request::get(format!("/v1/backup/locks?stale={stale}")).body(Body::empty());
    let response = api.peers.call_within(VOTER_TIMEOUT, peer, request.map_err(std::io::Error::other)?).await?;
    let body = forward::succeeded(response).await?.into_body();
    let bytes = axum::body::to_bytes(body, LOCKS_BYTES_MAX).await.map_err(std::io::Error::other)?;
    cbor4ii::serde::from_slice(&bytes).map_err(|_| std::io::Error::other("cannot parse a voter's lock store").into())
}

/// Decrypts the secrets. One that was removed in the meantime is left out.
async fn secrets(api: &Api, versions: &[(String, u64)]) -> Result<Vec<PlainSecret>, Problem> {
    let mut secrets = Vec::new();
    for (name, set_at) in versions {
        let value = api.secrets.read(name.clone()).await.map_err(|error| {
            let problem = Problem::new(ErrorCode::Internal, format!("cannot read secret {name}: {error}"));
            problem.hint("try another peer, or set or remove the secret")
        })?;
        secrets.extend(value.map(|value| PlainSecret { name: name.clone(), set_at: *set_at, value }));
    }
    Ok(secrets)
}

/// Repeats a step until it succeeds or [`RETRY_FOR`] has passed.
async fn retry<T, E, F: Future<Output = Result<T, E>>>(step: impl Fn() -> F) -> Result<T, E> {
    let end = Instant::now() + RETRY_FOR;
    loop {
        match step().await {
            Err(_) if Instant::now() < end => {}
            result => return result,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn internal(error: impl std::fmt::Display) -> Problem {
    Problem::new(ErrorCode::Internal, format!("cannot write the backup: {error}"))
}
