//! `rialto forecast status`: shows the standing forecast, and switches it on or off.

use rialto_client::Client;
use rialto_operations::forecast::{Mode, StandingForecast};

use crate::args::Forecast;
use crate::exit::Failure;
use crate::output::Output;
use crate::table;

pub async fn forecast(client: &Client, out: Output, Forecast { mode }: Forecast) -> Result<(), Failure> {
    let answer = match mode.as_deref() {
        None => client.forecast().await?,
        Some("on") => client.set_forecast(Mode::On).await?,
        Some("off") => client.set_forecast(Mode::Off).await?,
        Some(_) => client.set_forecast(Mode::Auto).await?,
    };
    out.data(&answer, || {
        let mut pairs = lines(&answer.data, usize::MAX);
        pairs.extend(answer.data.checked_at.clone().map(|at| ("checked", at)));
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
