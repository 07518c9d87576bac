//! `GET /v1/machines/{machine}/usage`: one machine's reservations and measured use, now and in the last hour.
//!
//! Each machine keeps its own samples, so the request is forwarded to it.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::response::{IntoResponse, Response};
use rialto_node_base::sys::load::{CpuMeter, memory_used};
use rialto_node_base::sys::process::wall_ms;
use rialto_node_workers::usage::{MachinePoint, Selection, allocated};
use rialto_protocol::api::{ErrorCode, MachineRow};
use rialto_protocol::model::Resources;
use rialto_protocol::view::Eligible;
use schemars::JsonSchema;
use serde::Serialize;

use super::COLLECT_TIMEOUT;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segment};
use crate::http::principal::Identity;

/// The time over which the host's present CPU use is averaged.
const WINDOW: Duration = Duration::from_secs(1);

/// The response of `GET /v1/machines/{machine}/usage`.
#[derive(Serialize, JsonSchema)]
pub struct MachineUsage {
    /// One point for each minute of the last hour in which the machine's peer ran, oldest first, and one for now.
    points: Vec<MachinePoint>,
}

pub async fn read(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    let asked = name.clone();
    let (peer, row) = api.read(move |view| view.find_machine(&asked, Eligible::Up)).await??;
    let _slot = api.follower()?;
    if peer == api.me {
        return Ok(api.answer_with(measure(&api, &row).await?).await?.into_response());
    }
    if let Identity::Peer(_) = identity {
        return Err(Problem::not_found(format!("local machine {name}")).at("machine"));
    }
    let name = &row.name;
    if matches!(row.state.as_str(), "down" | "left") {
        return Err(Problem::unreachable(name, format!("{name} is {}, and only it has its measurements", row.state)));
    }
    let request = Request::get(format!("/v1/machines/{}/usage", peer.hex())).body(Body::empty());
    let request = request.map_err(|error| Problem::invalid(error.to_string()))?;
    match api.peers.call_within(COLLECT_TIMEOUT, peer, request).await {
        Ok(response) if response.status() == StatusCode::NOT_FOUND => {
            let message = format!("{name} runs an older version, which does not report its use");
            Err(Problem::new(ErrorCode::NotSupported, message).hint("upgrade its peer"))
        }
        Ok(response) => Ok(response),
        Err(error) => Err(Problem::unreachable(name, format!("{name} cannot be reached: {error}"))),
    }
}

async fn measure(api: &Shared, row: &MachineRow) -> Result<MachineUsage, Problem> {
    let is_admin = api.caller.is_cluster_admin;
    let namespaces = match is_admin {
        true => None,
        false => Some(api.validity.namespaces_of(&api.caller.authority).await?.into_iter().collect()),
    };
    let selection = Selection { namespaces };
    let host = async {
        let mut cpu = is_admin.then(CpuMeter::default)?;
        cpu.read();
        tokio::time::sleep(WINDOW).await;
        Some(Resources::of(cpu.read(), memory_used()))
    };
    let (by_namespace, host) = tokio::join!(api.meter.read(api), host);
    let mut used = Resources::default();
    for (_, amounts) in by_namespace?.iter().filter(|(namespace, _)| selection.has(namespace)) {
        used.add(amounts);
    }
    let mut points = api.context.history.of_machine(&selection, is_admin);
    let at = wall_ms();
    points.retain(|point| point.at < at);
    points.push(MachinePoint { at, allocated: allocated(row), used, host });
    Ok(MachineUsage { points })
}
