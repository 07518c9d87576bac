//! `POST /v1/apps/{app}/stop` and `POST /v1/apps/{app}/start`.

use axum::Json;
use rialto_protocol::api::{Changed, Envelope};
use rialto_protocol::event::ServiceAction;

use super::RestartOptions;
use super::validate::{check_app_name, check_service_name};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment, change_id};

pub async fn stop(
    api: Shared,
    Segment(app): Segment,
    Options(options): Options<RestartOptions>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    submit(&api, app, options, |service| ServiceAction::Stop { service }).await
}

pub async fn start(
    api: Shared,
    Segment(app): Segment,
    Options(options): Options<RestartOptions>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    api.check_load()?;
    submit(&api, app, options, |service| ServiceAction::Start { service }).await
}

async fn submit(
    api: &Shared,
    app: String,
    RestartOptions { change, service }: RestartOptions,
    action: fn(Option<String>) -> ServiceAction,
) -> Result<Json<Envelope<Changed>>, Problem> {
    check_app_name(&app)?;
    if let Some(service) = &service {
        check_service_name(service)?;
    }
    let change = change_id(&change)?;
    api.change_services(change, app, action(service)).await
}
