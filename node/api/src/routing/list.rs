//! `GET /v1/routes`: the routes of a namespace, with the traffic of every machine.

use std::collections::BTreeMap;

use axum::Json;
use rialto_node_workers::traffic::RecentRequests;
use rialto_protocol::api::{Envelope, RouteList};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Shared;
use crate::http::ask_peers::{members, read_peers};
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, switch};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListOptions {
    /// Counts only the requests that this machine has served.
    #[serde(default, deserialize_with = "switch")]
    here: bool,
}

/// The requests that one machine has served in a namespace.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct MachineTraffic {
    /// By `NAMESPACE/APP/SERVICE/HOST[/PATH]`. Routes without requests are left out.
    routes: BTreeMap<String, RecentRequests>,
}

pub async fn list(api: Shared, Options(options): Options<ListOptions>) -> Result<Json<Envelope<RouteList>>, Problem> {
    let addresses = api.proxy.as_ref().map(|proxy| [proxy.settings().http, proxy.settings().https]);
    let [http, https] = addresses.unwrap_or_default().map(|address| address.map(|address| address.port()));
    let rows = api.read(move |view| view.route_rows(http, https)).await?;
    let (mut list, mut sum) = (RouteList::default(), own(&api).await);
    if !options.here && !rows.is_empty() {
        list.remarks = add_others(&api, &mut sum).await?;
    }
    for (id, mut row) in rows {
        row.traffic = id.and_then(|id| sum.routes.get(&id)).map(RecentRequests::summary).unwrap_or_default();
        list.routes.push(row);
    }
    api.answer_with(list).await
}

pub async fn traffic(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<MachineTraffic>>, Problem> {
    api.answer_with(own(&api).await).await
}

async fn own(api: &Shared) -> MachineTraffic {
    let Some(proxy) = &api.proxy else { return MachineTraffic::default() };
    let mut routes =
        proxy.counters().await.map(|counters| api.context.recent_traffic.until(&counters)).unwrap_or_default();
    routes.retain(|id, _| id.split('/').next() == Some(api.namespace()));
    MachineTraffic { routes }
}

/// Adds the traffic of the other machines. Returns a remark for each one that is down or fails to answer.
async fn add_others(api: &Shared, sum: &mut MachineTraffic) -> Result<Vec<String>, Problem> {
    let others = api.read(|view| members(&view, |row| !row.this)).await?;
    let asked = read_peers::<MachineTraffic>(api, others, "/v1/routes/traffic").await;
    for (id, more) in asked.answers.into_iter().flat_map(|theirs| theirs.routes) {
        sum.routes.entry(id).or_default().add(&more);
    }
    let missing = asked.missing.iter();
    Ok(missing.map(|(machine, why)| format!("the requests at {} are not counted: {why}", machine.name)).collect())
}
