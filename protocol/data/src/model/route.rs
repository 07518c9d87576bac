//! Routes: the host names and paths that lead to a service through the proxy, and the cluster's settings for them.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::health::HealthTest;
use super::metadata::exposed_ports;
use super::port_variable::{self, PORT};
use super::ports::numbers;
use super::proxy::HTTP_PORT;
pub use super::route_forwarding::{ForwardAuth, Passthrough};
use super::route_names::{address_range, cluster_domain, host, path_prefix, quoted, unless_normal};
use super::volume::{Named, name_fault};
use super::{AppSpec, Claim, NetworkMode, ServiceSpec};
use crate::base::codec::is_default;

/// The host of a route that gets its name below the cluster domain.
pub const AUTO: &str = "auto";
/// The name of the feature in messages.
pub(crate) const FEATURE: &str = "x-rialto.routes";
/// The maximum number of routes of a service.
#[doc(hidden)]
pub const ROUTES_MAX: usize = 64;
/// The maximum number of address ranges in one list.
#[doc(hidden)]
pub const RANGES_MAX: usize = 128;
/// The longest timeout: one day, in ms.
const TIMEOUT_MS_MAX: u64 = 86_400_000;
/// The maximum length of a redirect's target, in bytes.
const TARGET_BYTES_MAX: usize = 1_024;

/// A host name and a path prefix that lead to a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Route {
    /// A name in lower case, `*.NAME` for all names with one more label, or `auto`.
    pub host: String,
    /// A prefix of whole path segments, such as `/api`. Default: `/`.
    #[serde(default = "root", skip_serializing_if = "is_root")]
    pub path: String,
    /// The port in the container. Default: the only port that the service names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Whether the tasks speak HTTP/2 without TLS, as gRPC servers do. Otherwise they speak HTTP/1.1.
    #[serde(default, skip_serializing_if = "is_default")]
    pub h2c: bool,
    /// Whether the tasks get the path without the prefix.
    #[serde(default, skip_serializing_if = "is_default")]
    pub strip_prefix: bool,
    /// Whether requests over plain HTTP are served, instead of being redirected to HTTPS.
    #[serde(default, skip_serializing_if = "is_default")]
    pub plain_http: bool,
    /// With a redirect, no request reaches a task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect: Option<Redirect>,
    /// The maximum size of a request's body, in bytes. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_body_bytes: Option<u64>,
    /// The longest wait for the head of a task's response, in ms. 0 means no limit. Default: 60 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_timeout_ms: Option<u64>,
    /// The longest silence in a body or an upgraded connection, in ms. 0 means no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout_ms: Option<u64>,
    /// The address ranges of the clients that may use the route, such as `10.0.0.0/8`. Default: all clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<String>,
    /// The secret with one line `USER:PASSWORD` for each user of basic authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub basic_auth: Option<Named>,
    /// The secret with the host's certificate chain and private key, in PEM format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Named>,
    /// Whether the tasks speak HTTPS. The proxy does not check their certificates.
    #[serde(default, skip_serializing_if = "is_default")]
    pub https: bool,
    /// Whether a cookie keeps each client at one task.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sticky: bool,
    /// Whether the proxy compresses text for the clients that accept that.
    #[serde(default, skip_serializing_if = "is_default")]
    pub compress: bool,
    /// The headers that the proxy sets in each request, by their names in lower case. An empty value removes a header.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub request_headers: BTreeMap<String, String>,
    /// The same for each response.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub response_headers: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forward_auth: Option<ForwardAuth>,
    /// With a pass-through, `port` gets the host's plain HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passthrough: Option<Passthrough>,
}

/// The response of a route that sends its clients elsewhere.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Redirect {
    /// An HTTP or HTTPS URL, or an absolute path.
    pub to: String,
    /// Whether the request's path and query are appended to it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keep_path: bool,
    /// 301, 302, 303, 307 or 308.
    pub status: u16,
}

/// The reason why a route is not served. It names nothing of another namespace.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RouteRefusal {
    #[error(
        "the cluster has no domain; a cluster administrator can set one with `rialto route update --domain DOMAIN`"
    )]
    NoClusterDomain,
    #[error(
        "namespace {namespace} may not use {domain}; a cluster administrator can allow it with `rialto namespace update \
         {namespace} --domain {domain}`"
    )]
    DomainNotAllowed { namespace: String, domain: String },
    #[error("the host belongs to another namespace; choose another one")]
    HostTaken,
    #[error("the host is reserved for an automatic name below the cluster domain; choose another one")]
    Reserved,
    #[error("app {app} (service {service}) already has this host and path; change one of them")]
    PathTaken { app: String, service: String },
}

/// What peers remember about a route across deploys. They overwrite whatever a client sends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct RouteHistory {
    /// Since when the namespace has had the host, in ms since the Unix epoch.
    pub host_since: u64,
    /// Since when the app has had the host and the path.
    pub path_since: u64,
    /// The earlier revisions whose tasks listen on another port, each with that port.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier_ports: Vec<(u64, u16)>,
}

/// The histories of a service's routes, by [`Route::address`] and [`Route::passthrough_key`].
pub(crate) type Histories = BTreeMap<String, RouteHistory>;

/// The cluster's settings for all routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct RouteSettings {
    /// The cluster domain, below which the routes with the host `auto` get their names.
    pub domain: Option<String>,
    /// The address ranges of the proxies whose `X-Forwarded-*` headers are trusted.
    pub trusted_proxies: Vec<String>,
    /// Whether each machine logs the requests that it serves.
    pub access_log: bool,
}

/// The value of a `route settings` record. The highest version wins, then the highest owner.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[doc(hidden)]
pub struct SettingsRecord {
    pub settings: RouteSettings,
    pub version: u64,
}

/// A change to the cluster's settings for routes. An absent field keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct RouteSettingsChange {
    /// The cluster domain. An empty text removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// Replaces the address ranges of the trusted proxies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trusted_proxies: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_log: Option<bool>,
}

fn root() -> String {
    "/".into()
}

fn is_root(path: &str) -> bool {
    path == "/"
}

impl Route {
    /// A route for all paths of a host, with the default settings.
    pub fn new(host: impl Into<String>) -> Self {
        Self {
            host: host.into(),
            path: root(),
            port: None,
            h2c: false,
            strip_prefix: false,
            plain_http: false,
            redirect: None,
            max_body_bytes: None,
            response_timeout_ms: None,
            idle_timeout_ms: None,
            allow: Vec::new(),
            basic_auth: None,
            certificate: None,
            https: false,
            sticky: false,
            compress: false,
            request_headers: BTreeMap::new(),
            response_headers: BTreeMap::new(),
            forward_auth: None,
            passthrough: None,
        }
    }

    /// The host, and the path unless it is `/`.
    #[doc(hidden)]
    pub fn address(&self) -> String {
        format!("{}{}", self.host, self.path.trim_end_matches('/'))
    }

    /// The key of the history that has the earlier ports of the route's pass-through. No address has a space.
    #[doc(hidden)]
    pub fn passthrough_key(&self) -> String {
        format!("passthrough {}", self.address())
    }

    /// Validates the route by itself. Returns the key in an app file and an error message.
    pub(crate) fn fault(&self) -> Option<(&'static str, String)> {
        let timeout = |ms: Option<u64>| {
            (ms > Some(TIMEOUT_MS_MAX)).then(|| "a timeout cannot exceed one day; 0 means no limit".into())
        };
        let secret = |named: &Option<Named>| name_fault(named.as_ref()?.name());
        let faults = [
            ("host", (self.host != AUTO).then(|| unless_normal(&self.host, host)).flatten()),
            ("path", unless_normal(&self.path, path_prefix)),
            ("port", (self.port == Some(0)).then(|| "the port must be between 1 and 65535".into())),
            ("redirect", self.redirect.as_ref().and_then(Redirect::fault)),
            ("max_body", (self.max_body_bytes == Some(0)).then(|| "the size must be above 0".into())),
            ("response_timeout", timeout(self.response_timeout_ms)),
            ("idle_timeout", timeout(self.idle_timeout_ms)),
            ("allow", ranges_fault(&self.allow)),
            ("basic_auth", secret(&self.basic_auth)),
            ("certificate", secret(&self.certificate)),
        ];
        faults.into_iter().find_map(|(key, fault)| Some((key, fault?))).or_else(|| self.forwarding_fault())
    }
}

fn ranges_fault(ranges: &[String]) -> Option<String> {
    if ranges.len() > RANGES_MAX {
        return Some(format!("at most {RANGES_MAX} address ranges are allowed"));
    }
    ranges.iter().find_map(|range| unless_normal(range, address_range))
}

impl Redirect {
    /// The status of a redirect that names none.
    #[doc(hidden)]
    pub const STATUS: u16 = 308;

    fn fault(&self) -> Option<String> {
        let after_scheme = self.to.strip_prefix("https://").or_else(|| self.to.strip_prefix("http://"));
        let is_url = after_scheme.is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '['));
        let is_path = self.to.starts_with('/') && !self.to.starts_with("//");
        let is_plain = self.to.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
        if !(is_url || is_path) || !is_plain || self.to.len() > TARGET_BYTES_MAX {
            return Some(format!(
                "invalid target {}; use a URL such as https://example.com or a path such as /new, with at most \
                 {TARGET_BYTES_MAX} ASCII characters and no spaces",
                quoted(&self.to)
            ));
        }
        if self.keep_path && self.to.contains(['?', '#']) {
            return Some("keep_path needs a target without a query and a fragment".into());
        }
        (![301, 302, 303, 307, 308].contains(&self.status))
            .then(|| "the status must be 301, 302, 303, 307 or 308".into())
    }
}

impl RouteSettings {
    /// Returns an error message if the settings are invalid.
    #[doc(hidden)]
    pub fn fault(&self) -> Option<String> {
        let domain = self.domain.as_ref().and_then(|domain| unless_normal(domain, cluster_domain));
        domain.or_else(|| ranges_fault(&self.trusted_proxies))
    }

    /// The settings after a change, or an error message.
    #[doc(hidden)]
    pub fn changed(mut self, change: RouteSettingsChange) -> Result<Self, String> {
        if let Some(domain) = change.domain {
            self.domain = (!domain.is_empty()).then(|| cluster_domain(&domain)).transpose()?;
        }
        if let Some(ranges) = change.trusted_proxies {
            self.trusted_proxies = ranges.iter().map(|range| address_range(range)).collect::<Result<_, _>>()?;
        }
        self.access_log = change.access_log.unwrap_or(self.access_log);
        self.fault().map_or(Ok(self), Err)
    }
}

impl ServiceSpec {
    /// The container port of a route in the current revision, or `None` for a redirect. 0 stands for the port that the
    /// machine picks for a task on its own network.
    #[doc(hidden)]
    pub fn route_port(&self, route: &Route) -> Option<u16> {
        let stated = route.port.or(route.passthrough.map(|_| HTTP_PORT));
        route.redirect.is_none().then(|| stated.or_else(|| self.implied_port().ok())).flatten()
    }

    /// Like [`ServiceSpec::route_port`], for the tasks of any revision.
    #[doc(hidden)]
    pub fn route_port_at(&self, route: &Route, revision: u64) -> Option<u16> {
        self.earlier_port(&route.address(), revision).or_else(|| self.route_port(route))
    }

    /// The container port of a route's pass-through, for the tasks of any revision.
    #[doc(hidden)]
    pub fn passthrough_port_at(&self, route: &Route, revision: u64) -> Option<u16> {
        let stated = route.passthrough?.port;
        Some(self.earlier_port(&route.passthrough_key(), revision).unwrap_or(stated))
    }

    fn earlier_port(&self, key: &str, revision: u64) -> Option<u16> {
        let history = self.options().route_history.get(key)?;
        history.earlier_ports.iter().find(|(of, _)| *of == revision).map(|(_, port)| *port)
    }

    /// The port of the routes that name none, or an error message.
    fn implied_port(&self) -> Result<u16, String> {
        let published = port_variable::entries(&self.ports).iter().filter(|port| port.protocol == "tcp");
        let exposed = exposed_ports(&self.metadata.expose).filter(|(_, protocol)| *protocol == "tcp");
        // Two ports of a range are enough to make it ambiguous.
        let published = published.flat_map(|port| numbers(port.container, port.following).take(2));
        let named: BTreeSet<u16> = published.chain(exposed.map(|(port, _)| port)).filter(|port| *port > 0).collect();
        let variable = self.environment.get(PORT).and_then(|text| text.parse::<u16>().ok()).filter(|port| *port > 0);
        let checked = match self.container.health.as_ref().and_then(|check| check.test.as_ref()) {
            Some(HealthTest::Http { port, .. } | HealthTest::Tcp { port }) => Some(*port),
            _ => None,
        };
        let is_picked = self.network_mode == NetworkMode::Host && port_variable::entries(&self.ports).is_empty();
        let (found, problem) = match named.len() {
            0 => (
                variable.or(checked).or(is_picked.then_some(0)),
                "the service names no TCP port, and a route does not use the image's EXPOSE",
            ),
            1 => (named.first().copied(), ""),
            _ => (variable.filter(|port| named.contains(port)), "the service has several ports"),
        };
        found.ok_or_else(|| format!("{problem}; give the route one, as in {{host: shop.example.com, port: 8000}}"))
    }

    /// Validates a route of the service. Returns the key in an app file and an error message.
    #[doc(hidden)]
    pub fn route_fault(&self, route: &Route) -> Option<(&'static str, String)> {
        route.fault().or_else(|| self.passthrough_fault(route)).or_else(|| match route.port {
            _ if route.redirect.is_some() => None,
            _ if self.schedule.is_some() => Some(("host", "a scheduled service cannot have a route".into())),
            _ if self.container.network.disabled => {
                Some(("host", "a service with network_mode: none cannot have a route".into()))
            }
            Some(_) => None,
            None if route.passthrough.is_some() => None,
            None => Some(("port", self.implied_port().err()?)),
        })
    }

    /// Validates all routes of the service. Returns the invalid field of its options and an error message.
    pub(crate) fn routes_fault(&self) -> Option<(String, String)> {
        let routes = &self.options().routes;
        if routes.len() > ROUTES_MAX {
            return Some(("routes".into(), format!("a service can have at most {ROUTES_MAX} routes")));
        }
        routes.iter().enumerate().find_map(|(index, route)| {
            let (key, message) = self.route_fault(route)?;
            Some((format!("routes[{index}]"), format!("{key}: {message}")))
        })
    }
}

impl AppSpec {
    /// The routes of all services, each with the name and the specification of its service.
    pub fn routes(&self) -> impl Iterator<Item = (&str, &ServiceSpec, &Route)> {
        self.services.iter().flat_map(|(name, service)| {
            service.options().routes.iter().map(move |route| (name.as_str(), service, route))
        })
    }

    /// Finds two routes with the same host and path, or a pass-through whose host has another route. Returns the service
    /// of one of them and an error message.
    #[doc(hidden)]
    pub fn repeated_route(&self) -> Option<(&str, String)> {
        let mut seen = BTreeMap::new();
        let repeated = self.routes().find_map(|(name, _, route)| {
            // Each service has its own automatic name.
            let other = seen.insert((route.address(), (route.host == AUTO).then_some(name)), name)?;
            let address = route.address();
            let message = match other == name {
                true => format!("the route {address} is listed twice"),
                false => format!("the route {address} leads to both {other} and {name}; change one of them"),
            };
            Some((name, message))
        });
        let host_of = |name, route: &Route| (route.host.clone(), (route.host == AUTO).then_some(name));
        let passed = self.routes().filter(|(.., route)| route.passthrough.is_some());
        let passed: BTreeSet<_> = passed.map(|(name, _, route)| host_of(name, route)).collect();
        repeated.or_else(|| {
            let mut others = self.routes().filter(|(.., route)| route.passthrough.is_none());
            let (name, _, route) = others.find(|(name, _, route)| passed.contains(&host_of(*name, route)))?;
            Some((name, format!("{} passes through, so it can have no other route", route.host)))
        })
    }
}

impl Claim {
    /// The port at the task's address that stands for a [route's port](ServiceSpec::route_port). A task without an
    /// address of its own listens on the published port.
    #[doc(hidden)]
    pub fn listening_port(&self, port: u16) -> Option<u16> {
        let mut bindings = self.ports.iter().filter(|binding| self.address.is_none() && binding.protocol == "tcp");
        let binding = bindings.find(|binding| numbers(binding.container, binding.following).contains(&port));
        Some(binding.map_or(port, |binding| binding.host.saturating_add(port - binding.container)))
            .filter(|port| *port > 0)
    }
}
