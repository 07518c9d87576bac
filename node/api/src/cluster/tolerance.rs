//! The endpoints for the time that the cluster tolerates a silent machine.

use axum::Json;
use rialto_protocol::api::Envelope;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::setting::{CLUSTER, SettingChange};
use rialto_protocol::model::tolerance::Tolerance;
use rialto_protocol::wire::PROTOCOL_TRUST;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options};

pub async fn get(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<Tolerance>>, Problem> {
    api.answer(|view| Ok(view.tolerance())).await
}

pub async fn set(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(tolerance): extract::Json<Tolerance>,
) -> Result<Json<Envelope<Tolerance>>, Problem> {
    if let Some((field, message)) = tolerance.fault() {
        return Err(Problem::invalid(message).at(field));
    }
    api.handle.request(Request::RequireProtocol { protocol: PROTOCOL_TRUST, feature: "the tolerance".into() }).await?;
    let change = SettingChange::set(api.user(), CLUSTER, Tolerance::SETTING, &tolerance);
    api.handle.submit(ClientRequest::Setting(change)).await?;
    api.answer_with(tolerance).await
}
