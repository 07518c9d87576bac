//! Collects the metrics of routes and of this machine's proxy. Their labels come from the ledger, never from a request.

use rialto_node_proxy::client::Settings;
use rialto_node_proxy::counters::LATENCY_BOUNDS_MS;

use super::catalog as metric;
use super::scrape::Scrape;
use crate::Api;
use crate::http::error::Problem;

const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// Adds the metrics of the namespace `only`, or those of all namespaces and of the proxy.
pub(super) async fn collect(scrape: &mut Scrape, api: &Api, only: Option<String>) -> Result<(), Problem> {
    let state = api.read_unconfined(|view| view.has_routes().then(|| (view.routes(), view.certificate_expiries())));
    let Some((mut routes, expiries)) = state.await? else { return Ok(()) };
    let is_meant = |namespace: &str| only.as_deref().is_none_or(|only| only == namespace);
    for (namespace, host, at_ms) in expiries.iter().filter(|(namespace, ..)| is_meant(namespace)) {
        scrape.add(&metric::ROUTE_CERTIFICATE_EXPIRY, &[namespace, host], (at_ms / 1_000) as f64);
    }
    routes.retain(|entry| entry.refusal.is_none() && is_meant(&entry.app.namespace));
    let is_on = |settings: &Settings| settings.http.or(settings.https).is_some();
    let Some(proxy) = api.proxy.as_ref().filter(|proxy| is_on(proxy.settings()) && !routes.is_empty()) else {
        return Ok(());
    };
    let counters = proxy.counters().await;
    if only.is_none() {
        scrape.add_flag(&metric::PROXY_UP, &[], counters.is_some() && proxy.status().borrow().trouble.is_none());
    }
    let Some(counters) = counters else { return Ok(()) };
    if only.is_none() {
        scrape.add(&metric::PROXY_CONNECTIONS, &[], counters.connections as f64);
        scrape.add(&metric::PROXY_UNROUTED, &[], counters.unrouted as f64);
    }
    for entry in routes {
        let (totals, name) = (counters.routes.get(&entry.id()).cloned().unwrap_or_default(), entry.name());
        let labels = [entry.app.namespace.as_str(), entry.app.name.as_str(), entry.service.as_str(), name.as_str()];
        for (class, count) in CLASSES.into_iter().zip(totals.responses) {
            scrape.add(&metric::ROUTE_RESPONSES, &[&labels[..], &[class]].concat(), count as f64);
        }
        let bounds = LATENCY_BOUNDS_MS.iter().map(|ms| *ms as f64 / 1e3).chain([f64::INFINITY]);
        let (sum, buckets) = (totals.latency_micros as f64 / 1e6, bounds.zip(totals.latency).collect());
        scrape.add_buckets(&metric::ROUTE_DURATION, &labels, sum, buckets);
    }
    Ok(())
}
