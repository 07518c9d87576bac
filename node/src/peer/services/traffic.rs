//! Turns the proxy's counters and its held requests into inputs of the brain.

use std::collections::BTreeSet;
use std::time::Duration;

use rialto_node_proxy::client::Proxy;
use rialto_node_proxy::counters::{Counters, ServiceCounters};
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_protocol::Input;
use rialto_protocol::base::ids::AppId;
use rialto_protocol::model::traffic::{SAMPLE_MS, Traffic};
use rialto_protocol::view::proxies::service_key;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use crate::peer::context::Context;

/// `needs` has the keys of the services for which the proxy holds requests. While no service depends on its traffic,
/// the proxy is not sampled.
pub fn start(cx: &Context, proxy: Proxy, needs: mpsc::Receiver<String>) {
    // A sample can wait for a busy proxy, and a held request must not wait for that.
    cx.supervise(Name::Traffic, proxy, |cx, proxy| Box::pin(sample(cx, proxy)));
    cx.supervise(Name::Demand, (needs, BTreeSet::new()), |cx, (needs, keys)| Box::pin(report_demand(cx, needs, keys)));
}

/// `keys` has the needs that the brain has not got yet.
async fn report_demand(
    cx: &Context,
    needs: &mut mpsc::Receiver<String>,
    keys: &mut BTreeSet<String>,
) -> Result<(), Failure> {
    loop {
        succeeded();
        if keys.is_empty() {
            keys.insert(needs.recv().await.or_closed()?);
        }
        let services = cx.read(|view| view.sampled_services()).await?;
        keys.extend(std::iter::from_fn(|| needs.try_recv().ok()));
        for (app, service) in services.into_iter().filter(|(app, service)| keys.contains(&service_key(app, service))) {
            cx.send(Input::Demand { app, service }).await?;
        }
        keys.clear();
    }
}

async fn sample(cx: &Context, proxy: &Proxy) -> Result<(), Failure> {
    proxy.status().wait_for(|status| status.is_known).await.or_closed()?;
    let mut ticks = tokio::time::interval(Duration::from_millis(SAMPLE_MS));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut changes, mut earlier) = (cx.handle.changes(), None);
    loop {
        succeeded();
        ticks.tick().await;
        changes.mark_unchanged();
        let services = cx.read(|view| view.sampled_services()).await?;
        if services.is_empty() {
            earlier = None;
            changes.changed().await.or_closed()?;
            continue;
        }
        let counters = proxy.counters().await;
        let samples = match &counters {
            Some(counters) => between(earlier.as_ref().unwrap_or(counters), counters, services),
            None => Vec::new(),
        };
        // A proxy that has not answered in time may be busy.
        if counters.is_none() || counters != earlier {
            cx.send(Input::Traffic(samples)).await?;
        }
        earlier = counters;
    }
}

/// The traffic of services between two readings of the counters.
fn between(earlier: &Counters, later: &Counters, services: Vec<(AppId, String)>) -> Vec<Traffic> {
    let (elapsed_ms, unused) = (later.uptime_ms.saturating_sub(earlier.uptime_ms), ServiceCounters::default());
    let sample = |(app, service): (AppId, String)| {
        let key = service_key(&app, &service);
        let (before, now) = (earlier.services.get(&key).unwrap_or(&unused), later.services.get(&key)?);
        let mut traffic = Traffic::of(app, service);
        traffic.is_used = now.open > 0 || before.open > 0 || now.requests != before.requests;
        let busy_ms = now.busy_ms.saturating_sub(before.busy_ms);
        traffic.concurrency_milli = busy_ms.saturating_mul(1_000).checked_div(elapsed_ms).unwrap_or(0);
        for (revision, now) in &now.revisions {
            let (requests, errors) = before.revisions.get(revision).map_or((0, 0), |one| (one.requests, one.errors));
            let (requests, errors) = (now.requests.saturating_sub(requests), now.errors.saturating_sub(errors));
            traffic.responses.extend(revision.parse().ok().map(|revision| (revision, requests, errors)));
        }
        Some(traffic)
    };
    services.into_iter().filter_map(sample).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_sample_is_the_difference_between_two_readings() {
        let web = (AppId::default(), "web".to_string());
        let counters = |uptime_ms: u64, open: u64, requests: u64, busy_ms: u64| -> Counters {
            let revisions = json!({"7": {"requests": requests, "errors": requests / 10}});
            let service = json!({"open": open, "requests": requests, "busy_ms": busy_ms, "revisions": revisions});
            let services = serde_json::Map::from_iter([(service_key(&web.0, &web.1), service)]);
            serde_json::from_value(json!({"uptime_ms": uptime_ms, "services": services})).unwrap()
        };
        let (first, stream) = (counters(1_000, 0, 50, 400), counters(1_000, 1, 50, 400));
        for (earlier, later, expected, case) in [
            (&first, counters(3_000, 0, 50, 400), (false, 0, (7, 0, 0)), "idle"),
            (&first, counters(3_000, 0, 80, 5_400), (true, 2_500, (7, 30, 3)), "requests that have ended"),
            (&stream, stream.clone(), (true, 0, (7, 0, 0)), "a stream at the first reading"),
            (&stream, counters(2_000, 0, 50, 900), (true, 500, (7, 0, 0)), "a stream that has ended"),
            (&first, counters(10, 0, 1, 1), (true, 0, (7, 0, 0)), "a new proxy"),
        ] {
            let [traffic] = &between(earlier, &later, vec![web.clone()])[..] else { panic!("{case}") };
            assert_eq!((traffic.is_used, traffic.concurrency_milli, traffic.responses[0]), expected, "{case}");
        }
    }
}
