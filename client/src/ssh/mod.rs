//! Reaches the peers' sockets through the user's own `ssh`. Only Rialto's CLI uses this module.
//!
//! `address` parses `ssh://` addresses, `login` runs `ssh`, `link` keeps one connection to a machine, and `relay` is the
//! program at its other end.
//!
//! # Invariants
//!
//! - A request goes only to a machine that has recently said that it is a member of the client's cluster, and that no
//!   member has reported as removed.
//! - `ssh` may prompt only within [`connect`].
//! - This module only connects. The transport decides whether a request may be repeated at another machine.

mod address;
mod link;
mod login;
mod relay;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::upgrade::Upgraded;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub use self::address::{Address, SCHEME};
use self::link::{Link, Opened};
use self::login::Prompts;
pub use self::relay::{Standing, relay};
use crate::transport::{CONNECT_MAX, RESPONSE_TIMEOUT};
use crate::{Client, Endpoint, Tried};

/// A long command asks a machine again after this time whether it is still a member.
const STANDING_AGE_MAX: Duration = Duration::from_secs(10);
/// How long a peer may take to answer that, if there are other machines.
const STANDING_TIMEOUT: Duration = Duration::from_secs(10);

/// One way into a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub address: Address,
    /// The ID of the machine that last answered at the address.
    #[serde(default)]
    pub id: Option<String>,
    /// The file for `ssh -i`.
    #[serde(default)]
    pub identity: Option<PathBuf>,
    /// The values for `ssh -o`.
    #[serde(default)]
    pub options: Vec<String>,
}

impl From<Address> for Machine {
    fn from(address: Address) -> Self {
        Self { address, id: None, identity: None, options: Vec::new() }
    }
}

/// The result of [`connect`].
pub struct Connected {
    /// If no machine is usable, its calls report the reasons.
    pub client: Client,
    /// The index of the machine that the client uses first, and its answer.
    pub chosen: Option<(usize, Standing)>,
    /// The machines that were tried in vain.
    pub skipped: Vec<Tried>,
}

/// Logs in to the machines in turn, until one is a member of `cluster` and reaches most of the others. Without `cluster`,
/// the first machine that answers decides it. `show` prints a message of `ssh`, and a signed `token` limits the client.
pub async fn connect(
    machines: Vec<Machine>,
    cluster: Option<String>,
    token: Option<String>,
    show: fn(&str),
) -> Connected {
    let known = Known { cluster, removed: BTreeSet::new(), confirmed: vec![None; machines.len()] };
    let links = Links { links: machines.into_iter().map(Link::new).collect(), known: Mutex::new(known) };

    let mut chosen = None;
    let mut skipped = Vec::new();
    for (index, link) in links.links.iter().enumerate() {
        let answer = async { links.confirm(index, &mut link.open(Prompts::Allowed(show)).await?).await };
        match answer.await {
            Ok(standing) if standing.has_majority => {
                chosen = Some((index, standing));
                break;
            }
            // A machine that is cut off may have been removed without knowing it, so it is the last resort.
            Ok(standing) => chosen = chosen.or(Some((index, standing))),
            Err(Failure { why, is_lasting }) => {
                skipped.push(Tried { endpoint: link.machine.address.to_string(), why, forbidden: is_lasting });
            }
        }
    }

    // The command's first call must not wait for the same dead machines again.
    for link in &links.links {
        link.restart_pause().await;
    }
    let endpoints = links.links.iter().map(|link| endpoint_of(&link.machine)).collect();
    let first = chosen.as_ref().map_or(0, |(index, _)| *index);
    Connected { client: Client::over_ssh(endpoints, Arc::new(links), first, token), chosen, skipped }
}

/// [`Endpoint`] cannot gain a variant. A machine has the rules of a socket, so it is one whose path is its address.
fn endpoint_of(machine: &Machine) -> Endpoint {
    Endpoint::Socket(machine.address.to_string().into())
}

/// The reason why a machine is unusable.
#[derive(Clone, Debug)]
struct Failure {
    why: String,
    /// Whether it stays so until the user acts.
    is_lasting: bool,
}

impl Failure {
    fn passing(why: impl Into<String>) -> Self {
        Self { why: why.into(), is_lasting: false }
    }

    fn lasting(why: impl Into<String>) -> Self {
        Self { why: why.into(), is_lasting: true }
    }
}

/// The machines of a client.
pub(crate) struct Links {
    links: Vec<Link>,
    known: Mutex<Known>,
}

/// What the machines have said about the cluster.
struct Known {
    cluster: Option<String>,
    /// The IDs of removed machines.
    removed: BTreeSet<String>,
    /// When each link's machine was last confirmed as a member.
    confirmed: Vec<Option<Instant>>,
}

impl Links {
    /// Opens a connection to the socket of an endpoint's peer.
    pub(crate) async fn connect(&self, endpoint: &Endpoint) -> io::Result<Upgraded> {
        let index = self.links.iter().position(|link| endpoint_of(&link.machine) == *endpoint);
        let index = index.ok_or(io::ErrorKind::NotFound)?;

        self.connect_to(index).await.map_err(|Failure { why, is_lasting }| {
            // The machine may come back as another one.
            self.known().confirmed[index] = None;
            io::Error::new(if is_lasting { io::ErrorKind::PermissionDenied } else { io::ErrorKind::Other }, why)
        })
    }

    async fn connect_to(&self, index: usize) -> Result<Upgraded, Failure> {
        let mut opened = self.links[index].open(Prompts::Forbidden).await?;
        // This finds a dead machine long before `ssh` gives up, and before anything is sent to its peer.
        let stream = opened.connect(self.limit(CONNECT_MAX)).await?;

        let is_confirmed = self.known().confirmed[index].is_some_and(|at| at.elapsed() < STANDING_AGE_MAX);
        if opened.is_new || !is_confirmed {
            self.confirm(index, &mut opened).await?;
        }
        Ok(stream)
    }

    /// Checks that a machine is a member of the cluster.
    async fn confirm(&self, index: usize, opened: &mut Opened) -> Result<Standing, Failure> {
        let ids: Vec<&str> = self.links.iter().filter_map(|link| link.machine.id.as_deref()).collect();
        let standing = opened.standing(&ids.join(","), self.limit(STANDING_TIMEOUT)).await?;

        let mut known = self.known();
        if *known.cluster.get_or_insert_with(|| standing.cluster.clone()) != standing.cluster {
            return Err(Failure::lasting("the machine belongs to another cluster"));
        }
        if standing.removed.contains(&standing.machine) || known.removed.contains(&standing.machine) {
            return Err(Failure::lasting("the machine was removed from the cluster"));
        }

        // An earlier confirmation may be that of a machine which this one reports as removed.
        if standing.removed.iter().any(|id| !known.removed.contains(id)) {
            known.removed.extend(standing.removed.iter().cloned());
            known.confirmed.fill(None);
        }
        known.confirmed[index] = Some(Instant::now());
        Ok(standing)
    }

    /// Giving up early helps only if there is another machine to try.
    fn limit(&self, early: Duration) -> Duration {
        if self.links.len() > 1 { early } else { RESPONSE_TIMEOUT }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
