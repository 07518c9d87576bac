//! Roles, and the namespace and user that a request acts for.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::app::NAMESPACE;

/// What a user may do in a namespace. Each role includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Role {
    /// Reads apps, tasks, logs and events.
    Viewer,
    /// Also changes them, and enters tasks.
    Deployer,
    /// Also manages the namespace's tokens.
    Admin,
}

impl Role {
    /// The role as users write it.
    pub fn name(self) -> &'static str {
        match self {
            Role::Viewer => "viewer",
            Role::Deployer => "deployer",
            Role::Admin => "admin",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let role = [Role::Viewer, Role::Deployer, Role::Admin].into_iter().find(|role| role.name() == text);
        role.ok_or_else(|| format!("unknown role '{}': use viewer, deployer or admin", text.escape_debug()))
    }
}

/// The namespace in which a request acts, and the user who made it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Build)]
#[non_exhaustive]
pub struct Scope {
    pub namespace: String,
    /// The name that history and events record.
    pub user: String,
    pub role: Role,
}

impl Scope {
    pub fn new(namespace: impl Into<String>, user: impl Into<String>, role: Role) -> Self {
        Self { namespace: namespace.into(), user: user.into(), role }
    }

    /// The scope of an administrator in the default namespace.
    pub fn administrator(user: impl Into<String>) -> Self {
        Self::new(NAMESPACE, user, Role::Admin)
    }
}
