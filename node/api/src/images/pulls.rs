//! Pulls, removes and garbage-collects images.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::{Method, Request as HttpRequest};
use axum::response::Response;
use futures::TryFutureExt;
use rialto_node_base::background;
use rialto_node_base::pool::Permit;
use rialto_operations::gathered::Gathered;
use rialto_protocol::api::{Envelope, ErrorCode, Freed, FreedRow, LayerRow, PullLine};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::Request;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::app::registry_of;
use rialto_protocol::model::namespace::{qualify, unqualify};
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::{Reclaimed, announce_image, check_new_name, check_room};
use crate::Shared;
use crate::http::ask_peers::{Machine, ask_peers, members};
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segment, switch};
use crate::http::forward::{encode, error_response, parse};
use crate::http::ndjson::{Lines, stream_of};
use crate::http::principal::Identity;

/// Interval between progress lines for a layer.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The time that the machines have to delete.
const DELETE_TIMEOUT: Duration = Duration::from_secs(300);

/// `POST /v1/images/{name}/pull`: pulls an image to this machine and streams the progress.
pub async fn pull(api: Shared, Segment(name): Segment, _: Options<NoOptions>) -> Result<Response, Problem> {
    check_new_name(&name)?;
    check_room(&api).await?;
    let permit = api.follower()?;
    let (me, whole) = (api.me, api.images.whole_name(&name));
    let looked = api.read(move |view| {
        // A name that no machine has refers to the default registry.
        let name = whole.filter(|_| !view.has_image(&name)).unwrap_or(name);

        // Only the registry knows what a tag stands for now. Another machine's copy would hide its error.
        let is_tag = registry_of(&name).is_some() && !name.contains('@');
        let is_import = view.image_builds(&name).iter().any(|build| build.is_newest && build.is_imported);
        let holders = if is_tag && !is_import { Vec::new() } else { holders_of(&view, &name) };
        (holders, name)
    });
    let (holders, name) = looked.await?;
    let holders = holders.into_iter().map(|machine| machine.peer).filter(|peer| *peer != me).collect();
    let (lines, body) = Lines::open();
    background::spawn(stream_pull(api, name, holders, lines, permit));
    Ok(stream_of(body))
}

/// Runs the pull and streams its progress. If the client disconnects, the pull is cancelled and the data received so
/// far is kept.
async fn stream_pull(api: Shared, name: String, holders: Vec<PeerId>, lines: Lines, _permit: Permit) {
    let (progress_tx, mut progress) = watch::channel(Vec::new());
    let mut pulling = api.images.pull(name, holders, progress_tx);
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut seen: Vec<LayerRow> = Vec::new();
    let done = loop {
        tokio::select! {
            done = &mut pulling => break done,
            _ = ticks.tick() => if !send_layer_changes(&mut progress, &mut seen, &lines).await {
                return;
            },
            () = lines.closed() => return,
            () = api.closing.cancelled() => {
                lines.send(&PullLine::Failed(Problem::going_down().into_body())).await;
                return;
            }
        }
    };
    drop(pulling);
    send_layer_changes(&mut progress, &mut seen, &lines).await;
    let last = match done {
        Ok(image) => announce_image(&api, image).await,
        Err(error) => Err(error.into()),
    };
    lines.send(&last.map_or_else(|problem| PullLine::Failed(problem.into_body()), PullLine::Pulled)).await;
}

/// Sends a line for each layer whose progress has changed.
async fn send_layer_changes(
    progress: &mut watch::Receiver<Vec<LayerRow>>,
    seen: &mut Vec<LayerRow>,
    lines: &Lines,
) -> bool {
    let now = progress.borrow_and_update().clone();
    for (number, layer) in now.iter().enumerate() {
        if seen.get(number) != Some(layer) && !lines.send(&PullLine::Layer(layer.clone())).await {
            return false;
        }
    }
    *seen = now;
    true
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveOptions {
    /// Removes the image from this machine only.
    #[serde(default, deserialize_with = "switch")]
    here: bool,
    /// Removes the image even if an app uses it.
    #[serde(default, deserialize_with = "switch")]
    force: bool,
}

/// `DELETE /v1/images/{name}`: removes an image from every machine that has it.
pub async fn remove(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(RemoveOptions { here, force }): Options<RemoveOptions>,
) -> Result<Json<Envelope<Gathered<Freed>>>, Problem> {
    check_new_name(&name)?;
    // A peer forwards only a removal that it has checked.
    if !force && !matches!(identity, Identity::Peer(_)) {
        let asked = name.clone();
        let found = api.read(move |view| (view.image_holders(&asked).len(), view.image_dependents(&asked)));
        let (copies, users) = found.await?;
        if !users.dependents.is_empty() && (!here || copies <= 1) {
            let user = users.names();
            return Err(Problem::new(ErrorCode::Conflict, format!("the image {name} is in use by {user}"))
                .at("image")
                .hint("remove the app first, or force the removal"));
        }
    }
    if here {
        let row = announce_removed(&api, remove_here(&api, name).await?).await?;
        return api.answer_with(Gathered::new(Freed { machines: vec![row] }, Vec::new())).await;
    }
    // Only users may fan out. A peer must contact each machine itself.
    identity.require_client()?;
    let asked = name.clone();
    let names = api.read(move |view| {
        let names = view.names_to_remove(&asked).into_iter();
        names.map(|(name, peers)| (name, sorted(&view, peers))).collect::<Vec<_>>()
    });
    let names = names.await?;
    if names.is_empty() {
        return Err(Problem::not_found(format!("image {name}")).at("image"));
    }
    let mut all = Gathered::new(Freed { machines: Vec::new() }, Vec::new());
    for (name, holders) in names {
        let path = format!("/v1/images/{}?here=true", encode(&name));
        let freed = everywhere(&api, holders, Method::DELETE, &path, || remove_here(&api, name.clone())).await;
        all.found.machines.extend(freed.found.machines);
        all.unanswered.extend(freed.unanswered);
    }
    all.unanswered.sort();
    all.unanswered.dedup();
    api.answer_with(all).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CollectOptions {
    /// Acts on this machine only.
    #[serde(default, deserialize_with = "switch")]
    here: bool,
    /// Also evicts images that no task has used for this long.
    unused_ms: Option<u64>,
}

/// `POST /v1/blobs/gc`: garbage-collects images on every machine.
pub async fn collect(
    api: Shared,
    identity: Identity,
    Options(CollectOptions { here, unused_ms }): Options<CollectOptions>,
) -> Result<Json<Envelope<Gathered<Freed>>>, Problem> {
    let unused_for = unused_ms.map(Duration::from_millis);
    if here {
        let row = announce_removed(&api, api.images.collect(unused_for).await?).await?;
        return api.answer_with(Gathered::new(Freed { machines: vec![row] }, Vec::new())).await;
    }
    // Only users may fan out. A peer must contact each machine itself.
    identity.require_client()?;
    let all = api.read(|view| members(&view, |_| true)).await?;
    let unused = unused_ms.map(|ms| format!("&unused_ms={ms}")).unwrap_or_default();
    let path = format!("/v1/blobs/gc?here=true{unused}");
    let freed = everywhere(&api, all, Method::POST, &path, || api.images.collect(unused_for)).await;
    api.answer_with(freed).await
}

/// Runs an operation on the given machines: `own` locally, and the HTTP request on the others.
async fn everywhere<'a, F>(
    api: &'a Shared,
    machines: Vec<Machine>,
    method: Method,
    path: &str,
    own: impl Fn() -> F,
) -> Gathered<Freed>
where
    F: Future<Output = Result<Reclaimed, crate::ImageError>> + 'a,
{
    let ask = async |peer| {
        if peer == api.me {
            announce_removed(api, own().await?).await
        } else {
            call_peer(api, peer, method.clone(), path).await
        }
    };
    let within = api.handle.exchange_time(DELETE_TIMEOUT);
    let asked = ask_peers(machines, within, |peer| ask(peer).map_err(|problem| problem.into_body().message)).await;
    let unanswered = asked.missing_names();
    let mut rows = asked.answers;
    // A row with an error makes the CLI fail, so a machine that is known to be down gets none.
    for (machine, why) in asked.missing.into_iter().filter(|(machine, _)| !machine.is_down) {
        rows.push(FreedRow { machine: machine.name, images: Vec::new(), bytes: 0, error: Some(why) });
    }
    rows.sort_by(|one, other| one.machine.cmp(&other.machine));
    Gathered::new(Freed { machines: rows }, unanswered)
}

async fn call_peer(api: &Shared, peer: PeerId, method: Method, path: &str) -> Result<FreedRow, Problem> {
    let failed = |why: String| Problem::new(ErrorCode::Unreachable, why);
    let request = HttpRequest::builder().method(method).uri(path).body(Body::empty());
    let request = request.map_err(|error| failed(error.to_string()))?;
    let response = api.peers.call_within(DELETE_TIMEOUT, peer, request).await;
    let response = response.map_err(|error| failed(error.to_string()))?;
    if !response.status().is_success() {
        return Err(error_response(response).await);
    }
    let answer: Freed = parse(response).await.map_err(|error| failed(error.to_string()))?;
    answer.machines.into_iter().next().ok_or_else(|| failed("the response does not list the freed images".into()))
}

/// Removes an image from this machine, and returns its stored name.
async fn remove_here(api: &Shared, name: String) -> Result<Reclaimed, crate::ImageError> {
    let mut reclaimed = api.images.remove(name).await?;
    reclaimed.images.iter_mut().for_each(|(name, _)| *name = qualify(api.namespace(), name));
    Ok(reclaimed)
}

/// Records in the ledger that this machine no longer has the images with these stored names.
async fn announce_removed(api: &Shared, reclaimed: Reclaimed) -> Result<FreedRow, Problem> {
    let mut images = Vec::with_capacity(reclaimed.images.len());
    for (stored, digest) in reclaimed.images {
        let (namespace, name) = unqualify(&stored);
        let (bytes, layers, present, brought) = (0, Vec::new(), false, false);
        let request = Box::new(Request::Image { name: name.into(), digest, bytes, layers, present, brought });
        api.handle.request(Request::Scoped { scope: Scope::new(namespace, api.user(), Role::Admin), request }).await?;
        images.push(if namespace == api.namespace() { name.into() } else { format!("{name} in {namespace}") });
    }
    Ok(FreedRow { machine: api.machine.clone(), images, bytes: reclaimed.bytes, error: None })
}

/// Returns the machines that have the named image.
pub fn holders_of(view: &View<'_>, image: &str) -> Vec<Machine> {
    sorted(view, view.image_holders(image).into_iter().map(|(peer, _)| peer).collect())
}

fn sorted(view: &View<'_>, peers: Vec<PeerId>) -> Vec<Machine> {
    let mut machines: Vec<Machine> = peers.into_iter().map(|peer| Machine::of(view, peer)).collect();
    machines.sort_by(|one, other| one.name.cmp(&other.name));
    machines
}
