//! The cluster and its machines: health, status, draining, invitations.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::{Method, Request};
use axum::response::{IntoResponse, Response};
use rialto_protocol::api::{Answer, ErrorCode, InviteBody, Invited, MachineRow, Machines, Status};
use rialto_protocol::event;
use rialto_protocol::ids::{InvitationId, PeerId};
use rialto_protocol::rfc3339::rfc3339;
use serde::{Deserialize, Serialize};

use crate::api::http::error::Problem;
use crate::api::http::extract::{self, Nothing, Options, Segment, switch};
use crate::api::http::principal::{Identity, Verb};
use crate::api::{Api, Shared};

/// The longest that an invitation may be good for: a year, in seconds.
const TTL_SECONDS_MAX: u64 = 365 * 86_400;
/// The most newcomers of one invitation.
const USES_MAX: u32 = 10_000;
/// Fewer digits are no id.
const ID_DIGITS_MIN: usize = 6;
/// A brain that does not answer for so long is not healthy.
const HEALTHY_WITHIN: Duration = Duration::from_secs(2);

/// An invitation before the brain knows of it.
pub struct Invitation {
    pub id: InvitationId,
    /// What the brain keeps of the secret.
    pub secret_hash: [u8; 32],
    /// `rialto1.…`
    pub token: String,
}

/// Makes invitations: it knows the cluster, this peer's key and its addresses.
pub trait Inviter: Send + Sync + 'static {
    fn draw(&self) -> Invitation;
}

/// `GET /v1/healthz`.
#[derive(Serialize, Deserialize)]
pub struct Health {
    pub status: String,
}

/// `GET /v1/version`.
#[derive(Serialize, Deserialize)]
pub struct Version {
    pub version: String,
    /// The highest version of the protocol between peers.
    pub protocol: u32,
    pub machine: String,
}

/// Answers a machine's drain or undrain.
#[derive(Serialize, Deserialize)]
pub struct Drained {
    pub machine: String,
    pub draining: bool,
}

pub async fn healthz(api: Shared) -> Result<Json<Answer<Health>>, Problem> {
    let answer = api.answer_with(Health { status: "ok".into() });
    let late = |_| Problem::new(ErrorCode::Busy, "the peer does not answer in time");
    let answer = tokio::time::timeout(HEALTHY_WITHIN, answer).await.map_err(late).flatten();
    answer.map_err(|problem| problem.with_status(axum::http::StatusCode::SERVICE_UNAVAILABLE))
}

pub async fn version(api: Shared, identity: Identity) -> Result<Json<Answer<Version>>, Problem> {
    identity.may(Verb::Look)?;
    let version = env!("CARGO_PKG_VERSION").to_string();
    let protocol = rialto_protocol::wire::PROTOCOL;
    api.answer_with(Version { version, protocol, machine: api.machine.clone() }).await
}

pub async fn status(api: Shared, identity: Identity) -> Result<Json<Answer<Status>>, Problem> {
    identity.may(Verb::Look)?;
    let warnings = api.warnings.lock().expect("no holder panics").clone();
    let refused = api.refused.lock().expect("no holder panics").clone();
    let network = api.network.clone();
    api.answer(move |view| {
        let mut status = view.status();
        status.warnings.extend(warnings);
        if let Some(network) = network {
            status.warnings.extend(network.troubles());
            status.links = network.links();
        }
        for (kind, count) in refused {
            *status.refused.entry(kind).or_default() += count;
        }
        Ok(status)
    })
    .await
}

pub async fn list(api: Shared, identity: Identity) -> Result<Json<Answer<Machines>>, Problem> {
    identity.may(Verb::Look)?;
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
    _: Options<Nothing>,
) -> Result<Response, Problem> {
    set_draining(&api, identity, machine, true).await
}

pub async fn undrain(
    api: Shared,
    identity: Identity,
    Segment(machine): Segment,
    _: Options<Nothing>,
) -> Result<Response, Problem> {
    set_draining(&api, identity, machine, false).await
}

/// Answers the opening of the storm gate.
#[derive(Serialize, Deserialize)]
pub struct Unfrozen {
    /// Replacements that were held back, as this peer saw it.
    pub released: u32,
}

pub async fn unfreeze(api: Shared, identity: Identity, _: Options<Nothing>) -> Result<Json<Answer<Unfrozen>>, Problem> {
    identity.may(Verb::ChangeApps)?;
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
    /// For a stolen key: the last number that counts.
    last: Option<u64>,
}

/// Answers the removal of a machine.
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
) -> Result<Json<Answer<Removed>>, Problem> {
    identity.may(Verb::ChangeApps)?;
    let rows = api.handle.read(|brain, now| brain.view(now).machines()).await.ok_or_else(Problem::going_down)?;
    let row = going(&rows, &name, !force && last.is_none()).map_err(|problem| problem.at("machine"))?;
    let peer = PeerId::from_hex(&row.id).ok_or_else(|| Problem::not_found(format!("machine {name}")))?;
    api.handle.request(event::Request::Depart { peer, force, last }).await?;
    api.answer_with(Removed { machine: row.name, id: row.id }).await
}

/// The machine that is to be taken out, by its name or by the beginning of its id. Who has installed a machine anew under its
/// old name means the one that is down, `unless_told` more: that one's key was stolen, say. One that has left is meant by its id
/// alone.
fn going(rows: &[MachineRow], name: &str, unless_told: bool) -> Result<MachineRow, Problem> {
    let named = |fits: fn(&str) -> bool| -> Vec<&MachineRow> {
        rows.iter().filter(|row| row.name == name && fits(&row.state)).collect()
    };
    let by_id = rows.iter().filter(|row| name.len() >= ID_DIGITS_MIN && row.id.starts_with(name)).collect();
    let down = if unless_told { named(|state| state == "down") } else { Vec::new() };
    let ranks = [down, named(|state| state != "left"), by_id];
    let meant = ranks.into_iter().find(|rank| !rank.is_empty()).unwrap_or_default();
    match meant[..] {
        [one] => Ok(one.clone()),
        [] if rows.iter().any(|row| row.name == name) => {
            let way_out = "by its id, which 'rialto machine ls -o json' shows, it can still be named";
            Err(Problem::new(ErrorCode::NotFound, format!("{name} has left already")).hint(way_out))
        }
        [] => Err(Problem::not_found(format!("machine {name}"))),
        _ => {
            let each = meant.iter().map(|row| format!("{} ({})", row.id.get(..12).unwrap_or(&row.id), row.state));
            let message = format!("{name} can mean several machines: {}", each.collect::<Vec<_>>().join(", "));
            Err(Problem::new(ErrorCode::Conflict, message).hint("name the one that is to go by its id instead"))
        }
    }
}

/// Only the machine itself can say that it drains: its record has one writer.
async fn set_draining(api: &Api, identity: Identity, name: String, on: bool) -> Result<Response, Problem> {
    identity.may(Verb::Operate)?;
    let asked = name.clone();
    let found = api.handle.read(move |brain, now| brain.view(now).machine(&asked));
    let found = found.await.ok_or_else(Problem::going_down)?;
    let (peer, row) = found.ok_or_else(|| Problem::not_found(format!("machine {name}")).at("machine"))?;
    if peer == api.me {
        api.handle.request(event::Request::Drain { on }).await?;
        return Ok(api.answer_with(Drained { machine: row.name, draining: on }).await?.into_response());
    }
    if let Identity::Peer(_) = identity {
        // The asking peer holds a name for this machine's that is another's: never hand a request around.
        return Err(Problem::not_found(format!("machine {name} here")).at("machine"));
    }
    if matches!(row.state.as_str(), "down" | "left") {
        let message = format!("{} is {}: only it can begin or end its drain", row.name, row.state);
        return Err(Problem::unreachable(&row.name, message));
    }
    let verb = if on { "drain" } else { "undrain" };
    let request = Request::builder().method(Method::POST).uri(format!("/v1/machines/{}/{verb}", peer.hex()));
    let request = request.body(Body::empty()).map_err(|error| Problem::invalid(error.to_string()))?;
    let answer = api.peers.call(peer, request).await;
    answer.map_err(|error| Problem::unreachable(&row.name, format!("{} cannot be reached: {error}", row.name)))
}

pub async fn invite(
    api: Shared,
    identity: Identity,
    _: Options<Nothing>,
    extract::Json(body): extract::Json<InviteBody>,
) -> Result<Json<Answer<Invited>>, Problem> {
    identity.may(Verb::Invite)?;
    let InviteBody { ttl_seconds, uses } = body;
    if !(1..=TTL_SECONDS_MAX).contains(&ttl_seconds) {
        return Err(Problem::invalid("an invitation is good for a second to a year").at("ttl_seconds"));
    }
    if !(1..=USES_MAX).contains(&uses) {
        return Err(Problem::invalid(format!("an invitation is for 1 to {USES_MAX} newcomers")).at("uses"));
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
    fn of_namesakes_the_one_that_is_down_goes() {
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
        for (name, meant) in cases {
            let found = going(&rows, name, true).map(|row| row.id.chars().next().unwrap_or_default());
            assert_eq!(found.map_err(|problem| problem.body().code), meant, "{name}");
        }
        assert!(going(&rows, "m3", false).is_err(), "what cannot be taken back is not guessed");
        let said = going(&rows, "m5", true).unwrap_err().body().message.clone();
        assert!(said.contains("888888888888 (down), 999999999999 (down)"), "{said}");
    }
}
