//! The caller of a request: its credential, and the namespace that the request acts in.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::future::BoxFuture;
use rialto_protocol::base::codec::{decode, encode};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::namespace::namespace_fault;
use rialto_protocol::model::token::Authority;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::error::Problem;
use super::forward::{CallError, Peers};

/// The header in which a peer names the caller that it acts for. Only requests from the mesh are searched for it.
const CALLER_HEADER: HeaderName = HeaderName::from_static("rialto-caller");

/// The start of the user name of a task, which continues with the task's name. No other user's name contains a space.
pub(super) const TASK_USER_PREFIX: &str = "task ";

/// The result of authentication. A listener that knows its client puts one in the request's extensions, and the
/// request then needs no token.
#[derive(Clone, Debug)]
pub struct Credential {
    pub(super) authority: Authority,
    /// The namespace of a forwarded request.
    pub(super) namespace: Option<String>,
    /// Cancelled when the credential ends.
    pub(super) ended: Option<CancellationToken>,
}

impl Credential {
    pub(super) fn new(authority: Authority) -> Self {
        Self { authority, namespace: None, ended: None }
    }

    /// The credential of a task. Cancelling `ended` refuses its requests and ends its streams and sessions.
    pub fn of_task(scope: Scope, ended: CancellationToken) -> Self {
        Self { ended: Some(ended), ..Self::new(Authority::Task(scope)) }
    }

    /// Reads the credential that a peer forwarded. A peer sends none if it acts for itself or is of release 0a461c7.
    pub(super) fn forwarded(headers: &HeaderMap) -> Result<Option<Self>, Problem> {
        let Some(value) = headers.get(CALLER_HEADER) else { return Ok(None) };
        let forwarded = URL_SAFE_NO_PAD.decode(value.as_bytes()).ok().and_then(|bytes| decode(&bytes).ok());
        let Forwarded { authority, namespace } =
            forwarded.ok_or_else(|| Problem::invalid("cannot parse the caller of the forwarded request"))?;
        Ok(Some(Self { namespace: Some(namespace), ..Self::new(authority) }))
    }
}

/// The value of [`CALLER_HEADER`], which is CBOR in base64. It holds no signature, so it is useless as a token.
#[derive(Serialize, Deserialize)]
struct Forwarded {
    authority: Authority,
    namespace: String,
}

/// The authorized caller of a request.
#[derive(Clone, Debug)]
pub struct Caller {
    pub scope: Scope,
    /// Whether the caller administers the whole cluster, rather than some namespaces.
    pub is_cluster_admin: bool,
    pub authority: Authority,
    /// Whether the request named its namespace.
    pub names_namespace: bool,
    pub(super) ended: Option<CancellationToken>,
}

impl Caller {
    /// A caller who has not authenticated.
    pub fn anonymous() -> Self {
        Self::new(Credential::new(Authority::Task(Scope::new(NAMESPACE, "anonymous", Role::Viewer))), NAMESPACE.into())
    }

    /// The daemon itself, when it works in a namespace under the name `user`.
    pub(crate) fn of_daemon(user: &str, namespace: &str) -> Self {
        Self::new(Credential::new(Authority::Operator { user: user.into() }), namespace.into())
    }

    /// The daemon, when it has only a deployer's rights in a namespace.
    pub(crate) fn of_deployer(user: &str, namespace: &str) -> Self {
        Self::of_role(user, namespace, Role::Deployer)
    }

    /// The daemon, when it continues the work of a user who had `role` in a namespace.
    pub(crate) fn of_role(user: &str, namespace: &str, role: Role) -> Self {
        Self::new(Credential::new(Authority::Task(Scope::new(namespace, user, role))), namespace.into())
    }

    /// The app and the service of a caller that uses a workload identity.
    pub fn task(&self) -> Option<(&str, &str)> {
        let Authority::Task(scope) = &self.authority else { return None };
        let mut parts = scope.user.strip_prefix(TASK_USER_PREFIX)?.split('.');
        Some((parts.next()?, parts.next()?))
    }

    pub(super) fn new(Credential { authority, namespace: named, ended }: Credential, namespace: String) -> Self {
        let (scope, is_cluster_admin) =
            (Scope::new(namespace, authority.user(), authority.role()), authority.is_cluster_admin());
        Self { scope, is_cluster_admin, authority, names_namespace: named.is_some(), ended }
    }
}

/// Sends requests to other peers on behalf of a caller.
pub struct OnBehalf {
    pub peers: Arc<dyn Peers>,
    pub caller: Arc<Caller>,
}

impl Peers for OnBehalf {
    fn call_within(
        &self,
        time: Duration,
        peer: PeerId,
        mut request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Body>, CallError>> {
        let (authority, namespace) = (self.caller.authority.clone(), self.caller.scope.namespace.clone());
        let text = URL_SAFE_NO_PAD.encode(encode(&Forwarded { authority, namespace }));
        request.headers_mut().insert(CALLER_HEADER, HeaderValue::try_from(text).expect("base64 is valid in a header"));
        request.extensions_mut().insert(self.caller.scope.clone());
        self.peers.call_within(time, peer, request)
    }
}

/// Removes the parameter `namespace` from a query and returns its value. A valid name needs no percent-encoding.
pub fn take_namespace(uri: &mut Uri) -> Result<Option<String>, Problem> {
    let pairs = uri.query().into_iter().flat_map(|query| query.split('&'));
    let (named, rest): (Vec<&str>, Vec<&str>) = pairs.partition(|pair| pair.starts_with("namespace="));
    let name = match named[..] {
        [] => return Ok(None),
        [pair] => pair["namespace=".len()..].to_string(),
        _ => return Err(Problem::invalid("the query names more than one namespace").at("namespace")),
    };
    if let Some(message) = namespace_fault(&name) {
        return Err(Problem::invalid(message).at("namespace"));
    }
    let target = if rest.is_empty() { uri.path().into() } else { format!("{}?{}", uri.path(), rest.join("&")) };
    *uri = target.parse().map_err(|_| Problem::invalid("the query is malformed").at("query"))?;
    Ok(Some(name))
}
