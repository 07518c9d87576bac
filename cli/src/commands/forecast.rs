//! `rialto forecast`: shows the standing forecast, and switches it on or off.

use rialto_client::Client;
use rialto_operations::forecast::{Mode, StandingForecast};

use crate::args::{Forecast, ForecastAction};
use crate::exit::Failure;
use crate::output::Output;
use crate::{human, table};

pub async fn forecast(client: &Client, out: Output, forecast: Forecast) -> Result<(), Failure> {
    let answer = match forecast.into_action() {
        ForecastAction::Status => client.forecast().await?,
        ForecastAction::Enable { auto: false } => client.set_forecast(Mode::On).await?,
        ForecastAction::Enable { auto: true } => client.set_forecast(Mode::Auto).await?,
        ForecastAction::Disable => client.set_forecast(Mode::Off).await?,
    };
    out.data(&answer, || {
        let mut pairs = lines(&answer.data, usize::MAX);
        pairs.extend(answer.data.checked_at.as_deref().map(|at| ("checked", human::time(at))));
        table::pairs(&pairs)
    })
}

/// The summary and up to `most` risks, each with its label.
pub(super) fn lines(forecast: &StandingForecast, most: usize) -> Vec<(&'static str, String)> {
    let mut lines = vec![("forecast", forecast.summary.clone())];
    lines.extend(forecast.risks.iter().take(most).map(|risk| ("risk", risk.text.clone())));
    if let more @ 1.. = forecast.risks.len().saturating_sub(most) {
        lines.push(("risk", format!("{more} more; see `rialto forecast status`")));
    }
    lines.extend(forecast.assumptions.iter().map(|assumption| ("assumes", assumption.clone())));
    lines
}
