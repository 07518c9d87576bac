//! Lists and controls rolling updates, and triggers manual runs of a service.

use axum::Json;
use rialto_protocol::api::{Changed, DispatchBody, Envelope, RolloutBody, Rollouts};
use rialto_protocol::event::Request;
use rialto_protocol::model::RolloutCommand;
use rialto_protocol::view::View;
use rialto_protocol::view::new_work::Work;

use super::no_such_app;
use super::validate::{check_app_name, check_service_name};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment, change_id};

pub async fn list(api: Shared, Segment(app): Segment) -> Result<Json<Envelope<Rollouts>>, Problem> {
    let found = move |view: View<'_>| {
        view.rollouts_with_waiting(&app).map(|rollouts| Rollouts { rollouts }).ok_or_else(|| no_such_app(&app))
    };
    api.answer(found).await
}

pub async fn order(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<RolloutBody>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    check_app_name(&app)?;
    let RolloutBody { change, service, action } = body;
    if let Some(service) = &service {
        check_service_name(service)?;
    }
    let word = match action.as_str() {
        "pause" => RolloutCommand::Pause,
        "resume" => RolloutCommand::Resume,
        "promote" => RolloutCommand::Promote,
        "rollback" => RolloutCommand::Back,
        _ => return Err(Problem::invalid("the action must be pause, resume, promote or rollback").at("action")),
    };
    let change = change_id(&change)?;
    api.change(Request::Rollout { change, author: api.user(), app, service, word }).await
}

pub async fn run(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<DispatchBody>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    check_app_name(&app)?;
    check_service_name(&body.service)?;
    let change = change_id(&body.change)?;
    api.check_load(&app, Some(change), || Work::Run).await?;
    api.change(Request::Run { change, author: api.user(), app, service: body.service }).await
}
