//! The audit log's part in requests. [`rialto_node_workers::audit`] stores and copies the entries.
//!
//! - `requests` is the middleware that starts an entry for each request.
//! - `streams` finds the result of a session or a streaming response.
//! - `copies` receives the files of other machines.
//! - `list` serves the entries of all machines, and the retention.

pub mod copies;
pub mod list;
pub mod requests;
pub mod streams;

pub use rialto_node_workers::audit::{Audit, Trail};
use rialto_node_workers::audit::{Unfinished, facts};
