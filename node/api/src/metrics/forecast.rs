//! Collects the metric of the standing forecast.

use rialto_operations::forecast::risks;
use rialto_protocol::model::setting::CLUSTER;

use super::catalog as metric;
use super::scrape::Scrape;
use crate::Api;
use crate::http::error::Problem;

pub(super) async fn collect(scrape: &mut Scrape, api: &Api) -> Result<(), Problem> {
    let risks = api.read_unconfined(|view| risks(&view, CLUSTER));
    if let Some(risks) = risks.await? {
        scrape.add(&metric::FORECAST_RISKS, &[], risks.len() as f64);
    }
    Ok(())
}
