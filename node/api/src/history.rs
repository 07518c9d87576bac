//! `GET /v1/history/runs` and `GET /v1/history/hours`, which merge the history of all machines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use axum::Json;
use axum::body::Body;
use rialto_node_base::background::spawn_blocking;
use rialto_node_base::sys::process::wall_ms;
use rialto_node_workers::audit::copies::AuditCopies;
pub use rialto_node_workers::history::Records;
use rialto_node_workers::history::Search;
use rialto_operations::audit::{AuditRetention, REQUEST_BYTES_MAX};
use rialto_operations::history::{
    HistoryGap, HoursReport, MachineHours, MachineRuns, RETENTION_DAYS, RUNS_MAX, RunHistory, RunHistoryQuery,
    RunSelection, merge_hours,
};
use rialto_protocol::api::Envelope;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::facts::Owner;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::Shared;
use crate::http::ask_peers::{LISTING_TIMEOUT, ask_peers, members};
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, read_body};
use crate::http::forward::{self, CallError, encode};
use crate::http::principal::Identity;

type Answer<T> = Result<Json<Envelope<T>>, Problem>;

/// The query of `GET /v1/history/hours`.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct HoursQuery {
    /// The start of the period, in ms since the Unix epoch. The default and the earliest is 30 days ago.
    since: Option<u64>,
    /// Selects all of the caller's namespaces, although `namespace` is set.
    all: bool,
}

/// The earliest time that the history covers.
fn horizon() -> u64 {
    AuditRetention::new(RETENTION_DAYS).horizon(wall_ms())
}

pub async fn runs(api: Shared, Options(query): Options<RunHistoryQuery>) -> Answer<RunHistory> {
    let pairs: Vec<String> = query.pairs().iter().map(|(name, value)| format!("{name}={}", encode(value))).collect();
    let path = format!("/v1/history/runs/here?{}", pairs.join("&"));
    let app = query.app.clone();
    let (mut selection, own_gaps) = search_runs(&api, query).await?;

    // The ledger has the runs that have not ended, and those whose steward has yet to record them.
    for (run, queue_position) in api.read(move |view| view.run_facts(app.as_deref())).await? {
        if run.ended_at.is_some() {
            selection.offer(run);
        } else {
            selection.offer_open(run, queue_position);
        }
    }

    // An answer can be large, so it is merged on arrival.
    let selection = Mutex::new(selection);
    let merge = |theirs: MachineRuns| {
        let mut selection = selection.lock().unwrap_or_else(PoisonError::into_inner);
        theirs.runs.into_iter().for_each(|run| selection.offer(run));
        theirs.gaps
    };
    let gaps = ask_others(&api, &path, own_gaps, merge).await?;

    let mut history = selection.into_inner().unwrap_or_else(PoisonError::into_inner).into_history(wall_ms());
    history.gaps = gaps;
    api.answer_with(history).await
}

pub async fn runs_here(api: Shared, Options(query): Options<RunHistoryQuery>) -> Answer<MachineRuns> {
    let (selection, gaps) = search_runs(&api, query).await?;
    api.answer_with(MachineRuns { runs: selection.into_ended(), gaps }).await
}

/// Searches this machine's history for the runs of the caller's namespace.
async fn search_runs(api: &Shared, query: RunHistoryQuery) -> Result<(RunSelection, BTreeSet<String>), Problem> {
    if query.limit.is_some_and(|limit| !(1..=RUNS_MAX).contains(&limit)) {
        return Err(Problem::invalid(format!("the limit must be between 1 and {RUNS_MAX}")).at("limit"));
    }
    let incarnation = api.read(|view| view.incarnation_of(view.current_namespace())).await?;
    let owner: Owner = (api.namespace().into(), incarnation);

    let mut selection = RunSelection::new(query, horizon());
    let read = move |search: Search| {
        let gaps = search.offer_runs(&owner, &mut selection);
        (selection, gaps)
    };
    with_search(api, read).await
}

pub async fn hours(api: Shared, Options(query): Options<HoursQuery>) -> Answer<HoursReport> {
    let since = query.since.unwrap_or(0).max(horizon());
    let all = query.all || !api.caller.names_namespace;
    if !all {
        api.validity.require_namespace(api.namespace()).await?;
    }

    let own = search_hours(&api, since, all).await?;
    let own_gaps = own.gaps.clone();
    let answers = Mutex::new(vec![own]);
    let collect = |theirs: MachineHours| {
        let gaps = theirs.gaps.clone();
        answers.lock().unwrap_or_else(PoisonError::into_inner).push(theirs);
        gaps
    };
    let path = format!("/v1/history/hours/here?since={since}&all={all}");
    let gaps = ask_others(&api, &path, own_gaps, collect).await?;

    let mut report = HoursReport::default();
    report.since = rfc3339(since);
    report.rows = merge_hours(&answers.into_inner().unwrap_or_else(PoisonError::into_inner));
    report.gaps = gaps;
    api.answer_with(report).await
}

pub async fn hours_here(api: Shared, Options(query): Options<HoursQuery>) -> Answer<MachineHours> {
    let since = query.since.unwrap_or(0).max(horizon());
    let found = search_hours(&api, since, query.all || !api.caller.names_namespace).await?;
    api.answer_with(found).await
}

/// Sums this machine's hours in the request's namespace, or with `all` in each of the caller's.
async fn search_hours(api: &Shared, since: u64, all: bool) -> Result<MachineHours, Problem> {
    let is_admin = api.caller.is_cluster_admin;
    let names = match (all, is_admin) {
        (false, _) => vec![api.namespace().to_string()],
        (true, false) => api.validity.namespaces_of(&api.caller.authority).await?,
        (true, true) => Vec::new(),
    };
    let read = api.read(move |view| {
        let current = names.into_iter().map(|name| {
            let incarnation = view.incarnation_of(&name);
            (name, incarnation)
        });
        let current: BTreeMap<String, u32> = current.collect();
        let up: BTreeSet<PeerId> = view.members_by_state().0.into_iter().collect();
        (current, up)
    });
    let (current, up) = read.await?;

    // An earlier namespace of the same name may have belonged to another tenant.
    let is_meant = move |(name, incarnation): &Owner| {
        if is_admin { all || current.contains_key(name) } else { current.get(name) == Some(incarnation) }
    };
    with_search(api, move |search| search.sum_hours(since, is_meant, &up)).await
}

/// Reads this machine's history on a thread that may block.
async fn with_search<T: Send + 'static>(
    api: &Shared,
    read: impl FnOnce(Search) -> T + Send + 'static,
) -> Result<T, Problem> {
    let permit = api.audit.searches.take(api.namespace()).await;
    let search = api.context.records.search(&api.handle).await?;
    let searched = spawn_blocking(move || {
        let _permit = permit;
        read(search)
    });
    searched.await.map_err(|_| Problem::going_down())
}

/// Passes the answer of each other member to `take`, which returns its gaps. Returns the gaps of all machines.
async fn ask_others<T: DeserializeOwned + Send>(
    api: &Shared,
    path: &str,
    own_gaps: BTreeSet<String>,
    take: impl Fn(T) -> BTreeSet<String> + Send + Sync,
) -> Result<Vec<HistoryGap>, Problem> {
    let others = api.read(|view| members(&view, |row| !row.this)).await?;
    let names: BTreeMap<PeerId, String> = others.iter().map(|machine| (machine.peer, machine.name.clone())).collect();

    let take = &take;
    let ask = move |peer: PeerId| async move {
        let answer: T = forward::read(&*api.peers, peer, path.into()).await?;
        Ok::<_, CallError>((peer, take(answer)))
    };
    let asked = ask_peers(others, api.handle.exchange_time(LISTING_TIMEOUT), ask).await;

    let mut gaps: Vec<HistoryGap> = own_gaps.into_iter().map(|why| HistoryGap::new(api.machine.clone(), why)).collect();
    for (peer, reasons) in asked.answers {
        let name = names.get(&peer).cloned().unwrap_or_default();
        gaps.extend(reasons.into_iter().map(|why| HistoryGap::new(name.clone(), why)));
    }
    for (machine, why) in asked.missing {
        gaps.push(HistoryGap::new(machine.name, format!("it did not answer: {why}")));
    }
    Ok(gaps)
}

pub async fn receive_copies(api: Shared, identity: Identity, _: Options<NoOptions>, body: Body) -> Answer<AuditCopies> {
    if !matches!(identity, Identity::Peer(_)) {
        return Err(Problem::invalid("only peers send copies of the history"));
    }
    let body = read_body(body, 2 * REQUEST_BYTES_MAX as usize).await?;
    api.answer_with(api.context.records.receive(&body).await?).await
}
