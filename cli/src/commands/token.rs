//! `rialto token` and `rialto whoami`.

use std::time::Duration;

use rialto_client::{Client, Error};
use rialto_protocol::api::{ErrorCode, TokenBody, TokenRow};
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::access::Role;

use super::context;
use super::ids::short;
use crate::args::{ConnectOptions, Token, TokenCreate};
use crate::exit::{Exit, Failure, needing_upgrade};
use crate::output::{Output, report};
use crate::{human, table};

/// How long [`explain_closed`] waits for the peer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A token that expires this much earlier than requested was shortened, rather than timed by another clock, in ms.
const SHORTENED_MS: u64 = 60_000;

pub async fn token(client: &Client, out: Output, token: Token) -> Result<(), Failure> {
    match token {
        Token::Create(options) => create(client, out, options).await,
        Token::Ls { all } => {
            let tokens = client.tokens(all).await.map_err(failure)?.data.tokens;
            if tokens.is_empty() {
                report("no tokens; create one with `rialto token create`");
            }
            out.data(&tokens, || rows(&tokens))
        }
        Token::Revoke { tokens } => {
            let revoke = async |token: &str| {
                let revoked = client.revoke_token(token).await.map_err(failure)?.data;
                report(match revoked.changed {
                    true => format!("revoked token {} of {}", short(&revoked.id), revoked.user),
                    false => format!("token {} of {} was already revoked", short(&revoked.id), revoked.user),
                });
                Ok(revoked)
            };
            super::ids::revoke_each(out, &tokens, revoke).await
        }
    }
}

async fn create(client: &Client, out: Output, options: TokenCreate) -> Result<(), Failure> {
    // Create no token if the cluster has no TLS listener.
    let template = match options.connect_string {
        true => Some(context::template(client, ConnectOptions::default()).await?),
        false => None,
    };
    let mut body = TokenBody::new(options.user, options.role.unwrap_or(Role::Admin), options.namespace);
    (body.cluster_admin, body.ttl_seconds) = (options.cluster_admin, Some(options.ttl.as_secs()));
    let answer = client.create_token(&body).await.map_err(failure)?;
    let (issued, row) = (&answer.data, &answer.data.row);
    let requested = answer.as_of.saturating_add(options.ttl.as_millis() as u64);
    if row.parent.is_some() && row.expires_at < rfc3339(requested.saturating_sub(SHORTENED_MS)) {
        report(format!("the new token expires together with your own, at {}", human::time(&row.expires_at)));
    }
    let Some(template) = template else { return out.data(issued, || issued.token.clone()) };
    let text = context::connect_string(template, &issued.token)?;
    let mut json = serde_json::json!(issued);
    json["connect_string"] = text.as_str().into();
    out.data(&json, || text)
}

pub async fn whoami(client: &Client, out: Output) -> Result<(), Failure> {
    let me = client.whoami().await.map_err(failure)?.data;
    out.data(&me, || {
        let (role, namespaces) = access(me.cluster_admin, me.role, &me.namespaces);
        let mut pairs = vec![("User", me.user.clone()), ("Role", role), ("Namespaces", namespaces)];
        pairs.extend(me.token_id.as_deref().map(|id| ("Token", short(id).into())));
        pairs.extend(me.expires_at.as_deref().map(|at| ("Expires", human::time(at))));
        table::pairs(&pairs)
    })
}

/// Adds the reason to the failure of a session or a lock, if the token is no longer valid. The peer relays a session's
/// bytes without parsing them, so it cannot send that reason itself.
pub async fn explain_closed<T>(client: &Client, mut result: Result<T, Failure>) -> Result<T, Failure> {
    if let Err(failure) = &mut result
        && matches!(failure.exit, Exit::Failed | Exit::Own)
        && let Ok(Err(Error::Refused(error))) = tokio::time::timeout(PROBE_TIMEOUT, client.whoami()).await
        && error.code == ErrorCode::Unauthorized
    {
        (failure.message, failure.hint) = (format!("{}: {}", error.message, failure.message), error.hint);
    }
    result
}

/// Converts an error. A peer of protocol 2 lacks these routes.
fn failure(error: Error) -> Failure {
    needing_upgrade(error, "the peer does not support users' tokens", "upgrade rialtod on every machine")
}

/// Formats a role and its namespaces.
pub(super) fn access(cluster_admin: bool, role: Role, namespaces: &[String]) -> (String, String) {
    if cluster_admin { ("cluster-admin".into(), "*".into()) } else { (role.to_string(), namespaces.join(",")) }
}

fn rows(tokens: &[TokenRow]) -> String {
    if tokens.is_empty() {
        return String::new();
    }
    let cells = |row: &TokenRow| {
        let (role, namespaces) = access(row.cluster_admin, row.role, &row.namespaces);
        let TokenRow { user, state, expires_at, created_by, issuer, .. } = row.clone();
        vec![short(&row.id).into(), user, role, namespaces, state, human::time(&expires_at), created_by, issuer]
    };
    let header = ["ID", "USER", "ROLE", "NAMESPACES", "STATE", "EXPIRES", "CREATED BY", "SIGNED BY"];
    table::table(&header, &[], &tokens.iter().map(cells).collect::<Vec<_>>())
}
