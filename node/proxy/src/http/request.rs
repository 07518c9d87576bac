//! The checks of a request, the decision about it, and its form for a backend.

use std::borrow::Cow;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Request, Response, StatusCode, Version};

use super::client::Client;
use super::compress::Wish;
use super::forward::{self, Outbound};
use super::gate::Original;
use super::headers::{self, Origin};
use super::response::{Content, Outgoing, Record, Refusal, redirect};
use super::routes::{Route, Routes};
use super::upload::{Source, Upload};
use super::{MAX_TARGET, path};
use crate::table::Redirect;

/// hyper enforces the same number for HTTP/1.
const MAX_HEADERS: usize = 100;
const CHALLENGES: &str = "/.well-known/acme-challenge/";
/// The path at which load balancers check the proxy itself.
const HEALTH: &str = "/.rialto/health";

pub(super) async fn handle(mut record: Record, request: Request<Source>) -> Result<Response<Outgoing>, Infallible> {
    let (head, body) = request.into_parts();
    let (is_http1, is_head) = (head.version < Version::HTTP_2, head.method == Method::HEAD);
    let upload = Upload::new(body);
    record.describe(&head);
    let (mut response, is_broken) = match respond(&mut record, head, &upload).await {
        Ok(response) => (response, false),
        Err(refusal) => {
            record.explain(refusal);
            (refusal.to_response(), refusal.status == StatusCode::BAD_REQUEST)
        }
    };
    let is_last = is_broken || !upload.is_read() || record.client.worker.proxy.draining_since.get().is_some();
    if is_http1 && is_last && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if let (true, Content::Fixed(text)) = (is_head, response.body_mut()) {
        text.clear();
    }
    Ok(record.finish(response))
}

async fn respond(record: &mut Record, mut head: Parts, upload: &Upload) -> Result<Response<Content>, Refusal> {
    if record.is_ambiguous {
        return Err(Refusal::AMBIGUOUS);
    }
    check(&mut head, upload)?;
    if let Some(response) = answer_probe(&head) {
        record.omit();
        return Ok(response);
    }

    let authority = authority(&head)?;
    let host = host_name(&authority).ok_or(Refusal::BAD_HOST)?;
    let token = challenge_token(&head);
    if let Some(token) = token
        && !record.client.worker.routes().of_host(&host).iter().any(|route| is_passed_through(route))
        && let Some(answer) = record.client.worker.proxy.hooks.challenge(&host, token).await
    {
        return Ok(Response::new(Content::Fixed(answer.into())));
    }

    let client = record.client.clone();
    let (route, origin, gated) = {
        let routes = client.worker.routes();
        let origin = Origin::new(&client, &head.headers, &routes.trusted_proxies);
        record.set_origin(origin.address);

        let canonical = path::canonical(head.uri.path()).ok_or(Refusal::BAD_TARGET)?;
        let route = routes.of_host(&host).iter().find(|route| path::is_under(&canonical, &route.prefix));
        let route = route.ok_or(Refusal::NO_ROUTE)?;
        record.route = Some(route.clone());
        if is_misdirected(&client, &routes, route, &host) {
            return Err(Refusal::MISDIRECTED);
        }

        let is_served = origin.is_https || route.rules.plain_http || is_passed_through(route);
        if !is_served && let Some(port) = client.accepted.https_port {
            return if token.is_some() { Err(Refusal::NO_ROUTE) } else { Ok(redirect_to_https(&host, port, &head)) };
        }

        let gated = routes.admit(route, &host, head.uri.path(), origin.address, &head.headers)?;
        (route.clone(), origin, gated)
    };

    let redirection = route.rules.redirect.as_ref().map(|rule| follow(rule, &route, &head)).transpose()?;
    if gated.is_empty()
        && let Some(response) = redirection
    {
        return Ok(response);
    }

    upload.limit(route.rules.max_body)?;
    record.wish = route.rules.compress.then(|| Box::new(Wish::new(&head)));
    // The gates are asked about the request as the client sent it, and `prepare` consumes that.
    let original = if gated.is_empty() {
        None
    } else {
        Some(Original { target: headers::value(with_query(head.uri.path(), &head)), host: authority.clone() })
    };
    let mut outbound = prepare(record, head, &authority, &origin, route, upload)?;

    let mut cookies = Vec::new();
    if let Some(original) = original {
        for gate in gated.iter().filter_map(|route| route.gate.as_ref()) {
            if let Some(denial) = Box::pin(gate.ask(record, &original, &mut outbound, &mut cookies)).await? {
                return Ok(denial);
            }
        }
    }

    let mut response = match redirection {
        Some(response) => response,
        None => {
            outbound.route.request_edits.apply_to_request(&mut outbound.headers);
            forward::forward(record, outbound, upload).await?
        }
    };
    for cookie in cookies {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
    Ok(response)
}

fn is_passed_through(route: &Route) -> bool {
    route.rules.passthrough_port.is_some()
}

/// Whether a request for `route` has arrived on a TLS connection that must not carry it.
fn is_misdirected(client: &Client, routes: &Routes, route: &Route, host: &str) -> bool {
    let Some(tls) = &client.accepted.tls else { return false };

    // The host chooses the route, as in nginx and Caddy, but one tenant's certificate never fronts for another's site.
    if let Some(name) = tls.server_name.as_deref()
        && name != host
        && routes.of_host(name).first().is_some_and(|other| other.rules.namespace != route.rules.namespace)
    {
        return true;
    }

    // The task of such a route must get the handshake itself.
    is_passed_through(route)
}

fn redirect_to_https(host: &str, port: u16, head: &Parts) -> Response<Content> {
    let port = if port == 443 { String::new() } else { format!(":{port}") };
    redirect(308, format!("https://{host}{port}{}", with_query(head.uri.path(), head)))
}

/// Answers a request about the proxy itself. It needs no host.
fn answer_probe(head: &Parts) -> Option<Response<Content>> {
    let text = match head.uri.path() {
        HEALTH => "ok\n",
        "*" => "",
        _ => return None,
    };
    let mut response = Response::new(Content::Fixed(Bytes::from_static(text.as_bytes())));
    if !text.is_empty() {
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    Some(response)
}

fn follow(rule: &Redirect, route: &Route, head: &Parts) -> Result<Response<Content>, Refusal> {
    let mut location = rule.to.clone();
    if rule.keep_path && !location.contains(['?', '#']) {
        // A location that starts with two slashes would name another host.
        let path = backend_path(route, head)?.trim_start_matches(['/', '\\']);
        location = format!("{}/{}", location.trim_end_matches('/'), with_query(path, head));
    }
    Ok(redirect(rule.status, location))
}

/// Refuses what a backend could read in another way than the proxy.
fn check(head: &mut Parts, upload: &Upload) -> Result<(), Refusal> {
    if head.headers.get_all(header::COOKIE).iter().nth(1).is_some() {
        headers::join(&mut head.headers, header::COOKIE, "; ", None);
    }
    let mut codings = headers::elements(&head.headers, header::TRANSFER_ENCODING);
    let has_other_coding = codings.nth(1).is_some();
    let has_bad_length = upload.length().is_none() && head.headers.contains_key(header::CONTENT_LENGTH);
    let is_unknown = |expectation: &[u8]| !expectation.is_empty() && !expectation.eq_ignore_ascii_case(b"100-continue");
    let expects_more = headers::elements(&head.headers, header::EXPECT).any(is_unknown);
    let has_path = head.uri.path().starts_with('/') || (head.method == Method::OPTIONS && head.uri.path() == "*");
    let problems = [
        (head.method == Method::CONNECT, Refusal::CONNECT),
        (head.uri.path_and_query().is_some_and(|target| target.as_str().len() > MAX_TARGET), Refusal::LONG_TARGET),
        (!has_path, Refusal::BAD_TARGET),
        (head.headers.len() > MAX_HEADERS, Refusal::MANY_HEADERS),
        (has_other_coding || has_bad_length, Refusal::AMBIGUOUS),
        (expects_more, Refusal::EXPECTATION),
    ];
    problems.into_iter().find(|(applies, _)| *applies).map_or(Ok(()), |(_, refusal)| Err(refusal))
}

/// The host and port that the request names. If it names them twice, they must agree.
fn authority(head: &Parts) -> Result<HeaderValue, Refusal> {
    let mut hosts = head.headers.get_all(header::HOST).iter();
    match (head.uri.authority().map(|authority| authority.as_str()), hosts.next(), hosts.next()) {
        (None, Some(host), None) => Ok(host.clone()),
        (Some(authority), Some(host), None) if is_same_authority(authority.as_bytes(), host.as_bytes()) => {
            Ok(host.clone())
        }
        (Some(authority), None, _) => HeaderValue::from_str(authority).map_err(|_| Refusal::BAD_HOST),
        _ => Err(Refusal::BAD_HOST),
    }
}

/// A default port makes no difference.
fn is_same_authority(one: &[u8], other: &[u8]) -> bool {
    let [one, other] =
        [one, other].map(|text| text.strip_suffix(b":80").or(text.strip_suffix(b":443")).unwrap_or(text));
    one.eq_ignore_ascii_case(other)
}

/// The name in a valid authority, in lower case and without a final dot.
fn host_name(authority: &HeaderValue) -> Option<Cow<'_, str>> {
    let authority = authority.to_str().ok()?;
    let (name, port) = authority.rsplit_once(':').filter(|_| !authority.ends_with(']')).unwrap_or((authority, ""));
    let name = name.strip_suffix('.').unwrap_or(name);
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(is_base64url);
    let literal = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
    let is_name = literal.map_or_else(|| name.split('.').all(is_label), |ip| ip.parse::<std::net::Ipv6Addr>().is_ok());
    let is_valid = is_name && name.len() <= 253 && port.len() <= 5 && port.bytes().all(|byte| byte.is_ascii_digit());
    let has_capitals = name.bytes().any(|byte| byte.is_ascii_uppercase());
    is_valid.then(|| if has_capitals { name.to_ascii_lowercase().into() } else { name.into() })
}

fn is_base64url(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')
}

fn challenge_token(head: &Parts) -> Option<&str> {
    let token = head.uri.path().strip_prefix(CHALLENGES)?;
    (head.method == Method::GET && (1..=128).contains(&token.len()) && token.bytes().all(is_base64url)).then_some(token)
}

fn with_query(path: &str, head: &Parts) -> String {
    head.uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"))
}

/// The path without the route's prefix, if the route strips it. The prefix must then be spelled plainly.
fn backend_path<'a>(route: &Route, head: &'a Parts) -> Result<&'a str, Refusal> {
    let path = head.uri.path();
    if !route.rules.strip_prefix || route.prefix.is_empty() {
        return Ok(path);
    }
    let rest = path.strip_prefix(route.rules.path.trim_end_matches('/'));
    match rest.filter(|_| !path::Loose::new(path).climbs) {
        Some("") => Ok("/"),
        Some(rest) if rest.starts_with('/') => Ok(rest),
        _ => Err(Refusal::BAD_TARGET),
    }
}

/// The protocols to which an HTTP/1.1 client wants to switch. Another version of HTTP would bypass the routes' guards.
fn wanted_upgrade(head: &Parts) -> Option<HeaderValue> {
    let protocols = head.headers.get(header::UPGRADE)?;
    let is_http = |protocol: &[u8]| ["h2", "http", "tls"].iter().any(|name| headers::starts_with(protocol, name));
    let is_wanted = head.version == Version::HTTP_11 && headers::lists(&head.headers, header::CONNECTION, "upgrade");
    (is_wanted && !headers::elements(&head.headers, header::UPGRADE).any(is_http)).then(|| protocols.clone())
}

fn prepare(
    record: &mut Record,
    head: Parts,
    authority: &HeaderValue,
    origin: &Origin,
    route: Arc<Route>,
    upload: &Upload,
) -> Result<Outbound, Refusal> {
    let path = backend_path(&route, &head)?;
    let is_stripped = path.len() < head.uri.path().len();
    let target = match head.uri.path_and_query() {
        Some(target) if !is_stripped && target.as_str().starts_with('/') => target.clone(),
        _ => PathAndQuery::try_from(with_query(path, &head)).map_err(|_| Refusal::BAD_TARGET)?,
    };
    let upgrade = wanted_upgrade(&head).filter(|_| upload.is_read());
    let Parts { method, mut headers, .. } = head;
    let content_type = headers.get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    let is_grpc = headers::starts_with(content_type, "application/grpc") && content_type.get(16) != Some(&b'-');
    let takes_trailers = headers::lists(&headers, header::TE, "trailers");
    let has_length = headers.contains_key(header::CONTENT_LENGTH);

    // The proxy answers `Expect` itself, and states the body's length from what it reads.
    headers::remove_hop_by_hop(&mut headers, |name| {
        matches!(name, "expect" | "content-length") || origin.is_forged(name)
    });
    headers.insert(header::HOST, authority.clone());
    origin.describe(&record.client, authority, &mut headers);
    match upload.length() {
        Some(0) if !has_length && !matches!(method, Method::POST | Method::PUT | Method::PATCH) => None,
        Some(length) => headers.insert(header::CONTENT_LENGTH, length.into()),
        None => headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
    };
    if takes_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    if is_stripped {
        headers.insert(headers::X_FORWARDED_PREFIX, headers::value(route.rules.path.trim_end_matches('/').to_owned()));
    }
    let is_upgrade = upgrade.is_some();
    if let Some(protocols) = upgrade {
        headers.insert(header::UPGRADE, protocols);
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    }
    let is_h2 = (is_grpc || route.rules.h2c) && !is_upgrade;
    Ok(Outbound {
        ticket: route.cookie.as_ref().and_then(|cookie| cookie.read(&headers)),
        hints: record.hints.take(),
        route,
        origin: origin.address,
        is_https: origin.is_https,
        method,
        target,
        headers,
        is_h2,
        is_grpc,
        is_upgrade,
    })
}
