//! Takes a validated order to its certificate. Any machine can continue this step, as often as it is necessary.

use std::time::{Duration, UNIX_EPOCH};

use instant_acme::{Order, OrderStatus};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::account::Session;
use crate::authority::{new_key, signing_request};
use crate::order::{failure, refresh};
use crate::retries::{DELAYS, Retries};
use crate::transport::from_library;
use crate::{Account, Certificate, Error, ErrorKind};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(180);
/// The age from which an order that the authority keeps refusing is given up, in seconds.
const REFUSED_S_MAX: u64 = 3_600;

/// An order whose host is validated, with the new key of its certificate.
///
/// An authority issues few certificates for a host. A caller that stores this value as a secret before
/// [`Account::collect`] loses none of them.
#[derive(Clone, Serialize, Deserialize)]
pub struct ValidatedOrder {
    /// The fingerprint of the account.
    account: String,
    host: String,
    url: String,
    /// In PEM format.
    key: String,
    validated_at: u64,
}

impl ValidatedOrder {
    pub(crate) fn new(account: &Account, host: &str, url: &str) -> Result<Self, Error> {
        let account = account.fingerprint();
        Ok(Self { account, host: host.into(), url: url.into(), key: new_key()?, validated_at: now() })
    }

    /// Whether this account can collect the certificate.
    pub fn belongs_to(&self, account: &Account) -> bool {
        self.account == account.fingerprint()
    }
}

impl Account {
    /// Has the certificate issued unless it exists, and downloads it. Another call may succeed after any error but
    /// [`ErrorKind::Abandoned`].
    pub async fn collect(&self, validated: &ValidatedOrder) -> Result<Certificate, Error> {
        let late = format!("the authority did not issue the certificate within {} s", TIMEOUT.as_secs());
        let result = timeout(TIMEOUT, self.continue_order(validated)).await;
        result.unwrap_or_else(|_| Err(Error::new(ErrorKind::Unreachable, late))).map_err(|error| {
            let is_old = now().abs_diff(validated.validated_at) > REFUSED_S_MAX;
            if is_old && error.kind == ErrorKind::Refused { Error::new(ErrorKind::Abandoned, error) } else { error }
        })
    }

    async fn continue_order(&self, validated: &ValidatedOrder) -> Result<Certificate, Error> {
        let mut retries = Retries::within_order();
        let (session, mut order) = loop {
            match self.open(&validated.url).await {
                Ok(opened) => break opened,
                Err(error) => retries.after(error).await?,
            }
        };
        let request = signing_request(&validated.host, &validated.key)?;
        let mut retries = Retries::within_order();
        let mut polls = DELAYS;
        let mut is_finalized = false;
        loop {
            match order.state().status {
                OrderStatus::Ready if !is_finalized => match order.finalize_csr(&request).await {
                    Ok(()) => is_finalized = true,
                    // The authority may have acted on the request.
                    Err(error) => {
                        retries.after(from_library(error)).await?;
                        refresh(&mut order).await?;
                    }
                },
                OrderStatus::Valid => match download(&mut order, validated).await {
                    Ok(certificate) => return Ok(certificate),
                    Err(error) => {
                        retries.after(error).await?;
                        refresh(&mut order).await?;
                    }
                },
                OrderStatus::Invalid => {
                    let message = format!("the authority did not issue the certificate: {}", failure(&mut order).await);
                    return Err(Error::new(ErrorKind::Abandoned, message));
                }
                // A replica may show an earlier status.
                _ => {
                    session.pause(&mut polls).await;
                    refresh(&mut order).await?;
                }
            }
        }
    }

    async fn open(&self, url: &str) -> Result<(Session, Order), Error> {
        let session = self.connect().await?;
        let order = session.account.order(url.to_owned()).await.map_err(from_library)?;
        Ok((session, order))
    }
}

async fn download(order: &mut Order, ValidatedOrder { host, key, .. }: &ValidatedOrder) -> Result<Certificate, Error> {
    let chain = order.certificate().await.map_err(from_library)?.unwrap_or_default();
    let unusable = |cause: String| Error::refused(format!("the authority's certificate is unusable: {cause}"));
    let certificate = Certificate::from_pem(format!("{key}{chain}").as_bytes());
    let certificate = certificate.map_err(|error| unusable(error.to_string()))?;
    if certificate.covers(host) { Ok(certificate) } else { Err(unusable(format!("it does not cover {host}"))) }
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
