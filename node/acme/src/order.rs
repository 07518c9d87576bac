//! Creates an order for one host, and takes it through a challenge.

use std::time::Duration;

use instant_acme::{
    AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Identifier, KeyAuthorization, NewOrder,
    Order, OrderStatus,
};
use tokio::time::timeout;

use crate::account::Session;
use crate::retries::{DELAYS, Retries};
use crate::transport::{describe, from_library};
use crate::{Account, Certificate, Dns, Error, ErrorKind, ValidatedOrder, base_name};

/// The longest time that [`Account::order`] takes.
pub const ORDER_TIMEOUT: Duration = VALIDATION_TIMEOUT.saturating_add(crate::issuance::TIMEOUT);
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(420);
/// The number of requests for an order that name the certificate which it replaces.
const REPLACING_MAX: u32 = 2;
const TOKEN_MAX: usize = 256;

/// How the authority validates the host. A failed validation ends the order, so another method needs another order.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum Method<'a> {
    /// On port 80, with the key authorization as the body of the response.
    Http,
    /// On port 443. See [`challenge_certificate`](crate::challenge_certificate).
    TlsAlpn,
    /// With a TXT record, which the order adds and removes itself. Only this method validates a wildcard.
    Dns(&'a Dns),
}

impl Account {
    /// Obtains a certificate with a new key: [`Account::validate`], then [`Account::collect`].
    pub async fn order<F: Future<Output = Result<(), String>>>(
        &self,
        host: &str,
        method: Method<'_>,
        publish: impl FnOnce(String) -> F,
    ) -> Result<Certificate, Error> {
        self.collect(&self.validate(host, method, None, publish).await?).await
    }

    /// Creates an order, and proves control of the host. The authority issues nothing yet.
    ///
    /// `replaced` is the host's certificate from this authority, if it has one.
    ///
    /// `publish` gets the challenge's key authorization, `TOKEN.THUMBPRINT`, which is not secret. The authority is asked
    /// to validate only after it has returned, which it should do once the machines can answer. It is not called if the
    /// authority remembers an earlier validation.
    ///
    /// The future may be dropped at any time.
    pub async fn validate<F: Future<Output = Result<(), String>>>(
        &self,
        host: &str,
        method: Method<'_>,
        replaced: Option<&Certificate>,
        publish: impl FnOnce(String) -> F,
    ) -> Result<ValidatedOrder, Error> {
        if base_name(host)? != host && !matches!(method, Method::Dns(_)) {
            return Err(Error::invalid(format!("the wildcard {host} needs a DNS command or an RFC 2136 server")));
        }
        let steps = async {
            let mut retries = Retries::before_order();
            let (session, mut order) = loop {
                let replaced = replaced.filter(|_| retries.failures() < REPLACING_MAX);
                match self.create(host, replaced.and_then(Certificate::identifier)).await {
                    Ok(created) => break created,
                    Err(error) => retries.after(error).await?,
                }
            };
            if order.state().status == OrderStatus::Pending {
                prove(&session, &mut order, host, method, publish).await?;
            }
            ValidatedOrder::new(self, host, order.url())
        };
        let late = format!("the authority did not validate the host within {} s", VALIDATION_TIMEOUT.as_secs());
        timeout(VALIDATION_TIMEOUT, steps).await.unwrap_or_else(|_| Err(Error::new(ErrorKind::Unreachable, late)))
    }

    async fn create(
        &self,
        host: &str,
        replaced: Option<CertificateIdentifier<'static>>,
    ) -> Result<(Session, Order), Error> {
        let session = self.connect().await?;
        let names = [Identifier::Dns(host.to_owned())];
        if let Some(replaced) = replaced {
            match session.account.new_order(&NewOrder::new(&names).replaces(replaced)).await.map_err(from_library) {
                // The authority has no renewal information, or another order or account has the certificate.
                Err(error) if error.kind == ErrorKind::Refused => {}
                result => return Ok((session, result?)),
            }
        }
        let order = session.account.new_order(&NewOrder::new(&names)).await.map_err(from_library)?;
        Ok((session, order))
    }
}

async fn prove<F: Future<Output = Result<(), String>>>(
    session: &Session,
    order: &mut Order,
    host: &str,
    method: Method<'_>,
    publish: impl FnOnce(String) -> F,
) -> Result<(), Error> {
    let (kind, label, advice) = match method {
        Method::Http => (ChallengeType::Http01, "HTTP-01", "its DNS records must lead to port 80 of the machines"),
        Method::TlsAlpn => {
            (ChallengeType::TlsAlpn01, "TLS-ALPN-01", "its DNS records must lead to port 443 of the machines")
        }
        Method::Dns(_) => (ChallengeType::Dns01, "DNS-01", "its name servers must serve the TXT record"),
    };
    let mut retries = Retries::within_order();
    while let Some(Err(error)) = order.authorizations().next().await.map(|fetched| fetched.map(drop)) {
        retries.after(from_library(error)).await?;
    }
    let mut record = None;
    if let Some(response) = response(order, &kind, label).await? {
        publish(response.as_str().to_owned()).await.map_err(Error::publication)?;
        if let Method::Dns(dns) = method {
            record = Some(dns.publish(base_name(host)?, response.dns_value()).await?);
        }
        let mut retries = Retries::within_order();
        while let Err(error) = start(order, &kind, retries.failures() > 0).await {
            retries.after(from_library(error)).await?;
        }
    }
    let status = wait_for_validation(session, order).await;
    if let Some(record) = record {
        record.remove().await;
    }
    if status? != OrderStatus::Invalid {
        return Ok(());
    }
    let cause = failure(order).await;
    Err(Error::new(ErrorKind::Validation, format!("{host} failed the {label} validation ({advice}): {cause}")))
}

/// The response to the challenge of a fetched authorization, or `None` if that needs none.
async fn response(order: &mut Order, kind: &ChallengeType, label: &str) -> Result<Option<KeyAuthorization>, Error> {
    let mut authorizations = order.authorizations();
    let authorization = authorizations.next().await.transpose().map_err(from_library)?;
    let mut authorization = authorization.ok_or_else(|| Error::refused("the order has no authorization"))?;
    if authorization.status != AuthorizationStatus::Pending {
        return Ok(None);
    }
    let offered = authorization.challenge(kind.clone());
    let offered = offered.ok_or_else(|| Error::refused(format!("the authority does not offer {label}")))?;
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    if !(1..=TOKEN_MAX).contains(&offered.token.len()) || !offered.token.bytes().all(is_base64) {
        return Err(Error::refused("the authority's challenge has an invalid token"));
    }
    Ok(Some(offered.key_authorization()))
}

/// Asks the authority to validate, unless it has started. A request that seemed to fail may have started it, and so may
/// a machine that has died.
async fn start(order: &mut Order, kind: &ChallengeType, is_repeat: bool) -> Result<(), instant_acme::Error> {
    let mut authorizations = order.authorizations();
    let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(()) };
    if is_repeat {
        authorization.refresh().await?;
    }
    let is_idle = authorization.status == AuthorizationStatus::Pending
        && authorization.challenges.iter().all(|offered| offered.status == ChallengeStatus::Pending);
    match authorization.challenge(kind.clone()) {
        Some(mut offered) if is_idle => offered.set_ready().await,
        _ => Ok(()),
    }
}

/// The caller's timeout bounds the wait.
async fn wait_for_validation(session: &Session, order: &mut Order) -> Result<OrderStatus, Error> {
    let mut polls = DELAYS;
    while order.state().status == OrderStatus::Pending {
        session.pause(&mut polls).await;
        refresh(order).await?;
    }
    Ok(order.state().status)
}

pub(crate) async fn refresh(order: &mut Order) -> Result<(), Error> {
    let mut retries = Retries::within_order();
    while let Err(error) = order.refresh().await.map(drop) {
        retries.after(from_library(error)).await?;
    }
    Ok(())
}

/// The authority's reason for an invalid order. That of the challenge is more specific than that of the order.
pub(crate) async fn failure(order: &mut Order) -> String {
    let mut problem = order.state().error.clone();
    if let Some(Ok(mut authorization)) = order.authorizations().next().await
        && let Ok(state) = authorization.refresh().await
    {
        problem = state.challenges.iter().find_map(|challenge| challenge.error.clone()).or(problem);
    }
    problem.as_ref().map_or_else(|| "the authority gave no reason".to_owned(), describe)
}
