//! The endpoints for the ACME setting, renewals, the cluster's authority and the answers to challenges. None returns a
//! key.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use rialto_node_acme::{Account, Authority, Certificate, Directory, ErrorKind, ExternalAccount};
use rialto_node_base::identity::random;
use rialto_node_driver::handle::Handle;
use rialto_protocol::api::{AcmeBody, AcmeStatus, CertificateRenewal, Envelope, ErrorCode, RouteRoot};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::certificate::{
    ACCOUNT_SECRET, AcmePolicy, CertificateChange, ChallengeAnswer, FEATURE, authority_secret,
};
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::wire::PROTOCOL_POOL;
use tokio::time::timeout;

use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment};
use crate::http::forward::{self, CallError};
use crate::http::principal::Identity;
use crate::{Peers, SecretStore, Shared};

/// How long the directory may take to create an account.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(50);
/// How long it may take to confirm an account.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn read_acme(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<AcmeStatus>>, Problem> {
    api.answer(|view| Ok(view.acme_status())).await
}

/// Sets the policy, after the directory has created an account. An unchanged policy keeps its account, unless the
/// directory refuses that.
pub async fn enable_acme(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<AcmeBody>,
) -> Result<Json<Envelope<AcmeStatus>>, Problem> {
    let AcmeBody { policy, agree_terms, external_account, .. } = body;
    if let Some((field, message)) = policy.fault() {
        return Err(Problem::invalid(message).at(field));
    }
    if !agree_terms {
        return Err(Problem::invalid("ACME needs your consent to the directory's terms of service").at("agree_terms"));
    }
    let external = external_account.map(|given| ExternalAccount::new(&given.key_id, &given.hmac_key)).transpose();
    let external = external.map_err(|error| Problem::invalid(error.to_string()).at("external_account"))?;
    let stored = api.secrets.read(ACCOUNT_SECRET.into()).await;
    let is_unchanged = api.read(|view| view.acme_status().policy).await?.as_ref() == Some(&policy);
    let stored = if is_unchanged { stored? } else { stored.unwrap_or_default() };
    let known = stored.and_then(|stored| Account::decode(&stored).ok());
    let known = known.filter(|account| account.directory().url == policy.directory);
    let external = external.or_else(|| known.as_ref()?.external().cloned());
    let _slot = api.follower()?;
    let is_kept = match known.filter(|account| is_unchanged && account.external() == external.as_ref()) {
        Some(account) => timeout(CONFIRM_TIMEOUT, account.is_refused(&policy.contact)).await != Ok(true),
        None => false,
    };
    if !is_kept {
        let account = register(&policy, external).await.map_err(|problem| problem.at("directory"))?;
        require_protocol(&api.handle).await?;
        api.secrets.put(ACCOUNT_SECRET.into(), Some(account.encode())).await?;
    }
    set_policy(&api, Some(policy)).await?;
    api.answer(|view| Ok(view.acme_status())).await
}

async fn register(policy: &AcmePolicy, external: Option<ExternalAccount>) -> Result<Account, Problem> {
    let directory = Directory::new(policy.directory.clone(), policy.root.clone());
    let failed = |cause: String| Problem::invalid(format!("cannot create an account at {}: {cause}", policy.directory));
    match timeout(REGISTER_TIMEOUT, Account::register_with(directory, &policy.contact, external)).await {
        Ok(Ok(account)) => Ok(account),
        Ok(Err(error)) if error.kind == ErrorKind::Unreachable && policy.root.is_none() => {
            Err(failed(error.to_string()).hint("check the URL; a private directory may need --root"))
        }
        Ok(Err(error)) => Err(failed(error.to_string())),
        Err(_) => Err(failed("it does not respond".into())),
    }
}

pub async fn disable_acme(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<AcmeStatus>>, Problem> {
    set_policy(&api, None).await?;
    match api.secrets.put(ACCOUNT_SECRET.into(), None).await {
        Ok(_) | Err(RequestError::NotFound(_)) => api.answer(|view| Ok(view.acme_status())).await,
        Err(error) => Err(error.into()),
    }
}

/// Has ordered certificates of the namespace replaced, each with a new key.
pub async fn renew(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<CertificateRenewal>,
) -> Result<Json<Envelope<CertificateRenewal>>, Problem> {
    let hosts = api.read(move |view| view.ordered_hosts(&body.hosts)).await?;
    let hosts = hosts.map_err(|message| Problem::invalid(message).at("hosts"))?;
    let change = CertificateChange::Renew { user: api.user(), namespace: api.namespace().into(), hosts: hosts.clone() };
    api.handle.submit(ClientRequest::Certificates(change)).await?;
    api.answer_with(CertificateRenewal::new(hosts)).await
}

/// Fails if a route's `certificate` names a secret that holds no certificate with its key. `given` has the values that the
/// deploy sets. A secret that is not set yet passes.
pub(crate) async fn check_secrets(
    api: &Shared,
    app: &str,
    spec: &AppSpec,
    given: &[(String, Vec<u8>)],
) -> Result<(), Problem> {
    let names: BTreeSet<String> =
        spec.routes().filter_map(|(_, _, route)| Some(route.certificate.as_ref()?.of(app))).collect();
    for name in names {
        let value = match given.iter().find(|(set, _)| *set == name) {
            Some((_, value)) => Some(value.clone()),
            None => api.secrets.read(qualify(api.namespace(), &name)).await.ok().flatten(),
        };
        if let Some(Err(error)) = value.map(|value| Certificate::from_pem(&value)) {
            let problem = Problem::invalid(format!("secret {name} is unusable as a route's certificate: {error}"));
            return Err(problem
                .at("spec")
                .hint("store the chain and its unencrypted key in PEM format in that secret"));
        }
    }
    Ok(())
}

async fn set_policy(api: &Shared, policy: Option<AcmePolicy>) -> Result<(), RequestError> {
    api.handle.submit(ClientRequest::Certificates(CertificateChange::Set { user: api.user(), policy })).await.map(drop)
}

/// Older peers would reject the names of the secrets.
async fn require_protocol(handle: &Handle) -> Result<(), RequestError> {
    handle.request(Request::RequireProtocol { protocol: PROTOCOL_POOL, feature: FEATURE.into() }).await.map(drop)
}

/// Returns the authority's certificate. The machine that would create the authority for a route also does so here, or
/// the cluster could end up with another one than the user has seen.
pub async fn root(
    api: Shared,
    identity: Identity,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<RouteRoot>>, Problem> {
    if let Ok(Some(root)) = stored_root(&api).await {
        return api.answer_with(root).await;
    }
    // The creation keeps older peers from joining, which a route has already done.
    if !api.caller.is_cluster_admin
        && !matches!(identity, Identity::Peer(_))
        && !api.read(|view| view.has_routes()).await?
    {
        let problem = Problem::new(ErrorCode::Conflict, "the cluster has no authority for private names yet");
        return Err(problem.hint("deploy a route, or ask a cluster administrator to run `rialto route root`"));
    }
    let (keeper, machine) =
        api.read(|view| (view.certificate_keeper(), view.name_of(&view.certificate_keeper()))).await?;
    if keeper != api.me && !matches!(identity, Identity::Peer(_)) {
        require_protocol(&api.handle).await?;
        return match forward::read(&*api.peers, keeper, "/v1/routes/root".into()).await {
            Ok(answer) => Ok(Json(answer)),
            Err(CallError::Refused(problem)) => Err(problem),
            Err(error) => Err(Problem::unreachable(&machine, format!("{machine} cannot be reached: {error}"))),
        };
    }
    let created = create_authority(&api.handle, &*api.secrets).await;
    match stored_root(&api).await? {
        Some(root) => api.answer_with(root).await,
        None => Err(created.err().map_or_else(Problem::going_down, Problem::from)),
    }
}

async fn stored_root(api: &Shared) -> Result<Option<RouteRoot>, Problem> {
    let Some(name) = api.read(|view| view.authority().map(String::from)).await? else { return Ok(None) };
    let authority = api.secrets.read(name).await?.map(|stored| Authority::decode(&stored)).transpose();
    let authority = authority.map_err(|error| Problem::new(ErrorCode::Internal, error.to_string()))?;
    Ok(authority.map(|authority| RouteRoot::new(authority.certificate().into())))
}

/// Creates the cluster's authority for private names.
///
/// # Errors
///
/// Fails if the cluster has one, or if a member is too old for routes.
pub async fn create_authority(handle: &Handle, secrets: &dyn SecretStore) -> Result<(), RequestError> {
    let failed = |cause: String| RequestError::Denied(format!("cannot create the cluster's authority: {cause}"));
    require_protocol(handle).await?;
    let authority = Authority::generate().map_err(|error| failed(error.to_string()))?;
    let id = u64::from_le_bytes(random().map_err(|error| failed(error.to_string()))?);
    secrets.put(authority_secret(id), Some(authority.encode())).await?;
    tracing::info!("created the cluster's authority for private names");
    Ok(())
}

pub async fn challenges(api: Shared, Segment(host): Segment) -> Result<Json<Vec<ChallengeAnswer>>, Problem> {
    api.read(move |view| Json(view.challenge_answers(&host))).await
}

/// The answers to a host's challenges that another peer knows. A peer that does not respond knows none.
pub async fn challenge_answers_at(peers: &dyn Peers, peer: PeerId, host: &str) -> Vec<ChallengeAnswer> {
    forward::read(peers, peer, format!("/v1/routes/challenges/{}", forward::encode(host))).await.unwrap_or_default()
}
