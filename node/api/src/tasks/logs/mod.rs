//! `GET /v1/logs/{name}`: reads or follows task output, locally or from the task's machine.
//!
//! `store` is the interface to local logs. `reader` reads one claim's log and uses `cursor` to resume it. `follow`
//! merges the logs and states of many claims. `earlier` adds the earlier attempts of tasks.
//! `search` and `search_here` serve the search of all logs, including the archived ones.

mod cursor;
mod earlier;
pub mod follow;
mod reader;
pub mod search;
mod search_here;
pub mod store;

use axum::response::Response;
use rialto_node_base::background;
use rialto_protocol::view::explain::Subject;
use rialto_protocol::view::{ClaimAt, TaskFilter};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment, switch};
use crate::http::ndjson::{Lines, stream_of};
use crate::http::principal::Identity;
use crate::tasks::progress::Target;
use crate::tasks::watch::scope_of;
use cursor::LogCursor;
use earlier::{EarlierAttempts, print_earlier};
use follow::{ClaimSelector, Follow, follow};
use reader::{RelayEnd, check_reachable, open, print, relay};
use store::LogRange;

/// Maximum value of `tail`.
const TAIL_MAX: usize = 1_000_000;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReadOptions {
    /// Keeps the response open until no task can produce more output.
    #[serde(default, deserialize_with = "switch")]
    follow: bool,
    /// The number of last lines per task.
    tail: Option<usize>,
    /// The start of the range, in ms since the Unix epoch.
    since: Option<u64>,
    /// The end of the range, in ms since the Unix epoch.
    until: Option<u64>,
    /// Includes state changes when following.
    #[serde(default, deserialize_with = "switch")]
    states: bool,
    /// Reads the previous attempt of each task instead of the current one.
    #[serde(default, deserialize_with = "switch")]
    previous: bool,
}

pub async fn read(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(options): Options<ReadOptions>,
) -> Result<Response, Problem> {
    let ReadOptions { follow: following, tail, since, until, states, previous } = options;
    let part = LogRange { tail: tail.map(|tail| tail.min(TAIL_MAX)), since, until };
    // An earlier attempt and a range that ends in the past cannot be followed.
    let is_past = match until {
        Some(until) => until <= api.handle.read(|_, now| now.wall).await.ok_or_else(Problem::going_down)?,
        None => false,
    };
    let following = following && !previous && !is_past;
    let permit = api.follower()?;
    let (target, scope) = find(&api, &name).await?;
    let watcher = api.watch(&scope).await?;
    let (fresh, mut earlier) = if previous {
        let claims = earlier::previous(&target, &watcher.seen);
        if claims.is_empty() {
            let hint = "name an app, service or task that has restarted within the last hour";
            return Err(Problem::not_found(format!("previous attempt of {name}")).hint(hint));
        }
        (claims.into_iter().map(|claim| (claim, part)).collect(), EarlierAttempts::default())
    } else {
        let fresh = ClaimSelector::new(target.clone(), part).with_failed_starts().fresh(&watcher.seen);
        let earlier = EarlierAttempts::select(&target, &watcher.seen, part, &fresh);
        (fresh, earlier)
    };
    if let Identity::Peer(_) = identity {
        // A peer may only request local logs. Its request is never forwarded again.
        if fresh.iter().map(|(claim, _)| claim).chain(earlier.all()).any(|claim| claim.owner != api.me) {
            return Err(Problem::not_found(format!("log of {name}")).at(&api.machine));
        }
    }
    let (lines, body) = Lines::open();
    if following {
        // If the request names one unreadable claim, fail the request itself instead of streaming an error line.
        if let (Target::Claim { .. }, [(claim, _)]) = (&target, &fresh[..]) {
            check_reachable(&api, claim)?;
        }
        background::spawn(follow(api, Follow { target, part, states, deployed: None }, watcher, lines, permit));
        return Ok(stream_of(body));
    }
    if let ([(claim, part)], None) = (&fresh[..], earlier.all().next()) {
        let source = open(&api, claim, *part, false).await?;
        let claim = claim.clone();
        let mut cursor = LogCursor::start_of(*part);
        background::spawn(async move {
            if let RelayEnd::Lost(problem) = relay(&api, &claim, source, &mut cursor, &mut None, &lines).await {
                lines.fail(problem).await;
            }
            drop(permit);
        });
        return Ok(stream_of(body));
    }
    background::spawn(async move {
        for (claim, part) in fresh {
            print_earlier(&api, &earlier.take(&claim), &claim, part, &lines).await;
            print(&api, &claim, LogCursor::start_of(part), None, &lines).await;
        }
        drop(permit);
    });
    Ok(stream_of(body))
}

/// Resolves a name to an app, a service, a task, or a claim by a prefix of its id. Also returns the name to watch.
async fn find(api: &Shared, name: &str) -> Result<(Target, String), Problem> {
    let asked = name.to_string();
    let found = api.read(move |view| {
        let claims = view.find_claims(&asked)?;
        let by_number = |claim: &&ClaimAt| asked.len() >= 8 && claim.claim.hex().starts_with(&asked);
        if let Some(claim) = claims.first().filter(by_number).filter(|claim| claim.row.app != asked) {
            let target = Target::Claim { app: claim.row.app.clone(), claim: claim.claim.hex() };
            return Ok(Some((target, scope_of(view, &claim.row.task))));
        }
        let name = view.full_task_name(&asked);
        let Subject { app, service, slot } = Subject::of(&name);
        let wanted = match (&service, view.services_of(&app)) {
            (None, Some(_)) => true,
            (Some(service), Some(spec)) if slot.is_none() => spec.services.contains_key(service),
            _ => false,
        };
        let filter = TaskFilter { app: Some(app), service, slot, all: true };
        let exists = wanted || !claims.is_empty() || !view.tasks(&filter).is_empty();
        Ok::<_, Problem>(exists.then(|| (Target::of(&name), scope_of(view, &name))))
    });
    let found = found.await??;
    found.ok_or_else(|| unknown_name(name))
}

fn unknown_name(name: &str) -> Problem {
    Problem::not_found(name).hint("use APP, APP.SERVICE or APP.SERVICE.SLOT")
}
