//! Joins a cluster by presenting an invitation until it is accepted. A member uses an invitation only to locate the
//! inviter.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rialto_protocol::base::ids::ClusterId;
use rialto_protocol::ledger::record::Stored;

use super::data_dir::DataDir;
use crate::config::Config;
use crate::identity::ClusterMembership;
use crate::invitation::{Invitation, alternatives};
use crate::mesh::{Mesh, OpenError};
use crate::peer::PeerError;
use crate::verify::proved;

/// How long one member may take to respond before the next one is asked too.
const NEXT_MEMBER: Duration = Duration::from_secs(2);

/// Requests admission, retrying indefinitely. The membership is on disk when this returns. `token` is the text of the
/// invitation, which names further members if the invitation is reusable.
pub async fn join(
    mesh: &Mesh,
    invitation: &Invitation,
    token: Option<&str>,
    data_dir: &DataDir,
) -> Result<ClusterMembership, PeerError> {
    tracing::info!(cluster = %invitation.cluster, inviter = %invitation.inviter, "joining");
    let mut members = vec![invitation.clone()];
    members.extend(token.into_iter().flat_map(alternatives));
    // The mesh caches the addresses of members. If startup fails after admission, the next start can still find the
    // inviter.
    mesh.set_members(members.iter().map(|member| (member.inviter, member.addresses.clone())).collect());
    let mut attempt = 0;
    let chain = loop {
        let why = match ask_in_turn(mesh, &members).await {
            Ok(chain) => break chain,
            Err(reasons) => reasons.into_iter().collect::<Vec<_>>().join("; "),
        };
        if attempt == 0 {
            // Report readiness to the service manager, and keep retrying.
            let _ = sd_notify::notify(false, &[sd_notify::NotifyState::Ready]);
        }
        let wait = retry_delay(attempt);
        attempt += 1;
        tracing::warn!(cluster = %invitation.cluster, attempt, retry_in_ms = wait.as_millis() as u64, "not admitted yet: {why}");
        tokio::time::sleep(wait).await;
    };
    let membership = ClusterMembership { cluster: invitation.cluster, founding: None, chain };
    membership.save(data_dir.path())?;
    mesh.set_cluster(membership.cluster);
    tracing::info!(cluster = %membership.cluster, "admitted");
    Ok(membership)
}

/// Asks the members in turn until one admits this machine. Returns the chain of admissions, or the distinct reasons
/// for failure.
async fn ask_in_turn(mesh: &Mesh, members: &[Invitation]) -> Result<Vec<Arc<Stored>>, BTreeSet<String>> {
    let (mut members, mut asked, mut reasons) = (members.iter(), FuturesUnordered::new(), BTreeSet::new());
    loop {
        asked.extend(members.next().map(|member| mesh.hello(member)));
        match tokio::time::timeout(NEXT_MEMBER, asked.next()).await {
            Ok(Some(Ok(answer))) if proved(&answer.chain) && !answer.chain.is_empty() => return Ok(answer.chain),
            Ok(Some(Ok(_))) => {
                reasons.insert("the inviter's admission records are missing or have invalid signatures".to_owned());
            }
            Ok(Some(Err(error))) => drop(reasons.insert(error.to_string())),
            Ok(None) => return Err(reasons),
            Err(_) => {}
        }
    }
}

/// Dials the inviter at the token's addresses until it is reached. This reconnects a cluster in which every address has
/// changed. Must be called before the brain gives the mesh its member list.
pub fn find_inviter(mesh: &Mesh, invitation: Invitation) {
    let Invitation { cluster, inviter, addresses, .. } = invitation;
    if inviter == mesh.peer() {
        return;
    }
    let why = "already a member of the token's cluster; using the token only to locate the inviter";
    tracing::info!(%cluster, %inviter, ?addresses, "{why}");
    mesh.set_members(vec![(inviter, addresses.clone())]);
    let mesh = mesh.clone();
    tokio::spawn(async move {
        let mut attempt = 0;
        // A peer that rejects the stream has still been reached. If a different peer responds, the token is out of
        // date.
        while let Err(OpenError::Unreachable(why)) = mesh.open(inviter, &addresses).await {
            tracing::debug!(%inviter, attempt, "inviter not reached yet: {why}");
            tokio::time::sleep(retry_delay(attempt)).await;
            attempt += 1;
        }
    });
}

/// Returns the delay before the next attempt: half a second, doubling up to 30 seconds.
fn retry_delay(attempt: u32) -> Duration {
    Duration::from_millis(500).saturating_mul(1 << attempt.min(6)).min(Duration::from_secs(30))
}

/// Returns the message that shows the founder how to add a machine.
pub fn greeting(config: &Config, cluster: ClusterId) -> String {
    let default = "/run/rialto/rialto.sock";
    let socket = match config.socket.to_str() {
        Some(path) if path != default => format!(" --socket {path}"),
        _ => String::new(),
    };
    format!(
        "Created cluster {cluster}; {} is its only machine.\nTo add a machine, run `rialto{socket} invite` here \
             to get a token, then `rialtod --join TOKEN` there.",
        config.name
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;
    use std::path::Path;

    use rialto_protocol::base::ids::{InvitationId, PeerId};
    use rialto_protocol::ledger::record::{Draft, Kind, Record, RecordKey, SCHEMA};
    use tokio::sync::mpsc;

    use crate::identity::Identity;
    use crate::invitation::Secret;
    use crate::mesh::{self, MeshEvent};

    const CLUSTER: ClusterId = ClusterId([9; 16]);

    async fn mesh(number: u8, cluster: Option<ClusterId>, data: &Path) -> (Mesh, mpsc::Receiver<MeshEvent>) {
        let (identity, listen) = (Identity::from_secret([number; 32]), SocketAddr::from(([127, 0, 0, 1], 0)));
        Mesh::start(mesh::Config { identity, listen, cluster, data: data.into() }).await.unwrap()
    }

    fn invitation(to: &Mesh) -> Invitation {
        Invitation {
            cluster: CLUSTER,
            inviter: to.peer(),
            invitation: InvitationId([4; 16]),
            secret: Secret([5; 32]),
            addresses: vec![to.listening()[0].to_string()],
        }
    }

    /// Returns the address cache as the next start would find it.
    async fn cached_addresses(mesh: &Mesh, data: &Path) -> String {
        mesh.shutdown().await;
        std::fs::read_to_string(data.join("peers.json")).unwrap_or_default()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn member_finds_its_inviter_at_the_tokens_address() {
        let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (inviter, mut events) = mesh(1, Some(CLUSTER), one.path()).await;
        let (member, _events) = mesh(2, Some(CLUSTER), two.path()).await;
        inviter.set_members(vec![(member.peer(), Vec::new())]);
        let token = invitation(&inviter);
        find_inviter(&member, token.clone());
        // The ledger has only an outdated address.
        member.set_members(vec![(inviter.peer(), vec!["127.0.0.1:1".into()])]);
        assert!(matches!(events.recv().await, Some(MeshEvent::ApiStream { .. })), "the inviter was reached");
        assert!(cached_addresses(&member, two.path()).await.contains(&token.addresses[0]));
        inviter.shutdown().await;
    }

    fn chain(founder: &Identity) -> Vec<Arc<Stored>> {
        let (owner, key) = (founder.peer(), RecordKey { kind: Kind::ADMISSION, id: PeerId([2; 32]).hex().into() });
        let record = Arc::new(Record { owner, key, seq: 1, stamp: 0, schema: SCHEMA, value: Some(vec![1]) });
        let draft = Draft { owner, prev: 0, records: vec![record] };
        let signature = founder.sign(&draft.to_sign());
        draft.seal(signature).1
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn inviters_address_is_cached_even_if_startup_fails_after_admission() {
        let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (inviter, mut events) = mesh(1, Some(CLUSTER), one.path()).await;
        tokio::spawn(async move {
            while let Some(event) = events.recv().await {
                if let MeshEvent::Hello { reply, .. } = event {
                    let _ = reply.send(Ok(chain(&Identity::from_secret([1; 32]))));
                }
            }
        });
        let (joiner, _events) = mesh(2, None, two.path()).await;
        let (token, data_dir) = (invitation(&inviter), DataDir::take(two.path()).unwrap());
        let membership = join(&joiner, &token, None, &data_dir).await.unwrap();
        assert_eq!(ClusterMembership::load(two.path()).unwrap(), Some(membership));
        assert!(cached_addresses(&joiner, two.path()).await.contains(&token.addresses[0]));
        inviter.shutdown().await;
    }
}
