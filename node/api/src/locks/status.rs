//! `GET /v1/locks`: the state of the lock group.
//!
//! Only a voter knows it. The replica of another peer is empty, or may have stopped following the group long ago.

use std::time::Duration;

use axum::Json;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rialto_locks::node_id;
use rialto_locks_service::{Group, GroupStatus};
use rialto_operations::gathered::Gathered;
use rialto_protocol::api::{Envelope, ErrorCode, Locks};
use rialto_protocol::base::ids::PeerId;
use tokio::time::timeout;

use super::{no_group, older_voter, sessions};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::forward::{self, CallError};
use crate::http::principal::Identity;

/// The time for a voter's answer on a LAN.
const VOTER_TIMEOUT: Duration = Duration::from_secs(3);

/// The size of a namespace's store.
pub(super) struct StoreSize {
    pub keys: u64,
    pub bytes: u64,
    pub leases: u64,
}

/// Reports the group's leader and voters, and the size of the namespace's store.
pub async fn read(api: Shared, identity: Identity) -> Result<Json<Envelope<Gathered<Locks>>>, Problem> {
    let group = sessions::group(&api).await?;
    let own = group.told();
    if own.votes() {
        let locks = describe(&api, own, store_size(&group).await?).await?;
        return api.answer_with(Gathered::new(locks, Vec::new())).await;
    }
    if let Identity::Peer(_) = identity {
        return Err(Problem::new(ErrorCode::Busy, "this peer is not a voter of the lock group").at(&api.machine));
    }

    if let Some(theirs) = ask_voters(&api, &group).await {
        return api.answer_with(Gathered::new(Locks { votes: false, ..theirs }, Vec::new())).await;
    }

    // The recovery from a lost quorum starts with the names of the voters, so old knowledge is better than an error.
    let remembered = without_voters(own, api.voters.last_found());
    if remembered.voters.is_empty() {
        let message = "locks are unavailable: no voter answers, and this peer does not know which machines vote";
        let hint = "`rialto machine ls` shows the machines that this peer cannot reach; the voters are among them";
        return Err(Problem::new(ErrorCode::Unreachable, message).hint(hint));
    }
    let locks = describe(&api, remembered, store_size(&group).await?).await?;
    let unanswered = locks.voters.clone();
    api.answer_with(Gathered::new(locks, unanswered)).await
}

/// Returns what a non-voter can still say when no voter answers.
fn without_voters(own: GroupStatus, last_found: Vec<u64>) -> GroupStatus {
    // A learner has followed the group until now. A former voter has the list of the time when it left.
    if own.learners.contains(&own.node) || last_found.is_empty() {
        return GroupStatus { leader: 0, ..own };
    }
    let voters = last_found.into_iter().filter(|voter| *voter != own.node).collect();
    GroupStatus { leader: 0, voters, learners: Vec::new(), ..own }
}

/// Returns the first answer with a quorum, or else any answer. One voter may be cut off from a group that works.
async fn ask_voters(api: &Shared, group: &Group) -> Option<Locks> {
    let within = api.handle.exchange_time(VOTER_TIMEOUT);
    let voters = api.voters.find().await.into_iter().filter(|voter| *voter != api.me);
    let mut answers: FuturesUnordered<_> = voters.map(|voter| timeout(within, ask(api, group, voter))).collect();

    let mut without_quorum = None;
    while let Some(answer) = answers.next().await {
        match answer.ok().flatten() {
            Some(locks) if locks.quorum => return Some(locks),
            Some(locks) => without_quorum = Some(locks),
            None => {}
        }
    }
    without_quorum
}

async fn ask(api: &Shared, group: &Group, voter: PeerId) -> Option<Locks> {
    match forward::read::<Locks>(&*api.peers, voter, "/v1/locks".into()).await {
        Ok(locks) => Some(locks),
        // Up to protocol 5, this route is closed to peers.
        Err(CallError::Refused(_)) => {
            let (status, size) = older_voter::status(api.voters.clone(), group.key_space().clone(), voter).await?;
            describe(api, status, size).await.ok()
        }
        Err(_) => None,
    }
}

async fn store_size(group: &Group) -> Result<StoreSize, Problem> {
    let look = group.look_at_store(|store| {
        let (keys, bytes) = store.size();
        StoreSize { keys: keys as u64, bytes: bytes as u64, leases: store.leases().count() as u64 }
    });
    look.await.map_err(|_| no_group())
}

/// Replaces the IDs of replicas with the names of their machines.
async fn describe(api: &Shared, status: GroupStatus, size: StoreSize) -> Result<Locks, Problem> {
    let rows = api.read(|view| view.machines()).await?;
    let name = |node: &u64| {
        let of = |id: &str| PeerId::from_hex(id).map(|peer| node_id(&peer.0));
        let row = rows.iter().find(|row| of(&row.id) == Some(*node));
        row.map_or_else(|| format!("{node:016x}"), |row| row.name.clone())
    };

    Ok(Locks {
        leader: Some(status.leader).filter(|leader| *leader != 0).as_ref().map(name),
        voters: status.voters.iter().map(name).collect(),
        learners: status.learners.iter().map(name).collect(),
        // A leader steps down when it loses its quorum, so a known leader implies a quorum.
        quorum: status.leader != 0,
        votes: status.votes(),
        epoch: status.epoch,
        term: status.term,
        revision: status.revision,
        keys: size.keys,
        bytes: size.bytes,
        leases: size.leases,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_an_answer_a_peer_names_the_newest_voters_that_it_knows_and_no_leader() {
        let former = GroupStatus { node: 4, leader: 1, voters: vec![1, 2], ..GroupStatus::default() };
        let learner = GroupStatus { learners: vec![4], ..former.clone() };
        let shown = |own: &GroupStatus, last_found: &[u64]| {
            let status = without_voters(own.clone(), last_found.to_vec());
            (status.leader, status.voters)
        };

        assert_eq!(shown(&former, &[2, 3, 5]), (0, vec![2, 3, 5]));
        assert_eq!(shown(&former, &[]), (0, vec![1, 2]));
        assert_eq!(shown(&learner, &[3]), (0, vec![1, 2]));
    }
}
