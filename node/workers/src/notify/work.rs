//! Steps the notifier, writes its reports and performs its deliveries. Without a target it sleeps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rialto_node_runner::{Failure, Name, OrClosed, joined, succeeded, supervise};
use rialto_operations::notify::{Delivery, Facts, Notifier, Target, orphaned_secrets};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::{Brain, Now};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::facts::{Disks, is_majority_up, led_voters};
use super::{delete_secret, deliver};
use crate::Context;

/// The time between two steps. It grows in a large cluster, so that they take a small part of the brain's time.
const INTERVAL: Duration = Duration::from_secs(2);
const INTERVAL_MAX: Duration = Duration::from_secs(10);
const REST_PER_WORK: u32 = 50;

pub fn start(context: &Arc<Context>) {
    supervise(Name::Notifications, &context.closing, context.clone(), |context| Box::pin(run(context)));
}

async fn run(context: &Arc<Context>) -> Result<(), Failure> {
    let mut notifier = Notifier::new(context.me);
    let mut disks = Disks::default();
    let mut deliveries = JoinSet::new();
    let mut is_active = false;
    loop {
        let (changed, voters, disk) = (context.handle.cluster_change(), led_voters(context), disks.level);
        let certificate = context.host()?.certificate_validity();
        let reader = move |brain: &Brain, now: Now| {
            let (view, began, mut facts) = (brain.view(now), Instant::now(), Facts::default());
            (facts.disk, facts.certificate) = (disk, certificate);
            facts.has_quorum = view.has_settings::<Target>() && is_majority_up(&view, &voters);
            let step = notifier.step(&view, now.ms, facts);
            (notifier, step, orphaned_secrets(&view), began.elapsed())
        };
        let read = if is_active { context.handle.read(reader).await } else { context.handle.watch(reader).await };
        let (returned, step, orphans, work) = read.or_closed()?;
        notifier = returned;
        is_active = step.is_active;
        for report in step.reports {
            // The next step repeats it.
            if let Err(error) = context.handle.submit(ClientRequest::Setting(report)).await {
                tracing::debug!(%error, "cannot write a report about notifications");
            }
        }
        for delivery in step.deliveries {
            deliveries.spawn(perform(context.clone(), delivery));
        }
        for secret in orphans {
            // A full disk would delay the reply.
            let _ = tokio::time::timeout(INTERVAL, delete_secret(context, secret)).await;
        }
        if step.is_active {
            disks.refresh(&context.data).await;
        }
        succeeded();
        tokio::select! {
            () = sleep((work * REST_PER_WORK).clamp(INTERVAL, INTERVAL_MAX)), if step.is_active => {}
            is_running = changed, if !step.is_active => if !is_running { return Ok(()) },
            Some(ended) = deliveries.join_next() => {
                let (delivery, result) = joined(ended)?;
                notifier.finish(&delivery, result);
            }
        }
    }
}

async fn perform(context: Arc<Context>, delivery: Delivery) -> (Delivery, Result<(), String>) {
    let Delivery { scope, secret, message, .. } = &delivery;
    let (result, target) = (deliver(&context, scope, secret, message).await, &message.target);
    match &result {
        Ok(()) => tracing::info!(scope, name = target, id = message.id, "sent a notification"),
        Err(error) => tracing::warn!(scope, name = target, %error, "cannot send a notification"),
    }
    let result = result.map_err(|error| format!("from {}: {error}", context.machine));
    (delivery, result)
}
