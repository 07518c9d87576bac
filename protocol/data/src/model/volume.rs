//! Container mounts (volumes, bind mounts, configs and secrets) and the ledger records for volumes.
//!
//! A named volume is stored on one machine, and tasks that use it run only there. Names are unique in a namespace:
//! `shop/pgdata` belongs to the app `shop`, and `pgdata` is shared between apps.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::container::{Container, OPTIONS_MAX, VALUE_BYTES_MAX, path_fault};
use super::filesystem::{Filesystem, is_tmpfs_option, subpath_fault};
use super::namespace::{qualify, stored_fault};
use super::replica::volume_name_fault;
use super::shipped::ShippedMount;
use crate::base::codec::is_default;
use crate::base::ids::{AppId, PeerId, VolumeId};

/// The maximum length of a volume, config or secret name without its app prefix, in bytes.
pub const NAME_BYTES_MAX: usize = 63;
/// The maximum size of a config, in bytes. A config is stored inside its service's specification.
pub const CONFIG_BYTES_MAX: usize = 64 << 10;
/// The maximum number of mounts of one kind in a container.
#[doc(hidden)]
pub const MOUNTS_MAX: usize = 256;
/// The maximum size of a secret, in bytes.
pub const SECRET_BYTES_MAX: usize = 64 << 10;

/// The maximum size of a volume, in bytes. It keeps sums from overflowing.
#[doc(hidden)]
pub const SIZE_BYTES_MAX: u64 = 1 << 50;

/// The maximum timestamp in a volume or secret record, in ms. It falls in the year 10889 and keeps sums from
/// overflowing.
pub const STAMP_MS_MAX: u64 = 1 << 48;

/// The mounts of a service's containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Mounts {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeMount>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub binds: Vec<Bind>,
    /// The targets of the bind mounts of the Docker socket that fall back to the read-only Docker API.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub docker_api: Vec<String>,
    /// NFS exports and other file systems that the machine mounts for the task.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filesystems: Vec<Filesystem>,
    /// By path in the container, the file or directory of a volume or file system to mount instead of its root.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub subpaths: BTreeMap<String, String>,
    /// By path in the container, further options of a tmpfs: `exec`, `suid`, `ro`, `uid=N`, `gid=N`, `nr_inodes=N` and
    /// `size=N%`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tmpfs_options: BTreeMap<String, Vec<String>>,
    /// By path in the container, the disk space that a named volume reserves on its machine, in bytes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sizes: BTreeMap<String, u64>,
    /// Configs and secrets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<FileMount>,
    /// Files and directories that ship with the app.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shipped: Vec<ShippedMount>,
}

/// The name of a volume, config or secret, with its scope.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Named {
    /// Private to the app. Its full name is `APP/NAME`.
    Own(String),
    /// Shared between apps. If `external` is true, it must already exist.
    Shared { name: String, external: bool },
}

impl Named {
    /// The name under which the cluster stores it for this app.
    pub fn stored(&self, app: &AppId) -> String {
        qualify(&app.namespace, &self.of(&app.name))
    }

    /// The full name within the app's namespace.
    pub fn of(&self, app: &str) -> String {
        match self {
            Named::Own(name) => format!("{app}/{name}"),
            Named::Shared { name, .. } => name.clone(),
        }
    }

    /// Whether it must already exist.
    pub fn is_external(&self) -> bool {
        matches!(self, Named::Shared { external: true, .. })
    }

    /// The name without its app.
    #[doc(hidden)]
    pub fn name(&self) -> &str {
        match self {
            Named::Own(name) | Named::Shared { name, .. } => name,
        }
    }
}

/// A volume mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeMount {
    /// The absolute path in the container.
    pub path: String,
    /// `None` for an anonymous volume, which lasts while its replica stays on one machine. With `{{.Task.Slot}}` in
    /// the name, each replica has its own volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Named>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// Starts the volume empty, without copying the image's files at that path.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_copy: bool,
}

/// A bind mount of a host directory or file. The machine must allow it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Bind {
    /// The absolute path on the host.
    pub host: String,
    /// The absolute path in the container.
    pub path: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// Creates the host directory if it does not exist.
    #[serde(default, skip_serializing_if = "is_default")]
    pub create: bool,
}

/// A config or secret that is mounted as a read-only file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FileMount {
    /// The absolute path in the container.
    pub path: String,
    pub content: Content,
    #[serde(default, skip_serializing_if = "is_default")]
    pub uid: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub gid: u32,
    /// The permission bits.
    pub mode: u32,
}

/// The source of a mounted file's contents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// The text of a config.
    Text(String),
    /// A config file, relative to the app file. The client reads it; this variant is never sent.
    File(String),
    /// A config in an environment variable. The client reads it; this variant is never sent.
    Variable(String),
    /// An encrypted secret or config. The machine that runs the task decrypts it.
    Sealed(Named),
}

impl Mounts {
    /// Whether there are no mounts.
    pub fn is_none(&self) -> bool {
        *self == Mounts::default()
    }

    /// The stored names of the volumes that all tasks of the service share, each with whether it must already exist.
    pub fn names<'a>(&'a self, app: &'a AppId) -> impl Iterator<Item = (String, bool)> + 'a {
        let named = self.volumes.iter().filter_map(|volume| volume.name.as_ref());
        named.filter(|name| !name.is_template()).map(|name| (name.stored(app), name.is_external()))
    }

    /// The named volumes that have a size, each once.
    #[doc(hidden)]
    pub fn sized(&self) -> impl Iterator<Item = (&Named, u64)> {
        let sized = |volume: &VolumeMount| self.sizes.get(&volume.path).copied();
        let all = self.volumes.iter().filter_map(|volume| Some((volume.name.as_ref()?, sized(volume)?)));
        all.collect::<BTreeMap<_, _>>().into_iter()
    }

    /// Whether any volume is named.
    pub fn has_named(&self) -> bool {
        self.volumes.iter().any(|volume| volume.name.is_some())
    }

    /// The permissions that a machine must grant, in the syntax of its `allow` setting.
    pub fn asks(&self) -> impl Iterator<Item = String> {
        let binds = self.binds.iter().filter(|bind| !self.has_fallback(bind)).map(Bind::ask);
        binds.chain(self.filesystems.iter().map(Filesystem::ask))
    }

    /// Validates the file systems, subpaths, sizes and tmpfs options.
    fn options_fault(&self) -> Option<String> {
        let lengths = [self.filesystems.len(), self.tmpfs_options.len(), self.sizes.len()];
        if lengths.into_iter().chain(self.tmpfs_options.values().map(Vec::len)).any(|length| length > OPTIONS_MAX) {
            return Some(format!("a list cannot have more than {OPTIONS_MAX} entries"));
        }
        if !self.tmpfs_options.values().flatten().all(|option| is_tmpfs_option(option)) {
            return Some("unsupported tmpfs option".into());
        }
        if self.sizes.values().any(|size| *size > SIZE_BYTES_MAX) {
            return Some("the size of a volume cannot exceed 1 PiB".into());
        }
        let of_subpaths = || self.subpaths.values().find_map(|subpath| subpath_fault(subpath));
        self.filesystems.iter().find_map(Filesystem::fault).or_else(of_subpaths)
    }

    /// Validates the mounts. Returns the invalid field and an error message.
    pub fn fault(&self) -> Option<(String, String)> {
        let fault = |field: &str, message: String| Some((field.to_string(), message));
        let lengths = [self.volumes.len(), self.binds.len(), self.files.len(), self.shipped.len(), self.subpaths.len()];
        if lengths.into_iter().any(|length| length > MOUNTS_MAX) {
            return fault("volumes", format!("a list cannot have more than {MOUNTS_MAX} entries"));
        }
        let volumes = self.volumes.iter().map(|volume| ("volumes", &volume.path));
        let binds = self.binds.iter().flat_map(|bind| [("volumes", &bind.host), ("volumes", &bind.path)]);
        let files = self.files.iter().map(|file| ("secrets", &file.path));
        for (field, path) in volumes.chain(binds).chain(files) {
            if let Some(message) = path_fault(path) {
                return fault(field, message);
            }
        }
        if let Some(message) = self.shipped.iter().find_map(|shipped| shipped.fault(self)) {
            return fault("volumes", message);
        }
        let mounted = self.volumes.iter().map(|volume| &volume.path).chain(self.binds.iter().map(|bind| &bind.path));
        if mounted.into_iter().any(|path| path.trim_matches('/').is_empty()) {
            return fault("volumes", "cannot mount over the container's root directory".into());
        }
        for name in self.volumes.iter().filter_map(|volume| volume.name.as_ref()) {
            if let Some(message) = volume_name_fault(name.name()) {
                return fault("volumes", message);
            }
        }
        if let Some(message) = self.docker_fault().or_else(|| self.options_fault()) {
            return fault("volumes", message);
        }
        for file in &self.files {
            let wrong = match &file.content {
                Content::Text(text) if text.len() > CONFIG_BYTES_MAX => {
                    Some(format!("a config cannot exceed {} KiB", CONFIG_BYTES_MAX >> 10))
                }
                Content::Text(_) => None,
                Content::File(name) => Some(format!("the client did not send the contents of file {name}")),
                Content::Variable(name) => Some(format!("the client did not send the value of variable {name}")),
                Content::Sealed(name) => name_fault(name.name()),
            };
            if let Some(message) = wrong.or_else(|| (file.mode > 0o7777).then(|| "invalid file mode".into())) {
                return fault("secrets", message);
            }
        }
        None
    }
}

impl Container {
    /// Whether the service mounts anything at exactly this path, which then replaces a volume that the image declares.
    pub fn mounts_at(&self, path: &str) -> bool {
        let parts = |path: &str| -> Vec<String> {
            path.split('/').filter(|part| !matches!(*part, "" | ".")).map(String::from).collect()
        };
        let Mounts { volumes, binds, filesystems, shipped, .. } = &self.mounts;
        let stored = volumes.iter().map(|one| &one.path).chain(binds.iter().map(|one| &one.path));
        let other = filesystems.iter().map(|one| &one.path).chain(shipped.iter().map(|one| &one.path));
        stored.chain(other).chain(self.tmpfs.iter().map(|one| &one.path)).any(|own| parts(own) == parts(path))
    }
}

/// Returns an error message if `name` is not a valid name for a volume, config or secret.
pub fn name_fault(name: &str) -> Option<String> {
    let sound = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let begins = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    let is_one = begins && name.len() <= NAME_BYTES_MAX && name.chars().all(sound);
    let shown: String = name.chars().take(NAME_BYTES_MAX).collect();
    let most = NAME_BYTES_MAX.min(VALUE_BYTES_MAX);
    (!is_one)
        .then(|| format!("invalid name '{shown}': use at most {most} letters, digits, dots, hyphens and underscores"))
}

/// Returns an error message if `name` is not a valid full name, `NAME` or `APP/NAME`.
pub fn whole_name_fault(name: &str) -> Option<String> {
    let parts: Vec<&str> = name.splitn(2, '/').collect();
    match parts[..] {
        [app, name] if super::names::is_app_name(app) => name_fault(name),
        [name] => name_fault(name),
        _ => Some(format!("invalid name '{}': use NAME or APP/NAME", name.chars().take(99).collect::<String>())),
    }
}

/// The value of a `volume` record. Its owner is the machine that stores the volume, and its key is the volume's ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub id: VolumeId,
    /// The stored name, which includes any namespace but the default one.
    pub name: String,
    /// The creation time by the machine's clock, in ms since the Unix epoch. If a partition produced two volumes with
    /// one name, the older wins, then the one with the lower owner ID. Neither value ever changes.
    pub made_at: u64,
    /// Whether the volume is out of use, because a user released it or another volume won its name. Its data stays on
    /// disk.
    #[serde(default, skip_serializing_if = "is_default")]
    pub given_up: bool,
}

impl Volume {
    /// Returns an error message if a record from another peer is invalid.
    pub fn fault(&self) -> Option<String> {
        let late = (self.made_at > STAMP_MS_MAX).then(|| "the creation time is out of range".into());
        stored_fault(&self.name, whole_name_fault).or(late)
    }
}

/// The value of a `release` record, which releases a volume whose machine is unreachable. Its key is the volume's ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Released {
    pub id: VolumeId,
    pub name: String,
    /// The machine that stores the volume.
    pub holder: PeerId,
    /// The time of the request by the clock of the peer that received it, in ms since the Unix epoch.
    pub at: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_private_to_an_app_or_shared() {
        assert_eq!(Named::Own("data".into()).of("shop"), "shop/data");
        assert_eq!(Named::Shared { name: "data".into(), external: true }.of("shop"), "data");
        for (name, is_one) in [
            ("data", true),
            ("shop/data", true),
            ("shop/My.data_1", true),
            ("", false),
            ("shop/", false),
            ("a/b/c", false),
            ("../x", false),
            ("Shop/data", false),
            (".x", false),
            ("-x", false),
        ] {
            assert_eq!(whole_name_fault(name).is_none(), is_one, "{name}");
        }
    }

    #[test]
    fn invalid_volume_records_are_rejected() {
        let volume =
            |name: &str, made_at| Volume { id: VolumeId([1; 16]), name: name.into(), made_at, given_up: false };
        assert!(volume("shop/data", 1).fault().is_none() && volume("media", STAMP_MS_MAX).fault().is_none());
        assert!(volume("team|shop/data", 1).fault().is_none());
        for (name, made_at) in [
            ("shop/data", u64::MAX),
            ("../../etc", 1),
            ("shop/data\n", 1),
            ("", 1),
            ("default|a", 1),
            ("A|a", 1),
            ("a|b|c", 1),
        ] {
            assert!(volume(name, made_at).fault().is_some(), "{name:?} {made_at}");
        }
    }

    #[test]
    fn unresolved_files_and_invalid_mounts_are_rejected() {
        let file = |content| FileMount { path: "/x".into(), content, uid: 0, gid: 0, mode: 0o444 };
        let of = |content| Mounts { files: vec![file(content)], ..Mounts::default() }.fault().is_some();
        assert!(!of(Content::Text("a".into())));
        assert!(of(Content::Text("a".repeat(CONFIG_BYTES_MAX + 1))));
        assert!(of(Content::File("a".into())) && of(Content::Variable("A".into())));
        assert!(of(Content::Sealed(Named::Own("../a".into()))) && !of(Content::Sealed(Named::Own("a".into()))));
        let bind = |host: &str, path: &str| Bind { host: host.into(), path: path.into(), ..Bind::default() };
        for (bind, refused) in
            [(bind("/a", "/b"), false), (bind("a", "/b"), true), (bind("/a/../b", "/b"), true), (bind("/a", "/"), true)]
        {
            assert_eq!(
                Mounts { binds: vec![bind.clone()], ..Mounts::default() }.fault().is_some(),
                refused,
                "{bind:?}"
            );
        }
    }
}
