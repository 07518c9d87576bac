//! `GET /v1/pulls`: the progress of image pulls that tasks are waiting for.

use std::collections::BTreeSet;

use axum::Json;
use rialto_operations::gathered::Gathered;
use rialto_protocol::api::{Envelope, PullRow, Pulls};
use rialto_protocol::base::ids::PeerId;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Shared;
use crate::http::ask_peers::{Machine, QUERIES_MAX, read_peers};
use crate::http::error::Problem;
use crate::http::extract::Options;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListOptions {
    /// Reports the machines that are starting tasks of this app. The default is this machine.
    app: Option<String>,
}

pub async fn list(
    api: Shared,
    Options(ListOptions { app }): Options<ListOptions>,
) -> Result<Json<Envelope<Gathered<Pulls>>>, Problem> {
    let pulls = match app {
        Some(app) => of_app(&api, app).await?,
        None => Gathered::new(Pulls { pulls: here(&api) }, Vec::new()),
    };
    api.answer_with(pulls).await
}

fn here(api: &Shared) -> Vec<PullRow> {
    let row = |(image, bytes, bytes_total)| PullRow { machine: api.machine.clone(), image, bytes, bytes_total };
    api.images.pulls().into_iter().map(row).collect()
}

/// Queries the machines directly, because progress changes too often for the ledger.
async fn of_app(api: &Shared, app: String) -> Result<Gathered<Pulls>, Problem> {
    let begins = |state: &str| matches!(state, "accepted" | "starting");
    let machines = api.read(move |view| {
        let claims = view.claims(&app).into_iter().filter(|claim| begins(&claim.row.state));
        let owners: BTreeSet<(bool, PeerId)> = claims.map(|claim| (!claim.reachable, claim.owner)).collect();
        // A longer list would not be useful. Reachable machines sort first.
        let owners = owners.into_iter().take(QUERIES_MAX);
        owners.map(|(is_down, peer)| Machine { is_down, ..Machine::of(&view, peer) }).collect::<Vec<_>>()
    });
    let (own, others): (Vec<_>, Vec<_>) = machines.await?.into_iter().partition(|machine| machine.peer == api.me);
    let asked = read_peers::<Pulls>(api, others, "/v1/pulls").await;
    let unanswered = asked.missing_names();
    let mut pulls = if own.is_empty() { Vec::new() } else { here(api) };
    pulls.extend(asked.answers.into_iter().flat_map(|theirs| theirs.pulls));
    pulls.sort_by(|one, other| (&one.machine, &one.image).cmp(&(&other.machine, &other.image)));
    Ok(Gathered::new(Pulls { pulls }, unanswered))
}
