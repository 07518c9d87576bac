//! Places this machine's ACME orders, and makes the other changes that the brain calls for.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_acme::{Account, Dns, Error, ErrorKind, Method};
use rialto_node_api::{SecretStore, create_authority};
use rialto_node_driver::handle::Handle;
use rialto_node_runner::{Failure, joined, succeeded};
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::certificate::{
    ACCOUNT_SECRET, CertificateChange, ChallengeType, ChallengeTypes, Order, OrderEnd, host_secret,
};
use rialto_protocol::view::CertificateWork;
use tokio::sync::Notify;
use tokio::task::{Id, JoinSet};
use tokio::time::sleep;

use super::BATCH_DELAY;
use super::store::Ordered;
use crate::peer::context::Context;

/// The maximum number of orders that this machine runs at once.
const ORDERS_MAX: usize = 8;
/// The delay after a change that has failed, or an order that was withdrawn.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Orderer {
    pub handle: Handle,
    pub secrets: Arc<dyn SecretStore>,
    pub types: ChallengeTypes,
    pub dns: Option<Dns>,
}

/// The orders in progress. They outlive a restart of the worker, because an authority limits their number.
#[derive(Default)]
pub(super) struct Orders {
    tasks: JoinSet<Result<(), RequestError>>,
    hosts: HashMap<Id, String>,
}

impl Orderer {
    /// Runs until the brain stops. `news` signals a change of the hosts or of their certificates.
    pub async fn run(self: &Arc<Self>, cx: &Context, orders: &mut Orders, news: &Notify) -> Result<(), Failure> {
        let Orders { tasks, hosts } = orders;
        loop {
            let (changed, types) = (self.handle.cluster_change(), self.types.clone());
            let work = cx.watch(move |view| view.certificate_work(&types)).await?;
            let mut delay = work.delay_ms.map(Duration::from_millis);
            if let Err(error) = self.maintain(&work, hosts).await {
                tracing::debug!(%error, "cannot update the records of the certificates; retrying");
                delay = Some(RETRY_DELAY);
            }
            for order in work.orders {
                if hosts.len() < ORDERS_MAX && !hosts.values().any(|host| *host == order.host) {
                    let host = order.host.clone();
                    let task = tasks.spawn(self.clone().order(order, Duration::from_millis(work.announce_ms)));
                    hosts.insert(task.id(), host);
                }
            }
            succeeded();
            tokio::select! {
                _ = changed => {}
                () = news.notified() => {}
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
                Some(ended) = tasks.join_next_with_id() => {
                    hosts.remove(&ended.as_ref().map_or_else(|panic| panic.id(), |(id, _)| *id));
                    let _ = joined(ended)?;
                }
            }
            sleep(BATCH_DELAY).await;
        }
    }

    /// Does all work but the orders. `hosts` are those of the orders that this process runs.
    async fn maintain(&self, work: &CertificateWork, hosts: &HashMap<Id, String>) -> Result<(), RequestError> {
        if work.publishes_types {
            self.record(CertificateChange::CanAnswer(self.types.clone())).await?;
        }
        let is_idle = |host: &&String| !hosts.values().any(|running| running == *host);
        for host in work.running.iter().filter(is_idle) {
            self.record(CertificateChange::Interrupted { host: host.clone() }).await?;
        }
        for host in work.forgotten.iter().filter(is_idle) {
            self.record(CertificateChange::Forget { host: host.clone() }).await?;
        }
        for name in &work.obsolete {
            self.secrets.put(name.clone(), None).await?;
        }
        if work.creates_authority {
            create_authority(&self.handle, &*self.secrets).await?;
        }
        Ok(())
    }

    /// Announces an order, and places it unless another machine was earlier. It fails only if the brain has stopped.
    async fn order(self: Arc<Self>, order: Order, announce: Duration) -> Result<(), RequestError> {
        self.record(CertificateChange::Begin(order.clone())).await?;
        sleep(announce).await;
        let announced = order.clone();
        if self.handle.view(move |view| view.may_place(&announced)).await != Some(true) {
            self.record(CertificateChange::End(order, OrderEnd::Withdrawn)).await?;
            sleep(RETRY_DELAY).await;
            return Ok(());
        }
        tracing::info!(host = order.host, challenge = %order.challenge, "ordering a certificate");
        let end = self.place(&order).await.map_or_else(|failure| failure, |not_after| OrderEnd::Issued { not_after });
        self.record(CertificateChange::End(order, end)).await
    }

    /// Obtains and stores a certificate. Returns its expiry, in ms since the Unix epoch.
    async fn place(&self, order: &Order) -> Result<u64, OrderEnd> {
        let failed = |what: &str, cause: &dyn std::fmt::Display| OrderEnd::Failed(format!("cannot {what}: {cause}"));
        let account =
            self.secrets.read(ACCOUNT_SECRET.into()).await.map_err(|error| failed("read the account", &error))?;
        let account = account.ok_or_else(|| failed("read the account", &"run `rialto route acme --retry`"))?;
        let account = Account::decode(&account).map_err(failure)?;
        let method = match (order.challenge, &self.dns) {
            (ChallengeType::Http, _) => Method::Http,
            (ChallengeType::TlsAlpn, _) => Method::TlsAlpn,
            (ChallengeType::Dns, Some(dns)) => Method::Dns(dns),
            (other, _) => return Err(OrderEnd::ChallengeFailed(format!("its settings no longer allow {other}"))),
        };
        let publish = |key_authorization| async move {
            if order.challenge == ChallengeType::Dns {
                return Ok(());
            }
            let host = order.host.clone();
            self.record(CertificateChange::Answer { host, key_authorization }).await.map_err(|error| error.to_string())
        };
        let certificate = account.order(&order.host, method, publish).await.map_err(failure)?;
        let stored = Ordered { directory: order.policy.directory.clone(), pem: certificate.to_pem() };
        let stored = serde_json::to_vec(&stored).map_err(|error| failed("store the certificate", &error))?;
        let stored = self.secrets.put(host_secret(&order.host), Some(stored)).await;
        stored.map_err(|error| failed("store the certificate", &error))?;
        Ok(certificate.not_after.saturating_mul(1000))
    }

    async fn record(&self, change: CertificateChange) -> Result<(), RequestError> {
        self.handle.submit(ClientRequest::Certificates(change)).await.map(drop)
    }
}

fn failure(error: Error) -> OrderEnd {
    let message = error.to_string();
    let retry_after_ms = error.retry_after.map(|delay| delay.as_millis() as u64);
    match error.kind {
        _ if retry_after_ms.is_some() => OrderEnd::Limited { message, retry_after_ms },
        ErrorKind::RateLimited => OrderEnd::Limited { message, retry_after_ms },
        // A directory also refuses a type of challenge that it does not offer.
        ErrorKind::Validation | ErrorKind::Publication | ErrorKind::Refused => OrderEnd::ChallengeFailed(message),
        _ => OrderEnd::Failed(message),
    }
}
