//! Request and response types for the values that programs keep in the lock store.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `GET /v1/locks/values/{key}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LockValue {
    pub key: String,
    /// `None` if the key has no value.
    pub value: Option<String>,
    /// The revision of the key's last write, or 0 if it has no value.
    pub revision: i64,
}

impl LockValue {
    #[doc(hidden)]
    pub fn new(key: String, value: Option<String>, revision: i64) -> Self {
        Self { key, value, revision }
    }
}

/// The response of `GET /v1/locks/values`: one page of values, in the order of their keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LockValues {
    pub values: Vec<LockValue>,
    /// Whether more keys match. Pass the last key as `after` to get them.
    pub more: bool,
}

impl LockValues {
    #[doc(hidden)]
    pub fn new(values: Vec<LockValue>, more: bool) -> Self {
        Self { values, more }
    }
}

/// The body of `POST /v1/locks/values/{key}`. The write takes effect only if all given conditions hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LockValueBody {
    pub value: String,
    /// The lock or election that `token` must hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<String>,
    /// The fencing token. It needs `lock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<i64>,
    /// The revision that the key must have. With 0, it must have no value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_revision: Option<i64>,
    /// The value that the key must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_value: Option<String>,
}

impl LockValueBody {
    /// A write without conditions.
    pub fn new(value: impl Into<String>) -> Self {
        Self { value: value.into(), lock: None, token: None, if_revision: None, if_value: None }
    }

    /// Requires that `token` holds the lock or election `lock`.
    pub fn fenced(self, lock: impl Into<String>, token: i64) -> Self {
        Self { lock: Some(lock.into()), token: Some(token), ..self }
    }

    /// Requires that the key has this revision. With 0, it must have no value.
    pub fn if_revision(self, revision: i64) -> Self {
        Self { if_revision: Some(revision), ..self }
    }

    /// Requires that the key has this value.
    pub fn if_value(self, value: impl Into<String>) -> Self {
        Self { if_value: Some(value.into()), ..self }
    }
}

/// The query of `DELETE /v1/locks/values/{key}`. The deletion takes effect only if all given conditions hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LockValueDeletion {
    /// The lock or election that `token` must hold.
    pub lock: Option<String>,
    /// The fencing token. It needs `lock`.
    pub token: Option<i64>,
    /// The revision that the key must have.
    pub if_revision: Option<i64>,
}

impl LockValueDeletion {
    /// Requires that `token` holds the lock or election `lock`.
    pub fn fenced(self, lock: impl Into<String>, token: i64) -> Self {
        Self { lock: Some(lock.into()), token: Some(token), ..self }
    }

    /// Requires that the key has this revision.
    pub fn if_revision(self, revision: i64) -> Self {
        Self { if_revision: Some(revision), ..self }
    }
}

/// The response of `POST /v1/locks/values/{key}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LockValueWritten {
    /// The key's new revision.
    pub revision: i64,
}

impl LockValueWritten {
    #[doc(hidden)]
    pub fn new(revision: i64) -> Self {
        Self { revision }
    }
}

/// The response of `DELETE /v1/locks/values/{key}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct LockValueDeleted {
    /// Whether the key had a value.
    pub existed: bool,
}

impl LockValueDeleted {
    #[doc(hidden)]
    pub fn new(existed: bool) -> Self {
        Self { existed }
    }
}
