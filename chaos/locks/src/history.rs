//! The history of client operations and their results, as input for the linearizability checker.

/// An operation on an integer register. The value 0 stands for a missing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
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
    pub act: Act,
}

impl Act {
    /// The value that the operation read or compared with.
    pub fn sees(self) -> Option<u64> {
        match self {
            Act::Read(seen) => Some(seen),
            Act::Swap(old, ..) => Some(old),
            Act::Write(_) => None,
        }
    }

    /// The value that the operation may have written.
    pub fn leaves(self) -> Option<u64> {
        match self {
            Act::Write(new) | Act::Swap(_, new, _) => Some(new),
            Act::Read(_) => None,
        }
    }

    /// Applies the operation to `value`. Returns the new value, or `None` if the recorded result is impossible. `known`
    /// is `false` if no result was received.
    pub fn on(self, value: u64, known: bool) -> Option<u64> {
        match self {
            Act::Write(new) => Some(new),
            Act::Read(seen) => (seen == value).then_some(value),
            Act::Swap(old, new, _) if !known => Some(if old == value { new } else { value }),
            Act::Swap(old, new, done) => {
                let does = old == value;
                (does == done).then_some(if does { new } else { value })
            }
        }
    }
}
