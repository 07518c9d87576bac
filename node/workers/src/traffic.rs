//! The requests of the last minute, as the difference between the proxy's counters and an earlier sample of them.
//!
//! The same samples count the requests of each service for its [last day](crate::samples).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rialto_node_proxy::counters::{Counters, LATENCY_BOUNDS_MS, RouteCounters};
use rialto_node_runner::{Failure, Name, OrClosed, succeeded, supervise};
use rialto_operations::findings::RouteWatch;
use rialto_protocol::api::RouteTraffic;
use rialto_protocol::event::ClientRequest;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Context;

const WINDOW_MS: u64 = 60_000;
const INTERVAL: Duration = Duration::from_secs(15);
/// The age at which the next sample drops an earlier one.
const KEPT_MS: u64 = WINDOW_MS + 5_000;

/// A route's requests in about the last minute.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RecentRequests {
    per_second: f64,
    /// The responses with a status of 500 or more.
    errors: u64,
    /// The responses in each bucket of `rialto_route_duration_seconds`. A response is in one bucket.
    latency: Vec<u64>,
}

/// The proxy's uptime, and the routes' counters at that time.
type Sample = (u64, BTreeMap<String, RouteCounters>);

/// The samples of the window, oldest first.
#[derive(Default)]
pub struct Samples(Mutex<Vec<Sample>>);

pub(crate) fn start(context: &Arc<Context>) {
    if context.proxy.is_some() {
        supervise(Name::RouteTraffic, &context.closing, context.clone(), |context| Box::pin(sample(context)));
    }
}

/// Samples the counters while the proxy runs, and does nothing otherwise.
async fn sample(context: &Context) -> Result<(), Failure> {
    let Some(proxy) = &context.proxy else { return Ok(()) };
    let mut status = proxy.status();
    let mut watch = RouteWatch::default();
    succeeded();
    while status.wait_for(|status| status.is_running).await.is_ok() {
        if let Some(counters) = proxy.counters().await {
            watch = report_errors(context, watch, &counters).await?;
            crate::samples::record_requests(context, context.recent_traffic.since_last(&counters)).await?;
            context.recent_traffic.add(counters);
            succeeded();
        }
        tokio::time::sleep(INTERVAL).await;
        if !status.borrow().is_running {
            watch = report_errors(context, watch, &Counters::default()).await?;
        }
    }
    Ok(())
}

/// Tells the cluster when a route begins or ceases to answer with errors.
async fn report_errors(context: &Context, mut watch: RouteWatch, counters: &Counters) -> Result<RouteWatch, Failure> {
    let me = context.me;
    let totals = counters.routes.iter().map(|(id, route)| (id.clone(), route.responses)).collect();
    let stepped = context.handle.read(move |brain, now| (watch.step(&brain.view(now), me, now.ms, totals), watch));
    let (reports, watch) = stepped.await.or_closed()?;
    for report in reports {
        // A full disk would delay the reply. The next sample repeats a report that is missing.
        let _ = tokio::time::timeout(INTERVAL, context.handle.submit(ClientRequest::Setting(report))).await;
    }
    Ok(watch)
}

impl Samples {
    fn add(&self, counters: Counters) {
        let mut samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        samples.retain(|(at_ms, _)| (counters.uptime_ms.saturating_sub(KEPT_MS)..counters.uptime_ms).contains(at_ms));
        samples.push((counters.uptime_ms, counters.routes));
    }

    /// The responses and the errors of each route that has had any since the last sample, by route ID.
    fn since_last(&self, now: &Counters) -> BTreeMap<String, (u64, u64)> {
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);

        // The totals of a proxy that has outlived the previous daemon belong to an unknown time.
        let Some((at_ms, earlier)) = samples.last() else { return BTreeMap::new() };
        let is_same_proxy = *at_ms <= now.uptime_ms;

        let mut grown = BTreeMap::new();
        for (id, route) in &now.routes {
            // The totals of a route that was removed and added again have started anew.
            let before = match earlier.get(id) {
                Some(before) if is_same_proxy && total(&before.responses) <= total(&route.responses) => {
                    before.responses
                }
                _ => [0; 5],
            };
            let responses = total(&route.responses) - total(&before);
            if responses > 0 {
                grown.insert(id.clone(), (responses, route.responses[4].saturating_sub(before[4])));
            }
        }
        grown
    }

    /// The recent requests of the routes that have any, by route ID.
    pub fn until(&self, now: &Counters) -> BTreeMap<String, RecentRequests> {
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // A young proxy's counters cover less than the window by themselves.
        let earlier = samples.first().filter(|(at_ms, _)| now.uptime_ms > WINDOW_MS && *at_ms <= now.uptime_ms);
        let seconds = (now.uptime_ms - earlier.map_or(0, |(at_ms, _)| *at_ms)).max(1_000) as f64 / 1e3;
        let zero = RouteCounters::default();
        let growth = |(id, totals): (&String, &RouteCounters)| {
            // The totals of a route that was removed and added again have started anew.
            let is_below = |before: &&RouteCounters| before.latency.iter().zip(totals.latency).all(|(a, b)| *a <= b);
            let before = earlier.and_then(|(_, routes)| routes.get(id)).filter(is_below).unwrap_or(&zero);
            let latency: Vec<u64> = totals.latency.iter().zip(before.latency).map(|(now, then)| now - then).collect();
            let (count, errors) = (total(&latency), totals.responses[4].saturating_sub(before.responses[4]));
            (count > 0).then(|| (id.clone(), RecentRequests { per_second: count as f64 / seconds, errors, latency }))
        };
        now.routes.iter().filter_map(growth).collect()
    }
}

impl RecentRequests {
    /// Adds the requests of another machine.
    pub fn add(&mut self, more: &Self) {
        self.per_second += more.per_second;
        self.errors = self.errors.saturating_add(more.errors);
        self.latency.resize(LATENCY_BOUNDS_MS.len() + 1, 0);
        self.latency.iter_mut().zip(&more.latency).for_each(|(sum, more)| *sum = sum.saturating_add(*more));
    }

    pub fn summary(&self) -> RouteTraffic {
        let mut traffic = RouteTraffic::default();
        (traffic.requests, traffic.errors) = (total(&self.latency), self.errors);
        traffic.requests_per_second = self.per_second;
        (traffic.p50_ms, traffic.p99_ms) = (self.quantile_ms(0.5), self.quantile_ms(0.99));
        traffic
    }

    /// Interpolates within a bucket, as Prometheus does. The bucket without a bound gives the highest bound.
    fn quantile_ms(&self, share: f64) -> Option<f64> {
        let (mut rank, mut lower) = (share * total(&self.latency) as f64, 0.0);
        for (at, count) in self.latency.iter().map(|count| *count as f64).enumerate() {
            let upper = LATENCY_BOUNDS_MS.get(at).map_or(lower, |ms| *ms as f64);
            if count > 0.0 && rank <= count {
                return Some(lower + (upper - lower) * rank / count);
            }
            (rank, lower) = (rank - count, upper);
        }
        None
    }
}

fn total(counts: &[u64]) -> u64 {
    counts.iter().copied().fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The counters of a route whose responses are all fast errors.
    fn counters(seconds: u64, responses: u64) -> Counters {
        let (mut counters, mut route) = (Counters::default(), RouteCounters::default());
        (counters.uptime_ms, route.responses[4], route.latency[0]) = (seconds * 1_000, responses, responses);
        counters.routes.insert("a".into(), route);
        counters
    }

    #[test]
    fn only_the_last_minute_counts() {
        let samples = Samples::default();
        let seen = |seconds, responses| {
            samples.until(&counters(seconds, responses)).get("a").map(|one| (one.errors, one.per_second))
        };
        samples.add(counters(1, 5));
        assert_eq!(seen(10, 20), Some((20, 2.0)));
        (1..=8).for_each(|step| samples.add(counters(15 * step, 1_000)));
        assert_eq!(seen(120, 1_000), None);
        assert_eq!(seen(120, 1_030), Some((30, 0.5)));
        assert_eq!(seen(120, 6), Some((6, 0.1)), "the route was added again");
        assert_eq!(seen(4, 8), Some((8, 2.0)), "the proxy was started again");
    }

    #[test]
    fn each_response_is_counted_once() {
        let samples = Samples::default();
        let step = |seconds, responses| {
            let grown = samples.since_last(&counters(seconds, responses));
            samples.add(counters(seconds, responses));
            grown.get("a").copied()
        };
        assert_eq!(step(900, 50), None, "the proxy is older than the daemon");
        assert_eq!(step(915, 57), Some((7, 7)));
        assert_eq!(step(930, 57), None);
        assert_eq!(step(945, 2), Some((2, 2)), "the route was added again");
        assert_eq!(step(3, 9), Some((9, 9)), "the proxy was started again");
    }

    #[test]
    fn the_quantiles_cover_the_requests_of_all_machines() {
        let machine = |latency: &[u64]| RecentRequests { per_second: 1.5, errors: 1, latency: latency.into() };
        let mut sum = RecentRequests::default();
        assert_eq!(sum.summary(), RouteTraffic::default());
        sum.add(&machine(&[0, 0, 0, 100]));
        sum.add(&machine(&[[0; LATENCY_BOUNDS_MS.len()].as_slice(), &[25]].concat()));
        let traffic = sum.summary();
        assert_eq!((traffic.requests, traffic.errors, traffic.requests_per_second), (125, 2, 3.0));
        assert_eq!((traffic.p50_ms, traffic.p99_ms), (Some(8.125), Some(10_000.0)));
    }
}
