//! Collects the metrics of the paths to other machines, and of the tunnel.

use std::collections::BTreeMap;

use super::catalog as metric;
use super::scrape::Scrape;
use crate::Api;
use crate::cluster::paths::Survey;
use crate::http::error::Problem;

pub(super) async fn collect(scrape: &mut Scrape, api: &Api) -> Result<(), Problem> {
    let Some(network) = &api.network else { return Ok(()) };
    let rows = Survey::current(api).await?.rows(false);
    let (mut counts, mut slowest) = (BTreeMap::<[&str; 3], u32>::new(), BTreeMap::<&str, f64>::new());
    for row in &rows {
        let encrypted = if row.path.encrypted { "true" } else { "false" };
        *counts.entry([row.path.kind.as_str(), encrypted, row.path.state.as_str()]).or_default() += 1;
        if let Some(ms) = row.path.round_trip_ms {
            slowest.entry(&row.site).and_modify(|most| *most = most.max(ms)).or_insert(ms);
        }
    }
    counts.into_iter().for_each(|(labels, count)| scrape.add(&metric::PATHS, &labels, count.into()));
    slowest.into_iter().for_each(|(site, ms)| scrape.add(&metric::PATH_ROUND_TRIP, &[site], ms / 1e3));

    let Some(tunnel) = network.tunnel().filter(|tunnel| tunnel.status().borrow().is_wanted) else { return Ok(()) };
    let report = tunnel.reports().borrow().clone();
    scrape.add_flag(&metric::TUNNEL_UP, &[], report.is_some());
    let Some(counters) = report.as_ref().map(|report| &report.counters) else { return Ok(()) };
    for (way, traffic) in [("sent", counters.sent), ("received", counters.received), ("relayed", counters.relayed)] {
        scrape.add(&metric::TUNNEL_BYTES, &[way], traffic.bytes as f64);
        scrape.add(&metric::TUNNEL_PACKETS, &[way], traffic.packets as f64);
    }
    for (reason, count) in &counters.dropped {
        scrape.add(&metric::TUNNEL_DROPPED, &[reason], *count as f64);
    }
    Ok(())
}
