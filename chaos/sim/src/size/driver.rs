//! The hook with which a program observes the peers of a large cluster, and isolates those that it measures.

use std::fmt::Debug;
use std::panic::{RefUnwindSafe, UnwindSafe};

use rialto_protocol::{Brain, Config, Input, Now, Output, Restored};

/// Makes the calls to one peer's brain. The cluster performs the outputs that it returns.
pub trait Driver: Debug + Send + Sync + UnwindSafe + RefUnwindSafe {
    /// Whether the brain is opened by [`Driver::open`], and never shares its state. The first peer cannot be isolated.
    fn is_isolated(&self) -> bool {
        false
    }

    /// Opens an isolated brain. The other peers hold the same copy of `restored`.
    fn open(&mut self, config: Config, restored: Restored, now: Now) -> (Brain, Vec<Output>) {
        Brain::open(config, restored, now)
    }

    /// Has the brain handle one input.
    fn step(&mut self, brain: &mut Brain, now: Now, input: Input) -> Vec<Output> {
        brain.step(now, input)
    }
}

/// The driver that observes nothing.
#[derive(Debug)]
pub(super) struct Plain;

impl Driver for Plain {}
