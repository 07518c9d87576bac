//! Takes one order from its announcement to the stored certificate.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_acme::{Account, Certificate, Dns, Error, ErrorKind, Method, ValidatedOrder};
use rialto_node_api::SecretStore;
use rialto_node_driver::handle::Handle;
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::certificate::{
    ACCOUNT_SECRET, CertificateChange, ChallengeType, ChallengeTypes, Order, OrderEnd, host_secret, order_secret,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::RETRY_DELAY;
use super::store::Ordered;

pub(super) struct Orderer {
    pub handle: Handle,
    pub secrets: Arc<dyn SecretStore>,
    pub types: ChallengeTypes,
    pub dns: Dns,
    /// Held while an order replaces a lost account, so that the other orders create no further ones.
    pub registration: Mutex<()>,
}

/// The value of the secret with an order whose certificate may have been issued, as JSON.
#[derive(Serialize, Deserialize)]
struct Unfinished {
    replaces: u64,
    is_forced: bool,
    order: ValidatedOrder,
}

impl Orderer {
    /// Announces an order, and places it unless another machine was earlier or the host has no address. It fails only if
    /// the brain has stopped.
    pub async fn order(self: Arc<Self>, order: Order, announce: Duration) -> Result<(), RequestError> {
        self.record(CertificateChange::Begin(order.clone())).await?;
        let look = async {
            if order.challenge != ChallengeType::Dns {
                self.look(&order.host).await;
            }
        };
        tokio::join!(sleep(announce), look);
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
        let account = self.account().await?;
        if account.directory().url != order.policy.directory {
            return Err(OrderEnd::Failed("the account is at another directory; run `rialto route acme retry`".into()));
        }
        let unfinished = self.read::<Unfinished>(order_secret(&order.host)).await;
        let unfinished = unfinished.map_err(|error| failed("read the earlier order", error))?.filter(|earlier| {
            // The key of an order from before a forced renewal is not a new one.
            earlier.replaces == order.replaces
                && earlier.is_forced == order.is_forced
                && earlier.order.belongs_to(&account)
        });
        let validated = match unfinished {
            Some(earlier) => earlier.order,
            None => self.validate(&account, order).await?,
        };
        let certificate = match account.collect(&validated).await {
            Ok(certificate) => certificate,
            Err(error) => return Err(self.failure(&account, order, error, false).await),
        };
        let directory = order.policy.directory.clone();
        let namespace = Some(order.namespace.clone());
        let stored =
            self.write(host_secret(&order.host), &Ordered { directory, namespace, pem: certificate.to_pem() }).await;
        stored.map_err(|error| failed("store the certificate", error))?;
        self.drop_unfinished(order).await;
        Ok(certificate.not_after.saturating_mul(1000))
    }

    /// Stores the validated order with its key, so that any machine can continue it.
    async fn validate(&self, account: &Account, order: &Order) -> Result<ValidatedOrder, OrderEnd> {
        let method = match order.challenge {
            ChallengeType::Http => Method::Http,
            ChallengeType::TlsAlpn => Method::TlsAlpn,
            ChallengeType::Dns if self.dns.can_publish() => Method::Dns(&self.dns),
            other => return Err(OrderEnd::ChallengeFailed(format!("its settings no longer allow {other}"))),
        };
        let publish = |key_authorization| async move {
            if order.challenge == ChallengeType::Dns {
                return Ok(());
            }
            let host = order.host.clone();
            self.record(CertificateChange::Answer { host, key_authorization }).await.map_err(|error| error.to_string())
        };
        let replaced = if order.is_renewal { self.stored(&order.host).await } else { None };
        let validated = match account.validate(&order.host, method, replaced.as_ref(), publish).await {
            Ok(validated) => validated,
            Err(error) => return Err(self.failure(account, order, error, true).await),
        };
        let unfinished = Unfinished { replaces: order.replaces, is_forced: order.is_forced, order: validated };
        self.write(order_secret(&order.host), &unfinished).await.map_err(|error| failed("store the order", error))?;
        Ok(unfinished.order)
    }

    /// Prepares the next attempt, and says how this one has ended.
    async fn failure(&self, account: &Account, order: &Order, error: Error, is_validating: bool) -> OrderEnd {
        let message = error.to_string();
        let retry_after_ms = error.retry_after.map(|delay| delay.as_millis() as u64);
        match error.kind {
            ErrorKind::UnknownAccount => match self.replace(account, &order.policy.contact).await {
                Ok(()) => OrderEnd::Failed(format!("{message}; the cluster has created another account")),
                Err(end) => end,
            },
            ErrorKind::Abandoned => {
                self.drop_unfinished(order).await;
                // The authority may refuse every certificate for the host, so this counts as a failed validation.
                OrderEnd::ChallengeFailed(message)
            }
            _ if retry_after_ms.is_some() => OrderEnd::Limited { message, retry_after_ms },
            ErrorKind::RateLimited => OrderEnd::Limited { message, retry_after_ms },
            _ if error.is_passing() || !is_validating => OrderEnd::Failed(message),
            // A directory also refuses a type of challenge that it does not offer.
            ErrorKind::Validation | ErrorKind::Publication | ErrorKind::Refused => OrderEnd::ChallengeFailed(message),
            _ => OrderEnd::Failed(message),
        }
    }

    /// Replaces an account that the authority has lost, unless an administrator or another order was earlier.
    async fn replace(&self, lost: &Account, contact: &str) -> Result<(), OrderEnd> {
        let _registration = self.registration.lock().await;
        if self.account().await?.encode() != lost.encode() {
            return Ok(());
        }
        let created = lost.replacement(contact).await;
        let created = created.map_err(|error| failed("replace the account that the authority has lost", error))?;
        if self.account().await?.encode() == lost.encode() {
            let stored = self.secrets.put(ACCOUNT_SECRET.into(), Some(created.encode())).await;
            stored.map_err(|error| failed("store the new account", error))?;
            tracing::warn!("the ACME authority has lost the account; created another one");
        }
        Ok(())
    }

    async fn account(&self) -> Result<Account, OrderEnd> {
        let stored =
            self.secrets.read(ACCOUNT_SECRET.into()).await.map_err(|error| failed("read the account", error))?;
        let stored = stored.ok_or_else(|| failed("read the account", "run `rialto route acme retry`"))?;
        Account::decode(&stored).map_err(|error| failed("read the account", error))
    }

    /// The ordered certificate of a host.
    pub async fn stored(&self, host: &str) -> Option<Certificate> {
        let ordered = self.read::<Ordered>(host_secret(host)).await.ok()??;
        Certificate::from_pem(ordered.pem.as_bytes()).ok()
    }

    /// The keeper of certificates removes what this leaves behind.
    async fn drop_unfinished(&self, order: &Order) {
        self.secrets.put(order_secret(&order.host), None).await.ok();
    }

    /// A value that cannot be parsed counts as missing.
    async fn read<T: DeserializeOwned>(&self, name: String) -> Result<Option<T>, RequestError> {
        Ok(self.secrets.read(name).await?.and_then(|value| serde_json::from_slice(&value).ok()))
    }

    async fn write(&self, name: String, value: &(impl Serialize + Sync)) -> Result<(), String> {
        let value = serde_json::to_vec(value).map_err(|error| error.to_string())?;
        self.secrets.put(name, Some(value)).await.map(drop).map_err(|error| error.to_string())
    }

    pub async fn record(&self, change: CertificateChange) -> Result<(), RequestError> {
        self.handle.submit(ClientRequest::Certificates(change)).await.map(drop)
    }
}

fn failed(what: &str, cause: impl Display) -> OrderEnd {
    OrderEnd::Failed(format!("cannot {what}: {cause}"))
}
