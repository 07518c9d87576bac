//! `POST /v1/apps/{app}/stop` and `POST /v1/apps/{app}/start`.

use axum::Json;
use rialto_protocol::api::{Changed, Envelope};
use rialto_protocol::event::ServiceAction;
use rialto_protocol::view::new_work::Work;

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

    let action = action(service);
    if let ServiceAction::Start { service } = &action {
        api.check_load(&app, Some(change), || Work::Start { service: service.clone() }).await?;
    }
    api.change_services(change, app, action).await
}
