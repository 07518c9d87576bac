//! Settings and reports, which the features outside the brain replicate through the ledger.
//!
//! A setting is a user's choice, and the last writer wins. A report is one machine's own statement. Both are identified
//! by a topic, a scope and a name. The brain does not read their values.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::base::codec::encode;
use crate::base::ids::PeerId;

/// The scope of a cluster-wide setting or report. Any other scope is a namespace.
pub const CLUSTER: &str = "";
/// The maximum size of an encoded value, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 << 10;

/// The type of the values of one topic.
pub trait Topic: Serialize + DeserializeOwned {
    /// The noun for keys and messages. It contains no slash and never changes.
    const NAME: &'static str;
    /// The maximum number of settings in one scope, and of one machine's reports in it.
    const MAX: usize;
}

/// The current value of a setting.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Setting<T> {
    pub scope: String,
    pub name: String,
    /// It grows with every change.
    pub version: u64,
    /// The author of the last change.
    pub user: String,
    /// The cluster's time of the last change, in ms since the Unix epoch.
    pub at: u64,
    pub value: T,
}

impl<T> Setting<T> {
    #[doc(hidden)]
    pub fn new(scope: &str, name: &str, entry: &Entry, value: T) -> Self {
        let Entry { version, at, .. } = *entry;
        Self { scope: scope.into(), name: name.into(), version, user: entry.user.clone(), at, value }
    }
}

/// A member's report. It stays while the member is down.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report<T> {
    pub peer: PeerId,
    pub scope: String,
    pub name: String,
    pub value: T,
}

impl<T> Report<T> {
    #[doc(hidden)]
    pub fn new(peer: PeerId, Setting { scope, name, value, .. }: Setting<T>) -> Self {
        Self { peer, scope, name, value }
    }
}

/// The value of a `setting` or `report` record, whose key is [`key`]. A report has only an incarnation and a value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct Entry {
    /// The incarnation of the namespace. The entry ends with it.
    pub incarnation: u32,
    pub version: u64,
    pub user: String,
    pub at: u64,
    /// `None` records a removal.
    #[serde(with = "serde_bytes")]
    pub value: Option<Vec<u8>>,
}

impl Entry {
    pub fn is_valid(&self) -> bool {
        self.value.as_ref().is_none_or(|value| value.len() <= VALUE_BYTES_MAX)
    }
}

/// The key of a record. With an empty name, it is the prefix of all keys in the scope.
#[doc(hidden)]
pub fn key(topic: &str, scope: &str, name: &str) -> String {
    format!("{topic}/{scope}/{name}")
}

/// The scope and the name in a [`key`].
#[doc(hidden)]
pub fn scope_and_name(key: &str) -> Option<(&str, &str)> {
    key.split_once('/')?.1.split_once('/')
}

/// A change to a setting, or to one of this machine's reports.
#[derive(Clone, Debug)]
pub struct SettingChange {
    #[doc(hidden)]
    pub topic: &'static str,
    #[doc(hidden)]
    pub max: usize,
    #[doc(hidden)]
    pub scope: String,
    #[doc(hidden)]
    pub name: String,
    #[doc(hidden)]
    pub value: Option<Vec<u8>>,
    /// `None` for a report.
    #[doc(hidden)]
    pub user: Option<String>,
    #[doc(hidden)]
    pub must_be_new: bool,
}

impl SettingChange {
    /// Creates a setting, and fails if it exists.
    pub fn add<T: Topic>(user: impl Into<String>, scope: impl AsRef<str>, name: impl AsRef<str>, value: &T) -> Self {
        Self { must_be_new: true, ..Self::set(user, scope, name, value) }
    }

    /// Creates or replaces a setting. An equal value changes nothing.
    pub fn set<T: Topic>(user: impl Into<String>, scope: impl AsRef<str>, name: impl AsRef<str>, value: &T) -> Self {
        Self { user: Some(user.into()), ..Self::report(scope, name, Some(value)) }
    }

    /// Removes a setting, and fails if it does not exist.
    pub fn remove<T: Topic>(user: impl Into<String>, scope: impl AsRef<str>, name: impl AsRef<str>) -> Self {
        Self { user: Some(user.into()), ..Self::report::<T>(scope, name, None) }
    }

    /// Replaces or deletes this machine's report. An equal value changes nothing. The reply does not wait for the disk.
    pub fn report<T: Topic>(scope: impl AsRef<str>, name: impl AsRef<str>, value: Option<&T>) -> Self {
        let (scope, name, value) = (scope.as_ref().into(), name.as_ref().into(), value.map(encode));
        Self { topic: T::NAME, max: T::MAX, scope, name, value, user: None, must_be_new: false }
    }
}
