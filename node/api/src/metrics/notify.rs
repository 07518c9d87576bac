//! Collects the metrics of the targets of notifications.

use rialto_operations::notify::rows;

use super::catalog as metric;
use super::scrape::Scrape;
use crate::Api;
use crate::http::error::Problem;

/// Adds the metrics of the namespace `only`, or of all scopes.
pub(super) async fn collect(scrape: &mut Scrape, api: &Api, only: Option<String>) -> Result<(), Problem> {
    let is_meant = move |scope: &str| only.as_deref().is_none_or(|only| only == scope);
    let listed = api.read_unconfined(move |view| rows(&view, is_meant));
    for row in listed.await?.targets {
        let labels = [row.namespace.as_deref().unwrap_or_default(), row.name.as_str()];
        scrape.add_flag(&metric::NOTIFY_FAILED, &labels, row.error.is_some());
    }
    Ok(())
}
