//! The ledger: the state that every peer replicates.
//!
//! The ledger is a map of signed records. Each record has one *owner*, the only peer that writes it, and a sequence
//! number that counts the owner's writes.
//!
//! - [`record`]: records, frames and their Merkle proofs.
//! - `kinds`: the table of record kinds.
//! - [`replica`] and [`owner`]: this peer's copy of the ledger, and its part for one owner.
//! - [`sync`] and `digest`: the summaries that anti-entropy compares.
//! - [`document`]: each app's desired state, a CRDT whose changes are records.
//! - `results`: what each change asked for, and how it ended.
//! - [`index`]: the records decoded and arranged for lookup.
//! - [`purge`]: garbage collection of changes.
//! - [`budget`]: limits on each owner's writes.
//! - [`store_op`]: writes to the on-disk store.
//! - [`clock_report`]: signed reports that are gossiped but not stored.

pub mod budget;
pub mod bundle;
#[doc(hidden)]
pub mod change;
pub mod clock_report;
mod digest;
pub mod document;
#[doc(hidden)]
pub mod floor;
pub mod index;
mod kinds;
mod memo;
pub mod owner;
pub mod purge;
pub mod record;
pub mod replica;
#[doc(hidden)]
pub mod results;
pub mod store_op;
pub mod sync;
#[doc(hidden)]
pub mod verdict;

pub use budget::Budgets;
pub use document::{ChangeValue, Document, Edit};
pub use owner::{Owner, Responder};
pub use replica::Ledger;

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::Responder as Teller;
#[doc(hidden)]
pub use index::{self as readings, secrets, volumes};
#[doc(hidden)]
pub use purge as forgotten;
