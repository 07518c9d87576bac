//! Collects the metrics of this peer's background workers.

use std::time::{SystemTime, UNIX_EPOCH};

use super::catalog as metric;
use super::scrape::Scrape;

pub(super) fn collect(scrape: &mut Scrape) {
    for (name, status) in rialto_node_runner::statuses() {
        let labels = [name.as_str()];
        let last_error = status.last_error.iter().chain(&status.last_panic).map(|incident| incident.at).max();
        scrape.add_flag(&metric::WORKER_FAILING, &labels, status.failing > 0);
        scrape.add(&metric::WORKER_PANICS, &labels, status.panics as f64);
        scrape.add(&metric::WORKER_LAST_SUCCESS, &labels, seconds(status.last_success));
        scrape.add(&metric::WORKER_LAST_ERROR, &labels, seconds(last_error));
    }
}

fn seconds(time: Option<SystemTime>) -> f64 {
    time.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default().as_secs_f64()
}
