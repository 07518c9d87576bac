//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Runs a lock group replica on a real machine and serves the etcd v3 API.
//!
//! [`start`] runs the replica on its own task and its log on its own thread, and returns a [`Group`] handle. The caller
//! provides the network: a [`Transport`] sends messages, and [`Group::deliver`] receives them.
//!
//! - [`etcd`]: the gRPC and JSON API.
//! - [`queue`]: leases, locks and elections.
//! - [`once`]: claims that succeed for only one holder.
//! - [`values`]: the values of programs, which they can write under a fencing token.
//! - [`reserved`]: the keys and leases that clients must not change.
//! - `spaces` and `slots`: handles to the key space of a namespace, and the limits on its clients.
//! - `driver`: the replica's task.
//! - `log`: the Raft log, stored in redb.
//!
//! # Invariants
//!
//! - Each namespace has its own store. A client gets a `Group` handle that is bound to one, and reads it with
//!   `look_at_store`.

mod driver;
pub mod etcd;
mod log;
pub mod once;
pub mod queue;
pub mod reserved;
mod slots;
mod spaces;
pub mod values;

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use rialto_locks::kv::{Applied, Op, Range, RequestError, Span};
use rialto_locks::replica::Integrity;
use rialto_locks::voters::Candidate;
use rialto_locks::wire::Request;
use rialto_locks::{Input, KeySpace, Replica};
use tokio::sync::{mpsc, oneshot, watch};

pub use driver::start;
pub use log::{FILE, LogError, bootstrap, bootstrap_with, has_keys, set_aside, verify};
use slots::Slots;
pub use slots::{Permit, Slot};

/// The capacity of the replica's job queue.
const INBOX_MAX: usize = 4096;

/// Sends messages to other replicas. Delivery is best effort, because Raft retransmits.
pub trait Transport: Send + Sync + 'static {
    /// Sends a message to node `to`. Returns `false` if it was dropped because the node is unreachable.
    fn carry(&self, to: u64, bytes: Vec<u8>) -> bool;

    /// Returns a member's name and its client URLs.
    fn directory(&self, node: u64) -> (String, Vec<String>);

    /// The longest round trip to another replica, in ms. It is called often, and must not block.
    fn round_trip_ms(&self) -> u64 {
        0
    }

    /// Checks that no peer of protocol 2 is in the cluster or can join it. The error explains to a user why
    /// `feature` is not available.
    fn require_upgraded_peers(&self, feature: &'static str) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move { Err(format!("{feature} is not supported by this lock group")) })
    }
}

/// A transport that drops everything, for tests of a single replica.
#[cfg(test)]
struct NullTransport;

#[cfg(test)]
impl Transport for NullTransport {
    fn carry(&self, _: u64, _: Vec<u8>) -> bool {
        false
    }

    fn directory(&self, _: u64) -> (String, Vec<String>) {
        (String::new(), Vec::new())
    }
}

#[cfg(test)]
impl Group {
    /// Returns a handle to a replica that has stopped.
    fn stopped(told: watch::Receiver<GroupStatus>) -> Self {
        let (space, integrity) = (KeySpace::default(), watch::channel(Integrity::default()).1);
        let (revisions, slots) = spaces::OpenSpaces::new().open(space.clone(), &rialto_locks::Store::default());
        let (jobs, carry) = (mpsc::channel(1).0, Arc::new(NullTransport));
        Self { jobs, told, space, revisions, slots, is_client: false, integrity, carry }
    }
}

/// The parameters for starting a replica.
#[derive(Clone, Debug)]
pub struct Settings {
    pub node: u64,
    /// The cluster ID that is reported to etcd clients.
    pub cluster: u64,
    /// The directory that holds the log.
    pub folder: PathBuf,
    /// The random seed. It must differ at each start.
    pub seed: u64,
}

/// The status of the group, as this replica last published it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    pub cluster: u64,
    pub node: u64,
    pub epoch: u64,
    pub term: u64,
    /// The leader's node ID, or 0 if none is known.
    pub leader: u64,
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
    pub revision: i64,
}

impl GroupStatus {
    /// Whether this node is a voter, and therefore serves clients itself.
    pub fn votes(&self) -> bool {
        self.voters.contains(&self.node)
    }
}

/// A function that reads the replica's current state.
type Inspector = Box<dyn FnOnce(&Replica) + Send>;

enum Job {
    Input(Input),
    Ask(Request, oneshot::Sender<Result<Applied, RequestError>>),
    Read(KeySpace, Range, oneshot::Sender<Result<Applied, RequestError>>),
    Open(KeySpace, oneshot::Sender<spaces::Opened>),
    Look(Inspector),
}

/// A handle to one key space of the replica; see [`Group::in_key_space`]. It is cheap to clone.
#[derive(Clone)]
pub struct Group {
    jobs: mpsc::Sender<Job>,
    told: watch::Receiver<GroupStatus>,
    space: KeySpace,
    revisions: watch::Receiver<i64>,
    slots: Slots,
    /// Whether the handle serves a client.
    is_client: bool,
    integrity: watch::Receiver<Integrity>,
    carry: Arc<dyn Transport>,
}

impl Group {
    /// Sends a request to the leader and waits for the result. If the key space is full, a write of Rialto's own keys or
    /// leases uses the capacity reserved for them.
    pub async fn ask(&self, ask: Request) -> Result<Applied, RequestError> {
        let own = match &ask {
            Request::Write(op) if reserved::is_own(op) => op.clone(),
            _ => return self.submit(ask).await,
        };
        let result = self.submit(ask).await;
        // Only a full store needs the newer operation, so only then are older peers kept out.
        if result == Err(RequestError::NoSpace)
            && self.carry.require_upgraded_peers("the lock store's reserve").await.is_ok()
        {
            return self.submit(Request::Write(Op::Reserved(Box::new(own)))).await;
        }
        result
    }

    async fn submit(&self, ask: Request) -> Result<Applied, RequestError> {
        let _permits = (self.reserve_request()?, self.reserve_bytes(&ask).await?);
        let (answer, answered) = oneshot::channel();
        self.put(Job::Ask(ask.within(&self.space), answer)).await?;
        answered.await.unwrap_or(Err(RequestError::Unknown))
    }

    /// Performs a linearizable read.
    pub async fn read(&self, range: Range) -> Result<Applied, RequestError> {
        let _permit = self.reserve_request()?;
        let (answer, answered) = oneshot::channel();
        self.put(Job::Read(self.space.clone(), range, answer)).await?;
        answered.await.unwrap_or(Err(RequestError::NoLeader))
    }

    /// Waits until this replica has applied every write that completed before the call.
    pub async fn fresh(&self) -> Result<(), RequestError> {
        let nothing = Range { count_only: true, ..Range::of(Span::one([0])) };
        self.read(nothing).await.map(drop)
    }

    /// Runs a function on the replica's local state, which may be stale. Fails while that state is known to be wrong.
    pub async fn look<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Replica) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let (answer, answered) = oneshot::channel();
        self.put(Job::Look(Box::new(move |replica| drop(answer.send(look(replica)))))).await?;
        answered.await.map_err(|_| RequestError::NoLeader)
    }

    async fn put(&self, job: Job) -> Result<(), RequestError> {
        self.jobs.send(job).await.map_err(|_| RequestError::NoLeader)
    }

    /// Passes a message from another replica to this one.
    pub async fn deliver(&self, from: u64, bytes: Vec<u8>) {
        // Sending fails only at shutdown.
        let _ = self.jobs.send(Job::Input(Input::Parcel { from, bytes })).await;
    }

    /// Reports that a message to `node` was lost.
    pub async fn unreachable(&self, node: u64) {
        let _ = self.jobs.send(Job::Input(Input::Unreachable(node))).await;
    }

    /// Updates the list of peers, from which the leader chooses voters.
    pub async fn candidates(&self, candidates: Vec<Candidate>) {
        let _ = self.jobs.send(Job::Input(Input::Candidates(candidates))).await;
    }

    /// Creates a new group from this replica's state, with this node as the only voter. Writes of the old group that
    /// this replica has not applied are lost. Does nothing on a replica that is not in the group.
    pub async fn force_new(&self) -> Result<(), RequestError> {
        let wall_ms = std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
        self.put(Job::Input(Input::ForceNewAt(wall_ms))).await
    }

    /// The status of the group, with the revision of this handle's key space.
    pub fn told(&self) -> GroupStatus {
        let mut status = self.told.borrow().clone();
        if !self.space.is_default() {
            status.revision = *self.revisions.borrow();
        }
        status
    }

    /// Subscribes to changes of [`Group::told`]. The revision in it is that of the default key space.
    pub fn changes(&self) -> watch::Receiver<GroupStatus> {
        self.told.clone()
    }

    /// Subscribes to the local revision of this handle's key space.
    pub fn revisions(&self) -> watch::Receiver<i64> {
        self.revisions.clone()
    }

    /// Subscribes to the result of the hash checks between replicas.
    pub fn integrity(&self) -> watch::Receiver<Integrity> {
        self.integrity.clone()
    }

    pub(crate) fn directory(&self, node: u64) -> (String, Vec<String>) {
        self.carry.directory(node)
    }

    /// Returns a random positive lease ID that is not reserved.
    pub(crate) fn random(&self) -> i64 {
        use std::hash::{BuildHasher, RandomState};
        let id = ((RandomState::new().hash_one(self.told().revision) >> 1) as i64).max(1);
        if reserved::LEASES.contains(&id) { id >> 1 } else { id }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use GroupStatus as Told;
#[doc(hidden)]
pub use Transport as Carry;
#[doc(hidden)]
pub use log::bootstrap as found;
