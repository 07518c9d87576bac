//! Collects the metrics that belong to a namespace: those of its quota, its services and its tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use rialto_protocol::api::{MIRROR_BLOCKED, MirrorStatus, UsageRow};
use rialto_protocol::model::Claim;
use rialto_protocol::model::namespace::unqualify;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::view::monitoring::ServiceCounts;

use super::scrape::Scrape;
use super::{catalog as metric, tasks};
use crate::Api;
use crate::http::error::Problem;

/// Adds the metrics of the namespace `only`, or of all.
pub(super) async fn collect(scrape: &mut Scrape, api: &Api, only: Option<String>) -> Result<(), Problem> {
    let measured = api.last_measurement.refresh(api).await;
    let disk = api.disk_meter.read(api).await;
    super::volume_backups::collect(scrape, api, only.clone()).await?;
    super::findings::collect(scrape, api, only.clone()).await?;
    super::notify::collect(scrape, api, only.clone()).await?;
    super::sources::collect(scrape, api, only.clone()).await?;
    super::routes::collect(scrape, api, only.clone()).await?;
    super::forwarding::collect(scrape, api, only.as_deref()).await;
    let state = api.handle.read(move |brain, now| {
        let (view, is_meant) = (brain.view(now), |name: &str| only.as_deref().is_none_or(|only| only == name));
        // A task that keeps crashing has no live claim for most of the time.
        let claims = [view.own_live_claims(), view.own_restarting_claims()].concat();
        let claims: Vec<_> = claims.into_iter().map(|claim| (view.own_restarts(&claim), claim)).collect();
        let mut mirrors = view.own_mirrors();
        mirrors.retain(|(stored, _)| is_meant(unqualify(stored).0));
        (view.usage(is_meant).namespaces, view.stewarded_services(is_meant), claims, mirrors, now.wall)
    });
    let (namespaces, services, claims, mirrors, wall) = state.await.ok_or_else(Problem::going_down)?;
    let mut claims_of: BTreeMap<String, Vec<(u32, Arc<Claim>)>> = BTreeMap::new();
    for (restarts, claim) in claims {
        claims_of.entry(claim.task.app.namespace.clone()).or_default().push((restarts, claim));
    }
    for row in &namespaces {
        collect_quota(scrape, row);
        if let Some(bytes) = disk.get(&row.namespace) {
            scrape.add(&metric::NAMESPACE_USED, &[DISK_BYTES, row.namespace.as_str()], *bytes as f64);
        }
        // A namespace has no other series on a machine that runs none of its tasks.
        if let Some(claims) = claims_of.get(&row.namespace) {
            tasks::collect(scrape, &row.namespace, claims, &measured, wall);
        }
    }
    services.iter().for_each(|service| collect_service(scrape, service));
    mirrors.iter().for_each(|(stored, mirror)| collect_mirror(scrape, stored, mirror));
    Ok(())
}

fn collect_mirror(scrape: &mut Scrape, stored: &str, mirror: &MirrorStatus) {
    let labels: [&str; 2] = unqualify(stored).into();
    scrape.add(&metric::VOLUME_COPIES, &labels, mirror.wanted.into());
    scrape.add(&metric::VOLUME_COPIES_IN_SYNC, &labels, mirror.in_sync() as f64);
    scrape.add_flag(&metric::VOLUME_BLOCKED, &labels, mirror.state == MIRROR_BLOCKED);
    scrape.add(&metric::VOLUME_SIZE, &labels, mirror.size as f64);
    scrape.add(&metric::VOLUME_USED, &labels, mirror.used as f64);
}

fn collect_quota(scrape: &mut Scrape, row: &UsageRow) {
    let namespace = row.namespace.as_str();
    for (metric, amounts) in [
        (&metric::NAMESPACE_ALLOCATED, &row.allocated),
        (&metric::NAMESPACE_SPARE, &row.spare),
        (&metric::NAMESPACE_GUARANTEED, &row.guaranteed),
        (&metric::NAMESPACE_LIMIT, &row.limit),
    ] {
        for (resource, amount) in &amounts.0 {
            scrape.add(metric, &[resource, namespace], *amount as f64);
        }
    }
    scrape.add(&metric::NAMESPACE_SHARE, &[namespace], row.share);
    scrape.add(&metric::NAMESPACE_WEIGHT, &[namespace], row.weight.into());
    scrape.add(&metric::NAMESPACE_PENDING, &[namespace], row.pending_tasks as f64);
}

fn collect_service(scrape: &mut Scrape, counts: &ServiceCounts) {
    if let Some(has_failed) = counts.last_run_failed {
        scrape.add_flag(&metric::SCHEDULE_FAILED, &[&counts.namespace, &counts.app, &counts.service], has_failed);
    }
    for (state, count) in [
        ("pending", counts.pending),
        ("starting", counts.starting),
        ("ready", counts.ready),
        ("unhealthy", counts.unhealthy),
    ] {
        scrape.add(&metric::SERVICE_TASKS, &[&counts.namespace, &counts.app, &counts.service, state], count.into());
    }
}
