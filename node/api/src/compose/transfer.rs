//! Stores an upload's shipped content and fills its new volumes, through the handlers that `rialto deploy` calls.

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Frame, Open};
use rialto_protocol::api::{ErrorCode, VolumeBody, VolumeRow};
use rialto_protocol::event::Request;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::shipped::FEATURE;
use rialto_protocol::wire::PROTOCOL_SAFETY;
use tokio::time::{sleep, timeout};

use super::paths::LocalPaths;
use crate::http::error::Problem;
use crate::http::extract::{Json, Options, Segment};
use crate::http::forward::{error_response, parse};
use crate::http::principal::Identity;
use crate::tasks::session_client::SessionClient;
use crate::{Shared, files, images, volumes};

/// How often a volume that another machine has just created is looked up, and the delay between attempts.
const LOOKUPS_MAX: u32 = 100;
const LOOKUP_DELAY: Duration = Duration::from_millis(100);
/// How long a volume's machine may take to store its content.
const FILL_TIMEOUT: Duration = Duration::from_secs(120);

/// Prepares the cluster for the deploy of `spec`. Returns a message for each copy that could not be stored. The
/// volumes that it creates are added to `created`.
pub async fn transfer(
    api: &Shared,
    identity: Identity,
    app: &str,
    spec: &AppSpec,
    paths: LocalPaths,
    created: &mut Vec<String>,
) -> Result<Vec<String>, Problem> {
    if !paths.images.is_empty() {
        api.request(Request::RequireProtocol { protocol: PROTOCOL_SAFETY, feature: FEATURE.into() }).await?;
    }
    let placed = {
        let app = app.to_owned();
        let spec = spec.clone();
        let seeded = paths.seeds.keys().cloned().collect::<Vec<_>>();
        api.read(move |view| view.place_volumes(&app, &spec, &seeded)).await?
    };
    for (name, machine) in placed.map_err(|message| Problem::new(ErrorCode::Unplaceable, message).at("spec"))? {
        let body = VolumeBody { name: name.clone(), machine: Some(machine) };
        // A volume can be filled only once it is mounted, so one with a seed is converted before its first task.
        let block_size = if paths.seeds.contains_key(&name) { None } else { spec.block_size(app, &name) };
        let options = Options(volumes::MakeOptions { block_size });
        successful(volumes::make(api.clone(), identity, options, Json(body)).await?).await?;
        created.push(name.clone());
        // The deploy must see the volume, or its tasks would create another one.
        measure(api, identity, &name).await?;
    }
    for (volume, archive) in paths.seeds {
        match measure(api, identity, &volume).await? {
            Some(0) => {}
            // Another deploy has filled the volume, and needs it.
            Some(_) => {
                created.retain(|name| *name != volume);
                continue;
            }
            None => {
                let message = format!("cannot tell whether volume {volume} is empty; its machine did not respond");
                return Err(Problem::new(ErrorCode::Unreachable, message).hint("deploy again"));
            }
        }
        let late = |_| Problem::new(ErrorCode::TimedOut, format!("timed out filling volume {volume}"));
        timeout(FILL_TIMEOUT, fill(api, &volume, &archive)).await.map_err(late)??;
    }
    let mut remarks = Vec::new();
    for (name, layout) in paths.images {
        let asked = name.clone();
        if api.read(move |view| view.shipped_copies(&asked).0.is_empty()).await? {
            let options = images::ImportOptions { name: Some(name.clone()), fallback: None };
            let _imported = images::import(api.clone(), Options(options), Body::from(layout)).await?;
        }
        let copies = files::copies(api.clone(), identity, Segment(name), Options(Default::default())).await?;
        let failures = copies.0.data.failures.into_iter();
        remarks.extend(failures.map(|failure| format!("cannot copy files to {failure}; the cluster keeps trying")));
    }
    Ok(remarks)
}

/// Removes the volumes of a deploy that has failed. A volume stays if a service mounts it or its machine is down.
pub async fn remove_volumes(api: &Shared, identity: Identity, created: Vec<String>) {
    for name in created {
        let removed = volumes::remove(api.clone(), identity, Segment(name.clone()), Options(Default::default())).await;
        if !removed.is_ok_and(|response| response.status().is_success()) {
            tracing::warn!(volume = %name, "cannot remove a volume that a failed deploy has created");
        }
    }
}

/// Returns the number of files in a volume, if its machine reports it. It waits until this peer knows the volume.
async fn measure(api: &Shared, identity: Identity, volume: &str) -> Result<Option<u64>, Problem> {
    let mut lookups = 1;
    let response = loop {
        match volumes::one(api.clone(), identity, Segment(volume.into()), Options(Default::default())).await {
            Err(problem) if problem.body().code == ErrorCode::NotFound && lookups < LOOKUPS_MAX => lookups += 1,
            response => break successful(response?).await?,
        }
        sleep(LOOKUP_DELAY).await;
    };
    Ok(parse::<VolumeRow>(response).await.ok().and_then(|row| row.files))
}

async fn fill(api: &Shared, volume: &str, archive: &[u8]) -> Result<(), Problem> {
    let mut session = SessionClient::new(volumes::open_copy(api, volume).await?);
    session.send(&Frame::Open(Open::Write { path: "/".into(), kept: true })).await?;
    for chunk in archive.chunks(FRAME_BYTES_MAX) {
        session.send(&Frame::Input(chunk.to_vec())).await?;
    }
    // The other side may already have finished, at the archive's end marker. Its last frame has the outcome.
    let _ = session.send(&Frame::InputEnd).await;
    while !matches!(session.receive().await?, Frame::Ended(_)) {}
    Ok(())
}

async fn successful(response: Response) -> Result<Response, Problem> {
    if response.status().is_success() { Ok(response) } else { Err(error_response(response).await) }
}
