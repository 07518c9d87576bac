//! A client for the HTTP API of a Rialto peer, over a Unix socket, or over TCP or TLS with a token.
//!
//! A [`Client`] has one or more endpoints and uses the first that is reachable, because any peer can serve the whole
//! cluster. An interrupted request is retried on the next endpoint if it is idempotent. Changes to apps carry a
//! [change ID](new_change) that the caller generates, so a retry does not apply them twice. A [`Context`] creates a
//! client from a connect string.
//!
//! Streaming calls return [`Lines`]. Sessions with containers use a [`SessionReader`] and a [`SessionWriter`].
//!
//! ```no_run
//! # async fn f() -> Result<(), rialto_client::Error> {
//! let client = rialto_client::Client::new(vec!["/run/rialto/rialto.sock".parse().unwrap()], None);
//! println!("{} machines are alive", client.status().await?.data.machines_alive);
//! # Ok(())
//! # }
//! ```

mod addresses;
mod app_backups;
mod audit;
mod backup;
mod backup_secrets;
mod calls;
mod context;
mod dashboard;
mod endpoint;
mod error;
mod findings;
mod forecast;
mod forwarding;
mod history;
mod idle;
mod image_download;
mod invitations;
mod lines;
mod namespace;
mod namespaces;
mod notify;
mod outputs;
mod pools;
mod repeat;
mod session;
mod sign_on;
mod sources;
#[doc(hidden)]
pub mod ssh;
mod tls;
mod tokens;
mod transport;
mod upgrade;

use rialto_protocol::base::ids::ChangeId;

pub use backup::BackupDownload;
pub use calls::{EventRange, Naming, Part, Wait};
pub use context::{BadContext, Context};
pub use dashboard::Dashboard;
pub use endpoint::{BadEndpoint, Endpoint};
pub use error::{Error, Tried};
pub use image_download::ImageDownload;
pub use lines::Lines;
pub use outputs::OutputDownload;
pub use rialto_protocol::api::RunBody;
pub use session::{SessionReader, SessionWriter};
pub use tls::{BadTrust, Trust};
pub use transport::Client;

/// Generates the idempotency key of a change. IDs sort by creation time (UUID version 7, RFC 9562).
pub fn new_change() -> ChangeId {
    ChangeId(uuid::Uuid::now_v7().into_bytes())
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use session::{SessionReader as Hearing, SessionWriter as Saying};
