//! Cluster and machine endpoints: health, version, status, drain, removal and invitations.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::{Method, Request};
use axum::response::{IntoResponse, Response};
use rialto_protocol::api::{DISK_FAULT, Envelope, ErrorCode, InviteBody, Invited, MachineRow, Machines, TypedStatus};
use rialto_protocol::base::ids::{InvitationId, PeerId};
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::event;
use serde::{Deserialize, Serialize};

use crate::api::http::error::Problem;
use crate::api::http::extract::{self, NoOptions, Options, Segment, switch};
use crate::api::http::principal::{Identity, Permission};
use crate::api::{Api, Shared};

/// Maximum validity of an invitation: one year.
const TTL_SECONDS_MAX: u64 = 365 * 86_400;
/// Maximum number of machines that one invitation admits.
const USES_MAX: u32 = 10_000;
/// Minimum length of a machine id prefix.
const ID_DIGITS_MIN: usize = 6;
/// The health check fails if the brain does not respond within this time.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

/// A new invitation that is not yet registered with the brain.
pub struct Invitation {
    pub id: InvitationId,
    /// The hash of the secret. The brain stores only this.
    pub secret_hash: [u8; 32],
    /// The join token, `rialto1.…`.
    pub token: String,
}

/// Creates invitations from the cluster id and this peer's key and addresses.
pub trait Inviter: Send + Sync + 'static {
    fn draw(&self) -> Invitation;
}

/// The response of `GET /v1/healthz`.
#[derive(Serialize, Deserialize)]
pub struct Health {
    pub status: String,
}

/// The response of `GET /v1/version`.
#[derive(Serialize, Deserialize)]
pub struct Version {
    pub version: String,
    /// The highest supported version of the peer protocol.
    pub protocol: u32,
    pub machine: String,
}

/// The response to a drain or undrain request.
#[derive(Serialize, Deserialize)]
pub struct Drained {
    pub machine: String,
    pub draining: bool,
}

pub async fn healthz(api: Shared) -> Result<Json<Envelope<Health>>, Problem> {
    let answer = async {
        match super::disk::fault(&api).await {
            Some(fault) => Err(Problem::new(ErrorCode::Internal, fault).at(DISK_FAULT)),
            None => api.answer_with(Health { status: "ok".into() }).await,
        }
    };
    let late = |_| Problem::new(ErrorCode::Busy, "the peer did not respond in time");
    let answer = tokio::time::timeout(HEALTH_TIMEOUT, answer).await.map_err(late).flatten();
    answer.map_err(|problem| problem.with_status(axum::http::StatusCode::SERVICE_UNAVAILABLE))
}

pub async fn version(api: Shared, identity: Identity) -> Result<Json<Envelope<Version>>, Problem> {
    identity.may(Permission::Look)?;
    let version = env!("CARGO_PKG_VERSION").to_string();
    let protocol = rialto_protocol::wire::PROTOCOL;
    api.answer_with(Version { version, protocol, machine: api.machine.clone() }).await
}

pub async fn status(api: Shared, identity: Identity) -> Result<Json<Envelope<TypedStatus>>, Problem> {
    identity.may(Permission::Look)?;
    let mut warnings = super::disk::warnings(&api).await;
    warnings.extend(api.warnings.lock().expect("the lock is not poisoned").clone());
    let refused = api.refused.lock().expect("the lock is not poisoned").clone();
    let network = api.network.clone();
    api.answer(move |view| {
        let mut typed = view.typed_status();
        let status = &mut typed.status;
        status.warnings.extend(warnings);
        if let Some(network) = network {
            status.warnings.extend(network.troubles());
            status.links = network.links();
        }
        for (kind, count) in refused {
            *status.refused.entry(kind).or_default() += count;
        }
        Ok(typed)
    })
    .await
}

pub async fn list(api: Shared, identity: Identity) -> Result<Json<Envelope<Machines>>, Problem> {
    identity.may(Permission::Look)?;
    let me = api.me.hex();
    api.answer(move |view| {
        let mut machines = view.machines();
        for machine in &mut machines {
            machine.this = machine.id == me;
        }
        Ok(Machines { machines })
    })
    .await
}

pub async fn drain(
    api: Shared,
    identity: Identity,
    Segment(machine): Segment,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    set_draining(&api, identity, machine, true).await
}

pub async fn undrain(
    api: Shared,
    identity: Identity,
    Segment(machine): Segment,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    set_draining(&api, identity, machine, false).await
}

/// The response to overriding the mass-failure guard.
#[derive(Serialize, Deserialize)]
pub struct Unfrozen {
    /// The number of replacements that were held back, as seen by this peer.
    pub released: u32,
}

pub async fn unfreeze(
    api: Shared,
    identity: Identity,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<Unfrozen>>, Problem> {
    identity.may(Permission::ChangeApps)?;
    let held = api.handle.read(|brain, now| brain.view(now).status().holding_back);
    let released = held.await.ok_or_else(Problem::going_down)?;
    api.handle.request(event::Request::Unfreeze).await?;
    api.answer_with(Unfrozen { released }).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveOptions {
    #[serde(default, deserialize_with = "switch")]
    force: bool,
    /// For a stolen key: the last sequence number whose records stay valid.
    last: Option<u64>,
}

/// The response to removing a machine.
#[derive(Serialize, Deserialize)]
pub struct Removed {
    pub machine: String,
    pub id: String,
}

pub async fn remove(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(RemoveOptions { force, last }): Options<RemoveOptions>,
) -> Result<Json<Envelope<Removed>>, Problem> {
    identity.may(Permission::ChangeApps)?;
    let rows = api.handle.read(|brain, now| brain.view(now).machines()).await.ok_or_else(Problem::going_down)?;
    let row = removal_target(&rows, &name, !force && last.is_none()).map_err(|problem| problem.at("machine"))?;
    let peer = PeerId::from_hex(&row.id).ok_or_else(|| Problem::not_found(format!("machine {name}")))?;
    api.handle.request(event::Request::Depart { peer, force, last }).await?;
    api.answer_with(Removed { machine: row.name, id: row.id }).await
}

/// Finds the machine to remove, by name or by id prefix.
///
/// After a reinstall, two machines share a name. With `prefer_down` the name selects the one that is down; a forced
/// removal, such as for a stolen key, does not guess. A machine that has left matches only by id.
fn removal_target(rows: &[MachineRow], name: &str, prefer_down: bool) -> Result<MachineRow, Problem> {
    let named = |fits: fn(&str) -> bool| -> Vec<&MachineRow> {
        rows.iter().filter(|row| row.name == name && fits(&row.state)).collect()
    };
    let by_id = rows.iter().filter(|row| name.len() >= ID_DIGITS_MIN && row.id.starts_with(name)).collect();
    let down = if prefer_down { named(|state| state == "down") } else { Vec::new() };
    let ranks = [down, named(|state| state != "left"), by_id];
    let matches = ranks.into_iter().find(|rank| !rank.is_empty()).unwrap_or_default();
    match matches[..] {
        [one] => Ok(one.clone()),
        [] if rows.iter().any(|row| row.name == name) => {
            let next_step = "refer to it by its id, which `rialto machine ls -o json` shows";
            Err(Problem::new(ErrorCode::NotFound, format!("{name} has already left the cluster")).hint(next_step))
        }
        [] => Err(Problem::not_found(format!("machine {name}"))),
        _ => {
            let each = matches.iter().map(|row| format!("{} ({})", row.id.get(..12).unwrap_or(&row.id), row.state));
            let message = format!("{name} matches several machines: {}", each.collect::<Vec<_>>().join(", "));
            Err(Problem::new(ErrorCode::Conflict, message).hint("specify the machine by its id"))
        }
    }
}

/// Starts or ends a drain. The request is forwarded to the machine, which is the only writer of its record.
async fn set_draining(api: &Api, identity: Identity, name: String, on: bool) -> Result<Response, Problem> {
    identity.may(Permission::Operate)?;
    let asked = name.clone();
    let found = api.handle.read(move |brain, now| brain.view(now).machine(&asked));
    let found = found.await.ok_or_else(Problem::going_down)?;
    let (peer, row) = found.ok_or_else(|| Problem::not_found(format!("machine {name}")).at("machine"))?;
    if peer == api.me {
        api.handle.request(event::Request::Drain { on }).await?;
        return Ok(api.answer_with(Drained { machine: row.name, draining: on }).await?.into_response());
    }
    if let Identity::Peer(_) = identity {
        // The calling peer resolved the name differently. Its request is never forwarded again.
        return Err(Problem::not_found(format!("local machine {name}")).at("machine"));
    }
    if matches!(row.state.as_str(), "down" | "left") {
        let message = format!("{} is {}; only the machine itself can start or end its drain", row.name, row.state);
        return Err(Problem::unreachable(&row.name, message));
    }
    let action = if on { "drain" } else { "undrain" };
    let request = Request::builder().method(Method::POST).uri(format!("/v1/machines/{}/{action}", peer.hex()));
    let request = request.body(Body::empty()).map_err(|error| Problem::invalid(error.to_string()))?;
    let answer = api.peers.call(peer, request).await;
    answer.map_err(|error| Problem::unreachable(&row.name, format!("{} cannot be reached: {error}", row.name)))
}

pub async fn invite(
    api: Shared,
    identity: Identity,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<InviteBody>,
) -> Result<Json<Envelope<Invited>>, Problem> {
    identity.may(Permission::Invite)?;
    let InviteBody { ttl_seconds, uses } = body;
    if !(1..=TTL_SECONDS_MAX).contains(&ttl_seconds) {
        return Err(Problem::invalid("the invitation TTL must be between one second and one year").at("ttl_seconds"));
    }
    if !(1..=USES_MAX).contains(&uses) {
        return Err(Problem::invalid(format!("an invitation must allow 1 to {USES_MAX} uses")).at("uses"));
    }
    let Invitation { id, secret_hash, token } = api.inviter.draw();
    let request = event::Request::Invite { invitation: id, secret_hash, uses, ttl_ms: ttl_seconds * 1000 };
    api.handle.request(request).await?;
    let mut answer = api.answer_with(Invited { token, expires_at: String::new(), uses }).await?;
    answer.0.data.expires_at = rfc3339(answer.0.as_of + ttl_seconds * 1000);
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &str, digit: char, state: &str) -> MachineRow {
        let id = digit.to_string().repeat(64);
        let row = serde_json::json!({
            "name": name, "id": id, "state": state, "address": null, "cpu_millis": 0, "memory_bytes": 0,
            "cpu_millis_free": 0, "memory_bytes_free": 0, "labels": {}, "version": "", "age_seconds": 0,
        });
        serde_json::from_value(row).unwrap()
    }

    #[test]
    fn removal_by_name_prefers_the_machine_that_is_down() {
        let rows = [
            row("m1", '1', "alive"),
            row("m2", '2', "left"),
            row("m3", '3', "left"),
            row("m3", '4', "down"),
            row("m3", '5', "alive"),
            row("m4", '6', "left"),
            row("m4", '7', "draining"),
            row("m5", '8', "down"),
            row("m5", '9', "down"),
            row("m6", 'a', "alive"),
            row("m6", 'b', "suspect"),
        ];
        let cases: [(&str, Result<char, ErrorCode>); 10] = [
            ("m1", Ok('1')),
            ("m2", Err(ErrorCode::NotFound)),
            ("m3", Ok('4')),
            ("m4", Ok('7')),
            ("m5", Err(ErrorCode::Conflict)),
            ("m6", Err(ErrorCode::Conflict)),
            ("m7", Err(ErrorCode::NotFound)),
            ("222222", Ok('2')),
            ("555555555555", Ok('5')),
            ("22222", Err(ErrorCode::NotFound)),
        ];
        for (name, matches) in cases {
            let found = removal_target(&rows, name, true).map(|row| row.id.chars().next().unwrap_or_default());
            assert_eq!(found.map_err(|problem| problem.body().code), matches, "{name}");
        }
        assert!(removal_target(&rows, "m3", false).is_err(), "an irreversible removal does not guess");
        let text = removal_target(&rows, "m5", true).unwrap_err().body().message.clone();
        assert!(text.contains("888888888888 (down), 999999999999 (down)"), "{text}");
    }
}
