//! Invitation endpoints: create, list and revoke.

use std::net::SocketAddr;

use axum::Json;
use rialto_node_base::invitation;
use rialto_protocol::api::{Envelope, ErrorCode, Invitations, IssuedInvitation, RevokedInvitation};
use rialto_protocol::base::ids::{InvitationId, PeerId};
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::event::Request;
use rialto_protocol::model::place::is_private;
use rialto_protocol::view::{LookupError, View};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment};
use crate::http::validity::catch_up;
use crate::{Invitation, Shared};

/// Maximum validity of an invitation: one year.
const TTL_SECONDS_MAX: u64 = 365 * 86_400;
/// Maximum number of machines that a counted invitation admits.
const USES_MAX: u32 = 10_000;

/// The body of `POST /v1/invitations`.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "InvitationBody")]
pub struct CreateBody {
    /// The time until the invitation expires.
    ttl_seconds: u64,
    /// The number of machines that may join. It excludes `reusable`.
    uses: Option<u32>,
    /// Lets any number of machines join.
    #[serde(default)]
    reusable: bool,
}

pub async fn create(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(CreateBody { ttl_seconds, uses, reusable }): extract::Json<CreateBody>,
) -> Result<Json<Envelope<IssuedInvitation>>, Problem> {
    if !(1..=TTL_SECONDS_MAX).contains(&ttl_seconds) {
        return Err(Problem::invalid("the invitation TTL must be between one second and one year").at("ttl_seconds"));
    }
    let (Invitation { id, secret_hash, token }, ttl_ms) = (api.inviter.draw(), ttl_seconds * 1000);
    api.trail.target(&id.hex());
    let mut issued = IssuedInvitation::default();
    (issued.id, issued.reusable) = (Some(id.hex()), reusable);
    match (reusable, uses) {
        (false, Some(uses @ 1..=USES_MAX)) => {
            api.handle.request(Request::Invite { invitation: id, secret_hash, uses, ttl_ms }).await?;
            let token = invitation::with_relays(token, &api.read(|view| view.join_relay_addresses()).await?);
            (issued.token, issued.contacts, issued.uses) = (token, 1, uses);
        }
        (false, _) => return Err(Problem::invalid(format!("an invitation must allow 1 to {USES_MAX} uses")).at("uses")),
        (true, Some(_)) => return Err(Problem::invalid("a reusable invitation has no count; omit `uses`").at("uses")),
        (true, None) => {
            api.handle.request(Request::InviteReusable { invitation: id, secret_hash, ttl_ms }).await?;
            let members = api.handle.view(|view| view.contacts()).await;
            (issued.token, issued.contacts) = invitation::with_members(token, members.ok_or_else(Problem::going_down)?);
        }
    }
    issued.private_only = is_private_only(&issued.token);
    let mut answer = api.answer_with(issued).await?;
    answer.0.data.expires_at = rfc3339(answer.0.as_of + ttl_ms);
    Ok(answer)
}

/// Whether the members that can accept or forward a token have only private addresses in it.
fn is_private_only(token: &str) -> bool {
    let Ok(own) = invitation::Invitation::parse(token) else { return false };
    let mut addresses = [own].into_iter().chain(invitation::alternatives(token)).flat_map(|one| one.addresses);
    addresses.all(|address| address.parse::<SocketAddr>().is_ok_and(|address| is_private(address.ip())))
        && invitation::relays(token).iter().all(|relay| is_private(relay.ip()))
}

pub async fn list(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<Invitations>>, Problem> {
    api.answer(|view| Ok(view.invitations())).await
}

/// Revokes an invitation that is given by its id, a prefix of that, or its token.
pub async fn revoke(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<RevokedInvitation>>, Problem> {
    catch_up(&api.handle).await?;
    let found =
        api.read_unconfined(move |view| find(view, &name).map(|(id, inviter)| (id, inviter, !view.is_revoked(&id))));
    let (id, inviter, changed) = found.await??;
    api.request(Request::Revoke { invitation: id, inviter }).await?;
    api.answer(move |view| {
        let mut revoked = RevokedInvitation::default();
        (revoked.id, revoked.changed, revoked.machines) = (id.hex(), changed, view.joined_with(&id));
        Ok(revoked)
    })
    .await
}

/// Finds an invitation and its inviter. No error repeats text that may be part of a token.
fn find(view: View<'_>, name: &str) -> Result<(InvitationId, PeerId), Problem> {
    if name.len() <= 32 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return view.find_invitation(&name.to_ascii_lowercase()).map_err(|error| match error {
            LookupError::Missing { .. } => Problem::from(error)
                .hint("give at least six digits of an id from `rialto invite ls`, or give the token itself"),
            _ => error.into(),
        });
    }
    let token = invitation::Invitation::parse(name).map_err(|error| match error {
        invitation::TokenError::NotAToken => Problem::new(ErrorCode::NotFound, "not an invitation's id or token")
            .hint("list the invitations with `rialto invite ls`"),
        _ => Problem::invalid(error.to_string()),
    });
    let token = token.map_err(|problem| problem.at("invitation"))?;
    if token.cluster.hex() != view.status().cluster_id {
        return Err(Problem::invalid(format!("the token is for another cluster, {}", token.cluster)).at("invitation"));
    }
    Ok((token.invitation, token.inviter))
}
