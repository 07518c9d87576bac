//! The kind of party that sent a request: a local user, a client with a token, or another peer.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use nix::unistd::{Uid, User};
use rialto_node_base::background::spawn_blocking;
use rialto_node_driver::handle::Handle;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::app::STEWARD;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::error::Problem;

/// Maximum length of a user name that is recorded as an author.
const USER_BYTES_MAX: usize = 64;
/// Timeout for a user name lookup, which may query a remote directory service.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
static LOOK_UP: Semaphore = Semaphore::const_new(1);

/// The authenticated caller of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity {
    /// A user who may open the peer's Unix socket, with the user's name.
    Administrator(&'static str),
    /// A client that presented a token, or a task with a workload identity.
    Token,
    /// An admitted peer, over the mesh. It acts for users whom it has authenticated.
    Peer(PeerId),
}

/// The permissions of release 0a461c7. The router does not use them; its route table states who may call each route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Read listings, status, documents, events and checks.
    Look,
    /// Read why tasks are pending. Peers forward this request to the app's steward.
    Explain,
    /// Read the whole ledger.
    ReadLedger,
    /// Read the output and resource usage of tasks.
    ReadLogs,
    /// Run commands in containers, and copy files to and from them.
    Enter,
    /// Create, scale and remove apps, and make other cluster-wide changes that only users may make.
    ChangeApps,
    /// Acquire and inspect locks.
    Lock,
    /// Operate on one machine, for example drain it.
    Operate,
    /// Invite new machines.
    Invite,
    ImportImage,
    /// Download a manifest or a blob.
    FetchImage,
}

impl Identity {
    /// Checks a permission. Users have all permissions. A peer has only those that forwarding needs: task logs,
    /// container access, explanations, locks, machine operations and image downloads.
    pub fn may(self, permission: Permission) -> Result<(), Problem> {
        use Permission::{Enter, Explain, FetchImage, Lock, Operate, ReadLogs};
        match permission {
            ReadLogs | Enter | Explain | Lock | Operate | FetchImage => Ok(()),
            _ => self.require_client(),
        }
    }

    /// Rejects a request from another peer.
    pub(crate) fn require_client(self) -> Result<(), Problem> {
        match self {
            Identity::Administrator(_) | Identity::Token => Ok(()),
            Identity::Peer(_) => {
                Err(Problem::new(ErrorCode::Denied, format!("{} is not permitted to make this request", self.name())))
            }
        }
    }

    /// Completes when the caller loses its permissions, which happens when a peer is removed. For users it never
    /// completes.
    pub async fn departure(self, handle: &Handle) {
        let Identity::Peer(peer) = self else { return pending().await };
        handle.departure(peer).await;
    }

    /// The author name recorded in a document's history.
    pub fn name(self) -> String {
        match self {
            Identity::Administrator(user) => user.into(),
            Identity::Token => "token".into(),
            Identity::Peer(peer) => format!("peer {peer}"),
        }
    }
}

/// Returns the name of a local user, or `uid N` if the user has no usable name.
pub async fn user_name(uid: u32) -> &'static str {
    if uid == 0 {
        return "root";
    }
    let look_up = async {
        // Run one lookup at a time, so that a hung directory service blocks only one thread.
        let permit = LOOK_UP.acquire().await.ok()?;
        let found = spawn_blocking(move || (User::from_uid(Uid::from_raw(uid)), permit)).await;
        found.ok()?.0.ok()?
    };
    match timeout(LOOKUP_TIMEOUT, look_up).await {
        Ok(Some(user)) if is_plain(&user.name) => intern(user.name),
        _ => intern(format!("uid {uid}")),
    }
}

/// Whether a name is safe to record. It is printed on terminals and must not impersonate another author.
fn is_plain(name: &str) -> bool {
    (1..=USER_BYTES_MAX).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_graphic() || c.is_alphanumeric())
        && name != STEWARD
        && name != Identity::Token.name()
}

/// Interns a name. The set is bounded by the number of users who may open the socket.
fn intern(name: String) -> &'static str {
    static NAMES: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(kept) = names.get(name.as_str()).copied() {
        return kept;
    }
    let kept: &'static str = name.leak();
    names.insert(kept);
    kept
}

impl<S: Send + Sync> FromRequestParts<S> for Identity {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        // The authentication middleware inserts it. A request that bypassed the middleware is rejected.
        let identity = parts.extensions.get::<Identity>().copied();
        identity.ok_or_else(|| Problem::new(ErrorCode::Unauthorized, "the request is not authenticated"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_has_only_the_permissions_that_forwarding_needs() {
        let peer = Identity::Peer(PeerId([1; 32]));
        let all = [
            (Permission::Look, false),
            (Permission::Explain, true),
            (Permission::ReadLedger, false),
            (Permission::ReadLogs, true),
            (Permission::Enter, true),
            (Permission::ChangeApps, false),
            (Permission::Lock, true),
            (Permission::Operate, true),
            (Permission::Invite, false),
            (Permission::ImportImage, false),
            (Permission::FetchImage, true),
        ];
        for (permission, may) in all {
            assert_eq!(peer.may(permission).is_ok(), may, "{permission:?}");
            for person in [Identity::Administrator("root"), Identity::Token] {
                assert!(person.may(permission).is_ok());
            }
        }
    }

    #[tokio::test]
    async fn user_without_a_name_is_shown_by_uid() {
        for (uid, name) in [(0, "root"), (u32::MAX, "uid 4294967295")] {
            assert_eq!(user_name(uid).await, name);
        }
    }

    #[test]
    fn author_names_are_short_printable_and_not_reserved() {
        let (longest, too_long) = ("a".repeat(USER_BYTES_MAX), "a".repeat(USER_BYTES_MAX + 1));
        for name in ["alice", "jörg", "SHOP\\alice", longest.as_str()] {
            assert!(is_plain(name), "{name:?}");
        }
        for name in ["", "steward", "token", "peer 01", "uid 0", "a\u{1b}[2J", "a\u{202e}b", too_long.as_str()] {
            assert!(!is_plain(name), "{name:?}");
        }
    }
}
