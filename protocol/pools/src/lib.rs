//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Decides when a machine pool grows and shrinks. This crate performs no I/O.
//!
//! The driver keeps one [`Controller`] for each of the [controlled pools](rialto_protocol::view::View::controlled_pools).
//! Every [`STEP_MS`], and whenever a job has ended, it passes a fresh [`Survey`] to [`Controller::step`]. It runs the
//! returned jobs concurrently, and reports the end of each with [`Controller::done`].
//!
//! | Module | Contents |
//! |---|---|
//! | `survey`, `packing` | How many machines the tasks need, and which ones they do not |
//! | `register` | The slots in the lock group, which bound the number of machines |
//! | `controller` | The jobs, their results and their retries |
//! | `slots` | The changes to the slots |
//! | `timers` | Backoff, and amounts that must last before they count |
//!
//! # Invariants
//!
//! - A slot in the lock group precedes every creation, and is freed only by a list that began when no call could still
//!   create the machine, or by the refusal of its only call. No machine name is used twice.
//! - A member belongs to a pool only through the ID of its invitation, never through a name or a label.

mod controller;
mod job;
mod packing;
mod register;
mod slots;
mod survey;
mod timers;

pub use controller::{Controller, PoolBug};
pub use job::{Action, Job, Outcome};
pub use survey::Survey;

/// The interval at which the driver steps a controller, in ms.
pub const STEP_MS: u64 = 2_000;
