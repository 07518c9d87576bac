//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The compressed logs of a machine's tasks, and their search. All functions that use the disk block.
//!
//! | Module | Purpose |
//! |---|---|
//! | `label` | The namespace and the task to which a log belongs |
//! | `block` | The compressed form of one file of a log |
//! | `index` | The archive's files, and the choice of those to delete |
//! | `archive` | Stores logs, and keeps them within their time and their budget |
//! | `lines` | Selects lines from the consecutive blocks of one log |
//! | `search` | Reads the archive and the tasks' directories |
//!
//! # Invariants
//!
//! - Output is archived before its file is deleted, under the incarnation of its namespace. A task never waits for the
//!   archive.

mod archive;
mod block;
mod index;
mod label;
mod lines;
mod search;
#[cfg(test)]
mod tests;

pub use archive::{Archive, Retention, Usage};
pub use label::Scope;
pub use search::{Query, Sink};
