//! `POST /v1/foresee`: predicts the effect of losing or adding machines.

use std::time::Duration;

use axum::Json;
use rialto_protocol::api::{Envelope, ErrorCode};
use tokio::time::timeout;

use crate::Shared;
use crate::apps::explain::encoded_ledger;
use crate::foresee::{Changes, Forecast, in_child};
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options};

/// The time that a request waits for the previous forecast, whose client may just have cancelled it.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn run(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(changes): extract::Json<Changes>,
) -> Result<Json<Envelope<Forecast>>, Problem> {
    changes.check()?;
    let _turn = timeout(QUEUE_TIMEOUT, api.forecasting.lock()).await.map_err(|_| {
        Problem::new(ErrorCode::Busy, "this peer is computing another forecast").hint("try again, or use another peer")
    })?;
    let snapshot = encoded_ledger(&api).await?;
    let forecast = tokio::select! {
        forecast = in_child(&changes, snapshot) => forecast?,
        () = api.closing.cancelled() => return Err(Problem::going_down()),
    };
    api.answer_with(forecast).await
}
