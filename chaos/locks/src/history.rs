//! The history of client operations and their results, as input for the linearizability checker.

/// An operation on an integer register. The value 0 stands for a missing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Write(u64),
    Read(u64),
    /// A compare-and-swap: the expected value, the new value, and whether it succeeded.
    Swap(u64, u64, bool),
}

/// An operation with its start and end time. It has no end if its outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Op {
    pub begun: u64,
    pub ended: Option<u64>,
    pub act: Action,
}

impl Action {
    /// The value that the operation read or compared with.
    pub fn sees(self) -> Option<u64> {
        match self {
            Action::Read(seen) => Some(seen),
            Action::Swap(old, ..) => Some(old),
            Action::Write(_) => None,
        }
    }

    /// The value that the operation may have written.
    pub fn leaves(self) -> Option<u64> {
        match self {
            Action::Write(new) | Action::Swap(_, new, _) => Some(new),
            Action::Read(_) => None,
        }
    }

    /// Applies the operation to `value`. Returns the new value, or `None` if the recorded result is impossible. `known`
    /// is `false` if no result was received.
    pub fn on(self, value: u64, known: bool) -> Option<u64> {
        match self {
            Action::Write(new) => Some(new),
            Action::Read(seen) => (seen == value).then_some(value),
            Action::Swap(old, new, _) if !known => Some(if old == value { new } else { value }),
            Action::Swap(old, new, done) => {
                let does = old == value;
                (does == done).then_some(if does { new } else { value })
            }
        }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use Action as Act;
