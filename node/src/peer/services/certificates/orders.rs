//! Starts this machine's ACME orders and inquiries, and makes the other changes that the brain calls for.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_api::create_authority;
use rialto_node_runner::{Failure, joined, succeeded};
use rialto_protocol::effect::RequestError;
use rialto_protocol::model::certificate::{CertificateChange, Order};
use rialto_protocol::model::pool;
use rialto_protocol::view::CertificateWork;
use tokio::sync::Notify;
use tokio::task::{Id, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

use super::inquiries::{Answered, Schedule};
use super::placing::Orderer;
use super::{BATCH_DELAY, RETRY_DELAY};
use crate::peer::context::Context;

/// The [pool](pool::room) of the orders that this machine runs at once.
const ORDERS_MAX: usize = 8;

/// The work in progress. It outlives a restart of the worker, because an authority limits the number of orders.
#[derive(Default)]
pub(super) struct Orders {
    tasks: JoinSet<Result<(), RequestError>>,
    running: HashMap<Id, Order>,
    /// At most one batch of inquiries.
    inquiring: JoinSet<Answered>,
    schedule: Schedule,
}

impl Orderer {
    /// Runs until the brain stops. `news` signals a change of the hosts or of their certificates.
    pub async fn run(self: &Arc<Self>, cx: &Context, orders: &mut Orders, news: &Notify) -> Result<(), Failure> {
        let Orders { tasks, running, inquiring, schedule } = orders;
        loop {
            let (changed, types) = (self.handle.cluster_change(), self.types.clone());
            let work = cx.watch(move |view| view.certificate_work(&types)).await?;
            let mut delay = work.delay_ms.map(Duration::from_millis);
            if let Err(error) = self.maintain(&work, running).await {
                tracing::debug!(%error, "cannot update the records of the certificates; retrying");
                delay = Some(RETRY_DELAY);
            }
            for order in work.orders {
                let usage = running.values().map(|one| (one.namespace.as_str(), 1));
                let has_room = pool::room(&order.namespace, ORDERS_MAX, usage) > 0;
                if has_room && !running.values().any(|one| one.host == order.host) {
                    let task = tasks.spawn(self.clone().order(order.clone(), Duration::from_millis(work.announce_ms)));
                    running.insert(task.id(), order);
                }
            }
            let now = Instant::now();
            schedule.set(work.inquiries, now);
            let next = schedule.next().filter(|_| inquiring.is_empty());
            if let Some(policy) = work.policy.filter(|_| next.is_some_and(|at| at <= now)) {
                inquiring.spawn(self.clone().inquire(policy, schedule.batch(now)));
            }
            succeeded();
            tokio::select! {
                _ = changed => {}
                () = news.notified() => {}
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
                () = sleep_until(next.unwrap_or(now)), if next.is_some_and(|at| at > now) => {}
                Some(answered) = inquiring.join_next() => schedule.note(joined(answered)?, Instant::now()),
                Some(ended) = tasks.join_next_with_id() => {
                    running.remove(&ended.as_ref().map_or_else(|panic| panic.id(), |(id, _)| *id));
                    let _ = joined(ended)?;
                }
            }
            sleep(BATCH_DELAY).await;
        }
    }

    /// Does all work but the orders and the inquiries.
    async fn maintain(&self, work: &CertificateWork, running: &HashMap<Id, Order>) -> Result<(), RequestError> {
        if work.publishes_types {
            self.record(CertificateChange::CanAnswer(self.types.clone())).await?;
        }
        let is_idle = |host: &&String| !running.values().any(|order| order.host == **host);
        for host in work.running.iter().filter(is_idle) {
            self.record(CertificateChange::Interrupted { host: host.clone() }).await?;
        }
        for host in work.forgotten.iter().filter(is_idle) {
            self.record(CertificateChange::Forget { host: host.clone() }).await?;
        }
        if !work.secrets_in_use.is_empty() {
            self.record(CertificateChange::InUse(work.secrets_in_use.clone())).await?;
        }
        for name in &work.obsolete {
            self.secrets.put(name.clone(), None).await?;
        }
        if work.creates_authority {
            create_authority(&self.handle, &*self.secrets).await?;
        }
        Ok(())
    }
}
