//! Collects the metrics of the archive of logs.

use std::collections::BTreeMap;

use rialto_node_base::background::spawn_blocking;

use super::catalog as metric;
use super::scrape::Scrape;
use crate::Api;

/// Adds the metrics of all namespaces that have archived logs here.
pub(super) async fn collect(scrape: &mut Scrape, api: &Api) {
    let Some(archive) = api.logs.archive() else { return };
    let usage = spawn_blocking(move || archive.usage()).await.unwrap_or_default();
    // Of several incarnations of a namespace, the last is the newest.
    let newest: BTreeMap<_, _> = usage.iter().map(|one| (one.scope.namespace.as_str(), one)).collect();
    for (namespace, one) in newest {
        scrape.add(&metric::LOG_ARCHIVE_BYTES, &[namespace], one.bytes as f64);
        scrape.add(&metric::LOG_ARCHIVE_DROPPED, &[namespace], one.dropped_bytes as f64);
    }
}
