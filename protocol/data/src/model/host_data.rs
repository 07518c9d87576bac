//! Tells the bind mounts in which a task may keep data from those that only give it access to its machine.

use super::volume::{Bind, Mounts};

/// The host paths at and below which a machine has no data of a task.
const SYSTEM_PATHS: [&str; 8] =
    ["/dev", "/proc", "/sys", "/run", "/var/run", "/lib/modules", "/etc/localtime", "/etc/timezone"];

impl Bind {
    /// Whether the task can store data in the mount, which then stays on its machine.
    #[doc(hidden)]
    pub fn holds_data(&self) -> bool {
        !self.read_only && self.shows_data()
    }

    /// Whether the task can read data in the mount that another machine may lack.
    pub(crate) fn shows_data(&self) -> bool {
        let is_within = |system: &&str| {
            let rest = self.host.strip_prefix(*system);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let is_system = self.host.ends_with(".sock") || SYSTEM_PATHS.iter().any(is_within);
        self.host.starts_with('/') && !is_system
    }
}

impl Mounts {
    /// The host paths in which a task can store data.
    #[doc(hidden)]
    pub fn host_data(&self) -> impl Iterator<Item = &str> {
        self.binds.iter().filter(|bind| bind.holds_data()).map(|bind| bind.host.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_writable_path_outside_the_system_holds_data() {
        for (host, read_only, expected) in [
            ("/srv/db", false, true),
            ("/development", false, true),
            ("/srv/db", true, false),
            ("/dev/net/tun", false, false),
            ("/etc/localtime", false, false),
            ("/var/run/docker.sock", false, false),
            ("/tmp/agent.sock", false, false),
            ("./data", false, false),
        ] {
            let bind = Bind { host: host.into(), path: "/x".into(), read_only, create: true };
            assert_eq!(bind.holds_data(), expected, "{host}");
        }
    }
}
