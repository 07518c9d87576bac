//! The caller of a request: the user, the role and the namespace that the request acts in.

use axum::extract::Request;
use axum::http::Uri;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::namespace::namespace_fault;

use super::error::Problem;
use super::principal::Identity;

/// The authenticated caller of a request.
#[derive(Clone, Debug)]
pub struct Caller {
    pub scope: Scope,
    /// Whether the caller administers the whole cluster, rather than some namespaces.
    pub is_cluster_admin: bool,
}

impl Caller {
    /// A caller who has not authenticated.
    pub fn anonymous() -> Self {
        Self { scope: Scope::new(NAMESPACE, "anonymous", Role::Viewer), is_cluster_admin: false }
    }
}

/// Attaches the [`Caller`] to an authenticated request.
pub async fn attach(mut request: Request, next: Next) -> Response {
    let namespace = match take_namespace(request.uri_mut()) {
        Ok(namespace) => namespace.unwrap_or_else(|| NAMESPACE.into()),
        Err(problem) => return problem.into_response(),
    };
    if let Some(identity) = request.extensions().get::<Identity>() {
        let caller = Caller { scope: Scope::new(namespace, identity.name(), Role::Admin), is_cluster_admin: true };
        request.extensions_mut().insert(std::sync::Arc::new(caller));
    }
    next.run(request).await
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
