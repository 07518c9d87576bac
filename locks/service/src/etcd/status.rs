//! etcd's `MemberList`, `Status` and `Alarm` methods.

use std::net::SocketAddr;

use rialto_locks::{KeySpace, Replica};
use tonic::Status;

use super::messages::*;
use super::{header, to_status, unsupported};
use crate::Group;

/// The etcd version that is reported to clients. Clients use it to reject old servers and to enable features: the
/// Kubernetes API server trusts progress notifications only from 3.5.13 on.
pub const VERSION: &str = "3.6.0";

/// Lists the voters and learners with their client URLs. `endpoint` is the URL that the client used. Unless a member has
/// that URL, it is added to the responding member's, so that a client that adopts this list keeps a URL that works.
pub async fn members(group: Group, endpoint: Option<String>) -> Result<MemberListResponse, Status> {
    let (voters, learners) = group
        .look(|replica| {
            let group = replica.group();
            (group.voters, group.learners)
        })
        .await
        .map_err(to_status)?;
    let told = group.told();
    let is_local = endpoint.as_deref().is_none_or(is_loopback);
    let member = |id: u64, is_learner: bool| {
        let (name, mut client_urls) = group.directory(id);
        // The members' URLs serve only the default key space.
        client_urls.retain(|url| group.key_space().is_default() && (is_local || !is_loopback(url)));
        Member { id, name, peer_urls: Vec::new(), client_urls, is_learner }
    };
    let members = voters.iter().map(|id| member(*id, false)).chain(learners.iter().map(|id| member(*id, true)));
    let mut members: Vec<Member> = members.collect();
    // Clients skip the URLs of learners.
    let is_listed = |url: &String| members.iter().any(|one| !one.is_learner && one.client_urls.contains(url));
    if let Some(endpoint) = endpoint.filter(|url| !is_listed(url))
        && let Some(own) = members.iter_mut().find(|member| member.id == told.node)
    {
        own.client_urls.insert(0, endpoint);
    }
    Ok(MemberListResponse { header: header(&group, told.revision), members })
}

fn is_loopback(url: &str) -> bool {
    let address = url.trim_start_matches("http://");
    address.starts_with("localhost:") || address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback())
}

/// Lists or clears alarms, of which there are none. A full store rejects only the writes that would grow it, and a
/// corrupt replica stops serving.
pub async fn alarms(group: Group, params: AlarmRequest) -> Result<OnlyHeader, Status> {
    const ACTIVATE: i32 = 1;
    if params.action == ACTIVATE {
        return Err(unsupported("/etcdserverpb.Maintenance/Alarm"));
    }
    Ok(OnlyHeader { header: header(&group, group.told().revision) })
}

/// The log index that is reported to clients. The real one counts the writes of all namespaces, so a namespace other than
/// `default` gets its own revision.
pub(super) fn applied_index(replica: &Replica, space: &KeySpace) -> u64 {
    if space.is_default() { replica.group().applied } else { replica.store().space(space).revision() as u64 }
}

pub async fn status(group: Group) -> Result<StatusResponse, Status> {
    let space = group.key_space().clone();
    let look = group.look(move |replica| {
        let store = replica.store().space(&space);
        (replica.group(), applied_index(replica, &space), store.size().1 as i64, store.history_bytes() as i64)
    });
    let (raft, applied, bytes, history_bytes) = look.await.map_err(to_status)?;
    let told = group.told();
    let errors = if raft.leader == 0 { vec!["etcdserver: no leader".to_owned()] } else { Vec::new() };
    Ok(StatusResponse {
        header: header(&group, told.revision),
        version: VERSION.into(),
        db_size: bytes + history_bytes,
        leader: raft.leader,
        raft_index: applied,
        raft_term: raft.term,
        raft_applied_index: applied,
        errors,
        db_size_in_use: bytes,
        is_learner: raft.learners.contains(&told.node),
    })
}
