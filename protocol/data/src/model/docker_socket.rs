//! Mounts of the Docker socket.
//!
//! Such a mount is a bind mount with a fallback: where the real socket is not allowed, the task gets Rialto's read-only
//! Docker API. A spec lists the mount in both [`Mounts::binds`] and [`Mounts::docker_api`], so a peer that does not know
//! the fallback sees an ordinary bind mount.

use super::volume::{Bind, Mounts};

/// The usual path of the Docker engine's socket.
pub const DOCKER_SOCKET: &str = "/var/run/docker.sock";

impl Bind {
    /// The permission that the mount needs, in the syntax of a machine's `allow` setting.
    #[doc(hidden)]
    pub fn ask(&self) -> String {
        format!("bind={}{}", self.host, if self.read_only { ":ro" } else { "" })
    }

    fn is_docker_socket(&self) -> bool {
        self.host == DOCKER_SOCKET || self.host == "/run/docker.sock"
    }
}

impl Mounts {
    /// Gives every bind mount of the Docker socket the read-only Docker API as its fallback.
    pub fn add_docker_fallback(&mut self) {
        let sockets = self.binds.iter().filter(|bind| bind.is_docker_socket());
        self.docker_api = sockets.map(|bind| bind.path.clone()).collect();
    }

    /// Whether the read-only Docker API can replace a bind mount, which then needs no permission.
    #[doc(hidden)]
    pub fn has_fallback(&self, bind: &Bind) -> bool {
        bind.is_docker_socket() && self.docker_api.contains(&bind.path)
    }

    /// Removes the mounts of the real Docker socket that have a fallback and that `keep` rejects.
    pub fn retain_docker_sockets(&mut self, keep: impl Fn(&Bind) -> bool) {
        let binds = self.binds.iter().filter(|bind| !self.has_fallback(bind) || keep(bind));
        self.binds = binds.cloned().collect();
    }

    /// The container paths at which the fallback applies, because no bind mount is left there.
    pub fn docker_api_paths(&self) -> impl Iterator<Item = &String> {
        self.docker_api.iter().filter(|path| self.binds.iter().all(|bind| bind.path != **path))
    }

    /// Tells the user what a task finds at the Docker socket, if a mount has the fallback.
    pub fn docker_notice(&self) -> Option<String> {
        let bind = self.binds.iter().find(|bind| self.has_fallback(bind))?;
        Some(format!(
            "Rialto's tasks are in no Docker engine, so {} serves a read-only Docker API that lists the tasks of the \
             namespace and cannot start or change containers; a machine that allows {} mounts its real socket instead",
            bind.path,
            bind.ask()
        ))
    }

    /// Returns an error message if a fallback belongs to no mount of the Docker socket.
    pub(super) fn docker_fault(&self) -> Option<String> {
        let is_mounted = |path: &String| self.binds.iter().any(|bind| bind.path == *path && bind.is_docker_socket());
        let is_valid = self.docker_api.len() <= self.binds.len() && self.docker_api.iter().all(is_mounted);
        (!is_valid).then(|| format!("each path in docker_api must be the target of a bind mount of {DOCKER_SOCKET}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mounts() -> Mounts {
        let bind = |host: &str, path: &str| Bind { host: host.into(), path: path.into(), ..Bind::default() };
        Mounts { binds: vec![bind(DOCKER_SOCKET, "/tmp/docker.sock"), bind("/srv", "/srv")], ..Mounts::default() }
    }

    #[test]
    fn only_a_mount_with_the_fallback_needs_no_permission() {
        let mut mounts = mounts();
        mounts.retain_docker_sockets(|_| false);
        assert_eq!(mounts.asks().collect::<Vec<_>>(), ["bind=/var/run/docker.sock", "bind=/srv"]);
        mounts.add_docker_fallback();
        assert_eq!(mounts.asks().collect::<Vec<_>>(), ["bind=/srv"]);
        assert_eq!((mounts.fault(), mounts.docker_api_paths().count()), (None, 0));
        mounts.retain_docker_sockets(|_| false);
        assert_eq!(mounts.binds.len(), 1);
        assert_eq!(mounts.docker_api_paths().collect::<Vec<_>>(), ["/tmp/docker.sock"]);
    }

    #[test]
    fn the_fallback_does_not_exempt_other_paths() {
        let mounts = Mounts { docker_api: vec!["/srv".into()], ..mounts() };
        assert_eq!(mounts.asks().count(), 2);
        assert!(mounts.fault().is_some());
    }
}
