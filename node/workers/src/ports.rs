//! The interfaces through which workers and the API reach the other parts of the peer.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use rialto_locks::KeySpace;
use rialto_node_driver::events::{EVENTS_MAX, EventLog, LoggedEvent};
use rialto_protocol::api::EventRow;
use rialto_protocol::base::ids::{InvitationId, PeerId};
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::effect::{Note, RequestError};
use rialto_protocol::model::access::Scope;
use rialto_protocol::rights::{RightsRequest, RightsResponse};
use tokio::sync::watch;

use crate::http::forward::Duplex;

/// Encrypts and stores secrets.
///
/// Names are [qualified](rialto_protocol::model::namespace::qualify) with their namespace.
pub trait SecretStore: Send + Sync + 'static {
    /// Sets a secret, or removes it if `value` is `None`. Returns `false` if nothing changed.
    fn put(&self, name: String, value: Option<Vec<u8>>) -> BoxFuture<'_, Result<bool, RequestError>>;

    /// Like [`SecretStore::put`], and names the user in an event.
    fn put_as(&self, _by: Scope, name: String, value: Option<Vec<u8>>) -> BoxFuture<'_, Result<bool, RequestError>> {
        self.put(name, value)
    }

    /// Decrypts a secret, for a backup or a comparison. Returns `None` if it is not set.
    fn read(&self, name: String) -> BoxFuture<'_, Result<Option<Vec<u8>>, RequestError>> {
        Box::pin(async move { Err(RequestError::Denied(format!("this peer cannot decrypt secret {name}"))) })
    }
}

/// Finds the voters of the lock group.
pub trait Voters: Send + Sync + 'static {
    /// Returns the voters that can be found, which may be none.
    fn find(&self) -> BoxFuture<'_, Vec<PeerId>>;

    /// Returns the replica IDs from the last search that found voters. They may be out of date.
    fn last_found(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Connects to a voter's etcd API for one key space.
    fn open_etcd(&self, _voter: PeerId, _space: KeySpace) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>> {
        Box::pin(async { Err(io::Error::other("no voter is known")) })
    }

    /// Sends a request about the rights under a hard limit to a voter. An error is a message for users.
    fn rights(&self, _request: RightsRequest) -> BoxFuture<'_, Result<RightsResponse, String>> {
        Box::pin(async { Err("no voter is known".into()) })
    }
}

/// A new invitation that is not yet registered with the brain.
pub struct Invitation {
    pub id: InvitationId,
    /// The hash of the secret. The brain stores only this.
    pub secret_hash: [u8; 32],
    /// The join token, `rialto1.…`.
    pub token: String,
}

/// Creates invitations from the cluster id and this peer's key and addresses.
pub trait Inviter: Send + Sync + 'static {
    fn draw(&self) -> Invitation;
}

/// The API's interface to the local event log.
pub trait Events: Send + Sync + 'static {
    /// Returns the retained events with an id above `id`, oldest first. The log is bounded. A subject is that of
    /// the [note](rialto_protocol::effect::Note).
    fn after(&self, id: u64) -> Vec<EventRow>;
    /// Returns a channel whose value increases with each event.
    fn changes(&self) -> watch::Receiver<u64>;
    /// Adds an event of the API's own background work. `at` is in ms since the Unix epoch.
    #[doc(hidden)]
    fn record(&self, _note: Note, _at: u64) {}
}

impl Events for EventLog {
    fn after(&self, id: u64) -> Vec<EventRow> {
        let row = |event: Arc<LoggedEvent>| EventRow {
            id: event.id,
            at: rfc3339(event.at),
            what: event.what.clone(),
            subject: event.subject.clone(),
            text: event.text.clone(),
        };
        self.after(id, EVENTS_MAX).into_iter().map(row).collect()
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changes()
    }

    fn record(&self, note: Note, at: u64) {
        self.push(note, at);
    }
}
