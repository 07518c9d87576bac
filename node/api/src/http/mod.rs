//! The HTTP layer that all endpoints share.
//!
//! - `listeners` accepts connections, with `tls` for handshakes and `workloads` for the sockets of tasks.
//! - `auth` authenticates requests by their transport (`principal`), the peer's API `token` or a signed token.
//! - `validity` checks signed tokens, and `lifetime` ends the requests whose token is no longer valid.
//! - `authorize` checks a request against its route's rule and attaches the `caller`.
//! - `membership` refuses changes at a machine that was removed.
//! - `extract` reads requests, and `span` connects the log lines of each.
//! - `error`, `stamp` and `ndjson` build responses.
//! - `connection` bounds the connections of each namespace, and `precedence` keeps readers from delaying changes.
//! - `forward` sends requests to other peers, and `ask_peers` queries many of them.

pub mod ask_peers;
pub mod auth;
pub mod authorize;
pub mod caller;
pub mod connection;
pub mod extract;
pub mod lifetime;
pub mod listeners;
pub mod membership;
pub mod minority;
pub mod ndjson;
pub mod precedence;
pub mod principal;
pub mod span;
pub mod stamp;
pub mod tcp_socket;
pub mod tls;
pub mod token;
pub mod validity;
pub mod workloads;

pub use rialto_node_workers::http::{error, forward};
