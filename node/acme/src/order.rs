//! Takes one order for one host from its creation, through a challenge, to the certificate.

use std::time::Duration;

use instant_acme::{AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, NewOrder, Order, OrderStatus};
use rialto_primitives::Backoff;
use tokio::time::{sleep, timeout};

use crate::authority::signing_request;
use crate::transport::{describe, from_library};
use crate::{Account, Certificate, Dns, Error, ErrorKind, base_name};

/// The longest time that [`Account::order`] takes.
pub const ORDER_TIMEOUT: Duration = Duration::from_secs(600);
const POLLS: Backoff = Backoff::from_ms(250, 5_000);
/// The number of polls in a row that may fail to reach the authority.
const POLL_FAILURES_MAX: u32 = 5;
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
    /// Obtains a certificate with a new key. It creates at most one order.
    ///
    /// `publish` gets the challenge's key authorization, `TOKEN.THUMBPRINT`, which is not secret. The authority is asked
    /// to validate only after it has returned, which it should do once the machines can answer. It is not called if the
    /// authority remembers an earlier validation.
    ///
    /// The future may be dropped at any time.
    pub async fn order<F: Future<Output = Result<(), String>>>(
        &self,
        host: &str,
        method: Method<'_>,
        publish: impl FnOnce(String) -> F,
    ) -> Result<Certificate, Error> {
        if base_name(host)? != host && !matches!(method, Method::Dns(_)) {
            return Err(Error::invalid(format!("the wildcard {host} needs a DNS command or an RFC 2136 server")));
        }
        let steps = async {
            let (account, names) = (self.connect().await?, [Identifier::Dns(host.to_owned())]);
            let mut order = account.new_order(&NewOrder::new(&names)).await.map_err(from_library)?;
            if order.state().status == OrderStatus::Pending {
                validate(&mut order, host, method, publish).await?;
            }
            finalize(&mut order, host).await
        };
        let late = format!("the authority did not complete the order within {} s", ORDER_TIMEOUT.as_secs());
        timeout(ORDER_TIMEOUT, steps).await.unwrap_or_else(|_| Err(Error::new(ErrorKind::Unreachable, late)))
    }
}

async fn validate<F: Future<Output = Result<(), String>>>(
    order: &mut Order,
    host: &str,
    method: Method<'_>,
    publish: impl FnOnce(String) -> F,
) -> Result<(), Error> {
    let (kind, label) = match method {
        Method::Http => (ChallengeType::Http01, "HTTP-01"),
        Method::TlsAlpn => (ChallengeType::TlsAlpn01, "TLS-ALPN-01"),
        Method::Dns(_) => (ChallengeType::Dns01, "DNS-01"),
    };
    let mut authorizations = order.authorizations();
    let authorization = authorizations.next().await.transpose().map_err(from_library)?;
    let mut authorization = authorization.ok_or_else(|| Error::refused("the order has no authorization"))?;
    let mut record = None;
    if authorization.status == AuthorizationStatus::Pending {
        // An authority may return the pending order of a machine that has died, whose validation may have started.
        let is_started = authorization.challenges.iter().any(|offered| offered.status != ChallengeStatus::Pending);
        let offered = authorization.challenge(kind);
        let mut offered = offered.ok_or_else(|| Error::refused(format!("the authority does not offer {label}")))?;
        let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        if !(1..=TOKEN_MAX).contains(&offered.token.len()) || !offered.token.bytes().all(is_base64) {
            return Err(Error::refused("the authority's challenge has an invalid token"));
        }
        let response = offered.key_authorization();
        publish(response.as_str().to_owned()).await.map_err(Error::publication)?;
        if let Method::Dns(dns) = method {
            record = Some(dns.publish(base_name(host)?, response.dns_value()).await?);
        }
        if !is_started {
            match offered.set_ready().await {
                // A challenge that has already failed makes the order invalid, which is reported below.
                Ok(()) | Err(instant_acme::Error::Api(_)) => {}
                Err(error) => return Err(from_library(error)),
            }
        }
    }
    let status = wait_while(order, OrderStatus::Pending).await;
    if let Some(record) = record {
        record.remove().await;
    }
    if status? != OrderStatus::Invalid {
        return Ok(());
    }
    let cause = failure(order).await;
    let advice = match method {
        Method::Http => "its DNS records must lead to port 80 of the machines",
        Method::TlsAlpn => "its DNS records must lead to port 443 of the machines",
        Method::Dns(_) => "its name servers must serve the TXT record",
    };
    Err(Error::new(ErrorKind::Validation, format!("{host} failed the {label} validation ({advice}): {cause}")))
}

async fn finalize(order: &mut Order, host: &str) -> Result<Certificate, Error> {
    let (request, key) = signing_request(host)?;
    order.finalize_csr(&request).await.map_err(from_library)?;
    if wait_while(order, OrderStatus::Processing).await? != OrderStatus::Valid {
        return Err(Error::refused(format!("the authority did not issue the certificate: {}", failure(order).await)));
    }
    let chain = order.certificate().await.map_err(from_library)?.unwrap_or_default();
    let unusable = |cause: String| Error::refused(format!("the authority's certificate is unusable: {cause}"));
    let certificate = Certificate::from_pem(format!("{key}{chain}").as_bytes());
    let certificate = certificate.map_err(|error| unusable(error.to_string()))?;
    if certificate.covers(host) { Ok(certificate) } else { Err(unusable(format!("it does not cover {host}"))) }
}

/// Polls until the order leaves `status`. The order's timeout bounds the wait.
async fn wait_while(order: &mut Order, status: OrderStatus) -> Result<OrderStatus, Error> {
    let mut polls = POLLS;
    let mut failures = 0;
    while order.state().status == status {
        sleep(polls.fail()).await;
        match order.refresh().await.map_err(from_library) {
            Ok(_) => failures = 0,
            Err(error) if error.kind == ErrorKind::Unreachable && failures < POLL_FAILURES_MAX => failures += 1,
            Err(error) => return Err(error),
        }
    }
    Ok(order.state().status)
}

/// The authority's reason for an invalid order. That of the challenge is more specific than that of the order.
async fn failure(order: &mut Order) -> String {
    let mut problem = order.state().error.clone();
    if let Some(Ok(mut authorization)) = order.authorizations().next().await
        && let Ok(state) = authorization.refresh().await
    {
        problem = state.challenges.iter().find_map(|challenge| challenge.error.clone()).or(problem);
    }
    problem.as_ref().map_or_else(|| "the authority gave no reason".to_owned(), describe)
}
