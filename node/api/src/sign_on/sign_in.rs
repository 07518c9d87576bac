//! Signs in people and CI jobs. Anyone may call these routes, so each bounds what a stranger can cause.
//!
//! # Invariants
//!
//! - A peer stores nothing about a sign-in in progress. Only a verified identity that matches a rule gets a token,
//!   whose record names the provider as its creator.

use std::time::Duration;

use axum::Extension;
use axum::extract::{FromRequest, Request as HttpRequest};
use rialto_node_base::background;
use rialto_node_oidc::is_addressed_to;
use rialto_operations::sign_in::{
    Claims, Provider, Rule, SignInCode, SignInExchange, SignInOptions, SignInStart, SignedIn, SsoAccess, decide,
    user_name,
};
use rialto_protocol::api::{ErrorCode, IssuedToken, TokenBody};
use rialto_protocol::event::Request;
use rialto_protocol::model::access::Role;
use rialto_protocol::model::setting::{CLUSTER, Setting};
use rialto_protocol::model::token::Authority;
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::{Answer, creator_of, detached, issuer_of, no_such_provider, problem, secret_of};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, read_body, read_json};
use crate::http::tcp_socket::TcpSocket;
use crate::http::validity::catch_up;
use crate::openapi::Operation;
use crate::openapi::signature::Input;
use crate::tokens::{Signer, new_id};

const BODY_BYTES_MAX: usize = 32 << 10;
/// How long a request waits for its turn.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// How long a failed attempt keeps its turn. This limits the rate of strangers' requests to a provider.
const PENALTY: Duration = Duration::from_secs(1);

/// A small JSON body. Unlike [`extract::Json`], it takes nothing from a namespace's capacity.
pub struct PublicJson<T>(T);

impl<T: DeserializeOwned> FromRequest<Shared> for PublicJson<T> {
    type Rejection = Problem;

    async fn from_request(request: HttpRequest, _: &Shared) -> Result<Self, Problem> {
        read_json(&read_body(request.into_body(), BODY_BYTES_MAX).await?).map(Self)
    }
}

impl<T: JsonSchema> Input for PublicJson<T> {
    fn describe(operation: &mut Operation<'_>) {
        extract::Json::<T>::describe(operation);
    }
}

pub async fn options(api: Shared, _: Options<NoOptions>) -> Answer<SignInOptions> {
    let mut options = SignInOptions::default();
    let (all, _) = providers(&api).await?;
    for Setting { name, value, .. } in all.into_iter().filter(|one| !one.value.spec.ci) {
        if value.spec.redirect_localhost {
            options.redirect_localhost.push(name.clone());
        }
        options.providers.push(name);
    }
    api.answer_with(options).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BeginOptions {
    /// One of the providers from `GET /v1/sso`.
    provider: String,
    /// Where the provider sends the browser afterwards. It must be registered there.
    redirect_uri: String,
}

pub async fn begin(
    api: Shared,
    socket: Option<Extension<TcpSocket>>,
    Options(BeginOptions { provider, redirect_uri }): Options<BeginOptions>,
) -> Answer<SignInStart> {
    let shared = api.clone();
    let start = attempt(&api, socket, async move {
        let (found, _) = for_people(&shared, &provider).await?;
        issuer_of(&shared, &provider, &found.spec).map_err(problem)?.begin(&redirect_uri).await.map_err(problem)
    });
    api.answer_with(start.await?).await
}

pub async fn finish(
    api: Shared,
    signer: Option<Extension<Signer>>,
    socket: Option<Extension<TcpSocket>>,
    _: Options<NoOptions>,
    PublicJson(code): PublicJson<SignInCode>,
) -> Answer<SignedIn> {
    let shared = api.clone();
    let signed_in = attempt(&api, socket, async move {
        let (api, name) = (shared, code.provider.clone());
        let (provider, now) = for_people(&api, &name).await?;
        let secret = if provider.has_secret { Some(client_secret(&api, &name).await?) } else { None };
        let issuer = issuer_of(&api, &name, &provider.spec).map_err(problem)?;
        let claims = issuer.finish(&code, secret, now).await.map_err(problem)?;
        issue(&api, Signer::of(signer)?, Verified { name, provider, claims, role: code.role }).await
    });
    api.answer_with(signed_in.await?).await
}

pub async fn exchange(
    api: Shared,
    signer: Option<Extension<Signer>>,
    socket: Option<Extension<TcpSocket>>,
    _: Options<NoOptions>,
    PublicJson(body): PublicJson<SignInExchange>,
) -> Answer<SignedIn> {
    let shared = api.clone();
    let signed_in = attempt(&api, socket, async move {
        let (api, token) = (shared, body.identity_token.trim());
        let (all, now) = providers(&api).await?;
        let found = all.into_iter().find(|one| one.value.spec.ci && is_addressed_to(token, &one.value.spec));
        let Setting { name, value: provider, .. } = found.ok_or_else(|| {
            Problem::new(
                ErrorCode::Unauthorized,
                "no provider for CI jobs has the identity token's issuer and audience",
            )
            .hint("compare its claims iss and aud with `rialto sso ls`")
        })?;
        let issuer = issuer_of(&api, &name, &provider.spec).map_err(problem)?;
        let claims = issuer.verify(token, now).await.map_err(problem)?;
        issue(&api, Signer::of(signer)?, Verified { name, provider, claims, role: body.role }).await
    });
    api.answer_with(signed_in.await?).await
}

/// Runs a request when it is the turn of its client's address. A client that disconnects neither ends its turn nor
/// abandons a download that others wait for.
async fn attempt<T: Send + 'static>(
    api: &Shared,
    socket: Option<Extension<TcpSocket>>,
    work: impl Future<Output = Result<T, Problem>> + Send + 'static,
) -> Result<T, Problem> {
    // The pool keeps a queue for each key, so the addresses share 256 keys.
    let address = socket.and_then(|Extension(socket)| socket.address);
    let key = blake3::hash(format!("{address:?}").as_bytes()).as_bytes()[0].to_string();
    let turn = timeout(WAIT_MAX, api.sign_on.attempts.take(&key)).await.map_err(|_| {
        Problem::new(ErrorCode::Busy, "this peer has too many sign-ins").hint("try again later, or use another peer")
    })?;
    detached(async move {
        let result = work.await;
        if result.is_err() {
            background::spawn(async move {
                sleep(PENALTY).await;
                drop(turn);
            });
        }
        result
    })
    .await
}

/// Returns the providers and the cluster's time, and forgets the keys of removed providers.
async fn providers(api: &Shared) -> Result<(Vec<Setting<Provider>>, u64), Problem> {
    let (all, now) = api.read(|view| (view.settings_in::<Provider>(CLUSTER), view.cluster_time())).await?;
    api.sign_on.issuers().retain(|name, _| all.iter().any(|one| one.name == *name));
    Ok((all, now))
}

async fn for_people(api: &Shared, name: &str) -> Result<(Provider, u64), Problem> {
    let (all, now) = providers(api).await?;
    let found = all.into_iter().find(|one| one.name == name && !one.value.spec.ci);
    Ok((found.ok_or_else(|| no_such_provider(name))?.value, now))
}

async fn client_secret(api: &Shared, provider: &str) -> Result<String, Problem> {
    let stored = api.secrets.read(secret_of(provider)).await.ok().flatten();
    stored.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(|| {
        Problem::new(ErrorCode::Internal, format!("this peer cannot read the client secret of provider {provider}"))
            .hint("use another peer, or set the secret again with `rialto sso create --replace`")
    })
}

/// An identity that its provider has confirmed, and the role that it asks for.
#[derive(Clone)]
struct Verified {
    name: String,
    provider: Provider,
    claims: Claims,
    role: Option<Role>,
}

impl Verified {
    fn access(&self, view: &View<'_>) -> Result<(SsoAccess, Vec<SsoAccess>), Problem> {
        let rules = Rule::of_provider(view, &self.name, &self.provider.spec);
        decide(&rules, &self.claims, self.role).map_err(|message| {
            Problem::new(ErrorCode::Denied, format!("{}: {message}", user_name(&self.name, &self.claims)))
                .hint("a cluster administrator can add a rule with `rialto sso rule create`")
        })
    }
}

async fn issue(api: &Shared, signer: Signer, identity: Verified) -> Result<SignedIn, Problem> {
    let user = user_name(&identity.name, &identity.claims);
    let subject = identity.claims.get("sub").and_then(|subject| subject.as_str()).unwrap_or_default();
    api.trail.user(&user).namespace(CLUSTER).target(&identity.name).detail(&format!("subject={subject}"));
    // A peer that was down may still have a rule that was removed.
    catch_up(&api.handle).await?;
    let asking = identity.clone();
    let (access, alternatives) = api.read(move |view| asking.access(&view)).await??;
    let mut body = TokenBody::new(user, access.role, access.namespaces.clone());
    (body.cluster_admin, body.ttl_seconds) = (access.cluster_admin, Some(identity.provider.spec.ttl()));
    let (id, by) = (new_id()?, Authority::Operator { user: creator_of(&identity.name) });
    api.handle.request(Request::CreateToken { id, body, by }).await?;
    let created = api.read(move |view| {
        // The removal of a rule in the meantime has not found this token.
        if identity.access(&view)?.0 != access {
            return Err(Problem::new(ErrorCode::Conflict, "the rules have just changed").hint("sign in again"));
        }
        view.token(&id).ok_or_else(|| Problem::not_found("the new token"))
    });
    let (grant, row) = created.await??;
    api.trail.detail(&format!("id={}, {}", row.id, SsoAccess::of_token(&row)));
    Ok(SignedIn::new(IssuedToken::new(signer.sign(&grant), row), alternatives))
}
