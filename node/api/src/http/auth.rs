//! Authentication middleware. The transport of a request determines which credentials it needs.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State as Shared};
use axum::http::{Extensions, HeaderMap, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::token::{Authority, TOKEN_PREFIX};
use rialto_protocol::view::TokenFault;
use tokio_util::sync::CancellationToken;

use super::caller::Credential;
use super::connection::Connection;
use super::error::Problem;
use super::lifetime::task_ended;
use super::principal::Identity;
use super::token::Token;
use super::validity::{Validity, verified};
use crate::audit::Trail;

/// The transport that a request arrived on. The listener stores it in the request's extensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// The Unix socket, with the name of the connecting user.
    Socket(&'static str),
    Tcp,
    Mesh(PeerId),
}

/// Marks a TCP request that arrived over TLS, in the request's extensions. Its `Host` may be any name, because the
/// client has checked that name against the certificate.
#[derive(Clone, Copy, Debug)]
pub struct OverTls;

/// The settings for authenticating TCP requests.
#[derive(Debug)]
pub struct Authenticator {
    /// The machine's name, which the `Host` header may carry in addition to `localhost` and IP addresses.
    pub machine: String,
    pub token: Option<Token>,
}

/// Attaches an [`Identity`] and a valid [`Credential`] to the request, or rejects the request.
pub async fn authenticate(
    Shared((authenticator, validity)): Shared<(Arc<Authenticator>, Arc<Validity>)>,
    mut request: Request,
    next: Next,
) -> Response {
    let identified = match authenticator.identify(request.extensions(), request.uri(), request.headers()) {
        Ok(Some(found)) => {
            let checked = validity.check(&found.1.authority, None).await;
            // An expired or revoked token still proves its user's name. Anybody can sign a foreign one.
            let is_genuine = checked.as_ref().err().is_none_or(|problem| {
                problem.body().code == ErrorCode::Unauthorized && *problem != Problem::from(TokenFault::Invalid)
            });
            if is_genuine {
                Trail::of(request.extensions()).authenticate(&found.1.authority);
            }
            checked.map(|()| Some(found))
        }
        other => other,
    };
    if let (Ok(None) | Err(_), Some(connection)) = (&identified, request.extensions().get::<Connection>()) {
        connection.release();
    }
    match identified {
        Ok(Some((identity, credential))) => {
            request.extensions_mut().insert(identity);
            request.extensions_mut().insert(credential);
        }
        Ok(None) => {}
        Err(problem) => return problem.into_response(),
    }
    next.run(request).await
}

/// The credential of a party that may do everything.
fn operator(identity: Identity) -> (Identity, Credential) {
    (identity, Credential::new(Authority::Operator { user: identity.name() }))
}

/// The credential of a signed token. Only its signature is checked here.
fn token_holder(text: &str) -> Result<(Identity, Credential), Problem> {
    let grant = verified(text).ok_or(TokenFault::Invalid)?;
    Ok((Identity::Token, Credential::new(Authority::Token(Arc::new(grant)))))
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

impl Authenticator {
    /// Returns `None` for the health check, the TLS root and the dashboard's files over TCP, which need no credentials.
    fn identify(
        &self,
        extensions: &Extensions,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<Option<(Identity, Credential)>, Problem> {
        if let Some(credential) = extensions.get::<Credential>() {
            return match credential.ended.as_ref().is_some_and(CancellationToken::is_cancelled) {
                true => Err(task_ended()),
                false => Ok(Some((Identity::Token, credential.clone()))),
            };
        }
        let signed = bearer(headers).filter(|token| token.starts_with(TOKEN_PREFIX));
        let found = match extensions.get::<Transport>().copied() {
            None => return Err(Problem::new(ErrorCode::Unauthorized, "the request is not authenticated")),
            Some(Transport::Socket(user)) => match signed {
                Some(token) => token_holder(token)?,
                None => operator(Identity::Administrator(user)),
            },
            Some(Transport::Mesh(peer)) => match Credential::forwarded(headers)? {
                Some(credential) => (Identity::Peer(peer), credential),
                None => operator(Identity::Peer(peer)),
            },
            Some(Transport::Tcp) => {
                self.check_host(uri, headers, extensions.get::<OverTls>().is_some())?;
                match signed {
                    _ if uri.path() == "/v1/healthz" => return Ok(None),
                    _ if uri.path() == "/v1/tls" => return Ok(None),
                    _ if crate::sign_on::is_public(uri.path()) => return Ok(None),
                    _ if uri.path().starts_with(crate::sources::hooks::PATH_PREFIX) => return Ok(None),
                    _ if crate::dashboard::assets::serves(uri.path()) => return Ok(None),
                    Some(token) => token_holder(token)?,
                    None => self.check_token(headers).map(|()| operator(Identity::Token))?,
                }
            }
        };
        Ok(Some(found))
    }

    /// Checks `Host` and `Origin`. This blocks DNS rebinding, and cross-origin requests from the browser of a user who
    /// holds the token.
    fn check_host(&self, uri: &Uri, headers: &HeaderMap, is_tls: bool) -> Result<(), Problem> {
        let one = |name| {
            let mut values = headers.get_all(name).iter();
            match (values.next(), values.next()) {
                (None, _) => Ok(None),
                (Some(value), None) => value.to_str().map(Some).map_err(|_| ()),
                (Some(_), Some(_)) => Err(()),
            }
        };
        let denied = |what: &str, text: &str| {
            let hint = format!("use an IP address, localhost or {}", self.machine);
            Err(Problem::new(ErrorCode::Denied, format!("{what} `{text}` does not name this machine"))
                .at(what)
                .hint(hint))
        };
        let host = match (uri.authority(), one(header::HOST)) {
            (Some(authority), Ok(_)) => authority.as_str(),
            (None, Ok(Some(host))) => host,
            _ => return denied("Host", ""),
        };
        if !is_tls && !self.is_this_machine(host) {
            return denied("Host", host);
        }
        match one(header::ORIGIN) {
            Ok(None) => Ok(()),
            Ok(Some(origin)) if origin.strip_prefix("http://").is_some_and(|from| from.eq_ignore_ascii_case(host)) => {
                Ok(())
            }
            Ok(Some(origin)) if origin.strip_prefix("https://").is_some_and(|from| from.eq_ignore_ascii_case(host)) => {
                Ok(())
            }
            Ok(Some(origin)) => denied("Origin", origin),
            Err(()) => denied("Origin", ""),
        }
    }

    fn is_this_machine(&self, host: &str) -> bool {
        let name = match host.strip_prefix('[') {
            Some(rest) => match rest.split_once(']') {
                Some((address, port)) if port.is_empty() || is_port(port.strip_prefix(':')) => address,
                _ => return false,
            },
            None => match host.split_once(':') {
                Some((name, port)) if is_port(Some(port)) => name,
                Some(_) => return false,
                None => host,
            },
        };
        let in_dns = format!("{}.machine.rialto.internal", self.machine);
        name.parse::<IpAddr>().is_ok()
            || [self.machine.as_str(), "localhost", &in_dns].iter().any(|known| name.eq_ignore_ascii_case(known))
    }

    fn check_token(&self, headers: &HeaderMap) -> Result<(), Problem> {
        match (bearer(headers), &self.token) {
            (Some(presented), Some(token)) if token.is(presented) => Ok(()),
            (Some(_), _) => Err(Problem::new(ErrorCode::Unauthorized, "the API token is not valid for this peer")),
            (None, _) => Err(Problem::new(ErrorCode::Unauthorized, "requests over TCP require an API token")
                .hint("send `Authorization: Bearer TOKEN` with a token from `rialto token create`, or the peer's DATA/api-token")),
        }
    }
}

fn is_port(text: Option<&str>) -> bool {
    text.is_some_and(|text| text.bytes().all(|b| b.is_ascii_digit()) && text.parse::<u16>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authenticator() -> Authenticator {
        Authenticator { machine: "m1".into(), token: Some(Token::of("secret").unwrap()) }
    }

    impl Authenticator {
        fn identity(
            &self,
            transport: Option<Transport>,
            uri: &Uri,
            headers: &HeaderMap,
        ) -> Result<Option<Identity>, Problem> {
            let mut extensions = Extensions::new();
            if let Some(transport) = transport {
                extensions.insert(transport);
            }
            Ok(self.identify(&extensions, uri, headers)?.map(|(identity, _)| identity))
        }
    }

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        let pair = |(name, value): &(&str, &str)| {
            (header::HeaderName::from_bytes(name.as_bytes()).unwrap(), value.parse().unwrap())
        };
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn the_socket_and_the_mesh_need_no_token() {
        let peer = PeerId([7; 32]);
        let cases = [
            (Some(Transport::Socket("alice")), Some(Identity::Administrator("alice"))),
            (Some(Transport::Mesh(peer)), Some(Identity::Peer(peer))),
        ];
        for (transport, identity) in cases {
            assert_eq!(
                authenticator().identity(transport, &"/v1/status".parse().unwrap(), &HeaderMap::new()),
                Ok(identity)
            );
        }
        assert!(authenticator().identity(None, &"/v1/status".parse().unwrap(), &HeaderMap::new()).is_err());
    }

    #[test]
    fn tcp_requires_a_token_a_local_host_and_the_same_origin() {
        let ok = ("authorization", "Bearer secret");
        let host = ("host", "127.0.0.1:7480");
        type Headers<'a> = &'a [(&'a str, &'a str)];
        let cases: &[(&str, Headers, u16)] = &[
            ("/v1/status", &[host, ok], 200),
            ("/v1/status", &[host, ("authorization", "bearer secret")], 200),
            ("/v1/status", &[host], 401),
            ("/v1/status", &[host, ("authorization", "Bearer other")], 401),
            ("/v1/status", &[host, ("authorization", "Bearer ")], 401),
            ("/v1/status", &[host, ("authorization", "Basic secret")], 401),
            ("/v1/healthz", &[host], 200),
            ("/v1/healthzz", &[host], 401),
            ("/v1/healthz", &[("host", "evil.example")], 403),
            ("/v1/status", &[ok], 403),
            ("/v1/status", &[("host", "localhost"), ok], 200),
            ("/v1/status", &[("host", "[::1]:80"), ok], 200),
            ("/v1/status", &[("host", "M1:7480"), ok], 200),
            ("/v1/status", &[("host", "m1.machine.rialto.internal"), ok], 200),
            ("/v1/status", &[("host", "m1.evil.example"), ok], 403),
            ("/v1/status", &[("host", "127.0.0.1:evil"), ok], 403),
            ("/v1/status", &[("host", "127.0.0.1:99999"), ok], 403),
            ("/v1/status", &[("host", "[::1]evil"), ok], 403),
            ("/v1/status", &[host, ok, ("origin", "http://127.0.0.1:7480")], 200),
            ("/v1/status", &[host, ok, ("origin", "http://127.0.0.1:8080")], 403),
            ("/v1/status", &[host, ok, ("origin", "http://evil.example")], 403),
            ("/v1/status", &[host, ok, ("origin", "null")], 403),
            ("http://evil.example/v1/status", &[host, ok], 403),
        ];
        for (uri, pairs, status) in cases {
            let got = authenticator().identity(Some(Transport::Tcp), &uri.parse().unwrap(), &headers(pairs));
            assert_eq!(got.map_or_else(|problem| problem.status().as_u16(), |_| 200), *status, "{uri} {pairs:?}");
        }
    }

    #[test]
    fn tcp_is_closed_without_a_configured_token() {
        let authenticator = Authenticator { machine: "m1".into(), token: None };
        let headers = headers(&[("host", "localhost"), ("authorization", "Bearer ")]);
        assert!(authenticator.identity(Some(Transport::Tcp), &"/v1/status".parse().unwrap(), &headers).is_err());
    }
}
