//! Finds the processes that outlive a peer: its shims, the copies of its block volumes, its proxy and its tunnel.
//!
//! A moved or deleted data directory no longer leads to them, so the search starts at the processes. Each has its
//! directory in its command line, and listens on a socket there.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use rialto_node_base::sys::descriptor::path_of;
use rialto_node_base::sys::process::Process;
use rialto_protocol::base::ids::ClaimId;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    Shim,
    Copy { cgroup: String },
    ProxyOrTunnel,
}

#[derive(Debug)]
pub struct Helper {
    pub process: Process,
    pub role: Role,
    /// The data directory from which it was started.
    pub origin: PathBuf,
    /// Its own directory, relative to a data directory.
    pub dir: PathBuf,
}

impl Helper {
    /// Lists the helpers of this PID namespace. A peer in a container has other files at the same paths.
    pub fn of_host() -> Vec<Self> {
        let own_namespace = fs::read_link("/proc/self/ns/pid").ok();
        let inspect = |pid: i32| {
            // Reading the command line of an unrelated process could block.
            if !fs::read(format!("/proc/{pid}/comm")).ok()?.starts_with(b"rialto-") {
                return None;
            }
            let helper = Self::of_command_line(Process::of(pid)?, &fs::read(format!("/proc/{pid}/cmdline")).ok()?)?;

            // Any user can imitate a command line. That of a proxy or a tunnel, which give up root, affects only itself.
            let is_trusted = helper.role == Role::ProxyOrTunnel || runs_as_root(pid);
            (is_trusted && fs::read_link(format!("/proc/{pid}/ns/pid")).ok() == own_namespace).then_some(helper)
        };
        process_ids().filter_map(inspect).collect()
    }

    pub fn of_command_line(process: Process, line: &[u8]) -> Option<Self> {
        let arguments: Vec<&OsStr> = line.split(|byte| *byte == 0).map(OsStr::from_bytes).collect();
        let dir = Path::new(arguments.get(2)?);
        let (role, depth) = match arguments[1].to_str()? {
            // The fork server has no claim. It ends with its peer.
            "shim" if ClaimId::from_hex(dir.file_name()?.to_str()?).is_some() => (Role::Shim, 3),
            "volume" => (Role::Copy { cgroup: arguments.get(5)?.to_str()?.into() }, 3),
            "proxy" | "tunnel" => (Role::ProxyOrTunnel, 1),
            _ => return None,
        };

        let origin = dir.ancestors().nth(depth)?;
        Some(Self { process, role, origin: origin.into(), dir: dir.strip_prefix(origin).ok()?.into() })
    }

    fn socket_name(&self) -> String {
        match self.role {
            Role::ProxyOrTunnel => format!("{}.sock", self.process.pid),
            Role::Shim | Role::Copy { .. } => "control.sock".into(),
        }
    }

    /// Whether its files have left the directory of its start, and are now in `data`.
    pub fn has_moved_to(&self, data: &Path) -> bool {
        let has_socket = |data: &Path| data.join(&self.dir).join(self.socket_name()).exists();
        has_socket(data) && !has_socket(&self.origin)
    }

    /// Whether a peer in `data` would take it over. An unclear result counts as yes.
    pub fn is_adoptable_from(&self, data: &Path) -> bool {
        let dir = match File::open(data.join(&self.dir)) {
            Ok(dir) => dir,
            Err(error) => return error.kind() != ErrorKind::NotFound,
        };
        // An exiting shim has removed its socket, and the executor concludes such a task itself.
        if self.role == Role::Shim && self.origin == data {
            return true;
        }

        // A copy of a socket's file leads nowhere. A datagram socket finds that out without starting a session: a
        // listener refuses it for its type.
        let socket = path_of(&dir).join(self.socket_name());
        let connected = UnixDatagram::unbound().and_then(|probe| probe.connect(socket));
        !connected.is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
    }

    /// Whether its peer ran in this network namespace, and no peer has a session with it now.
    ///
    /// A shim is in its task's namespace, but its socket stays in that of the peer that has bound it.
    pub fn is_unattended(&self, sockets: &NamedSockets) -> bool {
        let files = self.open_files();
        let own: Vec<bool> = files.iter().filter_map(|file| sockets.0.get(file).copied()).collect();
        !own.is_empty() && !own.contains(&true)
    }

    /// The present place of the data directory in which it has the file `name` open.
    pub fn data_with(&self, name: &str) -> Option<PathBuf> {
        let inner = self.dir.join(name);
        let file = self.open_files().into_iter().find(|file| file.ends_with(&inner) && file.exists())?;
        file.ancestors().nth(inner.components().count()).map(Path::to_owned)
    }

    fn open_files(&self) -> Vec<PathBuf> {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", self.process.pid)).into_iter().flatten().flatten();
        descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok()).collect()
    }
}

/// The Unix sockets of this network namespace that have a path: listeners, and the connections that they have accepted.
/// The key is the target of a descriptor's link, and the value says whether the socket is a connection.
pub struct NamedSockets(BTreeMap<PathBuf, bool>);

impl NamedSockets {
    pub fn of_namespace() -> Self {
        const CONNECTED: &str = "03";

        let table = fs::read("/proc/thread-self/net/unix").unwrap_or_default();
        let entry = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, _, _, _, _, state, inode, _path, ..] => Some((format!("socket:[{inode}]").into(), state == CONNECTED)),
            _ => None,
        };
        Self(String::from_utf8_lossy(&table).lines().skip(1).filter_map(entry).collect())
    }
}

pub fn process_ids() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

fn runs_as_root(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| status.contains("\nUid:\t0\t"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    fn helper(line: &str) -> Option<Helper> {
        Helper::of_command_line(Process { pid: 7, start_time: 0 }, format!("{line} ").replace(' ', "\0").as_bytes())
    }

    #[test]
    fn a_command_line_names_the_data_directory() {
        let id = "ab".repeat(16);
        for (line, role) in [
            (format!("rialto-shim shim /srv/a/executor/tasks/{id}"), Role::Shim),
            (
                format!("rialtod volume /srv/a/volumes/copies/{id} peer 1 /group"),
                Role::Copy { cgroup: "/group".into() },
            ),
            ("rialtod tunnel /srv/a/tunnel 1-2".into(), Role::ProxyOrTunnel),
        ] {
            let found = helper(&line).unwrap();
            assert_eq!((found.role, found.origin), (role, PathBuf::from("/srv/a")), "{line}");
        }
        for line in ["rialto-shim shim /srv/a/executor/tasks/fork-server", "rialtod --data /srv/a", "rialtod"] {
            assert!(helper(line).is_none(), "{line}");
        }
    }

    #[test]
    fn a_helper_is_adoptable_only_through_its_own_socket() {
        let parent = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| parent.path().join(name));
        let proxy = helper(&format!("rialtod proxy {}/proxy 1-2", old.display())).unwrap();
        fs::create_dir_all(old.join("proxy")).unwrap();
        let _listener = UnixListener::bind(old.join("proxy/7.sock")).unwrap();
        assert!(proxy.is_adoptable_from(&old) && !proxy.has_moved_to(&old));

        fs::rename(&old, &new).unwrap();
        assert!(proxy.is_adoptable_from(&new) && proxy.has_moved_to(&new));
        assert!(!proxy.is_adoptable_from(&old));

        // A move to another file system leaves a file without a listener.
        fs::remove_file(new.join("proxy/7.sock")).unwrap();
        fs::write(new.join("proxy/7.sock"), "").unwrap();
        assert!(!proxy.is_adoptable_from(&new) && proxy.has_moved_to(&new));
    }
}
