//! The work of the machine that controls the machine pools.
//!
//! - `jobs` performs what a pool's controller decides.
//! - `provider` runs one call of a provider as a task.
//! - `register` stores a pool's register in the lock group.

mod jobs;
mod provider;
pub mod register;

pub(crate) use jobs::start;
