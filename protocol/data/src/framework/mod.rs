//! Frameworks: programs that manage their own tasks through the API.
//!
//! The state of a framework is a [`Table`]. One peer, its *leader*, changes the table by appending operations to a
//! *stream* of ledger records, and every peer replays them. Each change of leader starts a new stream with a higher
//! *term*. The streams of one framework form its *journal*, and the one with the highest term is the *head*.
//!
//! | Module | Contents |
//! |---|---|
//! | `call` | The calls that a framework makes, and their outcomes |
//! | `admit` | Turns a call into operations, or refuses it |
//! | `op` | The operations, which are the stored format |
//! | `state`, `task` | One task, its states and its events |
//! | `table` | Applies operations |
//! | `cursor` | Positions in the events that survive a change of leader |
//! | `merge` | Joins the tables of two sides of a partition |
//! | `journal` | Replays records into tables |
//! | [`limits`] | The limits that keep the state bounded |
//!
//! `brain/frameworks` decides who leads, and follows the claims of the tasks.

mod admit;
mod call;
mod cursor;
mod journal;
pub mod limits;
mod merge;
mod op;
mod state;
mod table;
mod task;
#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use admit::{Admitted, Caller};
pub use call::{Call, GroupRequest, NamedTask, Outcome, Preference, Refusal};
#[doc(hidden)]
pub use journal::{Confirmed, Journal, Segment, Stream, parse_key, record_key};
#[doc(hidden)]
pub use op::{Op, Update};
pub use state::{Cause, TaskState};
pub use table::Table;
#[doc(hidden)]
pub use task::{Event, Placement, Submission, Task};
