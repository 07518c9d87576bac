//! The endpoint that confirms a machine's changed hardware.

use axum::http::Method;
use axum::response::{IntoResponse, Response};
use rialto_protocol::event;
use rialto_protocol::view::Eligible;
use schemars::JsonSchema;
use serde::Serialize;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segment};
use crate::http::principal::Identity;
use crate::volumes::send_bare;

/// The response to a confirmation.
#[derive(Serialize, JsonSchema)]
pub struct Confirmed {
    machine: String,
    /// Whether the hardware had changed and was not confirmed yet.
    changed: bool,
}

/// The request is forwarded to the machine, which is the only writer of its hardware record.
pub async fn confirm(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    let asked = name.clone();
    let found = api.read_unconfined(move |view| {
        let (peer, row) = view.find_machine(&asked, Eligible::Up)?;
        Ok::<_, Problem>((peer, row, view.unconfirmed_hardware(&peer).is_some()))
    });
    let (peer, row, changed) = found.await??;
    if peer == api.me {
        api.handle.request(event::Request::ConfirmHardware).await?;
        return Ok(api.answer_with(Confirmed { machine: row.name, changed }).await?.into_response());
    }
    if let Identity::Peer(_) = identity {
        // The calling peer resolved the name differently. Its request is never forwarded again.
        return Err(Problem::not_found(format!("local machine {name}")).at("machine"));
    }
    if matches!(row.state.as_str(), "down" | "left") {
        let message = format!("{} is {}; start it, or run the command on that machine", row.name, row.state);
        return Err(Problem::unreachable(&row.name, message));
    }
    send_bare(&api, peer, &row.name, Method::POST, format!("/v1/machines/{}/confirm", peer.hex())).await
}
