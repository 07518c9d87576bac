//! Token endpoints: create, list, revoke and `whoami`.

use std::sync::Arc;

use axum::{Extension, Json, Router};
use rialto_node_base::identity::{Identity as PeerKey, random};
use rialto_protocol::api::{Envelope, ErrorCode, IssuedToken, RevokedToken, TokenBody, Tokens, WhoAmI};
use rialto_protocol::base::ids::TokenId;
use rialto_protocol::event::Request;
use rialto_protocol::model::setting::CLUSTER;
use rialto_protocol::model::token::{Authority, Grant};
use rialto_protocol::view::{LookupError, TokenFault, View};
use schemars::JsonSchema;
use serde::Deserialize;

use super::Shared;
use super::http::error::Problem;
use super::http::extract::{self, NoOptions, Options, Segment, switch};
use super::http::validity::verified;

/// The key with which this peer signs tokens.
#[derive(Clone)]
pub struct Signer(Arc<PeerKey>);

impl Signer {
    /// The signer of a request's router.
    pub(crate) fn of(extension: Option<Extension<Self>>) -> Result<Self, Problem> {
        let missing = || Problem::new(ErrorCode::NotSupported, "this peer has no key to sign tokens with");
        extension.map(|Extension(signer)| signer).ok_or_else(missing)
    }

    /// Returns a token's text.
    pub(crate) fn sign(&self, grant: &Grant) -> String {
        grant.to_text(|hash| self.0.sign(hash).0)
    }
}

pub(crate) fn new_id() -> Result<TokenId, Problem> {
    random().map(TokenId).map_err(|error| Problem::new(ErrorCode::Internal, format!("cannot draw a token ID: {error}")))
}

/// Lets a router create tokens. `key` must be the identity of the router's peer.
pub fn with_token_signer(router: Router, key: PeerKey) -> Router {
    router.layer(Extension(Signer(Arc::new(key))))
}

pub async fn create(
    api: Shared,
    signer: Option<Extension<Signer>>,
    _: Options<NoOptions>,
    extract::Json(mut body): extract::Json<TokenBody>,
) -> Result<Json<Envelope<IssuedToken>>, Problem> {
    let signer = Signer::of(signer)?;
    if body.namespaces.is_empty() && !body.cluster_admin {
        let is_ambiguous = api.caller.authority.grant().is_some_and(|own| own.namespaces.len() > 1);
        if is_ambiguous && !api.caller.names_namespace {
            return Err(Problem::invalid("the new token has no namespace; name one with --namespace").at("namespaces"));
        }
        body.namespaces.push(api.caller.scope.namespace.clone());
    }
    let scope = audit_scope(&body.namespaces);
    let (id, by) = (new_id()?, api.caller.authority.clone());
    api.handle.request(Request::CreateToken { id, body, by }).await?;
    api.trail.namespace(&scope).detail(&format!("id={}", id.hex()));
    api.answer(move |view| {
        let (grant, row) = view.token(&id).ok_or_else(|| Problem::not_found("the new token"))?;
        Ok(IssuedToken::new(signer.sign(&grant), row))
    })
    .await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListOptions {
    /// Includes the tokens that are no longer valid.
    #[serde(default, deserialize_with = "switch")]
    all: bool,
}

/// Lists the tokens that the caller manages. A request that names a namespace gets only the tokens for it.
pub async fn list(api: Shared, Options(options): Options<ListOptions>) -> Result<Json<Envelope<Tokens>>, Problem> {
    let caller = api.caller.clone();
    api.answer(move |view| {
        let mut listing = view.tokens(&caller.authority, options.all);
        listing.tokens.retain(|row| !caller.names_namespace || row.namespaces.contains(&caller.scope.namespace));
        Ok(listing)
    })
    .await
}

/// Revokes a token that is given by its ID, a prefix of that, or its text.
pub async fn revoke(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<RevokedToken>>, Problem> {
    let (by, given) = (api.caller.authority.clone(), verified(&name));
    let found = api.read_unconfined(move |view| {
        let grant = given.map_or_else(|| find(view, &by, &name), Ok)?;
        let mut revoked = RevokedToken::default();
        (revoked.id, revoked.user) = (grant.id.hex(), grant.user.clone());
        revoked.changed = view.token_checker().check(&grant, 0) != Err(TokenFault::Revoked);
        let scope = audit_scope(grant.namespaces.keys());
        Ok::<_, Problem>((Request::RevokeToken { grant, by }, revoked, scope))
    });
    let (request, revoked, scope) = found.await??;
    api.handle.request(request).await?;
    api.trail.namespace(&scope).target(&revoked.user).detail(&format!("id={}", revoked.id));
    api.answer_with(revoked).await
}

/// The namespace whose audit log shows a token. One for several namespaces, or for all, belongs to the cluster.
fn audit_scope<'a>(namespaces: impl IntoIterator<Item = &'a String>) -> String {
    match namespaces.into_iter().collect::<Vec<_>>()[..] {
        [only] => only.clone(),
        _ => CLUSTER.into(),
    }
}

/// Finds a token by a prefix of its ID. No error repeats text that may be part of a token.
fn find(view: View<'_>, by: &Authority, name: &str) -> Result<Grant, Problem> {
    let hint = "give at least six digits of an ID from `rialto token ls`, or give the whole token";
    if name.len() > 32 || !name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(Problem::not_found("token").at("token").hint(hint));
    }
    view.find_token(by, &name.to_ascii_lowercase()).map_err(|error| match error {
        LookupError::Missing { .. } => Problem::from(error).hint(hint),
        _ => error.into(),
    })
}

pub async fn whoami(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<WhoAmI>>, Problem> {
    let caller = api.caller.clone();
    api.answer(move |view| Ok(view.who_is(&caller.authority))).await
}
