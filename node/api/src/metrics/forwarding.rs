//! Collects the metrics of log forwarding.

use super::catalog as metric;
use super::scrape::Scrape;
use crate::Api;

/// Adds the metrics of the receivers of the namespace `only`, or of all receivers.
pub(super) async fn collect(scrape: &mut Scrape, api: &Api, only: Option<&str>) {
    let all = api.context.forwarding.status().await;
    for status in all.iter().filter(|status| only.is_none_or(|only| only == status.id.scope)) {
        let (labels, counts) = ([status.id.scope.as_str(), status.id.name.as_str()], status.counts);
        scrape.add(&metric::FORWARDED_LINES, &labels, counts.sent_lines as f64);
        scrape.add(&metric::FORWARDING_DROPPED, &labels, counts.dropped_lines as f64);
        scrape.add(&metric::FORWARDING_MISSED, &labels, counts.missed_bytes as f64);
        scrape.add(&metric::FORWARDING_BUFFERED, &labels, counts.buffered_bytes as f64);
        scrape.add_flag(&metric::FORWARDING_FAILING, &labels, status.problem.is_some());
    }
}
