//! `GET /v1/tls`: the cluster's root certificate and the addresses of its TLS listeners.

use axum::Json;
use rialto_protocol::api::TlsInfo;

use crate::Shared;
use crate::certificates::Root;
use crate::http::error::Problem;

/// Needs no token, so that a client can learn of a machine's removal before it sends its token to that machine.
pub async fn info(api: Shared) -> Result<Json<TlsInfo>, Problem> {
    let found = api.read_unconfined(|view| (view.tls_addresses(), view.tls_roots().served.first().copied()));
    let (mut info, current) = found.await?;
    // A new member may have the root before it has the key to decrypt it.
    if let Some(name) = current
        && let Ok(Some(stored)) = api.secrets.read(name.to_string()).await
        && let Ok(root) = Root::decode(&stored)
    {
        (info.root, info.server_name) = (Some(root.certificate), Some(name.server_name()));
    }
    Ok(Json(info))
}
