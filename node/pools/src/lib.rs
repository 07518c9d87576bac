//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The daemon's side of machine pools.
//!
//! | Module | Contents |
//! |---|---|
//! | `control` | Steps the controllers of the pools that this peer controls, and runs their jobs |
//! | `contract` | The request to a provider, and the checks of its output |

mod contract;
mod control;

pub use contract::{Call, EXIT_REFUSED, Output, OutputError};
pub use control::control;
