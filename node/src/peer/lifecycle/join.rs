//! Joining: the newcomer shows its invitation until it is admitted. Who is a member learns from one where its inviter is.

use std::time::Duration;

use rialto_protocol::ids::ClusterId;

use super::data_dir::Folder;
use crate::config::Config;
use crate::identity::Belonging;
use crate::invitation::Invitation;
use crate::mesh::{Mesh, OpenError};
use crate::peer::PeerError;
use crate::verify::proved;

/// Asks the inviter for ever; what it is given is on disk before this returns.
pub async fn join(mesh: &Mesh, invitation: &Invitation, folder: &Folder) -> Result<Belonging, PeerError> {
    tracing::info!(cluster = %invitation.cluster, inviter = %invitation.inviter, "joining");
    // The mesh remembers where members were reached: a start that fails after the admission leaves the next one a way.
    mesh.set_members(vec![(invitation.inviter, invitation.addresses.clone())]);
    let mut attempt = 0;
    let chain = loop {
        let why = match mesh.hello(invitation).await {
            Ok(answer) if proved(&answer.chain) && !answer.chain.is_empty() => break answer.chain,
            Ok(_) => "the admissions that it sent prove nothing".to_owned(),
            Err(error) => error.to_string(),
        };
        if attempt == 0 {
            // It is up, as far as whoever started it is concerned, and goes on trying.
            let _ = sd_notify::notify(false, &[sd_notify::NotifyState::Ready]);
        }
        let wait = patience(attempt);
        attempt += 1;
        tracing::warn!(cluster = %invitation.cluster, attempt, again_in_ms = wait.as_millis() as u64, "not admitted yet: {why}");
        tokio::time::sleep(wait).await;
    };
    let belonging = Belonging { cluster: invitation.cluster, founding: None, chain };
    belonging.save(folder.path())?;
    mesh.set_cluster(belonging.cluster);
    tracing::info!(cluster = %belonging.cluster, "admitted");
    Ok(belonging)
}

/// Looks for the inviter where a member's token says, until it is there. Where all machines have moved nothing else leads from
/// one to another. To be called before the brain has told the mesh who the members are.
pub fn find_inviter(mesh: &Mesh, invitation: Invitation) {
    let Invitation { cluster, inviter, addresses, .. } = invitation;
    if inviter == mesh.peer() {
        return;
    }
    let why = "the data folder belongs to the token's cluster already: the token only says where its inviter is";
    tracing::info!(%cluster, %inviter, ?addresses, "{why}");
    mesh.set_members(vec![(inviter, addresses.clone())]);
    let mesh = mesh.clone();
    tokio::spawn(async move {
        let mut attempt = 0;
        // One that is there and does not listen has been found all the same. Where another answers the token is out of date.
        while let Err(OpenError::Unreachable(why)) = mesh.open(inviter, &addresses).await {
            tracing::debug!(%inviter, attempt, "not found yet: {why}");
            tokio::time::sleep(patience(attempt)).await;
            attempt += 1;
        }
    });
}

/// How long to wait before the next attempt: half a second, doubling, at most half a minute.
fn patience(attempt: u32) -> Duration {
    Duration::from_millis(500).saturating_mul(1 << attempt.min(6)).min(Duration::from_secs(30))
}

/// How a cluster of one machine grows: for whoever founded it.
pub fn greeting(config: &Config, cluster: ClusterId) -> String {
    let default = "/run/rialto/rialto.sock";
    let socket = match config.socket.to_str() {
        Some(path) if path != default => format!(" --socket {path}"),
        _ => String::new(),
    };
    format!(
        "Cluster {cluster} is founded; {} is its only machine.\n\
         To add one: `rialto{socket} invite` here prints a token, and `rialtod --join TOKEN` there joins with it.",
        config.name
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;
    use std::path::Path;
    use std::sync::Arc;

    use rialto_protocol::ids::{InvitationId, PeerId};
    use rialto_protocol::ledger::record::{Draft, Kind, Record, RecordKey, SCHEMA, Stored};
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

    /// The peer book, as the next start finds it.
    async fn remembered(mesh: &Mesh, data: &Path) -> String {
        mesh.shutdown().await;
        std::fs::read_to_string(data.join("peers.json")).unwrap_or_default()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_finds_its_inviter_where_the_token_says() {
        let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (inviter, mut heard) = mesh(1, Some(CLUSTER), one.path()).await;
        let (member, _unheard) = mesh(2, Some(CLUSTER), two.path()).await;
        inviter.set_members(vec![(member.peer(), Vec::new())]);
        let token = invitation(&inviter);
        find_inviter(&member, token.clone());
        // All that the ledger knows is an address of before.
        member.set_members(vec![(inviter.peer(), vec!["127.0.0.1:1".into()])]);
        assert!(matches!(heard.recv().await, Some(MeshEvent::ApiStream { .. })), "it is there");
        assert!(remembered(&member, two.path()).await.contains(&token.addresses[0]));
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
    async fn who_is_admitted_remembers_the_way_though_its_start_fails_after_that() {
        let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (inviter, mut heard) = mesh(1, Some(CLUSTER), one.path()).await;
        tokio::spawn(async move {
            while let Some(event) = heard.recv().await {
                if let MeshEvent::Hello { reply, .. } = event {
                    let _ = reply.send(Ok(chain(&Identity::from_secret([1; 32]))));
                }
            }
        });
        let (newcomer, _unheard) = mesh(2, None, two.path()).await;
        let (token, folder) = (invitation(&inviter), Folder::take(two.path()).unwrap());
        let belonging = join(&newcomer, &token, &folder).await.unwrap();
        assert_eq!(Belonging::load(two.path()).unwrap(), Some(belonging));
        assert!(remembered(&newcomer, two.path()).await.contains(&token.addresses[0]));
        inviter.shutdown().await;
    }
}
