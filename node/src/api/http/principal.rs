//! Who asks, and what they may.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use nix::unistd::{Uid, User};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::history::STEWARD;
use rialto_protocol::ids::PeerId;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::error::Problem;
use crate::handle::Handle;

/// The longest name of a user that is written down.
const USER_BYTES_MAX: usize = 64;
/// The system may ask a directory elsewhere for a user's name, and has so long.
const NAMED_WITHIN: Duration = Duration::from_secs(1);
static LOOK_UP: Semaphore = Semaphore::const_new(1);

/// Who asks. Every call passes one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity {
    /// Whoever may open the peer's Unix socket, by the name of the user.
    Administrator(&'static str),
    /// Whoever showed the API token over TCP.
    Token,
    /// An admitted peer, over the mesh: it speaks for people whom it has itself let in.
    Peer(PeerId),
}

/// What is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Rows, status, documents, events, checks.
    Look,
    /// Why tasks wait: an app's steward is asked for it by the others.
    Explain,
    /// The ledger, whole.
    ReadLedger,
    /// What tasks print, and use.
    ReadLogs,
    /// Running commands in containers, and copying files out of them and into them.
    Enter,
    /// Making, scaling and removing apps, and whatever else only people decide for the whole cluster.
    ChangeApps,
    /// Holding locks, and looking at them.
    Lock,
    /// Draining a machine.
    Operate,
    /// Letting newcomers in.
    Invite,
    ImportImage,
    /// A manifest or a blob.
    FetchImage,
}

impl Identity {
    /// Refuses what it may not do. People have every right; a peer has those that forwarding needs: the logs of tasks here and
    /// entering them, why tasks wait, locks, draining this machine, and images.
    pub fn may(self, verb: Verb) -> Result<(), Problem> {
        use Verb::{Enter, Explain, FetchImage, Lock, Operate, ReadLogs};
        match self {
            Identity::Administrator(_) | Identity::Token => Ok(()),
            Identity::Peer(_) if matches!(verb, ReadLogs | Enter | Explain | Lock | Operate | FetchImage) => Ok(()),
            Identity::Peer(_) => Err(Problem::new(ErrorCode::Denied, format!("{} may not do this", self.name()))),
        }
    }

    /// Comes when its rights end: those of a peer that is removed. People keep theirs.
    pub async fn departure(self, handle: &Handle) {
        let Identity::Peer(peer) = self else { return pending().await };
        handle.departure(peer).await;
    }

    /// For the history of documents.
    pub fn name(self) -> String {
        match self {
            Identity::Administrator(user) => user.into(),
            Identity::Token => "token".into(),
            Identity::Peer(peer) => format!("peer {peer}"),
        }
    }
}

/// The name of a user of this machine, or the number where there is no name to be had.
pub async fn user_name(uid: u32) -> &'static str {
    if uid == 0 {
        return "root";
    }
    let look_up = async {
        // A directory that hangs holds up one thread, and not all that there are.
        let turn = LOOK_UP.acquire().await.ok()?;
        let found = spawn_blocking(move || (User::from_uid(Uid::from_raw(uid)), turn)).await;
        found.ok()?.0.ok()?
    };
    match timeout(NAMED_WITHIN, look_up).await {
        Ok(Some(user)) if is_plain(&user.name) => keep(user.name),
        _ => keep(format!("uid {uid}")),
    }
}

/// Whether a name can be written down as it is: it is shown on terminals, and must not pass for another author's.
fn is_plain(name: &str) -> bool {
    (1..=USER_BYTES_MAX).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_graphic() || c.is_alphanumeric())
        && name != STEWARD
        && name != Identity::Token.name()
}

/// Keeps a name for good, once: there are no more of them than users who may open the socket.
fn keep(name: String) -> &'static str {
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
        // The guard put it there; a request that went around the guard is nobody's.
        let identity = parts.extensions.get::<Identity>().copied();
        identity.ok_or_else(|| Problem::new(ErrorCode::Unauthorized, "nobody vouches for this request"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_may_do_what_forwarding_needs_and_no_more() {
        let peer = Identity::Peer(PeerId([1; 32]));
        let all = [
            (Verb::Look, false),
            (Verb::Explain, true),
            (Verb::ReadLedger, false),
            (Verb::ReadLogs, true),
            (Verb::Enter, true),
            (Verb::ChangeApps, false),
            (Verb::Lock, true),
            (Verb::Operate, true),
            (Verb::Invite, false),
            (Verb::ImportImage, false),
            (Verb::FetchImage, true),
        ];
        for (verb, may) in all {
            assert_eq!(peer.may(verb).is_ok(), may, "{verb:?}");
            for person in [Identity::Administrator("root"), Identity::Token] {
                assert!(person.may(verb).is_ok());
            }
        }
    }

    #[tokio::test]
    async fn a_user_without_a_name_goes_by_number() {
        for (uid, name) in [(0, "root"), (u32::MAX, "uid 4294967295")] {
            assert_eq!(user_name(uid).await, name);
        }
    }

    #[test]
    fn names_are_short_and_printable_and_no_other_authors() {
        let (longest, too_long) = ("a".repeat(USER_BYTES_MAX), "a".repeat(USER_BYTES_MAX + 1));
        for name in ["alice", "jörg", "SHOP\\alice", longest.as_str()] {
            assert!(is_plain(name), "{name:?}");
        }
        for name in ["", "steward", "token", "peer 01", "uid 0", "a\u{1b}[2J", "a\u{202e}b", too_long.as_str()] {
            assert!(!is_plain(name), "{name:?}");
        }
    }
}
