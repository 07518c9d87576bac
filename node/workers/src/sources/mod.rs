//! Keeps apps at the head of their Git branches. The API deploys a commit like an upload, so both have the same limits.
//!
//! - `worker` runs a follower for each source that this peer is responsible for.
//! - `task` keeps the task in which `git` runs, and `git` fetches a commit in it. `tree` lists its files.

mod git;
mod task;
mod tree;
mod worker;

pub use git::Fetched;
pub use tree::Tree;
pub(crate) use worker::start;
pub use worker::{Followers, Prepared};

/// The maximum total size of the files of an upload or a checkout, and their maximum number.
pub const BYTES_MAX: usize = 8 << 20;
pub const FILES_MAX: usize = 2_000;
/// The maximum size of an archive. It leaves room for the headers of the files.
const ARCHIVE_BYTES_MAX: usize = BYTES_MAX + (4 << 20);

pub fn too_large() -> String {
    format!(
        "the files that the app mounts or reads exceed {FILES_MAX} files or {} MiB; build them into an image, or mark \
         some as export-ignore in .gitattributes",
        BYTES_MAX >> 20
    )
}
