//! The routes for the output directories of jobs. `archive` streams one.
//!
//! No record says which machine has the output of a task that the ledger has forgotten, so all machines are asked.

pub mod archive;

use std::io;

use axum::Json;
use axum::body::Body;
use axum::http::Request;
use rialto_node_base::background::spawn_blocking;
use rialto_node_task::outputs::{Label, Output, Outputs};
use rialto_operations::history::RunHistoryQuery;
use rialto_operations::outputs::{DiscardedOutputs, NoRun, Selector, StoredOutput, TaskOutput, TaskOutputs, choose};
use rialto_protocol::api::{Envelope, ErrorCode, listed};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::base::time::rfc3339;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Shared;
use crate::apps::validate::check_app_name;
use crate::http::ask_peers::{LISTING_TIMEOUT, Machine, ask_peers, may_have_tasks, members, read_peers};
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment, switch};
use crate::http::forward::{self, CallError, encode};
use crate::http::principal::Identity;

/// The history of runs has three copies, so it is complete without this many machines.
const SILENT_MAX: usize = 2;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OutputOptions {
    /// For peers: covers only this machine, with every attempt.
    #[serde(default, deserialize_with = "switch")]
    here: bool,
}

/// `GET /v1/outputs/{name}`.
pub async fn list(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(OutputOptions { here }): Options<OutputOptions>,
) -> Result<Json<Envelope<TaskOutputs>>, Problem> {
    let selector = Selector::of(&name);
    check_app_name(selector.app)?;
    if here {
        let mut listing = TaskOutputs::default();
        listing.tasks = stored_here(&api, &name).await?.into_iter().map(as_task).collect();
        return api.answer_with(listing).await;
    }
    identity.require_client()?;

    // Read the ledger first. An attempt that has ended by then is among those that its machine reports.
    api.fetch_runs(&name).await;
    let whole = name.clone();
    let app = api.read(move |view| view.app_runs(&whole)).await?;

    let path = format!("/v1/outputs/{}?here=true", encode(&name));
    let asked = read_peers::<TaskOutputs>(&api, other_machines(&api).await?, &path).await;
    let unanswered = asked.missing_names();
    let mut stored = stored_here(&api, &name).await?;
    stored.extend(asked.answers.into_iter().flat_map(|answer| answer.tasks).filter_map(|task| task.output));

    let chosen = choose(selector, app.as_ref(), &stored, &unanswered);
    let mut listing = chosen.map_err(|why| no_run(&name, why, &unanswered))?;
    if listing.may_be_outdated && unanswered.len() <= SILENT_MAX {
        listing.may_be_outdated = !is_latest_in_history(&api, selector.app, &listing).await?;
    }
    api.answer_with(listing).await
}

/// Whether the history shows that no run of the app was requested after these outputs were begun.
async fn is_latest_in_history(api: &Shared, app: &str, listing: &TaskOutputs) -> Result<bool, Problem> {
    let begun_at = listing.tasks.iter().filter_map(|task| Some(task.output.as_ref()?.created_at)).max().map(rfc3339);
    let mut query = RunHistoryQuery::default();
    query.app = Some(app.to_string());
    let Json(history) = crate::history::runs(api.clone(), Options(query)).await?;

    // Times in this format sort as text.
    let times = history.data.runs.into_iter().filter_map(|run| run.requested_at.or(run.started_at).or(run.ended_at));
    Ok(times.max().zip(begun_at).is_some_and(|(latest, begun_at)| latest <= begun_at))
}

/// `DELETE /v1/outputs/{name}`.
pub async fn discard(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(OutputOptions { here }): Options<OutputOptions>,
) -> Result<Json<Envelope<DiscardedOutputs>>, Problem> {
    check_app_name(Selector::of(&name).app)?;
    if !here {
        identity.require_client()?;
    }

    let deleted = with_outputs(&api, &name, |outputs| {
        let mut discarded = DiscardedOutputs::default();
        for (output, _) in outputs {
            if output.ending().is_some() {
                output.delete()?;
                discarded.deleted += 1;
            } else {
                discarded.in_use += 1;
            }
        }
        Ok::<_, io::Error>(discarded)
    });
    let mut discarded = deleted.await?.map_err(|error| {
        Problem::new(ErrorCode::Internal, format!("cannot delete an output on {}: {error}", api.machine))
    })?;

    if !here {
        let path = format!("/v1/outputs/{}?here=true", encode(&name));
        let within = api.handle.exchange_time(LISTING_TIMEOUT);
        let asked = ask_peers(other_machines(&api).await?, within, |peer| discard_on(&api, peer, &path)).await;
        discarded.unanswered = asked.missing_names();
        for answer in asked.answers {
            discarded.deleted += answer.deleted;
            discarded.in_use += answer.in_use;
        }
    }
    api.answer_with(discarded).await
}

async fn discard_on(api: &Shared, peer: PeerId, path: &str) -> Result<DiscardedOutputs, CallError> {
    let request = Request::delete(path).body(Body::empty()).map_err(io::Error::other)?;
    let response = api.peers.call_within(LISTING_TIMEOUT, peer, request).await?;
    forward::parse(forward::succeeded(response).await?).await
}

async fn other_machines(api: &Shared) -> Result<Vec<Machine>, Problem> {
    let mut machines = api.read(|view| members(&view, |row| may_have_tasks(&view, row))).await?;
    machines.retain(|machine| machine.peer != api.me);
    Ok(machines)
}

/// Runs `work` on a thread, with the caller's outputs on this machine that `name` covers.
async fn with_outputs<T: Send + 'static>(
    api: &Shared,
    name: &str,
    work: impl FnOnce(Vec<(Output, Label)>) -> T + Send + 'static,
) -> Result<T, Problem> {
    let incarnation = api.read(|view| view.incarnation_of(view.current_namespace())).await?;
    let store = Outputs::at(&api.here.data);
    let namespace = api.namespace().to_owned();
    let name = name.to_owned();

    let permit = api.pools.scans.take(api.namespace()).await;
    let working = spawn_blocking(move || {
        let _permit = permit;
        let selector = Selector::of(&name);
        let covered = store.list(&namespace).into_iter().filter_map(|output| {
            let label = output.label()?;
            let is_own = label.incarnation == incarnation && label.task.app.name == selector.app;
            (is_own && selector.covers(&label.task.service, &label.task.slot)).then_some((output, label))
        });
        work(covered.collect())
    });
    working.await.map_err(|_| Problem::going_down())
}

async fn stored_here(api: &Shared, name: &str) -> Result<Vec<StoredOutput>, Problem> {
    // An outcome names its machine as the ledger does.
    let me = api.me;
    let machine = api.read(move |view| view.name_of(&me)).await?;

    let describe = move |(output, label): (Output, Label)| {
        let ending = output.ending().unwrap_or_default();
        let mut stored = StoredOutput::default();
        stored.claim = output.claim.hex();
        stored.machine = machine.clone();
        stored.machine_id = me.hex();
        stored.generation = label.task.app.generation;
        stored.revision = format!("{:016x}", label.revision);
        stored.service = label.task.service;
        stored.slot = label.task.slot;
        stored.attempt = label.attempt;
        stored.count = label.count;
        stored.path = label.path;
        stored.created_at = label.created_at;
        stored.exit_code = ending.exit_code;
        stored.stopped = ending.stopped;
        stored
    };
    with_outputs(api, name, move |outputs| outputs.into_iter().map(describe).collect()).await
}

fn as_task(stored: StoredOutput) -> TaskOutput {
    let mut task = TaskOutput::default();
    task.output = Some(stored);
    task
}

fn no_run(name: &str, why: NoRun, unanswered: &[String]) -> Problem {
    match why {
        NoRun::Unknown if unanswered.is_empty() => Problem::new(ErrorCode::NotFound, format!("{name} has no outputs"))
            .hint("check the name and the namespace; outputs expire after a week"),
        NoRun::Unknown => {
            let machines = listed(unanswered.iter().cloned());
            let message = format!("the outputs of {name} may be on a machine that does not answer: {machines}");
            Problem::new(ErrorCode::Unreachable, message)
        }
        NoRun::Undeclared => Problem::new(ErrorCode::NotFound, format!("{name} has no output directory"))
            .hint("set one with `rialto run --output-dir`, or with x-rialto.output_dir in the app file"),
        NoRun::Ambiguous(services) => {
            let names = listed(services.iter().map(|service| format!("{name}.{service}")));
            Problem::invalid(format!("several jobs of {name} have outputs")).hint(format!("name one of {names}"))
        }
    }
}
