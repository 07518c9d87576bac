//! A cache cell for a derived value, which all holders of the containing struct share.

use std::sync::OnceLock;

/// A lazily computed value that derives from the other fields of its struct. Equality ignores it. A clone starts empty,
/// because the cloned struct may be modified.
#[derive(Debug)]
#[doc(hidden)]
pub struct Memo<T>(OnceLock<T>);

impl<T> Memo<T> {
    pub fn of(value: T) -> Self {
        Self(OnceLock::from(value))
    }

    /// The value, if it has been computed.
    pub fn known(&self) -> Option<&T> {
        self.0.get()
    }

    pub fn get(&self, work_out: impl FnOnce() -> T) -> &T {
        self.0.get_or_init(work_out)
    }
}

impl<T> Default for Memo<T> {
    fn default() -> Self {
        Self(OnceLock::new())
    }
}

impl<T> Clone for Memo<T> {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<T> PartialEq for Memo<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for Memo<T> {}
