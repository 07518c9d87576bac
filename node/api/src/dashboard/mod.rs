//! The dashboard's files, and the routes that exist mainly for it.
//!
//! | Module | Contents |
//! |---|---|
//! | `assets` | The embedded files of `node/ui`, served under `/ui/` |
//! | `overview` | All machines with their tasks, and a stream of their changes |
//! | `foresee` | Forecasts, computed by a child process |
//!
//! # Invariants
//!
//! - The dashboard has no rights of its own: every request carries the user's bearer token. It never parses a string as
//!   markup and sets no cookie.

pub mod assets;
pub mod foresee;
pub mod overview;
