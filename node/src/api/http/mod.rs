//! The HTTP layer that all endpoints share.
//!
//! - `listeners` accepts connections.
//! - `auth` authenticates requests with the API `token`, and `principal` authorizes them.
//! - `extract` and `upload` read requests.
//! - `error`, `stamp` and `ndjson` build responses.
//! - `forward` sends requests to other peers.

pub mod auth;
pub mod caller;
pub mod error;
pub mod extract;
pub mod forward;
pub mod listeners;
pub mod ndjson;
pub mod principal;
pub mod stamp;
pub mod token;
pub mod upload;
