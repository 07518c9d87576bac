//! The options of a route that change how the proxy forwards: headers, forward authentication and pass-through.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::route::Route;
use super::route_names::quoted;
use super::{AppSpec, NetworkMode, ServiceSpec};
use crate::base::codec::is_default;

/// The maximum number of headers in one list of a route.
pub const HEADERS_MAX: usize = 32;
/// The maximum size of the names and values in one list, in bytes.
const HEADER_BYTES_MAX: usize = 8 << 10;
/// The maximum length of a name or a path in `forward_auth`, in bytes.
const TEXT_BYTES_MAX: usize = 256;
/// The headers that delimit a message or describe one connection.
const OWN_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "expect",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// A service that decides on each request of a route. A status from 200 to 299 admits the request, and the client gets
/// any other response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct ForwardAuth {
    /// An app of the same namespace. Default: the route's app.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    pub service: String,
    /// The port in the service's containers.
    pub port: u16,
    /// The path and the query that the proxy asks for.
    pub path: String,
    /// The headers that an admitted request takes from the service's response, in lower case.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
}

/// Gives the TLS connections of a host to the tasks unopened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Passthrough {
    /// The port in the container that speaks TLS.
    pub port: u16,
    /// Whether each connection begins with a header of the PROXY protocol, which names the client.
    #[serde(default, skip_serializing_if = "is_default")]
    pub proxy_protocol: bool,
}

/// The name of a header in lower case, or an error message.
pub fn header_name(text: &str) -> Result<String, String> {
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    if text.is_empty() || text.len() > TEXT_BYTES_MAX || !text.bytes().all(is_token) {
        return Err(format!("invalid header name {}", quoted(text)));
    }
    let name = text.to_ascii_lowercase();
    match OWN_HEADERS.contains(&name.as_str()) {
        true => Err(format!("only the proxy may set the header {name}")),
        false => Ok(name),
    }
}

fn name_fault(name: &str) -> Option<String> {
    match header_name(name) {
        Ok(normal) => (normal != name).then(|| format!("write the header {name} in lower case")),
        Err(message) => Some(message),
    }
}

fn size_of(headers: &BTreeMap<String, String>) -> usize {
    headers.iter().map(|(name, value)| name.len() + value.len()).sum()
}

fn headers_fault(headers: &BTreeMap<String, String>) -> Option<String> {
    if headers.len() > HEADERS_MAX || size_of(headers) > HEADER_BYTES_MAX {
        return Some(format!("at most {HEADERS_MAX} headers with {HEADER_BYTES_MAX} bytes in all are allowed"));
    }
    headers.iter().find_map(|(name, value)| {
        let is_plain = value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
        let bad_value = || (!is_plain).then(|| format!("the value of {name} must be one line of ASCII characters"));
        let no_host = || (name == "host" && value.is_empty()).then(|| "the header host cannot be removed".into());
        name_fault(name).or_else(bad_value).or_else(no_host)
    })
}

impl ForwardAuth {
    fn fault(&self) -> Option<String> {
        let is_name = |name: &String| (1..=TEXT_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
        if !is_name(&self.service) || !self.app.iter().all(is_name) || self.port == 0 {
            return Some("name a service and its port, as in {service: auth, port: 9000, path: /verify}".into());
        }
        let is_plain = self.path.bytes().all(|byte| byte.is_ascii_graphic() && !b"#\"<>\\`".contains(&byte));
        if !self.path.starts_with('/') || !is_plain || self.path.len() > TEXT_BYTES_MAX {
            return Some(format!("invalid path {}; use one such as /verify", quoted(&self.path)));
        }
        if self.headers.len() > HEADERS_MAX {
            return Some(format!("at most {HEADERS_MAX} headers are allowed"));
        }
        let is_host = |name: &String| (name == "host").then(|| "the header host cannot be copied".into());
        self.headers.iter().find_map(|name| name_fault(name).or_else(|| is_host(name)))
    }
}

impl Route {
    /// The size of the headers that the route names, in bytes.
    #[doc(hidden)]
    pub fn header_bytes(&self) -> usize {
        let copied = self.forward_auth.iter().flat_map(|auth| &auth.headers).map(String::len);
        size_of(&self.request_headers) + size_of(&self.response_headers) + copied.sum::<usize>()
    }

    /// The first key in use that peers of protocol 4 do not know.
    pub(crate) fn newer_key(&self) -> Option<&'static str> {
        let keys = [
            (self.passthrough.is_some(), "passthrough"),
            (self.forward_auth.is_some(), "forward_auth"),
            (self.https, "protocol: https"),
            (self.sticky, "sticky"),
            (self.compress, "compress"),
            (!self.request_headers.is_empty(), "request_headers"),
            (!self.response_headers.is_empty(), "response_headers"),
        ];
        keys.into_iter().find_map(|(is_used, key)| is_used.then_some(key))
    }

    /// Validates these options. Returns the key in an app file and an error message.
    pub(super) fn forwarding_fault(&self) -> Option<(&'static str, String)> {
        let faults = [
            ("protocol", (self.h2c && self.https).then(|| "choose either h2c or https".into())),
            ("request_headers", headers_fault(&self.request_headers)),
            ("response_headers", headers_fault(&self.response_headers)),
            ("forward_auth", self.forward_auth.as_ref().and_then(ForwardAuth::fault)),
            ("passthrough", self.passthrough_fault()),
        ];
        faults.into_iter().find_map(|(key, fault)| Some((key, fault?)))
    }

    /// A rule that the proxy cannot apply to encrypted requests must not seem to protect them.
    fn passthrough_fault(&self) -> Option<String> {
        let passthrough = self.passthrough?;
        if passthrough.port == 0 {
            return Some("the port must be between 1 and 65535".into());
        }
        let bare =
            Self { port: self.port, allow: self.allow.clone(), passthrough: self.passthrough, ..Self::new(&self.host) };
        (*self != bare).then(|| {
            "the proxy cannot read the requests of such a route, so it can have only the keys host, port and allow"
                .into()
        })
    }
}

impl ServiceSpec {
    /// Validates what a route's pass-through needs of the service.
    pub(super) fn passthrough_fault(&self, route: &Route) -> Option<(&'static str, String)> {
        let message = "a service with network_mode: host cannot have such a route";
        (route.passthrough.is_some() && self.network_mode == NetworkMode::Host).then(|| ("passthrough", message.into()))
    }
}

impl AppSpec {
    /// Finds a route that needs a service which the app lacks. Returns the route's service and an error message.
    #[doc(hidden)]
    pub fn missing_auth_service(&self) -> Option<(&str, String)> {
        self.routes().find_map(|(name, _, route)| {
            let auth = route.forward_auth.as_ref().filter(|auth| auth.app.is_none())?;
            let service = quoted(&auth.service);
            let message = match self.services.get(&auth.service) {
                None => format!("forward_auth needs the service {service}; add it, or name its app with the key app"),
                Some(found) if found.scales_to_zero() => format!("forward_auth needs {service}, which must not sleep"),
                Some(_) => return None,
            };
            Some((name, message))
        })
    }
}
