//! Forward authentication: another service decides on each request.

use std::sync::Arc;

use hyper::header::{self, HeaderName, HeaderValue};
use hyper::http::uri::PathAndQuery;
use hyper::{HeaderMap, Method, Response};

use super::forward::{self, Outbound};
use super::response::{Content, Record, Refusal};
use super::routes::Route;
use super::upload::Upload;
use super::{edits, headers};
use crate::table::ForwardAuth;

const X_FORWARDED_METHOD: HeaderName = HeaderName::from_static("x-forwarded-method");
const X_FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");
/// nginx describes the request in these headers, and some services prefer them. A client could lie in them.
const DESCRIPTIONS: [HeaderName; 3] = [
    HeaderName::from_static("x-original-url"),
    HeaderName::from_static("x-original-uri"),
    HeaderName::from_static("x-original-method"),
];

pub(super) struct Gate {
    /// A route to the deciding service, which no client can address.
    pub route: Arc<Route>,
    /// Absent if the table has an invalid one.
    target: Option<PathAndQuery>,
    /// The headers that an admitted request takes from the answer.
    copied: Vec<HeaderName>,
}

/// The request as its client has sent it, before the route strips a prefix.
pub(super) struct Original {
    pub target: HeaderValue,
    pub host: HeaderValue,
}

impl Gate {
    pub fn new(rules: &ForwardAuth, route: Route) -> Self {
        let path = if rules.path.is_empty() { "/" } else { &rules.path };
        let copied = rules.headers.iter().filter_map(|name| edits::editable(name)).filter(|name| name != header::HOST);
        Self {
            route: Arc::new(route),
            target: path.parse().ok().filter(|_| path.starts_with('/')),
            copied: copied.collect(),
        }
    }

    /// Returns the response for a client that is not admitted. An admitted request gets the headers of the answer, and
    /// `cookies` gets those that renew the client's session.
    pub async fn ask(
        &self,
        record: &mut Record,
        original: &Original,
        outbound: &mut Outbound,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<Option<Response<Content>>, Refusal> {
        let question = Outbound {
            route: self.route.clone(),
            method: Method::GET,
            target: self.target.clone().ok_or(Refusal::NO_GATE)?,
            headers: question_headers(original, outbound),
            is_h2: false,
            is_grpc: false,
            is_upgrade: false,
            ticket: None,
            hints: None,
            ..*outbound
        };
        let answer = forward::forward(record, question, &Upload::NONE).await.map_err(|refusal| {
            record.cause = record.cause.take().map(|cause| format!("forward authentication: {cause}"));
            if refusal == Refusal::NO_TASK { Refusal::NO_GATE } else { refusal }
        })?;
        if !answer.status().is_success() {
            return Ok(Some(answer));
        }
        cookies.extend(answer.headers().get_all(header::SET_COOKIE).iter().cloned());
        for name in &self.copied {
            headers::remove_spellings(&mut outbound.headers, name);
        }
        for (name, value) in answer.headers().iter().filter(|(name, _)| self.copied.contains(name)) {
            outbound.headers.append(name, value.clone());
        }
        Ok(None)
    }
}

/// Even a trusted balancer may pass on a client's `X-Forwarded-Host`, so the proxy states everything that decides.
fn question_headers(original: &Original, outbound: &Outbound) -> HeaderMap {
    let mut headers = outbound.headers.clone();
    headers::remove_hop_by_hop(&mut headers, |name| name == "content-length");
    DESCRIPTIONS.iter().for_each(|name| headers::remove_spellings(&mut headers, name));
    headers.insert(X_FORWARDED_METHOD, headers::value(outbound.method.to_string()));
    headers.insert(X_FORWARDED_URI, original.target.clone());
    headers.insert(headers::X_FORWARDED_HOST, original.host.clone());
    headers.insert(headers::X_FORWARDED_PROTO, HeaderValue::from_static(headers::scheme(outbound.is_https)));
    headers.insert(headers::X_FORWARDED_FOR, headers::value(outbound.origin.to_string()));
    headers
}
