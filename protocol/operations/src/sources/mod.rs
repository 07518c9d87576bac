//! Apps that follow a Git repository.
//!
//! A source is a setting with the name of its app. One peer, the worker, follows all sources of a namespace. It
//! reports each source's [`Status`], from which its successor continues.
//!
//! | Module | Contents |
//! |---|---|
//! | `spec` | The definition of a source, and its validation |
//! | `tags` | The tag that a pattern selects |
//! | `status` | The worker's report, and each peer's duties |
//! | `changes` | What an app's history says about its source |
//! | `damage` | The changes that a source makes only if a user has accepted them |
//! | `outcomes` | The actions of a follower, and their results |
//! | `follower` | The state machine that polls, deploys and restores |
//! | `row` | A source as the API shows it, with its drift |
//!
//! # Invariants
//!
//! - A commit is deployed as an upload, by a deployer of its namespace. `git` runs only in a task. The worker reports
//!   its intent before it changes the app.

pub(crate) mod changes;
mod damage;
mod follower;
mod outcomes;
mod row;
mod spec;
mod status;
mod tags;

pub use damage::{Reading, damage, fingerprint};
pub use follower::Follower;
pub use outcomes::{Action, Applied, Outcome, Previous, Refusal};
pub use row::{RowDraft, SourcePoll, SourceRow, SourceState, Sources};
pub use spec::{Source, SourceSpec, Transport};
pub use status::{Commit, Duties, Status, failures, worker_key};
pub(crate) use status::{failed_commit, line};
#[doc(hidden)]
pub use tags::highest_tag;
