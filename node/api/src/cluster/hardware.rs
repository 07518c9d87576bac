//! The endpoint that confirms a machine's changed hardware.

use axum::http::Method;
use axum::response::{IntoResponse, Response};
use rialto_protocol::event;
use rialto_protocol::view::Eligible;
use schemars::JsonSchema;
use serde::Serialize;

use super::machines::check_forwarding;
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
    check_forwarding(&identity, &name, &row, "start it, or run the command on that machine")?;
    send_bare(&api, peer, &row.name, Method::POST, format!("/v1/machines/{}/confirm", peer.hex())).await
}
