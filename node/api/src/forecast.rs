//! The routes of the standing forecast.

use axum::Json;
use rialto_operations::forecast::{ForecastSetting, MODE, StandingForecast, standing};
use rialto_protocol::api::Envelope;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::setting::{CLUSTER, SettingChange};

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options};

type Answer = Result<Json<Envelope<StandingForecast>>, Problem>;

pub async fn show(api: Shared, _: Options<NoOptions>) -> Answer {
    let is_admin = api.caller.is_cluster_admin;
    api.answer(move |view| Ok(standing(&view, if is_admin { CLUSTER } else { view.current_namespace() }))).await
}

pub async fn set(
    api: Shared,
    options: Options<NoOptions>,
    extract::Json(setting): extract::Json<ForecastSetting>,
) -> Answer {
    api.handle.submit(ClientRequest::Setting(SettingChange::set(api.user(), CLUSTER, MODE, &setting))).await?;
    show(api, options).await
}
