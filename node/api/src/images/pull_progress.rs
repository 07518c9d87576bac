//! `GET /v1/pulls`: the progress of image pulls that tasks are waiting for.

use std::collections::BTreeSet;

use axum::Json;
use futures::stream::{self, StreamExt};
use rialto_protocol::api::{Envelope, PullRow, Pulls};
use rialto_protocol::base::ids::PeerId;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::Options;
use crate::http::forward::read;

/// Maximum number of machines queried, all concurrently. A longer list would not be useful.
const QUERIES_MAX: usize = 32;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListOptions {
    /// Reports the machines that are starting tasks of this app. The default is this machine.
    app: Option<String>,
}

pub async fn list(
    api: Shared,
    Options(ListOptions { app }): Options<ListOptions>,
) -> Result<Json<Envelope<Pulls>>, Problem> {
    let pulls = match app {
        Some(app) => of_app(&api, app).await?,
        None => here(&api),
    };
    api.answer_with(Pulls { pulls }).await
}

fn here(api: &Shared) -> Vec<PullRow> {
    let row = |(image, bytes, bytes_total)| PullRow { machine: api.machine.clone(), image, bytes, bytes_total };
    api.images.pulls().into_iter().map(row).collect()
}

/// Queries the machines directly, because progress changes too often for the ledger. Machines that fail to respond are
/// omitted.
async fn of_app(api: &Shared, app: String) -> Result<Vec<PullRow>, Problem> {
    let begins = |state: &str| matches!(state, "accepted" | "starting");
    let machines = api.read(move |view| {
        let claims = view.claims(&app).into_iter().filter(|claim| claim.reachable && begins(&claim.row.state));
        let owners: BTreeSet<PeerId> = claims.map(|claim| claim.owner).collect();
        owners.into_iter().take(QUERIES_MAX).collect::<Vec<_>>()
    });
    let asked = machines.await?.into_iter().map(|peer| async move {
        if peer == api.me {
            return here(api);
        }
        let answer = read::<Envelope<Pulls>>(&*api.peers, peer, "/v1/pulls".into()).await;
        answer.map(|answer| answer.data.pulls).unwrap_or_default()
    });
    let mut pulls: Vec<PullRow> = stream::iter(asked).buffer_unordered(QUERIES_MAX).concat().await;
    pulls.sort_by(|one, other| (&one.machine, &one.image).cmp(&(&other.machine, &other.image)));
    Ok(pulls)
}
