//! `GET /v1/logs/{name}/search`: asks every machine for the matching lines of its logs, and passes them on.
//!
//! No record says which machine has the log of a task that the cluster has forgotten, so all of them are asked.
//! The client's reading sets the pace, so a search cannot have the deadline of `ask_peers`.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use axum::body::Bytes;
use axum::response::Response;
use futures::stream::{self, BoxStream, StreamExt};
use rialto_node_base::background::{self, spawn_blocking};
use rialto_operations::logs::{LINE_BYTES_MAX, Pattern, SearchLine};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::PeerId;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::earlier::EarlierAttempts;
use super::follow::ClaimSelector;
use super::search_here::{QUEUE_MAX, encode_line, search_here};
use super::store::LogRange;
use super::{TAIL_MAX, find, unknown_name};
use crate::Shared;
use crate::http::ask_peers::{Machine, QUERIES_MAX, may_have_tasks, members};
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment, switch};
use crate::http::forward::{self, CallError, encode};
use crate::http::ndjson::stream_of;
use crate::http::principal::Identity;
use crate::tasks::progress::Target;

/// A machine that searches sends a blank line more often than this.
const SILENCE_MAX: Duration = Duration::from_secs(20);

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SearchOptions {
    /// A regular expression. Without it, every line matches.
    grep: Option<String>,
    /// Lets `grep` ignore case.
    #[serde(default, deserialize_with = "switch")]
    ignore_case: bool,
    /// The number of last matching lines per task and machine.
    tail: Option<usize>,
    /// The start of the range, in ms since the Unix epoch.
    since: Option<u64>,
    /// The end of the range, in ms since the Unix epoch.
    until: Option<u64>,
    /// Searches only this machine.
    #[serde(default, deserialize_with = "switch")]
    here: bool,
}

/// A validated search.
#[derive(Clone)]
pub struct Wanted {
    pub name: String,
    pub part: LogRange,
    pub pattern: Option<Pattern>,
}

pub async fn search(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(options): Options<SearchOptions>,
) -> Result<Response, Problem> {
    let SearchOptions { grep, ignore_case, tail, since, until, here } = options;
    let permit = api.follower()?;
    let text = grep.clone();
    let compiled = spawn_blocking(move || text.map(|text| Pattern::new(&text, ignore_case)).transpose());
    let pattern = compiled.await.map_err(|_| Problem::going_down())?.map_err(|why| Problem::invalid(why).at("grep"))?;
    let part = LogRange { tail: tail.map(|tail| tail.min(TAIL_MAX)), since, until };
    if here {
        return Ok(stream_of(search_here(api, Wanted { name, part, pattern }, Some(permit))));
    }
    if let Identity::Peer(_) = identity {
        return Err(Problem::invalid("a peer may only search local logs; add here=true").at("query"));
    }
    let known = resolve(&api, &name, part).await?;
    let is_known = known.is_some();
    let (name, mut owners) = known.unwrap_or((name, BTreeSet::new()));
    let mut path = format!("/v1/logs/{}/search?here=true&ignore_case={ignore_case}", encode(&name));
    path += &grep.map(|text| format!("&grep={}", encode(&text))).unwrap_or_default();
    for (key, value) in [("tail", part.tail.map(|tail| tail as u64)), ("since", since), ("until", until)] {
        path += &value.map(|value| format!("&{key}={value}")).unwrap_or_default();
    }
    let machines = api.read(|view| members(&view, |row| may_have_tasks(&view, row))).await?;
    // A peer that was stopped on purpose is named, but does not make the search fail.
    for stopped in api.read(|view| members(&view, |row| row.state == "left")).await? {
        owners.remove(&stopped.peer);
    }
    let wanted = Wanted { name, part, pattern };
    let (to, body) = mpsc::channel(QUEUE_MAX);
    background::spawn(async move {
        let _permit = permit;
        let (api, wanted, path, owners, to) = (&api, &wanted, &path, &owners, &to);
        let ask = |machine: Machine| async move {
            match relay(api, &machine, wanted, path, to).await {
                Ok(logs) => logs,
                Err(problem) => {
                    let line = if owners.contains(&machine.peer) { SearchLine::Failed } else { SearchLine::Skipped };
                    let _ = to.send(encode_line(&line(problem.into_body())).into()).await;
                    0
                }
            }
        };
        let all = stream::iter(machines).map(ask).buffer_unordered(QUERIES_MAX).collect::<Vec<u64>>();
        let problem = tokio::select! {
            logs = all => (!is_known && logs.iter().all(|count| *count == 0)).then(|| unknown_name(&wanted.name)),
            () = api.closing.cancelled() => Some(Problem::going_down()),
            () = to.closed() => None,
        };
        if let Some(problem) = problem {
            let _ = to.send(encode_line(&SearchLine::Failed(problem.into_body())).into()).await;
        }
    });
    Ok(stream_of(body))
}

/// If the cluster knows a name, returns its full form and the machines that are known to have output in the range.
async fn resolve(api: &Shared, name: &str, part: LogRange) -> Result<Option<(String, BTreeSet<PeerId>)>, Problem> {
    let (target, scope) = match find(api, name).await {
        Err(problem) if problem.body().code == ErrorCode::NotFound => return Ok(None),
        found => found?,
    };
    let (watcher, part) = (api.watch(&scope).await?, LogRange { since: part.since.or(Some(0)), ..part });
    let current = ClaimSelector::new(target.clone(), part).fresh(&watcher.seen);
    let earlier = EarlierAttempts::select(&target, &watcher.seen, part, &current);
    let owners = current.iter().map(|(claim, _)| claim).chain(earlier.all()).map(|claim| claim.owner).collect();
    let name = match target {
        Target::Claim { claim, .. } => claim,
        Target::Tasks { app, service, slot } => {
            [Some(app), service, slot].into_iter().flatten().collect::<Vec<_>>().join(".")
        }
    };
    Ok(Some((name, owners)))
}

/// Passes on one machine's response in whole lines. Returns the number of logs that it has read.
async fn relay(
    api: &Shared,
    machine: &Machine,
    wanted: &Wanted,
    path: &str,
    to: &mpsc::Sender<Bytes>,
) -> Result<u64, Problem> {
    let name = &machine.name;
    let lost = |why: &str| Problem::unreachable(name, format!("cannot search the logs on {name}: {why}"));
    let mut chunks: BoxStream<'static, io::Result<Bytes>> = if machine.peer == api.me {
        ReceiverStream::new(search_here(api.clone(), wanted.clone(), None)).map(Ok).boxed()
    } else if machine.is_down {
        return Err(lost("the machine is down"));
    } else {
        match forward::get(&*api.peers, machine.peer, path.into()).await {
            Ok(response) => {
                response.into_body().into_data_stream().map(|chunk| chunk.map_err(io::Error::other)).boxed()
            }
            Err(CallError::Refused(problem)) if problem.body().place.as_deref() == Some("path") => {
                let message = format!("cannot search the logs on {name}, whose rialtod is too old");
                return Err(Problem::new(ErrorCode::NotSupported, message).hint("upgrade that machine").at(name));
            }
            Err(error) => return Err(lost(&error.to_string())),
        }
    };
    let mut pending = Vec::new();
    loop {
        let chunk = timeout(SILENCE_MAX, chunks.next()).await.map_err(|_| lost("the machine does not respond"))?;
        let chunk =
            chunk.ok_or_else(|| lost("its response is incomplete"))?.map_err(|error| lost(&error.to_string()))?;
        let Some(end) = chunk.iter().rposition(|byte| *byte == b'\n') else {
            pending.extend_from_slice(&chunk);
            if pending.len() > 2 * LINE_BYTES_MAX {
                return Err(lost("its response has a line that is too long"));
            }
            continue;
        };
        pending.extend_from_slice(&chunk[..=end]);
        let lines = std::mem::replace(&mut pending, chunk[end + 1..].to_vec());
        let last = lines.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        let summary = last.starts_with(br#"{"searched""#).then(|| serde_json::from_slice::<SearchLine>(last));
        let _ = to.send(lines.into()).await;
        if let Some(Ok(SearchLine::Searched { logs, .. })) = summary {
            return Ok(logs);
        }
    }
}
