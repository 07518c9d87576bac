//! Joins a cluster by presenting an invitation until it is accepted. A member uses an invitation only to locate the
//! inviter.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rialto_node_base::identity::ClusterMembership;
use rialto_node_base::invitation::{Invitation, alternatives};
use rialto_node_base::verify::proved;
use rialto_node_mesh::{HelloError, Mesh, OpenError};
use rialto_protocol::base::codec::decode;
use rialto_protocol::base::ids::{ClusterId, PeerId};
use rialto_protocol::ledger::index::Admission;
use rialto_protocol::ledger::record::{Kind, Stored};

use super::data_dir::DataDir;
use super::discovery;
use crate::config::{Bootstrap, Config};
use crate::peer::PeerError;

/// How long one member may take to respond before the next one is asked too.
const NEXT_MEMBER: Duration = Duration::from_secs(2);
/// Maximum number of reasons in one message.
const REASONS_MAX: usize = 16;

/// A machine's request for admission.
pub struct Joining<'a> {
    mesh: &'a Mesh,
    invitation: &'a Invitation,
    /// The members that the token names, each in the inviter's place.
    named: Vec<Invitation>,
    bootstrap: &'a [Bootstrap],
    /// The addresses of those members and of all that were found since.
    known: Mutex<BTreeMap<PeerId, Vec<String>>>,
}

/// A place at which to request admission.
enum Contact<'a> {
    Member(&'a Invitation),
    Address(SocketAddr),
}

impl<'a> Joining<'a> {
    /// `token` is the text of the invitation, which names further members if the invitation is reusable.
    pub fn new(mesh: &'a Mesh, invitation: &'a Invitation, token: Option<&str>, bootstrap: &'a [Bootstrap]) -> Self {
        let mut named = vec![invitation.clone()];
        named.extend(token.into_iter().flat_map(alternatives));
        let joining = Self { mesh, invitation, named, bootstrap, known: Mutex::default() };
        joining.named.iter().for_each(|member| joining.remember(member));
        joining
    }

    /// Requests admission, and retries until `limit` has passed or indefinitely. The membership is on disk when this
    /// returns.
    pub async fn run(&self, data_dir: &DataDir, limit: Option<Duration>) -> Result<ClusterMembership, PeerError> {
        let (cluster, began) = (self.invitation.cluster, Instant::now());
        tracing::info!(%cluster, inviter = %self.invitation.inviter, "joining");
        let mut attempt = 0;
        let chain = loop {
            let why = match self.ask_in_turn().await {
                Ok(chain) => break chain,
                Err(reasons) => reasons.into_iter().take(REASONS_MAX).collect::<Vec<_>>().join("; "),
            };
            if attempt == 0 {
                // Report readiness to the service manager, and keep retrying.
                let _ = sd_notify::notify(false, &[sd_notify::NotifyState::Ready]);
            }
            let wait = retry_delay(attempt);
            if limit.is_some_and(|limit| began.elapsed() + wait > limit) {
                return Err(PeerError::NotAdmitted(why));
            }
            attempt += 1;
            tracing::warn!(%cluster, attempt, retry_in_ms = wait.as_millis() as u64, "not admitted yet: {why}");
            tokio::time::sleep(wait).await;
        };
        let membership = ClusterMembership { cluster, founding: None, chain };
        membership.save(data_dir.path())?;
        self.mesh.set_cluster(cluster);
        tracing::info!(%cluster, "admitted");
        Ok(membership)
    }

    /// Asks at the bootstrap addresses and then the token's members, until one admits this machine. Returns the chain
    /// of admissions, or the distinct reasons for failure.
    async fn ask_in_turn(&self) -> Result<Vec<Arc<Stored>>, BTreeSet<String>> {
        let (addresses, unresolved) = discovery::resolve(self.bootstrap).await;
        let mut contacts: Vec<Contact<'_>> = addresses.into_iter().map(Contact::Address).collect();
        contacts.extend(self.named.iter().map(Contact::Member));
        let (mut contacts, mut asked) = (contacts.into_iter(), FuturesUnordered::new());
        let mut reasons = BTreeSet::from_iter(unresolved);
        loop {
            asked.extend(contacts.next().map(|contact| self.ask(contact)));
            match tokio::time::timeout(NEXT_MEMBER, asked.next()).await {
                Ok(Some(Ok(chain))) => return Ok(chain),
                Ok(Some(Err(reason))) => drop(reasons.insert(reason)),
                Ok(None) => return Err(reasons),
                Err(_) => {}
            }
        }
    }

    async fn ask(&self, contact: Contact<'_>) -> Result<Vec<Arc<Stored>>, String> {
        let answer = match contact {
            Contact::Member(member) => self.mesh.hello(member).await.map_err(|error| error.to_string())?,
            Contact::Address(address) => {
                let failed = |error: HelloError| format!("through {address}: {error}");
                let member = self.mesh.locate(self.invitation, address).await.map_err(failed)?;
                self.remember(&member);
                self.mesh.hello(&member).await.map_err(failed)?
            }
        };
        match admits(&answer.chain, self.invitation.cluster, self.mesh.peer()) {
            true => Ok(answer.chain),
            false => Err("the admission records do not lead from the cluster's founder to this machine".into()),
        }
    }

    /// Gives the mesh a member's addresses, which it caches. The brain knows none until it has the ledger, and startup
    /// may fail after the admission.
    fn remember(&self, member: &Invitation) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.insert(member.inviter, member.addresses.clone());
        self.mesh.set_members(known.clone().into_iter().collect());
    }
}

/// Whether a chain of signed admissions leads from the founder of `cluster` to `me`. Only members can produce one.
fn admits(chain: &[Arc<Stored>], cluster: ClusterId, me: PeerId) -> bool {
    let mut last: Option<PeerId> = None;
    for record in chain.iter().map(|stored| &stored.record) {
        let value = record.value.as_deref().filter(|_| record.key.kind == Kind::ADMISSION);
        let Some(admission) = value.and_then(|value| decode::<Admission>(value).ok()) else { return false };
        let is_member = match last {
            Some(admitted) => admitted == record.owner,
            None => admission.nonce.is_some_and(|nonce| ClusterId::of_founder(&record.owner, &nonce) == cluster),
        };
        if !is_member || admission.cluster != cluster {
            return false;
        }
        last = Some(admission.peer);
    }
    last == Some(me) && proved(chain)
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
pub(super) fn retry_delay(attempt: u32) -> Duration {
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
    use std::path::Path;

    use futures::FutureExt;
    use rialto_protocol::base::codec::encode;
    use rialto_protocol::base::ids::InvitationId;
    use rialto_protocol::ledger::record::{Draft, Record, RecordKey, SCHEMA};
    use rialto_protocol::view::InvitationRoute;
    use tokio::sync::mpsc;

    use rialto_node_base::identity::Identity;
    use rialto_node_base::invitation::Secret;
    use rialto_node_mesh as mesh;
    use rialto_node_mesh::MeshEvent;

    const NONCE: [u8; 16] = [9; 16];

    fn identity(number: u8) -> Identity {
        Identity::from_secret([number; 32])
    }

    fn cluster() -> ClusterId {
        ClusterId::of_founder(&identity(1).peer(), &NONCE)
    }

    async fn mesh(number: u8, cluster: Option<ClusterId>, data: &Path) -> (Mesh, mpsc::Receiver<MeshEvent>) {
        let (identity, listen) = (identity(number), SocketAddr::from(([127, 0, 0, 1], 0)));
        Mesh::start(mesh::Config { identity, listen, cluster, data: data.into() }).await.unwrap()
    }

    fn invitation(to: &Mesh) -> Invitation {
        Invitation {
            cluster: cluster(),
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
        let (inviter, mut events) = mesh(1, Some(cluster()), one.path()).await;
        let (member, _events) = mesh(2, Some(cluster()), two.path()).await;
        inviter.set_members(vec![(member.peer(), Vec::new())]);
        let token = invitation(&inviter);
        find_inviter(&member, token.clone());
        // The ledger has only an outdated address.
        member.set_members(vec![(inviter.peer(), vec!["127.0.0.1:1".into()])]);
        assert!(matches!(events.recv().await, Some(MeshEvent::ApiStream { .. })), "the inviter was reached");
        assert!(cached_addresses(&member, two.path()).await.contains(&token.addresses[0]));
        inviter.shutdown().await;
    }

    /// The admission of the second identity of each pair, signed by the first.
    fn chain(links: &[(u8, u8)]) -> Vec<Arc<Stored>> {
        let link = |&(by, of): &(u8, u8)| {
            let (owner, peer, nonce) = (identity(by).peer(), identity(of).peer(), (by == of).then_some(NONCE));
            let key = RecordKey { kind: Kind::ADMISSION, id: peer.hex().into() };
            let value = Some(encode(&Admission { peer, cluster: cluster(), invitation: None, nonce, at: 0 }));
            let record = Arc::new(Record { owner, key, seq: 1, stamp: 0, schema: SCHEMA, value });
            let draft = Draft { owner, prev: 0, records: vec![record] };
            let signature = identity(by).sign(&draft.to_sign());
            draft.seal(signature).1
        };
        links.iter().flat_map(link).collect()
    }

    #[test]
    fn only_a_chain_from_the_founder_to_this_machine_admits() {
        let is_valid = |links: &[(u8, u8)]| admits(&chain(links), cluster(), identity(2).peer());
        assert!(is_valid(&[(1, 1), (1, 2)]) && is_valid(&[(1, 1), (1, 3), (3, 2)]));
        assert!(!is_valid(&[]) && !is_valid(&[(1, 1), (1, 3)]), "it must end at this machine");
        assert!(!is_valid(&[(1, 1), (3, 2)]), "the signer must be a member");
        assert!(!is_valid(&[(3, 3), (3, 2)]), "it must begin at the founder");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_peer_that_cannot_prove_its_membership_never_receives_the_secret() {
        let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (stranger, mut events) = mesh(3, Some(cluster()), one.path()).await;
        stranger.serve_inquiries(Arc::new(|_| async { Some(InvitationRoute::Here { secret_hash: [0; 32] }) }.boxed()));
        let (joiner, _events) = mesh(2, None, two.path()).await;
        let token = Invitation { inviter: identity(1).peer(), ..invitation(&stranger) };
        let (bootstrap, data_dir) = ([token.addresses[0].parse().unwrap()], DataDir::take(two.path()).unwrap());
        let joining = Joining::new(&joiner, &token, None, &bootstrap);
        let error = joining.run(&data_dir, Some(Duration::ZERO)).await.unwrap_err().to_string();
        assert!(error.contains("does not prove"), "{error}");
        assert!(events.try_recv().is_err(), "the stranger received a join request");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn inviters_address_is_cached_even_if_startup_fails_after_admission() {
        let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (inviter, mut events) = mesh(1, Some(cluster()), one.path()).await;
        tokio::spawn(async move {
            while let Some(event) = events.recv().await {
                if let MeshEvent::Hello { reply, .. } = event {
                    let _ = reply.send(Ok(chain(&[(1, 1), (1, 2)])));
                }
            }
        });
        let (joiner, _events) = mesh(2, None, two.path()).await;
        let (token, data_dir) = (invitation(&inviter), DataDir::take(two.path()).unwrap());
        let membership = Joining::new(&joiner, &token, None, &[]).run(&data_dir, None).await.unwrap();
        assert_eq!(ClusterMembership::load(two.path()).unwrap(), Some(membership));
        assert!(cached_addresses(&joiner, two.path()).await.contains(&token.addresses[0]));
        inviter.shutdown().await;
    }
}
