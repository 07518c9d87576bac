//! The task in which the cluster builds an image. Unlike a system task, it counts against its namespace's quota.
//!
//! # Invariants
//!
//! - Only a peer can define a build's task. It always has a user namespace, and never an API socket.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Container;

/// The permission of a namespace to build images in the cluster.
pub const PERMISSION: &str = "build";
/// The entry of a machine's `allow` that gives its HTTP proxy to builds.
#[doc(hidden)]
pub const PROXY_ALLOWANCE: &str = "build-proxy";
/// What a builder needs in its user namespace, in addition to the usual capabilities.
pub const CAPABILITIES: [&str; 3] = ["SYS_ADMIN", "SETPCAP", "SETFCAP"];

/// The builder and the limits of a build in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct BuildSettings {
    /// An image with buildah. The default is the machine's own program.
    pub builder: Option<String>,
    pub memory_bytes: u64,
    /// The limit on the context, the layers and the cache together.
    pub disk_bytes: u64,
    pub deadline_ms: u64,
}

impl Default for BuildSettings {
    fn default() -> Self {
        Self { builder: None, memory_bytes: 4 << 30, disk_bytes: 20 << 30, deadline_ms: 3_600_000 }
    }
}

impl BuildSettings {
    /// Returns an error message if a limit is out of range.
    pub fn fault(&self) -> Option<&'static str> {
        if !(1_000..=86_400_000).contains(&self.deadline_ms) {
            return Some("the deadline of a build must be from 1 s to 24 h");
        }
        let sizes = 64 << 20..=1 << 50;
        let is_valid = sizes.contains(&self.memory_bytes) && sizes.contains(&self.disk_bytes);
        (!is_valid).then_some("the memory and the disk of a build must be from 64 MiB to 1 PiB")
    }
}

impl Container {
    /// Whether the task needs a user namespace on every machine.
    pub fn has_user_namespace(&self) -> bool {
        self.options().user_namespace || self.options().build
    }
}

#[cfg(test)]
mod tests {
    use crate::model::policy::Policy;
    use crate::model::{ServiceSpec, TaskOptions};

    #[test]
    fn a_build_needs_its_own_permission_and_no_other() {
        let mut service = ServiceSpec { image: "host".into(), ..ServiceSpec::default() };
        service.container.set_options(TaskOptions { build: true, ..TaskOptions::default() });
        let forbidden = |allow: &str| Policy { allow: vec![allow.into()], ..Policy::default() }.forbids(&service);
        assert_eq!(forbidden("image=host").unwrap().to_string(), "build");
        assert_eq!(forbidden("build"), None);
        assert!(service.container.has_user_namespace() && service.container.asks().is_empty());
    }
}
