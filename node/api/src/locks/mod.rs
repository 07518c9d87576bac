//! Lock group endpoints: status and forced recovery.
//!
//! `sessions` manages leases and `queues` manages locks and elections. `proxy` forwards both kinds of request from a
//! non-voter to a voter.

pub(super) mod key_space;
pub mod proxy;
pub mod queues;
pub mod sessions;

use axum::Json;
use rialto_locks::node_id;
use rialto_protocol::api::{Envelope, ErrorCode, Locks};
use rialto_protocol::base::ids::PeerId;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Options, switch};

/// The query of `POST /v1/locks/force-new-group`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Force {
    /// Must be `true`. It confirms that grants which this peer has not seen are lost.
    #[serde(default, deserialize_with = "switch")]
    lose_leases: bool,
}

/// Reports the group's leader and voters, and the size of the namespace's store, as this peer knows them.
pub async fn status(api: Shared) -> Result<Json<Envelope<Locks>>, Problem> {
    let locks = sessions::group(&api).await?;
    let status = locks.told();
    let look = locks.look_at_store(|store| {
        let (keys, bytes) = store.size();
        (keys as u64, bytes as u64, store.leases().count() as u64)
    });
    let (keys, bytes, leases) = look.await.map_err(|_| no_group())?;
    // A leader steps down when it loses its quorum, so a known leader implies a quorum.
    let answer = api.answer(move |view| {
        let rows = view.machines();
        let name = |node: &u64| {
            let of = |id: &str| PeerId::from_hex(id).map(|peer| node_id(&peer.0));
            let row = rows.iter().find(|row| of(&row.id) == Some(*node));
            row.map_or_else(|| format!("{node:016x}"), |row| row.name.clone())
        };
        Ok(Locks {
            leader: Some(status.leader).filter(|leader| *leader != 0).as_ref().map(name),
            voters: status.voters.iter().map(name).collect(),
            learners: status.learners.iter().map(name).collect(),
            quorum: status.leader != 0,
            votes: status.votes(),
            epoch: status.epoch,
            term: status.term,
            revision: status.revision,
            keys,
            bytes,
            leases,
        })
    });
    answer.await
}

/// Creates a new group from this peer's state, with this peer as the only voter.
pub async fn force(api: Shared, options: Options<Force>) -> Result<Json<Envelope<()>>, Problem> {
    if !options.0.lose_leases {
        let message =
            "a new lock group loses the grants that this peer has not seen, so two clients may hold the same lock";
        return Err(Problem::invalid(message).hint("pass --yes-i-lose-leases if the old voters are permanently gone"));
    }
    let locks = api.locks.clone().ok_or_else(no_group)?;
    if locks.told().voters.is_empty() {
        let message = "this peer is not in the lock group, so it has no state to create a new group from";
        return Err(
            Problem::invalid(message).hint("run this on a remaining voter; `rialto locks status` lists the voters")
        );
    }
    locks.force_new().await.map_err(|_| no_group())?;
    api.answer_with(()).await
}

fn no_group() -> Problem {
    Problem::new(ErrorCode::Internal, "this peer's lock group replica has failed; see the peer's log for the cause")
}
