//! Steps the notifier, writes its reports and performs its deliveries. Without a target it sleeps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rialto_node_base::background;
use rialto_operations::notify::{Delivery, Facts, Notifier, Target, orphaned_secrets};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::{Brain, Now};
use tokio::time::sleep;

use super::facts::{Disks, is_majority_up, led_voters};
use super::{delete_secret, deliver};
use crate::Api;
use crate::certificates::CurrentCertificates;

/// The time between two steps. It grows in a large cluster, so that they take a small part of the brain's time.
const INTERVAL: Duration = Duration::from_secs(2);
const INTERVAL_MAX: Duration = Duration::from_secs(10);
const REST_PER_WORK: u32 = 50;

/// Runs until the peer shuts down.
pub async fn serve(api: Arc<Api>, certificates: Option<CurrentCertificates>) {
    api.closing.run_until_cancelled(Box::pin(run(&api, certificates))).await;
}

async fn run(api: &Arc<Api>, certificates: Option<CurrentCertificates>) -> Option<()> {
    let (mut notifier, mut disks) = (Notifier::new(api.me), Disks::default());
    let (mut deliveries, mut is_active) = (FuturesUnordered::new(), false);
    loop {
        let (changed, voters, disk) = (api.handle.cluster_change(), led_voters(api), disks.level);
        let certificate = certificates.as_ref().and_then(|current| current.borrow().as_ref()?.validity);
        let reader = move |brain: &Brain, now: Now| {
            let (view, began, mut facts) = (brain.view(now), Instant::now(), Facts::default());
            (facts.disk, facts.certificate) = (disk, certificate);
            facts.has_quorum = view.has_settings::<Target>() && is_majority_up(&view, &voters);
            let step = notifier.step(&view, now.ms, facts);
            (notifier, step, orphaned_secrets(&view), began.elapsed())
        };
        let (step, orphans, work);
        (notifier, step, orphans, work) =
            if is_active { api.handle.read(reader).await? } else { api.handle.watch(reader).await? };
        is_active = step.is_active;
        for report in step.reports {
            // The next step repeats it.
            if let Err(error) = api.handle.submit(ClientRequest::Setting(report)).await {
                tracing::debug!(%error, "cannot write a report about notifications");
            }
        }
        deliveries
            .extend(step.deliveries.into_iter().map(|delivery| background::spawn(perform(api.clone(), delivery))));
        for secret in orphans {
            // A full disk would delay the reply.
            let _ = tokio::time::timeout(INTERVAL, delete_secret(api, secret)).await;
        }
        if step.is_active {
            disks.refresh(&api.here.data).await;
        }
        tokio::select! {
            () = sleep((work * REST_PER_WORK).clamp(INTERVAL, INTERVAL_MAX)), if step.is_active => {}
            is_running = changed, if !step.is_active => is_running.then_some(())?,
            Some(Ok((delivery, result))) = deliveries.next() => notifier.finish(&delivery, result),
        }
    }
}

async fn perform(api: Arc<Api>, delivery: Delivery) -> (Delivery, Result<(), String>) {
    let Delivery { scope, secret, message, .. } = &delivery;
    let (result, target) = (deliver(&api, scope, secret, message).await, &message.target);
    match &result {
        Ok(()) => tracing::info!(scope, name = target, id = message.id, "sent a notification"),
        Err(error) => tracing::warn!(scope, name = target, %error, "cannot send a notification"),
    }
    let result = result.map_err(|error| format!("from {}: {error}", api.machine));
    (delivery, result)
}
