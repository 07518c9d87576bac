//! Counts the findings.

use std::collections::BTreeMap;

use rialto_operations::findings::findings;
use rialto_protocol::model::setting::CLUSTER;

use super::catalog as metric;
use super::scrape::Scrape;
use crate::Api;
use crate::http::error::Problem;

/// Adds the metrics of the namespace `only`, or of all scopes.
pub(super) async fn collect(scrape: &mut Scrape, api: &Api, only: Option<String>) -> Result<(), Problem> {
    let scope = only.clone().unwrap_or(CLUSTER.into());
    let all = api.read_unconfined(move |view| findings(&view, &scope, None)).await?;
    let mut counts: BTreeMap<[&str; 3], u32> = BTreeMap::new();
    for finding in all.iter().filter(|finding| only.is_none() || finding.namespace == only) {
        let labels = [finding.namespace.as_deref().unwrap_or_default(), finding.kind, finding.severity.word()];
        *counts.entry(labels).or_default() += 1;
    }
    for (labels, count) in counts {
        scrape.add(&metric::FINDINGS, &labels, f64::from(count));
    }
    Ok(())
}
