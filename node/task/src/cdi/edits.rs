//! The changes that a CDI specification makes to a container.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use rialto_data::model::container::DeviceFile;
use serde::{Deserialize, Serialize};

use crate::dir::{Image, Plan};

/// The `containerEdits` of a specification or of one device.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Edits {
    /// Variables as `NAME=VALUE`. They override those of the service.
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<Mount>,
    hooks: Vec<Hook>,
    additional_gids: Vec<u32>,
}

/// The edits that the shim passes to the container runtime.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RuntimeEdits {
    pub mounts: Vec<Mount>,
    pub hooks: Vec<Hook>,
}

/// A device file. The host's file supplies the attributes that are missing.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeviceNode {
    path: String,
    host_path: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    major: Option<u64>,
    minor: Option<u64>,
    file_mode: Option<u32>,
    permissions: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mount {
    pub host_path: PathBuf,
    pub container_path: PathBuf,
    /// The file system type. Without one, it is a bind mount.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    #[serde(default)]
    pub options: Vec<String>,
}

/// A program of the host that runs at a stage of the container's creation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hook {
    pub hook_name: Stage,
    pub path: PathBuf,
    #[serde(default)]
    pub args: Vec<String>,
    #[serde(default)]
    pub env: Vec<String>,
    /// In seconds.
    pub timeout: Option<u32>,
}

/// The stages of the OCI runtime specification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    Prestart,
    CreateRuntime,
    CreateContainer,
    StartContainer,
    Poststart,
    Poststop,
}

impl Edits {
    /// The host path and the container path of each device file.
    pub(super) fn device_files(&self) -> BTreeSet<(&str, &str)> {
        self.device_nodes.iter().map(|node| (node.host(), node.path.as_str())).collect()
    }

    /// Adds the edits to the plan of the task with the directory `dir`. GPUs often repeat an edit, which applies once.
    pub(super) fn apply(&self, plan: &mut Plan, dir: &Path) -> io::Result<()> {
        let variables = self.env.iter().filter_map(|line| line.split_once('='));
        plan.environment.extend(variables.map(|(name, value)| (name.to_string(), value.to_string())));
        let groups = self.additional_gids.iter().filter(|gid| **gid != 0);
        plan.container.group_add.extend(groups.map(u32::to_string));
        let devices = &mut plan.container.devices;
        for node in &self.device_nodes {
            if !devices.iter().any(|device| device.container == node.path) {
                let copy = dir.join(format!("device-{}", devices.len()));
                devices.push(node.file(&copy).map_err(|error| at(Path::new(node.host()), &error))?);
            }
        }
        for mount in &self.mounts {
            if mount.is_bind() {
                fs::metadata(&mount.host_path).map_err(|error| at(&mount.host_path, &error))?;
            }
            plan.cdi.mounts.retain(|other| other.container_path != mount.container_path);
            plan.cdi.mounts.push(mount.clone());
        }
        // Hooks register the driver in the root file system. That of the image `host` is read-only and has it already.
        for hook in self.hooks.iter().filter(|_| !matches!(plan.image, Image::Host)) {
            fs::metadata(&hook.path).map_err(|error| at(&hook.path, &error))?;
            if !plan.cdi.hooks.contains(hook) {
                plan.cdi.hooks.push(hook.clone());
            }
        }
        Ok(())
    }
}

impl RuntimeEdits {
    pub fn is_empty(&self) -> bool {
        self.mounts.is_empty() && self.hooks.is_empty()
    }
}

impl Mount {
    pub fn is_bind(&self) -> bool {
        matches!(self.kind.as_deref(), None | Some("" | "bind" | "none"))
    }
}

impl DeviceNode {
    fn host(&self) -> &str {
        self.host_path.as_deref().filter(|path| !path.is_empty()).unwrap_or(&self.path)
    }

    /// Creates a device file with the node's attributes at `copy`. The shim reads them from there.
    fn file(&self, copy: &Path) -> io::Result<DeviceFile> {
        let host = fs::metadata(self.host());
        let own = host.as_ref().ok().map(|host| (host.mode(), host.uid(), host.gid()));
        let (mode, uid, gid) = own.unwrap_or((0o666, 0, 0));
        let (is_block, number) = match (self.kind.as_deref(), self.major) {
            (Some(kind @ ("b" | "c" | "u")), Some(major @ 1..)) => {
                (kind == "b", makedev(major, self.minor.unwrap_or(0)))
            }
            _ => {
                let host = host?;
                if !host.file_type().is_block_device() && !host.file_type().is_char_device() {
                    return Err(io::Error::other("not a device file"));
                }
                (host.file_type().is_block_device(), host.rdev())
            }
        };
        // An earlier attempt to start the task may have left the file.
        let _ = fs::remove_file(copy);
        mknod(copy, if is_block { SFlag::S_IFBLK } else { SFlag::S_IFCHR }, Mode::empty(), number)?;
        chown(copy, Some(self.uid.unwrap_or(uid)), Some(self.gid.unwrap_or(gid)))?;
        fs::set_permissions(copy, Permissions::from_mode(self.file_mode.unwrap_or(mode) & 0o777))?;
        let access = self.permissions.clone().filter(|access| !access.is_empty()).unwrap_or_else(|| "rwm".into());
        Ok(DeviceFile { host: copy.to_string_lossy().into_owned(), container: self.path.clone(), access })
    }
}

fn at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}; generate the specification again", path.display()))
}
