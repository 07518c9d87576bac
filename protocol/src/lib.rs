//! What a peer believes, decides and says.

pub mod api;
pub mod base;
pub mod brain;
pub mod compose;
pub mod effect;
pub mod event;
pub mod lease;
pub mod ledger;
pub mod market;
pub mod membership;
pub mod model;
pub mod placement;
pub mod steward;
pub mod view;
pub mod wire;

pub use base::time::Now;
pub use brain::{Brain, Config, FORGET_AFTER_MS, Restored};
pub use effect::Effect;
pub use event::Event;

// Names of release 0.1.0.
#[doc(hidden)]
pub use api::{plan, session};
#[doc(hidden)]
pub use base::{ids, injected_bug as plant, table, time as rfc3339};
#[doc(hidden)]
pub use view::{cursor, explain, history, network, snapshot};
