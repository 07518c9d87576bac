//! What tasks print: read here, or asked of the machine that has it.

mod cursor;
pub mod follow;
mod reader;
pub mod store;

use axum::response::Response;
use rialto_protocol::view::{ClaimAt, TaskFilter};
use serde::Deserialize;

use crate::api::http::error::Problem;
use crate::api::http::extract::{Options, Segment, switch};
use crate::api::http::ndjson::{Lines, stream_of};
use crate::api::http::principal::{Identity, Verb};
use crate::api::tasks::progress::Target;
use crate::api::{Api, Shared};
use cursor::Place;
use follow::{Chosen, Follow, follow};
use reader::{Poured, check_reachable, open, pour, print};
use store::Part;

/// The most lines of the past that can be asked for.
const TAIL_MAX: usize = 1_000_000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadOptions {
    #[serde(default, deserialize_with = "switch")]
    follow: bool,
    tail: Option<usize>,
    since: Option<u64>,
    until: Option<u64>,
    /// Changes of state are lines, too; for followers.
    #[serde(default, deserialize_with = "switch")]
    states: bool,
}

pub async fn read(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(options): Options<ReadOptions>,
) -> Result<Response, Problem> {
    identity.may(Verb::ReadLogs)?;
    let ReadOptions { follow: following, tail, since, until, states } = options;
    let part = Part { tail: tail.map(|tail| tail.min(TAIL_MAX)), since, until };
    // What has an end in the past is over.
    let wall = api.handle.read(|_, now| now.wall).await.ok_or_else(Problem::going_down)?;
    let following = following && until.is_none_or(|until| until > wall);
    let permit = api.follower()?;
    let target = find(&api, &name).await?;
    let watching = api.watches.watch(target.app()).await.ok_or_else(Problem::going_down)?;
    let fresh = Chosen::new(target.clone(), part).fresh(&watching.seen);
    if let Identity::Peer(_) = identity {
        // A peer asks for what this machine has: never hand a request around.
        if fresh.iter().any(|(claim, _)| claim.owner != api.me) {
            return Err(Problem::not_found(format!("the log of {name}")).at(&api.machine));
        }
    }
    let (lines, body) = Lines::open();
    let api = api.0.clone();
    if following {
        // Where a single claim is meant and cannot be read, that is the answer, and not a line of it.
        if let (Target::Claim { .. }, [(claim, _)]) = (&target, &fresh[..]) {
            check_reachable(&api, claim)?;
        }
        tokio::spawn(follow(api, Follow { target, part, states, deployed: None }, watching, lines, permit));
        return Ok(stream_of(body));
    }
    if let [(claim, part)] = &fresh[..] {
        let source = open(&api, claim, *part, false).await?;
        let claim = claim.clone();
        let mut place = Place::at_the_beginning_of(*part);
        tokio::spawn(async move {
            if let Poured::Lost(problem) = pour(&api, &claim, source, &mut place, &mut None, &lines).await {
                lines.fail(problem).await;
            }
            drop(permit);
        });
        return Ok(stream_of(body));
    }
    tokio::spawn(async move {
        for (claim, part) in fresh {
            print(&api, &claim, Place::at_the_beginning_of(part), None, &lines).await;
        }
        drop(permit);
    });
    Ok(stream_of(body))
}

/// What a name means: an app, a service, a task, or a claim by (a beginning of) its number.
async fn find(api: &Api, name: &str) -> Result<Target, Problem> {
    let tasks = Target::of(name);
    let Target::Tasks { app, service, slot } = tasks.clone() else { return Ok(tasks) };
    let asked = name.to_string();
    let found = api.handle.read(move |brain, now| {
        let view = brain.view(now);
        let claims = view.claims(&asked);
        let by_number = |claim: &&ClaimAt| asked.len() >= 8 && claim.claim.hex().starts_with(&asked);
        if let Some(claim) = claims.first().filter(by_number).filter(|claim| claim.row.app != asked) {
            return Some(Target::Claim { app: claim.row.app.clone(), claim: claim.claim.hex() });
        }
        let wanted = match (&service, view.app(&app)) {
            (None, Some(_)) => true,
            (Some(service), Some(app)) if slot.is_none() => app.spec.services.contains_key(service),
            _ => false,
        };
        let filter = TaskFilter { app: Some(app), service, slot, all: true };
        (wanted || !claims.is_empty() || !view.tasks(&filter).is_empty()).then_some(tasks)
    });
    let found = found.await.ok_or_else(Problem::going_down)?;
    found.ok_or_else(|| Problem::not_found(name).hint("a name is APP, APP.SERVICE or APP.SERVICE.SLOT"))
}
