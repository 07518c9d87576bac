//! Performs the jobs of a pool's controller.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rialto_locks::node_id;
use rialto_node_base::invitation::{self, Invitation};
use rialto_node_pools::{Call, control};
use rialto_node_runner::{Failure, Name, supervise};
use rialto_pools::{Action, Outcome};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::{InvitationId, PeerId};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::machine_pool::PoolSpec;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::provider::{CallError, Task, failure};
use super::register::{self, PoolRegisterBody};
use crate::http::error::{Problem, sentence};
use crate::http::forward::succeeded;
use crate::{Context, catch_up};

/// The time that a job gets in addition to that of its provider.
const JOB_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a removal waits for the lock group to replace the voter that was removed before, and how often it checks.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(15);
const VOTERS_INTERVAL: Duration = Duration::from_millis(500);

pub fn start(context: &Arc<Context>) {
    supervise(Name::MachinePools, &context.closing, context.clone(), |context| Box::pin(serve(context)));
}

/// Controls the pools while it is this machine's turn. A restart is like a change of the controller.
async fn serve(context: &Arc<Context>) -> Result<(), Failure> {
    // Held from counting the voters until a machine is removed.
    let removing = Arc::new(Mutex::new(()));
    let work = control(context.handle.clone(), |pool, action| {
        let (context, removing) = (context.clone(), removing.clone());
        async move {
            let calls_provider = matches!(action, Action::Create { .. } | Action::List | Action::Delete { .. });
            let limit = JOB_TIMEOUT + Duration::from_millis(2 * pool.provider.timeout_ms * u64::from(calls_provider));
            match timeout(limit, perform(&context, &removing, &pool, action)).await {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(problem)) => Outcome::Failed(sentence(&problem)),
                Err(_) => Outcome::Failed("the operation timed out".into()),
            }
        }
    });
    work.await;
    Ok(())
}

async fn perform(
    context: &Arc<Context>,
    removing: &Mutex<()>,
    pool: &PoolSpec,
    action: Action,
) -> Result<Outcome, Problem> {
    match action {
        Action::Read => return at_register(context, pool, PoolRegisterBody::default()).await,
        Action::Swap { expected, next } => {
            let (expected, next) = (expected.map(|value| STANDARD.encode(value)), Some(STANDARD.encode(next)));
            return at_register(context, pool, PoolRegisterBody { expected, next }).await;
        }
        Action::List => {
            let output = Task::start(context, pool).await?.call(Call::List, None).await?;
            return output.machines().map(Outcome::Machines).map_err(failure);
        }
        Action::Create { machine, invitation, ttl_ms, start_by_ms } => {
            let creation = async {
                let task = Task::start(context, pool).await.map_err(CallError::Refused)?;
                let token = invite(context, invitation, ttl_ms).await.map_err(CallError::Refused)?;
                task.call(Call::Create { machine: &machine, invitation: &token }, Some(start_by_ms)).await
            };
            match creation.await {
                Ok(_) => tracing::info!(pool = pool.name, machine, "the provider created a machine"),
                Err(CallError::Refused(problem)) => return Ok(Outcome::Refused(sentence(&problem))),
                Err(CallError::Uncertain(problem)) => return Err(problem),
            }
        }
        Action::Delete { machine } => {
            Task::start(context, pool).await?.call(Call::Delete { machine: &machine }, None).await?;
            tracing::info!(pool = pool.name, machine, "the provider deleted a machine");
        }
        Action::Drain { peer, on } => drain(context, peer, on).await?,
        Action::Remove { peer } => retire(context, removing, peer).await?,
        Action::Change(change) => {
            _ = context.handle.submit(ClientRequest::Pool { name: pool.name.clone(), change }).await?
        }
        _ => return Err(failure("this peer does not support the action")),
    }
    Ok(Outcome::Done)
}

async fn at_register(context: &Context, pool: &PoolSpec, operation: PoolRegisterBody) -> Result<Outcome, Problem> {
    let value = register::perform(context, &pool.name, &operation).await?;
    Ok(Outcome::Register(value.map(|text| STANDARD.decode(text)).transpose().map_err(failure)?))
}

/// Issues a single-use invitation with the controller's ID. Returns its token, which exists only in memory.
async fn invite(context: &Context, id: InvitationId, ttl_ms: u64) -> Result<String, Problem> {
    let drawn = context.inviter.draw();
    let token = Invitation { invitation: id, ..Invitation::parse(&drawn.token).map_err(failure)? }.encode();
    context.handle.request(Request::Invite { invitation: id, secret_hash: drawn.secret_hash, uses: 1, ttl_ms }).await?;
    let relays = context.handle.view(|view| view.join_relay_addresses()).await;
    Ok(invitation::with_relays(token, &relays.ok_or_else(Problem::going_down)?))
}

async fn drain(context: &Context, peer: PeerId, on: bool) -> Result<(), Problem> {
    if peer == context.me {
        context.handle.request(Request::Drain { on }).await?;
        return Ok(());
    }
    let path = format!("/v1/machines/{}/{}", peer.hex(), if on { "drain" } else { "undrain" });
    let request = http::Request::post(path).body(Body::empty()).map_err(failure)?;
    succeeded(context.peers.call(peer, request).await.map_err(failure)?).await.map(drop).map_err(failure)
}

/// Removes a machine from the cluster, unless the lock group needs its vote. The group replaces a voter only after its
/// removal, and needs a quorum for that.
async fn retire(context: &Context, removing: &Mutex<()>, peer: PeerId) -> Result<(), Problem> {
    catch_up(&context.handle).await?;
    let deadline = Instant::now() + VOTERS_TIMEOUT;
    loop {
        let turn = removing.lock().await;
        let voters = voters(context).await;
        let rows = context.handle.view(|view| view.machines()).await.ok_or_else(Problem::going_down)?;
        let up = rows.iter().filter(|row| !matches!(row.state.as_str(), "down" | "left" | "suspect"));
        let up: Vec<u64> = up.filter_map(|row| PeerId::from_hex(&row.id)).map(|one| node_id(&one.0)).collect();
        if keeps_quorum(&voters, &up, node_id(&peer.0)) {
            context.handle.submit(ClientRequest::Retire { peer }).await?;
            return Ok(());
        }
        drop(turn);
        if Instant::now() > deadline {
            let problem = Problem::new(ErrorCode::Conflict, "the lock group would have no quorum without it");
            return Err(problem.hint("see `rialto locks status`"));
        }
        sleep(VOTERS_INTERVAL).await;
    }
}

/// The nodes that vote in the lock group. It is empty if no voter can be found.
async fn voters(context: &Context) -> Vec<u64> {
    match context.locks.as_ref().map(|group| group.told()).filter(|status| status.votes()) {
        Some(status) => status.voters,
        None => context.voters.find().await.iter().map(|voter| node_id(&voter.0)).collect(),
    }
}

/// Whether the voters that are up are a majority without `leaving`. A removed voter counts until it is replaced.
fn keeps_quorum(voters: &[u64], up: &[u64], leaving: u64) -> bool {
    2 * voters.iter().filter(|voter| **voter != leaving && up.contains(voter)).count() > voters.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_voter_leaves_only_after_the_first_is_replaced() {
        assert!(keeps_quorum(&[1, 2, 3], &[1, 2, 3], 3) && keeps_quorum(&[1], &[1, 2], 2));
        assert!(!keeps_quorum(&[1, 2, 3], &[1, 2], 2) && !keeps_quorum(&[1, 2], &[1, 2], 2));
        assert!(!keeps_quorum(&[2], &[1, 2], 2) && !keeps_quorum(&[], &[1, 2], 2));
    }
}
