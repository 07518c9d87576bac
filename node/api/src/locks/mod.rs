//! Lock group endpoints: status and forced recovery.
//!
//! `sessions` manages leases, `queues` manages locks and elections, and `values` manages the values of programs.
//! `proxy` forwards these requests from a non-voter to a voter. `status` asks the voters itself, because it also
//! answers when none of them does.

pub(super) mod key_space;
mod older_voter;
pub mod proxy;
pub mod queues;
pub mod sessions;
pub mod status;
pub mod values;

use axum::Json;
use rialto_protocol::api::{Envelope, ErrorCode};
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
