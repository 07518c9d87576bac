//! The limit on how far a small app file can expand.
//!
//! Variables, env files and configs can each be used many times, and variables can refer to each other. Every use is
//! charged to one allowance, which bounds the parser's time and memory.

use std::cell::Cell;
use std::rc::Rc;

/// The maximum total size of all substituted variables, referenced files and mounted configs, in bytes.
pub const EXPANSION_BYTES_MAX: usize = 32 << 20;

/// The bytes that one app has used so far. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct Expansion(Rc<Cell<usize>>);

impl Expansion {
    /// Charges `bytes`. Returns whether the total is still within the limit.
    pub fn charge(&self, bytes: usize) -> bool {
        self.0.set(self.0.get().saturating_add(bytes));
        !self.is_exceeded()
    }

    /// Returns a copy of `text`, unless that exceeds the limit.
    pub fn copy(&self, text: &str) -> Option<String> {
        self.charge(text.len()).then(|| text.into())
    }

    pub fn is_exceeded(&self) -> bool {
        self.0.get() > EXPANSION_BYTES_MAX
    }

    /// The error message for an app that exceeds the limit.
    pub fn message() -> String {
        format!("the variables, env files and configs expand to more than {} MiB in total", EXPANSION_BYTES_MAX >> 20)
    }
}
