//! Reads the state of the lock group from a voter of protocol 5 or older, through its etcd API.

use std::io;
use std::str::FromStr;
use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use futures::future::BoxFuture;
use rialto_locks::{KeySpace, node_id};
use rialto_locks_service::GroupStatus;
use rialto_protocol::base::ids::PeerId;
use serde_json::Value;

use super::status::StoreSize;
use crate::Voters;
use crate::http::forward::{self, Duplex, Forward, Open, Peers};

/// Counts all keys in the voter's own replica, which needs no quorum.
const COUNT_KEYS: &str = r#"{"key": "AA==", "range_end": "AA==", "count_only": true, "serializable": true}"#;

struct Etcd {
    voters: Arc<dyn Voters>,
    space: KeySpace,
}

impl Open for Etcd {
    fn open(&self, peer: PeerId) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>> {
        self.voters.open_etcd(peer, self.space.clone())
    }
}

/// Returns `None` if the peer fails to answer or no longer votes. The etcd API has no epoch, so it is 0.
pub async fn status(voters: Arc<dyn Voters>, space: KeySpace, voter: PeerId) -> Option<(GroupStatus, StoreSize)> {
    let etcd = Forward::new(Etcd { voters, space });
    let (state, members, keys) = tokio::join!(
        post(&etcd, voter, "/v3/maintenance/status", ""),
        post(&etcd, voter, "/v3/cluster/member/list", ""),
        post(&etcd, voter, "/v3/kv/range", COUNT_KEYS),
    );
    let (state, members, keys) = (state?, members?, keys?);
    let status = Some(group_status(node_id(&voter.0), &state, &members)).filter(GroupStatus::votes)?;

    // Only a group with a quorum lists its leases.
    let leases = if status.leader == 0 { Value::Null } else { post(&etcd, voter, "/v3/lease/leases", "").await? };
    let size = StoreSize {
        keys: number(&keys["count"]),
        bytes: number(&state["dbSizeInUse"]),
        leases: leases["leases"].as_array().map_or(0, Vec::len) as u64,
    };
    Some((status, size))
}

async fn post(etcd: &Forward<Etcd>, voter: PeerId, path: &str, body: &'static str) -> Option<Value> {
    let request = Request::post(path).body(Body::from(body)).ok()?;
    let response = etcd.call(voter, request).await.ok()?;
    forward::parse(forward::succeeded(response).await.ok()?).await.ok()
}

fn group_status(node: u64, state: &Value, members: &Value) -> GroupStatus {
    let members = members["members"].as_array().into_iter().flatten();
    let (learners, voters): (Vec<&Value>, Vec<&Value>) = members.partition(|member| member["isLearner"] == true);
    let ids = |members: Vec<&Value>| -> Vec<u64> { members.iter().map(|member| number(&member["ID"])).collect() };

    GroupStatus {
        cluster: number(&state["header"]["cluster_id"]),
        node,
        epoch: 0,
        term: number(&state["raftTerm"]),
        leader: number(&state["leader"]),
        voters: ids(voters),
        learners: ids(learners),
        revision: number(&state["header"]["revision"]),
    }
}

/// The etcd API writes a 64-bit number as a string, and omits it if it is zero.
fn number<T: FromStr + Default>(value: &Value) -> T {
    value.as_str().and_then(|text| text.parse().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn etcd_responses_give_the_status() {
        let members = json!({"members": [{"ID": "18446744073709551615"}, {"ID": "2", "isLearner": true}]});
        let mut state = json!({"header": {"revision": "9"}, "raftTerm": "3"});
        let status = group_status(2, &state, &members);
        assert_eq!((status.leader, status.term, status.revision), (0, 3, 9));
        assert_eq!((status.voters, status.learners), (vec![u64::MAX], vec![2]));

        state["leader"] = json!("18446744073709551615");
        assert_eq!(group_status(2, &state, &members).leader, u64::MAX);
    }
}
