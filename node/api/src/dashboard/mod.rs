//! The dashboard's files, and the routes that exist mainly for it.
//!
//! | Module | Contents |
//! |---|---|
//! | `assets` | The embedded files of `node/ui`, served under `/ui/` |
//! | `overview` | All machines with their tasks, and a stream of their changes |
//! | `foresee` | Forecasts, computed by a child process |

pub mod assets;
pub mod foresee;
pub mod overview;
