//! Steps the notifier, writes its reports and performs its deliveries. Without a target it sleeps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rialto_node_notify::Missed;
use rialto_node_runner::{Failure, Name, OrClosed, joined, succeeded, supervise};
use rialto_operations::notify::{Delivery, Facts, Notifier, Target, orphaned_secrets};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::{Brain, Now};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::deferred::Deferred;
use super::facts::{Disks, is_majority_up, led_voters};
use super::{attempt, delete_secret};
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
    let mut deferred = Deferred::default();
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
                let located = |problem: String| format!("from {}: {problem}", context.machine);
                match result {
                    Ok(Some(missed)) => {
                        notifier.finish_partly(&delivery, &located(missed.problem));
                        deferred.add(context, delivery, missed.deferred);
                    }
                    other => notifier.finish(&delivery, other.map(drop).map_err(located)),
                }
            }
        }
    }
}

async fn perform(context: Arc<Context>, delivery: Delivery) -> (Delivery, Result<Option<Missed>, String>) {
    let result = attempt(&context, &delivery, None).await;
    let Delivery { scope, message, .. } = &delivery;
    let name = &message.target;
    match &result {
        Ok(None) if message.events.is_empty() => tracing::debug!(scope, name, "sent a heartbeat"),
        Ok(None) => tracing::info!(scope, name, id = message.id, "sent a notification"),
        Ok(Some(missed)) => tracing::warn!(scope, name, problem = missed.problem, "a notification missed recipients"),
        Err(error) => tracing::warn!(scope, name, %error, "cannot send a notification"),
    }
    (delivery, result.map_err(|error| error.to_string()))
}
