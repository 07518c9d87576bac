//! The routes that the daemon sends to the proxy.
//!
//! The daemon and the proxy may be of different versions. Every field therefore has a default, unknown fields are
//! ignored, and no field is an enum.

mod shares;
mod users;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

/// Everything that the proxy needs to answer a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Table {
    /// Of two routes with the same host and path, the first applies.
    pub routes: Vec<Route>,
    /// The addresses and CIDR ranges whose `X-Forwarded-*` and `Forwarded` headers are believed.
    pub trusted_proxies: Vec<String>,
    /// The addresses and ranges from which tasks connect. Only an entry of `trusted_proxies` within one of them trusts it.
    pub cluster: Vec<String>,
    /// Whether each request gets a line in the access log.
    pub access_log: bool,
    /// The lists of users that routes share, by [`Auth::key`].
    pub users: BTreeMap<String, Auth>,
}

/// A host name and a path prefix, and what happens to their requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Route {
    /// The key in [`Counters::routes`](crate::counters::Counters::routes). The proxy does not interpret it.
    pub id: String,
    /// Namespaces share the proxy's capacity, and never a client's TLS connection.
    pub namespace: String,
    /// The key in [`Counters::services`](crate::counters::Counters::services), which is unique in the cluster. The proxy
    /// does not interpret it.
    pub service: String,
    /// A name, or `*.` and a name. The wildcard stands for one label, in a name without a route of its own.
    pub host: String,
    /// A prefix of whole segments. An empty one, like `/`, matches every path.
    pub path: String,
    /// Whether the backend gets the path without the prefix.
    pub strip_prefix: bool,
    /// Whether plain HTTP is served instead of redirected to HTTPS.
    pub plain_http: bool,
    /// Whether the backends speak HTTP/2 without TLS. gRPC requests always use it.
    pub h2c: bool,
    /// The answer to every request, in place of the backends.
    pub redirect: Option<Redirect>,
    /// The largest request body in bytes. The default is no limit.
    pub max_body: Option<u64>,
    /// The wait for a response's head after the last part of the request. The default is 60 s, and no limit for gRPC.
    /// Zero means no limit.
    pub response_timeout_ms: Option<u64>,
    /// The longest silence in a body or a WebSocket. By default only an upload has a limit. Zero means no limit.
    pub idle_timeout_ms: Option<u64>,
    /// The addresses and CIDR ranges of the clients that may use the route. An empty list allows all.
    pub allow: Vec<String>,
    /// Basic authentication.
    pub auth: Option<Auth>,
    /// The ready tasks.
    pub backends: Vec<Backend>,
    /// Whether a request waits while `backends` is empty, because the service sleeps or expects a task. Otherwise it gets
    /// 503 at once.
    pub hold: bool,
    /// Whether a cookie keeps each client at one task while that task is a backend.
    pub sticky: bool,
    /// Headers of the request to the task. A value replaces the client's, and `None` removes the header.
    pub request_headers: BTreeMap<String, Option<String>>,
    /// The same for every response of the route.
    pub response_headers: BTreeMap<String, Option<String>>,
    /// Whether the proxy compresses text for clients that accept it.
    pub compress: bool,
    /// Whether the backends speak TLS. Their certificates are not checked, because the address identifies the task.
    pub backend_tls: bool,
    /// The service that decides on each request.
    pub forward_auth: Option<ForwardAuth>,
    /// The backends' port that gets the host's TLS connections unopened. Plain HTTP, with its ACME challenges, goes to
    /// the port in `backends`.
    pub passthrough_port: Option<u16>,
    /// Whether those connections begin with a header of the PROXY protocol.
    pub passthrough_proxy_protocol: bool,
}

/// A service that gets the headers of each request first. A status from 200 to 299 admits the request, and any other
/// response goes to the client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ForwardAuth {
    /// The ready tasks. Without any, every request gets 503.
    pub backends: Vec<Backend>,
    /// The path and query of the question.
    pub path: String,
    /// The headers that an admitted request takes from the answer. The client's own are always removed.
    pub headers: Vec<String>,
}

/// A redirect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Redirect {
    /// An absolute URL or an absolute path.
    pub to: String,
    /// Whether the request's path and query are appended. The path lacks the prefix if the route strips it.
    pub keep_path: bool,
    /// A status from 300 to 399. Any other value means 308.
    pub status: u16,
}

/// The users of a route. Without any, as when the secret is unavailable, every request gets 503.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Auth {
    /// The SHA-256 digest of each `user:password`, in Base64.
    pub digests: Vec<String>,
    /// The entry of [`Table::users`] that replaces `digests`.
    pub shared: Option<String>,
}

impl std::fmt::Debug for Auth {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Auth({} users)", self.digests.len())
    }
}

/// A task that serves a route.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Backend {
    /// The task's address with the route's port.
    pub address: SocketAddr,
    /// Distinguishes tasks that have the same address one after the other.
    pub task: String,
    /// The key in [`ServiceCounters::revisions`](crate::counters::ServiceCounters::revisions).
    pub revision: String,
    /// The task's share of the requests, relative to the route's other backends. The default is 1. A task with 0 gets
    /// requests only while no other one can take them.
    pub weight: u32,
    /// The time after which a machine that acknowledges no packet counts as dead. The default is 500 ms.
    pub timeout_ms: u64,
    /// The address from which the proxy connects. By default the kernel chooses it.
    pub source: Option<Ipv4Addr>,
    /// The task's own port for a pass-through. The default is the route's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub passthrough_port: Option<u16>,
}

impl Backend {
    /// A backend with the default weight and timeout.
    pub fn new(address: SocketAddr) -> Self {
        Self {
            address,
            task: String::new(),
            revision: String::new(),
            weight: 1,
            timeout_ms: 500,
            source: None,
            passthrough_port: None,
        }
    }
}

impl Default for Backend {
    fn default() -> Self {
        Self::new((Ipv4Addr::UNSPECIFIED, 0).into())
    }
}
