//! Joins a cluster by presenting an invitation until it is accepted. A member uses an invitation only to locate the
//! inviter.
//!
//! # Invariants
//!
//! - A machine sends an invitation's secret only to a peer whose key is in the token, or that has proved knowledge of
//!   the secret's hash. It leaves only a cluster without other members and data. A relay forwards a stranger only to
//!   the inviter of an open invitation.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use rialto_node_base::background;
use rialto_node_base::identity::ClusterMembership;
use rialto_node_base::invitation::{Invitation, alternatives, relays};
use rialto_node_base::verify::proved;
use rialto_node_mesh::{Forwarded, HelloError, Mesh, OpenError};
use rialto_primitives::Backoff;
use rialto_protocol::base::codec::decode;
use rialto_protocol::base::ids::{ClusterId, PeerId};
use rialto_protocol::ledger::index::Admission;
use rialto_protocol::ledger::record::{Kind, Stored};
use tokio::time::timeout;

use super::data_dir::DataDir;
use super::discovery;
use crate::config::{Bootstrap, Config};
use crate::peer::PeerError;

/// The delays between attempts to reach a member.
const RETRY: Backoff = Backoff::from_ms(500, 30_000);
/// How long one member may take to respond before the next one is asked too.
const NEXT_MEMBER: Duration = Duration::from_secs(2);
/// How long the inviter may take to respond before the relays are asked too.
const NEXT_RELAY: Duration = Duration::from_secs(1);
/// The advice if no member has responded.
const UNREACHABLE: &str = "this machine must reach the port of at least one member; if all members are behind NAT, \
                           forward that port to one, start it with --advertise, and create a new token";
/// Maximum number of reasons in one message.
const REASONS_MAX: usize = 16;

/// A machine's request for admission.
pub struct Joining<'a> {
    mesh: &'a Mesh,
    invitation: &'a Invitation,
    /// The members that the token names, each in the inviter's place.
    named: Vec<Invitation>,
    /// The members that forward to the inviter.
    relays: Vec<SocketAddr>,
    bootstrap: &'a [Bootstrap],
    /// The addresses of those members and of all that were found since.
    known: Mutex<BTreeMap<PeerId, Vec<String>>>,
}

/// A place at which to request admission.
enum Contact<'a> {
    Member(&'a Invitation),
    Address(SocketAddr),
}

/// The chain of admissions that a machine keeps. Its own comes last.
type Chain = Vec<Arc<Stored>>;

/// The reason why one request failed.
struct Failure {
    reason: String,
    has_responded: bool,
}

impl From<HelloError> for Failure {
    fn from(error: HelloError) -> Self {
        let has_responded = !matches!(error, HelloError::Unreachable(_) | HelloError::TimedOut);
        Self { reason: error.to_string(), has_responded }
    }
}

impl Failure {
    fn invalid_chain() -> Self {
        let reason = "the admission records do not lead from the cluster's founder to this machine".into();
        Self { reason, has_responded: true }
    }

    fn through(self, address: Option<SocketAddr>) -> Self {
        let prefix = address.map(|address| format!("through {address}: ")).unwrap_or_default();
        Self { reason: prefix + &self.reason, ..self }
    }
}

impl<'a> Joining<'a> {
    /// `token` is the text of the invitation, which may name further members or relays.
    pub fn new(mesh: &'a Mesh, invitation: &'a Invitation, token: Option<&str>, bootstrap: &'a [Bootstrap]) -> Self {
        let mut named = vec![invitation.clone()];
        named.extend(token.into_iter().flat_map(alternatives));
        let relays = token.map(relays).unwrap_or_default();
        let joining = Self { mesh, invitation, named, relays, bootstrap, known: Mutex::default() };
        joining.named.iter().for_each(|member| joining.remember(member.inviter, member.addresses.clone()));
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
                Err(why) => why,
            };
            if attempt == 0 {
                // Report readiness to the service manager, and keep retrying.
                let _ = sd_notify::notify(false, &[sd_notify::NotifyState::Ready]);
            }
            let wait = RETRY.delay(attempt);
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
    async fn ask_in_turn(&self) -> Result<Chain, String> {
        let (addresses, unresolved) = discovery::resolve(self.bootstrap).await;
        let mut contacts: Vec<Contact<'_>> = addresses.into_iter().map(Contact::Address).collect();
        contacts.extend(self.named.iter().map(Contact::Member));
        let (mut contacts, mut asked) = (contacts.into_iter(), FuturesUnordered::new());
        let (mut reasons, mut has_responded) = (BTreeSet::from_iter(unresolved), false);
        loop {
            asked.extend(contacts.next().map(|contact| self.ask(contact)));
            match timeout(NEXT_MEMBER, asked.next()).await {
                Ok(Some(Ok(chain))) => return Ok(chain),
                Ok(Some(Err(failures))) => {
                    has_responded |= failures.iter().any(|failure| failure.has_responded);
                    reasons.extend(failures.into_iter().map(|failure| failure.reason));
                }
                Ok(None) => break,
                Err(_) => {}
            }
        }
        let advice = (!has_responded).then(|| UNREACHABLE.to_owned());
        Err(reasons.into_iter().take(REASONS_MAX).chain(advice).collect::<Vec<_>>().join("; "))
    }

    async fn ask(&self, contact: Contact<'_>) -> Result<Chain, Vec<Failure>> {
        match contact {
            Contact::Member(member) => self.ask_member(member, None, &self.relays).await,
            Contact::Address(address) => {
                let located = self.mesh.locate(self.invitation, address).await;
                let member = located.map_err(|error| vec![Failure::from(error).through(Some(address))])?;
                self.remember(member.inviter, member.addresses.clone());
                // A member that refers to the inviter can also forward to it.
                let relay = (!member.addresses.contains(&address.to_string())).then_some(address);
                self.ask_member(&member, Some(address), relay.as_slice()).await
            }
        }
    }

    /// Asks a member directly, and through the relays too unless it responds soon.
    async fn ask_member(
        &self,
        member: &Invitation,
        through: Option<SocketAddr>,
        relays: &[SocketAddr],
    ) -> Result<Chain, Vec<Failure>> {
        let direct = self.mesh.hello(member).map(|answer| self.verified(answer?.chain));
        let mut asked = FuturesUnordered::from_iter([direct.map(move |result| (through, result)).boxed()]);
        let (mut relays, mut failures) = (relays, Vec::new());
        loop {
            match timeout(NEXT_RELAY, asked.next()).await {
                Ok(Some((_, Ok(chain)))) => return Ok(chain),
                Ok(Some((through, Err(failure)))) => match failure.through(through) {
                    failure if failure.has_responded => return Err(vec![failure]),
                    failure => failures.push(failure),
                },
                Ok(None) => return Err(failures),
                Err(_) => {}
            }
            for relay in std::mem::take(&mut relays) {
                asked.push(self.ask_through(member, *relay).map(move |result| (Some(*relay), result)).boxed());
            }
        }
    }

    /// The result includes the relay's admission, so that the first start accepts the ledger from the relay.
    async fn ask_through(&self, inviter: &Invitation, address: SocketAddr) -> Result<Chain, Failure> {
        let Forwarded { chain, mut relay_chain, .. } = self.mesh.hello_through(inviter, address).await?;
        let chain = self.verified(chain)?;
        let relay = admitted(&relay_chain, self.invitation.cluster).ok_or_else(Failure::invalid_chain)?;
        self.remember(relay, vec![address.to_string()]);
        relay_chain.retain(|one| !chain.contains(one));
        Ok([relay_chain, chain].concat())
    }

    fn verified(&self, chain: Chain) -> Result<Chain, Failure> {
        let is_mine = admitted(&chain, self.invitation.cluster) == Some(self.mesh.peer());
        if is_mine { Ok(chain) } else { Err(Failure::invalid_chain()) }
    }

    /// Gives the mesh a member's addresses, which it caches. The brain knows none until it has the ledger, and startup
    /// may fail after the admission.
    fn remember(&self, member: PeerId, addresses: Vec<String>) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.insert(member, addresses);
        self.mesh.set_members(known.clone().into_iter().collect());
    }
}

/// Returns the peer to which a chain of signed admissions leads from the founder of `cluster`. Only members can produce
/// such a chain.
fn admitted(chain: &[Arc<Stored>], cluster: ClusterId) -> Option<PeerId> {
    let mut last: Option<PeerId> = None;
    for record in chain.iter().map(|stored| &stored.record) {
        let value = record.value.as_deref().filter(|_| record.key.kind == Kind::ADMISSION);
        let admission = decode::<Admission>(value?).ok()?;
        let is_member = match last {
            Some(admitted) => admitted == record.owner,
            None => admission.nonce.is_some_and(|nonce| ClusterId::of_founder(&record.owner, &nonce) == cluster),
        };
        if !is_member || admission.cluster != cluster {
            return None;
        }
        last = Some(admission.peer);
    }
    last.filter(|_| proved(chain))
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
    background::spawn(async move {
        let mut attempt = 0;
        // A peer that rejects the stream has still been reached. If a different peer responds, the token is out of
        // date.
        while let Err(OpenError::Unreachable(why)) = mesh.open(inviter, &addresses).await {
            tracing::debug!(%inviter, attempt, "inviter not reached yet: {why}");
            tokio::time::sleep(RETRY.delay(attempt)).await;
            attempt += 1;
        }
    });
}

/// Returns the message that shows the founder how to add a machine.
pub fn greeting(config: &Config, cluster: ClusterId) -> String {
    let default = "/run/rialto/rialto.sock";
    let socket = match config.socket.to_str() {
        Some(path) if path != default => format!(" --socket {path}"),
        _ => String::new(),
    };
    format!(
        "Created cluster {cluster}; {} is its only machine.\nTo add a machine, run `rialto{socket} invite create` \
         here to get a token, then `rialtod --join TOKEN` there.",
        config.name
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    use futures::future::BoxFuture;
    use rialto_protocol::base::codec::encode;
    use rialto_protocol::base::ids::InvitationId;
    use rialto_protocol::ledger::record::{Draft, Record, RecordKey, SCHEMA};
    use rialto_protocol::view::InvitationRoute;
    use tokio::sync::mpsc;

    use rialto_node_base::identity::Identity;
    use rialto_node_base::invitation::{Secret, with_relays};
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
        let is_valid = |links: &[(u8, u8)]| admitted(&chain(links), cluster()) == Some(identity(2).peer());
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

    struct Ledger;

    impl mesh::Forwarding for Ledger {
        fn may_forward(&self, _: InvitationId, _: PeerId) -> BoxFuture<'_, bool> {
            async { true }.boxed()
        }

        fn relay_chain(&self, _: PeerId) -> BoxFuture<'_, Result<Chain, String>> {
            async { Ok(chain(&[(1, 1), (1, 3)])) }.boxed()
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_machine_that_joins_through_a_relay_keeps_its_admission_and_address() {
        let data: [_; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
        let (inviter, mut events) = mesh(1, Some(cluster()), data[0].path()).await;
        let (relay, _events) = mesh(3, Some(cluster()), data[1].path()).await;
        for (one, other) in [(&inviter, &relay), (&relay, &inviter)] {
            one.set_members(vec![(other.peer(), invitation(other).addresses)]);
            one.serve_forwarding(Ledger);
        }
        tokio::spawn(async move {
            while let Some(MeshEvent::Hello { reply, .. }) = events.recv().await {
                let _ = reply.send(Ok(chain(&[(1, 1), (1, 2)])));
            }
        });
        let (joiner, _events) = mesh(2, None, data[2].path()).await;
        let hidden = Invitation { addresses: vec![joiner.listening()[0].to_string()], ..invitation(&inviter) };
        let data_dir = DataDir::take(data[2].path()).unwrap();
        let error = Joining::new(&joiner, &hidden, None, &[]).run(&data_dir, Some(Duration::ZERO)).await.unwrap_err();
        assert!(error.to_string().contains("behind NAT"), "{error}");

        let token = with_relays(hidden.encode(), relay.listening());
        let membership = Joining::new(&joiner, &hidden, Some(&token), &[]).run(&data_dir, None).await.unwrap();
        assert_eq!(membership.chain, chain(&[(1, 3), (1, 1), (1, 2)]));
        assert!(cached_addresses(&joiner, data[2].path()).await.contains(&relay.listening()[0].to_string()));
    }
}
