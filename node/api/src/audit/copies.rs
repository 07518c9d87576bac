//! `POST /v1/audit/copies`, which receives parts of other machines' files.

use axum::Json;
use axum::body::Body;
use rialto_node_workers::audit::copies::{self, AuditCopies};
use rialto_operations::audit::REQUEST_BYTES_MAX;
use rialto_protocol::api::Envelope;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, read_body};
use crate::http::principal::Identity;

pub async fn receive(
    api: Shared,
    identity: Identity,
    _: Options<NoOptions>,
    body: Body,
) -> Result<Json<Envelope<AuditCopies>>, Problem> {
    if !matches!(identity, Identity::Peer(_)) {
        return Err(Problem::invalid("only peers send copies of the audit log"));
    }
    let body = read_body(body, 2 * REQUEST_BYTES_MAX as usize).await?;
    api.answer_with(copies::receive(&api.audit, &body).await?).await
}
