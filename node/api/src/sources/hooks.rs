//! Verifies the webhooks of GitHub, GitLab, Gitea and Bitbucket, and passes requests for a poll to the worker.
//!
//! A webhook only causes a poll. Its body is hashed and never read, so a replayed one is harmless.

use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Request};
use futures::StreamExt;
use hmac::{Hmac, Mac};
use rialto_operations::sources::{Source, SourcePoll, worker_key};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::hex;
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::model::system_task::SystemKind;
use sha2::Sha256;
use tokio::time::timeout;

use super::{Answer, stored};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segment, Segments, too_large};
use crate::http::forward::{encode, succeeded};
use crate::http::principal::Identity;
use crate::pools::exhausted;

/// The start of the paths that need no token.
pub const PATH_PREFIX: &str = "/v1/hooks/";
/// GitHub's limit.
const BODY_BYTES_MAX: usize = 25 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// How a sender shows that it knows the secret.
enum Proof {
    /// The body's HMAC-SHA256 in hexadecimal.
    Signature(Vec<u8>),
    /// The secret itself.
    Token(Vec<u8>),
}

impl Proof {
    fn of(headers: &HeaderMap) -> Option<Self> {
        let header = |name: &str| headers.get(name).map(|value| value.as_bytes());
        let prefixed = |name: &str| header(name).and_then(|value| value.strip_prefix(b"sha256="));
        // Bitbucket uses the header in which GitHub sends a SHA-1 signature.
        let hub = prefixed("x-hub-signature-256").or(prefixed("x-hub-signature"));
        let signature = hub.or(header("x-gitea-signature")).map(|hex| Self::Signature(hex.to_ascii_lowercase()));
        signature.or(header("x-gitlab-token").map(|token| Self::Token(token.into())))
    }

    async fn holds(self, secret: &[u8], body: Body) -> Result<bool, Problem> {
        // A secret from a file usually ends with a newline.
        let secret = secret.trim_ascii();
        let (given, expected) = match self {
            Self::Token(token) => (token, secret.to_vec()),
            Self::Signature(signature) => (signature, sign(secret, body).await?.into_bytes()),
        };
        // These hashes compare in constant time.
        Ok(!secret.is_empty() && blake3::hash(&given) == blake3::hash(&expected))
    }
}

async fn sign(secret: &[u8], body: Body) -> Result<String, Problem> {
    let mut mac = <Hmac<Sha256> as Mac>::new_from_slice(secret).expect("HMAC takes a key of any length");
    let (mut chunks, mut total) = (body.into_data_stream(), 0);
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| Problem::invalid("cannot read the request body").at("body"))?;
        total += chunk.len();
        if total > BODY_BYTES_MAX {
            return Err(too_large(BODY_BYTES_MAX));
        }
        mac.update(&chunk);
    }
    Ok(hex(&mac.finalize().into_bytes()))
}

/// `POST /v1/hooks/{scope}/{name}`. An unknown source gets the response of a wrong signature.
pub async fn receive(
    api: Shared,
    Segments(namespace, name): Segments,
    _: Options<NoOptions>,
    headers: HeaderMap,
    body: Body,
) -> Answer<SourcePoll> {
    let unsigned = || {
        let problem = Problem::invalid(
            "the webhook has no X-Hub-Signature-256, X-Gitea-Signature or X-Gitlab-Token, and no \
             X-Hub-Signature with SHA-256",
        );
        problem.at("headers").hint("enter the source's webhook secret in the repository's settings")
    };
    let refused = || {
        let problem = Problem::new(ErrorCode::Unauthorized, "the webhook's signature matches no source");
        problem.hint("compare its URL with `rialto source inspect`, and its secret with --webhook-secret")
    };
    let proof = Proof::of(&headers).ok_or_else(unsigned)?;
    let source = {
        // A stranger chooses the names, so all lookups share one part of the pool.
        let _lookup = api.pools.webhooks.take("").await;
        api.handle.view(move |view| view.setting::<Source>(&namespace, &name)).await
    };
    let source = source.ok_or_else(Problem::going_down)?.ok_or_else(refused)?;
    let (namespace, name) = (&source.scope, &source.name);
    let secret = qualify(namespace, source.value.spec.webhook_secret.as_ref().ok_or_else(refused)?);
    let _permit = api.pools.webhooks.try_take(namespace).ok_or_else(|| exhausted(namespace, "webhooks"))?;
    let secret = api.secrets.read(secret).await.ok().flatten().ok_or_else(refused)?;
    let late = |_| Problem::new(ErrorCode::TimedOut, "timed out reading the request body");
    if !timeout(BODY_TIMEOUT, proof.holds(&secret, body)).await.map_err(late)?? {
        return Err(refused());
    }
    api.trail.user("git webhook").namespace(namespace).app(name);
    pass_on(&Shared::of_daemon(api.api.clone(), namespace, SystemKind::Git.author()), name).await
}

/// `POST /v1/sources/{name}/poll`.
pub async fn poll(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Answer<SourcePoll> {
    stored(&api, &name).await?;
    // A peer's request is never forwarded again.
    if matches!(identity, Identity::Peer(_)) { poll_here(&api, &name).await } else { pass_on(&api, &name).await }
}

async fn pass_on(api: &Shared, name: &str) -> Answer<SourcePoll> {
    let key = worker_key(api.namespace());
    let worker = api.read(move |view| view.worker_for(&key).map(|peer| (peer, view.name_of(&peer)))).await?;
    let Some((peer, machine)) = worker.filter(|(peer, _)| *peer != api.me) else { return poll_here(api, name).await };
    let request = Request::post(format!("/v1/sources/{}/poll", encode(name))).body(Body::empty());
    let request = request.map_err(|error| Problem::invalid(error.to_string()))?;
    if let Err(error) = async { succeeded(api.peers.call(peer, request).await?).await }.await {
        let problem = Problem::unreachable(&machine, format!("cannot reach {machine}, which polls {name}: {error}"));
        return Err(problem.hint("if that machine is down, another takes over and polls at once"));
    }
    polled_by(api, machine).await
}

async fn poll_here(api: &Shared, name: &str) -> Answer<SourcePoll> {
    api.context.followers.poll_soon(api.namespace(), name);
    polled_by(api, api.machine.clone()).await
}

async fn polled_by(api: &Shared, machine: String) -> Answer<SourcePoll> {
    let mut poll = SourcePoll::default();
    poll.machine = machine;
    api.answer_with(poll).await
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    /// Test case 2 of RFC 4231.
    const BODY: &str = "what do ya want for nothing?";
    const SIGNATURE: &str = "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843";

    async fn holds(name: &'static str, value: &str, secret: &str, body: &'static str) -> Option<bool> {
        let headers = HeaderMap::from_iter([(HeaderName::from_static(name), value.parse().unwrap())]);
        Some(Proof::of(&headers)?.holds(secret.as_bytes(), body.into()).await.unwrap())
    }

    #[tokio::test]
    async fn each_server_proves_the_secret_in_its_own_way() {
        let github = format!("sha256={SIGNATURE}");
        for (name, value) in [
            ("x-hub-signature-256", github.as_str()),
            ("x-hub-signature", github.as_str()),
            ("x-gitea-signature", SIGNATURE),
            ("x-gitlab-token", "Jefe"),
        ] {
            assert_eq!(holds(name, value, "Jefe\n", BODY).await, Some(true), "{name}");
            assert_eq!(holds(name, value, "other", BODY).await, Some(false), "{name}");
        }
        assert_eq!(holds("x-gitea-signature", SIGNATURE, "Jefe", "another body").await, Some(false));
        assert_eq!(holds("x-gitlab-token", "", "\n", BODY).await, Some(false));
        assert_eq!(holds("x-hub-signature", "sha1=00", "Jefe", BODY).await, None);
    }
}
