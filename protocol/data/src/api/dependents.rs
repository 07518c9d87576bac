//! The types of `GET /v1/dependents`, which reports what the removal of an object would affect.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The kinds of object that others can depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ObjectKind {
    App,
    Image,
    /// The credentials of a registry.
    Login,
    Machine,
    /// A secret, or a config that is stored as one.
    Secret,
    Volume,
}

impl ObjectKind {
    /// The name in queries and messages.
    pub fn name(self) -> &'static str {
        match self {
            ObjectKind::App => "app",
            ObjectKind::Image => "image",
            ObjectKind::Login => "login",
            ObjectKind::Machine => "machine",
            ObjectKind::Secret => "secret",
            ObjectKind::Volume => "volume",
        }
    }
}

/// The response of `GET /v1/dependents`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Dependents {
    pub dependents: Vec<Dependent>,
    /// Messages about other consequences of the removal.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// For a machine, the number of tokens that end with it unless its removal has `keep_tokens`. It is absent if
    /// there are none, or if the cluster cannot keep them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepable_tokens: Option<u32>,
}

/// A service, task or volume that uses an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Dependent {
    /// `APP.SERVICE`, `APP.SERVICE.SLOT` or `volume NAME`.
    pub name: String,
    /// What connects the two, such as `network backend`. `None` if the object is used directly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub through: Option<String>,
}

impl Dependent {
    /// Something that uses the object directly.
    pub fn named(name: String) -> Self {
        Self { name, through: None }
    }
}

impl Dependents {
    /// The dependents as a list for a message.
    pub fn names(&self) -> String {
        super::listed(self.dependents.iter().map(|one| match &one.through {
            Some(through) => format!("{} ({through})", one.name),
            None => one.name.clone(),
        }))
    }
}
