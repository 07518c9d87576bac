//! What is replicated, and how it spreads.

pub mod budget;
mod digest;
pub mod document;
pub mod forgotten;
pub mod index;
mod memo;
pub mod owner;
pub mod record;
pub mod replica;
pub mod store_op;
pub mod sync;
pub mod vitals;

pub use budget::Budgets;
pub use document::{ChangeValue, Document, Edit};
pub use owner::{Owner, Teller};
pub use replica::Ledger;

// Names of release 0.1.0.
#[doc(hidden)]
pub use index::{self as readings, secrets, volumes};
