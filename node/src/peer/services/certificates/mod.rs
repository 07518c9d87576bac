//! Provides the certificates that this machine's proxy presents, and does this peer's share of obtaining them.
//!
//! - `store` decrypts the stored certificates, and issues those that need no record.
//! - `orders` starts this machine's ACME orders, and makes the other changes that the brain calls for.
//! - `placing` takes one order to its stored certificate.
//! - `inquiries` asks DNS and the authority whether an order should come sooner.
//! - `challenges` answers challenges, also those whose record has not arrived yet.

mod challenges;
mod inquiries;
mod orders;
mod placing;
mod store;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_acme::Dns;
use rialto_node_api::{Peers, SecretStore};
use rialto_node_proxy::certificates::{Certificate, Certificates};
use rialto_node_proxy::client::{Proxy, Question};
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::certificate::{CertificateChange, ChallengeType, ChallengeTypes};
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::time::{sleep, timeout};

use orders::Orders;
use placing::Orderer;
use store::Store;

use crate::peer::context::Context;

/// The shortest interval between two looks at the ledger. Few changes concern certificates.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// The delay after a change that has failed, or an order that was withdrawn.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest interval while there are routes. The certificates that this machine has issued itself age.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the service. `dns` is how this machine reads and changes DNS records, if its settings say so.
pub fn start(
    cx: &Context,
    (secrets, peers): (Arc<dyn SecretStore>, Arc<dyn Peers>),
    (proxy, questions): (Proxy, mpsc::Receiver<Question>),
    dns: Option<Dns>,
) {
    let dns = dns.unwrap_or_default();
    let types = [
        proxy.settings().http.map(|_| ChallengeType::Http),
        proxy.settings().https.map(|_| ChallengeType::TlsAlpn),
        dns.can_publish().then_some(ChallengeType::Dns),
    ];
    let (types, news): (ChallengeTypes, _) = (types.into_iter().flatten().collect(), Arc::new(Notify::new()));
    let registration = Mutex::default();
    let orderer = Arc::new(Orderer { handle: cx.handle.clone(), secrets: secrets.clone(), types, dns, registration });
    cx.supervise(Name::CertificateOrders, (orderer, Orders::default(), news.clone()), |cx, (orderer, orders, news)| {
        Box::pin(orderer.run(cx, orders, news))
    });
    cx.supervise(Name::Challenges, (peers, questions), |cx, (peers, questions)| {
        Box::pin(challenges::serve(&cx.handle, peers, questions))
    });
    cx.supervise(Name::Certificates, (secrets, proxy, news), |cx, (secrets, proxy, news)| {
        Box::pin(present(cx, &**secrets, proxy, news))
    });
}

/// Follows the ledger until the brain stops. It writes no record, so a full disk does not block it.
async fn present(cx: &Context, secrets: &dyn SecretStore, proxy: &Proxy, news: &Notify) -> Result<(), Failure> {
    let (mut store, mut changes) = (Store::default(), cx.handle.changes());
    let (mut hosts, mut presented) = (BTreeMap::new(), None);
    loop {
        changes.mark_unchanged();
        let needs = cx.watch(|view| view.certificate_needs()).await?;
        let has_read = store.read(secrets, &needs).await;
        let next = (store.select(&needs).await, needs.answers);
        if presented.as_ref() != Some(&next) {
            let ((selected, answers), mut all) = (&next, Certificates::default());
            for (host, one) in selected {
                all.hosts.insert(host.clone(), Certificate::new(one.chain.clone(), one.key.clone()));
            }
            all.answers = answers.iter().map(challenges::for_proxy).collect();
            proxy.set_certificates(all);
            presented = Some(next);
        }
        if has_read {
            let request = ClientRequest::Certificates(CertificateChange::Inspected(store.inspections()));
            cx.handle
                .submit(request)
                .await
                .map_err(|error| format!("cannot report the stored certificates: {error}"))?;
        }
        if has_read || hosts != needs.hosts {
            hosts = needs.hosts;
            news.notify_one();
        }
        succeeded();
        if hosts.is_empty() {
            changes.changed().await.or_closed()?;
        } else if let Ok(changed) = timeout(CHECK_INTERVAL, changes.changed()).await {
            changed.or_closed()?;
        }
        sleep(BATCH_DELAY).await;
    }
}
