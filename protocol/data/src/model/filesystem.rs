//! File systems that a machine mounts for a task, such as NFS exports, and the options of other mounts.

use std::net::Ipv4Addr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::container::{OPTIONS_MAX, VALUE_BYTES_MAX, path_fault};

/// The types of file system that a volume's `driver_opts` may name.
pub const TYPES: [&str; 7] = ["nfs", "nfs4", "cifs", "smb3", "ext4", "xfs", "btrfs"];
/// The ailment of a task that has been killed and cannot end.
#[doc(hidden)]
pub const HANGS: &str = "the task cannot end, because it waits for a file system or a device; restore its file server \
                         or restart its machine";
/// Options that name another server or device. They would bypass the machine's `allow` setting.
const REDIRECTING_OPTIONS: [&str; 13] = [
    "addr",
    "ip",
    "unc",
    "source",
    "path",
    "target",
    "device",
    "journal_path",
    "journal_dev",
    "logdev",
    "rtdev",
    "mountaddr",
    "mounthost",
];

/// A file system that is mounted when the task starts. It does not tie the task to one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Filesystem {
    /// The absolute path in the container.
    pub path: String,
    /// `nfs`, `nfs4`, `cifs`, `smb3`, `ext4`, `xfs` or `btrfs`.
    #[serde(rename = "type")]
    pub kind: String,
    /// `SERVER:/EXPORT` for NFS, `//SERVER/SHARE` for SMB, or a block device.
    pub device: String,
    /// Mount options, such as `nfsvers=4`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
    /// Whether the task sees the file system read-only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

impl Filesystem {
    /// The permission that a machine must grant, such as `mount=nfs:nas:/films`.
    pub fn ask(&self) -> String {
        format!("mount={}:{}", self.family(), self.device)
    }

    /// The type, with one name for all versions of a protocol.
    fn family(&self) -> &str {
        match self.kind.as_str() {
            "nfs4" => "nfs",
            "smb3" => "cifs",
            other => other,
        }
    }

    /// The host name or address of a network file system's server.
    pub fn server(&self) -> Option<&str> {
        let server = match self.family() {
            "nfs" => self.device.split_once(":/")?.0,
            "cifs" => self.device.strip_prefix("//")?.split_once('/')?.0,
            _ => return None,
        };
        Some(server.trim_matches(['[', ']'])).filter(|server| !server.is_empty())
    }

    /// The app and the service that are the server, if its name is `SERVICE.APP.rialto.internal`.
    #[doc(hidden)]
    pub fn serving_service(&self) -> Option<(&str, &str)> {
        let name = self.server()?.trim_end_matches('.').strip_suffix(".rialto.internal")?;
        let (service, app) = name.split_once('.')?;
        (!app.contains('.') && app != "machine").then_some((app, service))
    }

    /// The address that the task's machine has found for [`Self::serving_service`].
    #[doc(hidden)]
    pub fn service_address(&self) -> Option<Ipv4Addr> {
        self.options.iter().find_map(|option| option.strip_prefix("addr=")?.parse().ok())
    }

    /// Sets that address in a task's copy of the file system. An app cannot have this option.
    #[doc(hidden)]
    pub fn set_service_address(&mut self, address: Ipv4Addr) {
        self.options.push(format!("addr={address}"));
    }

    /// Whether an option has a comma. Only an SMB password may, and there it is doubled.
    pub(crate) fn has_comma(&self) -> bool {
        self.options.iter().any(|option| option.contains(','))
    }

    /// Returns an error message if the file system is invalid. The message never contains an option's value.
    pub fn fault(&self) -> Option<String> {
        if !TYPES.contains(&self.kind.as_str()) {
            return Some(format!("unsupported file system type; supported types: {}", TYPES.join(", ")));
        }
        let is_invalid = |text: &str| text.len() > VALUE_BYTES_MAX || text.contains(char::is_control);
        if is_invalid(&self.device) || self.device.split(['/', '\\']).any(|part| part == "..") {
            return Some("the device is too long, or contains '..' or a control character".into());
        }
        let (is_complete, example) = match self.family() {
            "nfs" => (self.server().is_some(), "device: ':/export' with o: addr=SERVER"),
            "cifs" => (self.server().is_some(), "device: //SERVER/SHARE"),
            _ => (self.device.starts_with("/dev/"), "device: /dev/NAME"),
        };
        if !is_complete {
            return Some(format!("invalid device for the type {}; use {example}", self.kind));
        }
        let is_several = |option: &String| split_options(&self.kind, option).len() > 1;
        if self.options.len() > OPTIONS_MAX || self.options.iter().any(|one| is_invalid(one) || is_several(one)) {
            return Some("there are too many mount options, or one is invalid".into());
        }
        if self.options.iter().any(|option| option.ends_with("errors=panic")) {
            return Some("a mount option cannot make the machine panic".into());
        }
        let mut names = self.options.iter().filter_map(|option| option.split('=').next());
        match names.find(|name| REDIRECTING_OPTIONS.contains(name)) {
            Some(name) => Some(format!("the mount option {name} is not supported; name the source in device")),
            None if self.path.trim_matches('/').is_empty() => {
                Some("cannot mount over the container's root directory".into())
            }
            None => path_fault(&self.path),
        }
    }
}

/// Splits a list of mount options at its commas. In an SMB password, the kernel reads a doubled comma as one character,
/// so that stays as it is.
#[doc(hidden)]
pub fn split_options<'a>(kind: &str, list: &'a str) -> Vec<&'a str> {
    let (mut options, mut start, mut at) = (Vec::new(), 0, 0);
    while let Some(found) = list[at..].find(',') {
        let comma = at + found;
        let is_password =
            ["pass=", "password=", "password2="].iter().any(|name| list[start..].trim_start().starts_with(name));
        if ["cifs", "smb3"].contains(&kind) && is_password && list[comma..].starts_with(",,") {
            at = comma + 2;
        } else {
            options.push(&list[start..comma]);
            (start, at) = (comma + 1, comma + 1);
        }
    }
    options.push(&list[start..]);
    options
}

/// Returns an error message unless `subpath` is a relative path that stays inside its volume.
pub fn subpath_fault(subpath: &str) -> Option<String> {
    let is_valid = !subpath.is_empty() && !subpath.starts_with('/') && path_fault(&format!("/{subpath}")).is_none();
    (!is_valid).then(|| "a subpath must be a relative path without '..'".into())
}

/// Whether `option` may be added to the options of a tmpfs.
pub fn is_tmpfs_option(option: &str) -> bool {
    match option.split_once('=') {
        None => ["exec", "suid", "ro"].contains(&option),
        Some(("uid" | "gid", id)) => id.parse::<u32>().is_ok(),
        Some(("nr_inodes", count)) => count.trim_end_matches(['k', 'm']).parse::<u32>().is_ok(),
        Some(("size", share)) => {
            share.strip_suffix('%').is_some_and(|share| matches!(share.parse::<u8>(), Ok(1..=100)))
        }
        Some(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filesystem(kind: &str, device: &str, option: &str) -> Filesystem {
        let options = vec![option.to_string()];
        Filesystem { path: "/data".into(), kind: kind.into(), device: device.into(), options, read_only: false }
    }

    #[test]
    fn the_permission_names_the_server_and_the_export() {
        let nfs = filesystem("nfs4", "[fd00::1]:/films", "soft");
        assert_eq!((nfs.ask().as_str(), nfs.server()), ("mount=nfs:[fd00::1]:/films", Some("fd00::1")));
        assert_eq!(nfs.fault(), None);
        assert_eq!(filesystem("cifs", "//nas/films", "guest").server(), Some("nas"));
    }

    #[test]
    fn only_the_full_name_of_a_service_refers_to_it() {
        for (server, expected) in [
            ("nfs.files.rialto.internal", Some(("files", "nfs"))),
            ("nfs.files.rialto.internal.", Some(("files", "nfs"))),
            ("nfs", None),
            ("nfs.files", None),
            ("m1.machine.rialto.internal", None),
            ("nfs.files.other.ns.rialto.internal", None),
        ] {
            assert_eq!(filesystem("nfs", &format!("{server}:/"), "hard").serving_service(), expected, "{server}");
        }
    }

    #[test]
    fn nothing_leads_past_the_permission() {
        for (kind, device, option) in [
            ("nfs", "nas:/films/../homes", "soft"),
            ("nfs", "nas:/films", "addr=192.0.2.1"),
            ("nfs", "nas:/films", "soft,addr=192.0.2.1"),
            ("nfs", "nas:/films", "mountaddr=192.0.2.1"),
            ("ext4", "/dev/vdb", "errors=panic"),
            ("nfs", ":/films", "soft"),
            ("cifs", "//nas/films", "unc=//other/share"),
            ("cifs", "//nas/films", "password=a,,,ip=192.0.2.1"),
            ("cifs", "//nas/films", "guest,,ip=192.0.2.1"),
            ("nfs", "nas:/films", "password=a,,addr=192.0.2.1"),
            ("ext4", "/srv/disk", "ro"),
            ("overlay", "overlay", "lowerdir=/etc"),
        ] {
            assert!(filesystem(kind, device, option).fault().is_some(), "{kind} {device} {option}");
        }
        assert!(["", "/a", "a/../..", "a\0"].into_iter().all(|subpath| subpath_fault(subpath).is_some()));
        assert!(!["dev", "uid=0,dev", "size=0%", "bind"].into_iter().any(is_tmpfs_option));
    }
}
