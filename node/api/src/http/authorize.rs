//! The authorization middleware. Every request passes it, whatever its transport.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{MatchedPath, Request, State};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use rialto_node_base::pool::Pool;
use rialto_protocol::api::{ErrorCode, listed};
use rialto_protocol::model::access::Role;
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::namespace::namespace_fault;

use super::caller::{Caller, Credential, take_namespace};
use super::connection::Connection;
use super::error::Problem;
use super::lifetime;
use super::principal::Identity;
use super::validity::Validity;
use crate::audit::Trail;

/// Who may call a route. A cluster administrator may call every route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Anyone, without credentials.
    Public,
    /// A caller with at least this role in any namespace. The handler must confine the response to that caller.
    AnyNamespace(Role),
    /// A caller with at least this role in the namespace of the request.
    Namespace(Role),
    /// No other caller.
    Cluster,
}

/// The conditions for calling a route.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    pub access: Access,
    /// Whether other peers may call it. The caller that a peer acts for must have access too.
    pub is_for_peers: bool,
}

/// The rule of each route, by path pattern.
#[derive(Debug, Default)]
pub struct Rules(BTreeMap<&'static str, Vec<(Method, Rule)>>);

impl Rules {
    pub fn insert(&mut self, method: Method, path: &'static str, rule: Rule) {
        self.0.entry(path).or_default().push((method, rule));
    }

    /// The rule for a request, or `None` if it matches no route.
    fn of(&self, request: &Request) -> Option<Rule> {
        let methods = self.0.get(request.extensions().get::<MatchedPath>()?.as_str())?;
        // The router passes HEAD to the handler of GET.
        let method = if request.method() == Method::HEAD { Method::GET } else { request.method().clone() };
        methods.iter().find(|(one, _)| *one == method).map(|(_, rule)| *rule)
    }
}

/// The state of [`authorize`].
pub struct Authorizer {
    pub rules: Rules,
    pub validity: Arc<Validity>,
    pub connections: Pool,
}

/// Attaches the [`Caller`] to a request and serves it for as long as the caller's credential is valid, or rejects it.
pub async fn authorize(State(authorizer): State<Arc<Authorizer>>, mut request: Request, next: Next) -> Response {
    let rule = authorizer.rules.of(&request);
    let Some(rule) = rule.filter(|rule| rule.access != Access::Public) else {
        // The route is public, or the router responds with 404 or 405.
        return next.run(request).await;
    };
    let caller = match credential(&mut request, rule) {
        Ok(credential) => admit(&authorizer.validity, credential, rule.access).await,
        Err(problem) => Err(problem),
    };
    let caller = match caller {
        Ok(caller) => Arc::new(caller),
        Err(problem) => return problem.into_response(),
    };
    let is_for_cluster = match rule.access {
        Access::Namespace(_) => false,
        Access::AnyNamespace(_) => caller.is_cluster_admin && !caller.names_namespace,
        Access::Public | Access::Cluster => true,
    };
    Trail::of(request.extensions()).namespace(if is_for_cluster { "" } else { &caller.scope.namespace });
    if let Some(connection) = request.extensions().get::<Connection>()
        && let Err(problem) = connection.assign(&authorizer.connections, &caller)
    {
        return problem.into_response();
    }
    request.extensions_mut().insert(caller.clone());
    if request.method() == Method::DELETE && !matches!(rule.access, Access::Namespace(_)) {
        // The request may revoke a token or remove a machine or a namespace, and the next request must see that. It
        // may also end the caller's own token, which must not hide its response.
        let response = next.run(request).await;
        authorizer.validity.invalidate().await;
        return response;
    }
    lifetime::limit(caller, authorizer.validity.clone(), next.run(request)).await
}

/// Admits the caller of a request to a second namespace, in which it needs at least `role`.
pub async fn admit_to(validity: &Validity, caller: &Caller, namespace: &str, role: Role) -> Result<Caller, Problem> {
    if let Some(message) = namespace_fault(namespace) {
        return Err(Problem::invalid(message).at("namespace"));
    }
    let (authority, ended) = (caller.authority.clone(), caller.ended.clone());
    admit(validity, Credential { authority, namespace: Some(namespace.into()), ended }, Access::Namespace(role)).await
}

/// Takes the request's credential, with the namespace that the request names.
fn credential(request: &mut Request, rule: Rule) -> Result<Credential, Problem> {
    let named = take_namespace(request.uri_mut())?;
    let extensions = request.extensions_mut();
    let (Some(identity), Some(mut credential)) =
        (extensions.get::<Identity>().copied(), extensions.remove::<Credential>())
    else {
        return Err(Problem::new(ErrorCode::Unauthorized, "the request is not authenticated"));
    };
    if !rule.is_for_peers {
        identity.require_client()?;
    }
    credential.namespace = named.or(credential.namespace);
    Ok(credential)
}

/// Selects the namespace of a request and checks the caller's access. A refusal depends only on the credential, so it
/// does not reveal which namespaces exist.
async fn admit(validity: &Validity, credential: Credential, access: Access) -> Result<Caller, Problem> {
    let (authority, named) = (&credential.authority, credential.namespace.clone());
    if authority.is_cluster_admin() {
        let namespace = named.unwrap_or_else(|| NAMESPACE.into());
        if namespace != NAMESPACE && matches!(access, Access::Namespace(_)) {
            validity.require_namespace(&namespace).await?;
        }
        return Ok(Caller::new(credential, namespace));
    }
    let (user, role) = (authority.user(), authority.role());
    let denied = |message: String| Problem::new(ErrorCode::Denied, message);
    let (Access::AnyNamespace(needed) | Access::Namespace(needed)) = access else {
        return Err(denied(format!("this request needs a cluster administrator, and {user} is not one"))
            .hint("ask a cluster administrator to do this, or use a peer's Unix socket"));
    };
    let own = validity.namespaces_of(authority).await?;
    let choose = || format!("select one of your namespaces with --namespace: {}", listed(own.iter().cloned()));
    let namespace = match (named, &own[..]) {
        (Some(named), _) if own.contains(&named) => named,
        (Some(named), _) => {
            return Err(denied(format!("{user} has no access to namespace {named}")).at("namespace").hint(choose()));
        }
        (None, _) if own.iter().any(|name| name == NAMESPACE) => NAMESPACE.into(),
        (None, [first, rest @ ..]) if rest.is_empty() || access == Access::AnyNamespace(needed) => first.clone(),
        (None, _) => {
            let message = format!("the request names no namespace, and {user} has no access to {NAMESPACE}");
            return Err(denied(message).at("namespace").hint(choose()));
        }
    };
    if role < needed {
        return Err(denied(format!("this request needs the role {needed}, and {user} has the role {role}"))
            .hint("ask an admin of the namespace for a token with that role"));
    }
    Ok(Caller::new(credential, namespace))
}
