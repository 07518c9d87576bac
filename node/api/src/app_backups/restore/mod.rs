//! Restores a whole app. A request only records the restore, and the peers then take its steps.
//!
//! - `request`: checks what a user asks for, and says what will happen.
//! - `follow`: shows a restore's progress and its end, at any peer.
//! - `app_steps`: stops and starts the app.
//! - `volume_steps`: replaces a volume, or gives it its earlier data.

mod app_steps;
mod follow;
mod request;
mod volume_steps;

use std::time::Duration;

use axum::response::Response;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::{ClientRequest, RestoreChange};
use rialto_protocol::model::restore::{Release, RestoreUpdate, Withdrawal};
use rialto_protocol::view::{RestoreDuty, RestoreStep};
use rialto_recovery::api::{AppRestoreBody, CancelRestoreBody, LATEST, RecoveryLine, Source};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::sleep;

use super::steps::{conflict, until_known};
use super::{prefixed, respond};
use crate::Shared;
use crate::apps::admission::until_not_busy;
use crate::apps::validate::check_app_name;
use crate::http::error::Problem;
use crate::http::extract::{Json, NoOptions, Options, Segment};

/// The interval between two looks at the record of a restore.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// `POST /v1/apps/{app}/restore`.
pub async fn start(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    Json(body): Json<AppRestoreBody>,
) -> Result<Response, Problem> {
    check_app_name(&app)?;
    let source = Source::parse(body.from.as_deref().unwrap_or(LATEST));
    let source = source.map_err(|message| Problem::invalid(message).at("from"))?;

    respond(&api, |api, audience| async move {
        let reports_id = body.reports_id;
        let answer = request::begin(&api, &app, source, body, &audience).await;
        match answer.map_err(|problem| prefixed(&format!("cannot restore {app}"), problem))? {
            request::Answer::Planned { from } => Ok(RecoveryLine::Planned { from }),
            request::Answer::Begun(id) => {
                if reports_id {
                    audience.send(RecoveryLine::Accepted { id: id.hex() }).await;
                }
                follow::restored(&api, &app, id, &audience).await
            }
        }
    })
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FollowOptions {
    /// The ID of the restore. The default is the app's last one.
    id: Option<String>,
}

/// `GET /v1/apps/{app}/restore`.
pub async fn follow(
    api: Shared,
    Segment(app): Segment,
    Options(options): Options<FollowOptions>,
) -> Result<Response, Problem> {
    check_app_name(&app)?;
    let parse = |id: String| ChangeId::from_hex(&id).ok_or_else(|| Problem::invalid("an ID has 32 hexadecimal digits"));
    let id = match options.id.map(parse).transpose()? {
        Some(id) => {
            // The client may come from the peer that has accepted the restore.
            let asked = app.clone();
            until_known(&api, move |view| view.restore_result(&asked, &id).is_some()).await?;
            id
        }
        None => last_restore(&api, &app).await?.0,
    };

    respond(&api, |api, audience| async move {
        audience.send(RecoveryLine::Accepted { id: id.hex() }).await;
        follow::restored(&api, &app, id, &audience).await
    })
}

/// `POST /v1/apps/{app}/restore/cancel`.
pub async fn cancel(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    Json(body): Json<CancelRestoreBody>,
) -> Result<Response, Problem> {
    check_app_name(&app)?;
    let (id, holds_app) = last_restore(&api, &app).await?;
    if !holds_app {
        return Err(conflict(format!("the last restore of {app} has ended")).hint(follow::how_to_follow(&api, &app)));
    }

    let user = api.user();
    let update = match body.force {
        true => RestoreUpdate::Release(Release::Forced(user)),
        false => RestoreUpdate::Withdraw(Withdrawal { code: None, reason: format!("{user} cancelled it") }),
    };
    let recorded = record(&api, &app, id, update).await;
    recorded.map_err(|problem| conflict(problem.into_body().message).hint(follow::how_to_follow(&api, &app)))?;

    respond(&api, |api, audience| async move { follow::cancellation(&api, &app, id, &audience).await })
}

/// The ID of an app's last restore, and whether it still holds the app.
async fn last_restore(api: &Shared, app: &str) -> Result<(ChangeId, bool), Problem> {
    let asked = app.to_string();
    let last = api.read(move |view| view.restore_of(&asked)).await?;
    let last = last.ok_or_else(|| Problem::new(ErrorCode::NotFound, format!("this peer knows no restore of {app}")))?;
    Ok((last.id, last.holds_app()))
}

/// Records a step. It is on the disk when this returns.
async fn record(api: &Shared, app: &str, id: ChangeId, update: RestoreUpdate) -> Result<(), Problem> {
    submit(api, app, RestoreChange::Update { id, update }).await
}

async fn submit(api: &Shared, app: &str, change: RestoreChange) -> Result<(), Problem> {
    let request = ClientRequest::Restore { namespace: api.namespace().into(), app: app.into(), change };
    until_not_busy(|| async { Ok(api.handle.submit(request.clone()).await?) }).await.map(drop)
}

/// One attempt at a step of a restore, with the rights of its author.
pub(crate) struct Attempt {
    pub api: Shared,
    pub duty: RestoreDuty,
    /// How often this peer has just failed at the step.
    pub failures: u32,
}

/// The failures after which a step that may go back does so, and one that may not reports an obstacle.
const FAILURES_MAX: u32 = 3;

impl Attempt {
    /// Takes the step and records it. After an error, the worker repeats it.
    pub(crate) async fn run(&self) -> Result<(), Problem> {
        let taken = match &self.duty.step {
            RestoreStep::Define => self.define().await,
            RestoreStep::Stop => self.stop().await,
            RestoreStep::ConfirmStop => self.record(RestoreUpdate::Stopped).await,
            RestoreStep::Replace(volume) => self.replace(volume).await,
            RestoreStep::Abort(volume) => self.abort(volume, None, false).await,
            RestoreStep::Return(volume) => self.give_back(volume).await,
            RestoreStep::Start => self.start().await,
            RestoreStep::Resume => self.resume().await,
            RestoreStep::Judge(change) => self.judge(*change).await,
        };

        if let Err(problem) = &taken {
            let error = crate::http::error::sentence(problem);
            let update = match self.is_last_try() {
                true => RestoreUpdate::Obstacle(error),
                false => RestoreUpdate::Note(format!("warning: {error}; trying again")),
            };
            // This fails if the step has failed because the restore has moved on.
            let _ = self.record(update).await;
        }
        taken
    }

    fn is_last_try(&self) -> bool {
        self.failures + 1 >= FAILURES_MAX
    }

    async fn record(&self, update: RestoreUpdate) -> Result<(), Problem> {
        record(&self.api, &self.duty.app, self.duty.restore.id, update).await
    }

    /// Tells the users who follow the restore. A note that is lost does no harm.
    async fn note(&self, text: String) {
        let _ = self.record(RestoreUpdate::Note(text)).await;
    }

    /// Completes when this peer should no longer take the step.
    async fn obsolete(&self) {
        loop {
            let id = self.duty.restore.id;
            let step = self.duty.step.clone();
            let is_due = self.api.read(move |view| {
                view.restore_duties()
                    .is_some_and(|all| all.iter().any(|duty| duty.restore.id == id && duty.step == step))
            });
            if !is_due.await.unwrap_or(false) {
                return;
            }
            sleep(LOOK_INTERVAL * 2).await;
        }
    }
}

/// Whether an error says that the request itself cannot work, and that it has changed nothing.
fn is_refusal(problem: &Problem) -> bool {
    use ErrorCode::{Conflict, Denied, Invalid, NotFound, NotSupported, Unplaceable};
    matches!(problem.body().code, Conflict | Denied | Invalid | NotFound | NotSupported | Unplaceable)
}

fn failure(problem: &Problem) -> Withdrawal {
    Withdrawal { code: Some(problem.body().code), reason: crate::http::error::sentence(problem) }
}
