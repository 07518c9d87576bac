//! The daemon's side of machine pools. This crate is internal to `rialto-node`.
//!
//! | Module | Contents |
//! |---|---|
//! | `control` | Steps the controllers of the pools that this peer controls, and runs their jobs |
//! | `contract` | The request to a provider, and the checks of its output |

mod contract;
mod control;

pub use contract::{Call, Output, OutputError};
pub use control::control;
