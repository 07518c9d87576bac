//! Collects the metrics of the sources that this peer polls.

use std::collections::BTreeSet;

use rialto_operations::sources::{Source, failures, worker_key};

use super::catalog as metric;
use super::scrape::Scrape;
use crate::Api;
use crate::http::error::Problem;

/// Adds the metrics of the namespace `only`, or of all.
pub(super) async fn collect(scrape: &mut Scrape, api: &Api, only: Option<String>) -> Result<(), Problem> {
    let found = api.read_unconfined(move |view| {
        let mut sources = view.settings::<Source>();
        sources.retain(|source| {
            only.as_ref().is_none_or(|only| *only == source.scope) && view.is_worker_for(&worker_key(&source.scope))
        });
        (sources, failures(&view))
    });
    let (sources, failures) = found.await?;
    let failed: BTreeSet<[&str; 2]> = failures.iter().map(|(scope, name, _)| [scope.as_str(), name.as_str()]).collect();
    for source in &sources {
        let labels = [source.scope.as_str(), source.name.as_str()];
        scrape.add_flag(&metric::SOURCE_FAILED, &labels, failed.contains(&labels));
    }
    Ok(())
}
