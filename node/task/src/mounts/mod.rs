//! The mounts of a container in addition to its image: bind mounts, volumes, configs and secrets.
//!
//! The daemon resolves and checks them with [`find`]. The shim prepares them with [`lay`], in its own mount namespace,
//! where the image is visible.
//!
//! | Module | Purpose |
//! |---|---|
//! | `bind` | Checks and mounts host paths |
//! | `detached` | The detached mount system calls |
//! | `filesystem` | Mounts NFS exports and other file systems |
//! | `populate` | Copies image content into a new volume |
//! | `subpath` | Opens a part of a volume |
//! | `volume_lock` | Locks volumes that are in use |

mod bind;
pub mod detached;
mod filesystem;
mod populate;
mod subpath;
mod volume_lock;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{OpenOptionsExt, chown};
use std::path::{Component, Path, PathBuf};

use nix::sys::memfd::{MFdFlags, memfd_create};
use rialto_data::model::Mounts;
use rialto_data::model::TaskSpec;
use rialto_data::model::app::NAMESPACE;
use rialto_data::model::namespace::unqualify;
use rialto_data::model::slot::anonymous_owner;
use rialto_data::model::volume::{Content, FileMount, VolumeMount};
use serde::{Deserialize, Serialize};

use super::anonymous::AnonymousVolumes;
use super::block;
use super::dir::{Image, Plan, TaskDir};
use super::passwd::User;
use super::userns::{Remap, Users, outside};
use super::volumes::{VolumeStore, settle};
use bind::Access;
pub use filesystem::flush;
pub use populate::{clear, set_metadata};
pub use volume_lock::{Held, alone};
pub(crate) use volume_lock::{bar_starts, reading};

/// The size limit of the secrets that a shim reads.
const SECRETS_BYTES_MAX: u64 = 16 << 20;
/// The directory of the config and secret files in the staging directory.
const FILES: &str = "files";

/// A host file or directory to mount in a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mounted {
    pub from: PathBuf,
    /// The path in the container.
    pub at: String,
    pub read_only: bool,
    /// Whether to populate an empty volume with the image's content at that path.
    pub fill: bool,
    #[serde(default)]
    pub source: Source,
}

impl Mounted {
    /// Whether the source is among the host's device files.
    #[doc(hidden)]
    pub fn has_devices(&self) -> bool {
        self.source == Source::Machine && self.from.starts_with("/dev") && !self.from.starts_with("/dev/shm")
    }
}

/// The kind of a mount's source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// A host path that the machine allows.
    #[default]
    Machine,
    /// A volume. Its parent directory holds the lock files.
    Volume,
    /// A file that was written for this task.
    Own,
}

/// The prepared mounts of a container and the locks on its volumes.
pub struct PreparedMounts {
    /// `hosts` and `resolv.conf`. They are mounted first, so that a task's own mount at `/etc` covers them.
    pub names: Vec<Mounted>,
    pub mounts: Vec<Mounted>,
    pub held: Vec<Held>,
}

impl PreparedMounts {
    /// Whether a mount denies root entry to a directory of the container. An NFS server may admit only other users.
    pub fn excludes_root_from(&self, dir: &Path) -> bool {
        let is_denied =
            |path: PathBuf| fs::metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
        let below = |mounted: &Mounted| Some(mounted.from.join(dir.strip_prefix(&mounted.at).ok()?).join("."));
        self.mounts.iter().filter(|mounted| mounted.source == Source::Machine).filter_map(below).any(is_denied)
    }
}

/// Resolves all mounts of a task and creates missing directories.
///
/// `hidden` lists directories that no task may see. `remap` is the user namespace mapping.
pub fn find(
    task: &TaskSpec,
    image: &Image,
    dir: &TaskDir,
    (store, kept): (&VolumeStore, &AnonymousVolumes),
    allows: &[String],
    hidden: &[PathBuf],
    remap: Option<Remap>,
) -> io::Result<Vec<Mounted>> {
    let (mounts, owner) = (&task.container.mounts, anonymous_owner(&task.task));
    let anonymous = |at: &str, number: usize| match &owner {
        Some(owner) => kept.make(owner, at),
        None => temporary(dir, number),
    };
    let mut found = Vec::new();
    for bind in &mounts.binds {
        found.push(bind::find(bind, allows, hidden, remap)?);
    }
    for VolumeMount { path, name, read_only, no_copy } in &mounts.volumes {
        let from = match name {
            Some(name) => {
                let name = name.of(&task.task.app.name);
                let missing = || io::Error::other(format!("volume {name} is not on this machine"));
                // All of a task's volumes are in its namespace.
                let (stored, id) =
                    task.volumes.iter().find(|(stored, _)| unqualify(stored).1 == name).ok_or_else(missing)?;
                store.make(*id, stored)?
            }
            None => anonymous(path, found.len())?,
        };
        let (at, read_only) = (path.clone(), *read_only);
        found.push(Mounted { from, at, read_only, fill: !no_copy, source: Source::Volume });
    }
    if let Image::Layers(image) = image {
        for path in &image.volumes {
            let same = |mounted: &Mounted| clean(&mounted.at) == clean(path);
            if !found.iter().any(same)
                && !task.container.mounts_at(path)
                && rialto_data::model::container::path_fault(path).is_none()
            {
                let from = anonymous(path, found.len())?;
                let at = path.clone();
                found.push(Mounted { from, at, read_only: false, fill: true, source: Source::Volume });
            }
        }
    }
    Ok(found)
}

/// Refuses symlinks in the bind mounts of a namespace other than the default one. `found` is the result of [`find`], or
/// empty for a check before it creates any directory.
pub fn require_direct_binds(task: &TaskSpec, found: &[Mounted]) -> io::Result<()> {
    let mut binds = task.container.mounts.binds.iter().enumerate();
    match task.task.app.namespace.as_str() {
        "" | NAMESPACE => Ok(()),
        _ => binds.try_for_each(|(at, bind)| bind::require_direct(bind, found.get(at).map(|found| &*found.from))),
    }
}

/// Checks that the bind mounts exist and are allowed, and creates missing directories as [`find`] does.
pub fn check_binds(mounts: &Mounts, allows: &[String], hidden: &[PathBuf], remap: Option<Remap>) -> io::Result<()> {
    mounts.binds.iter().try_for_each(|bind| bind::find(bind, allows, hidden, remap).map(drop))
}

fn clean(path: &str) -> PathBuf {
    Path::new(path).components().filter(|part| matches!(part, Component::Normal(_))).collect()
}

/// Creates an anonymous volume that is deleted with the task's directory.
fn temporary(dir: &TaskDir, number: usize) -> io::Result<PathBuf> {
    let path = dir.volumes().join(number.to_string()).join("data");
    fs::create_dir_all(&path)?;
    Ok(path)
}

/// Writes secrets to a memfd for the shim, so that they never reach the disk. They are keyed by file index.
pub fn secrets_memfd(secrets: &BTreeMap<usize, Vec<u8>>) -> io::Result<OwnedFd> {
    let mut file = fs::File::from(memfd_create(c"secrets", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(&serde_json::to_vec(secrets)?)?;
    file.seek(SeekFrom::Start(0))?;
    Ok(file.into())
}

/// Returns whether a plan has secret files.
pub fn has_secrets(plan: &Plan) -> bool {
    plan.container.mounts.files.iter().any(|file| matches!(file.content, Content::Sealed(_)))
}

/// In the shim, reads the secrets from descriptor 1 and puts `/dev/null` in its place.
pub fn take_secrets(plan: &Plan) -> io::Result<BTreeMap<usize, Vec<u8>>> {
    if !has_secrets(plan) {
        return Ok(BTreeMap::new());
    }
    let given = fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    nix::unistd::dup2_stdout(fs::File::options().write(true).open("/dev/null")?)?;
    let mut bytes = Vec::new();
    given.take(SECRETS_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// In the shim's mount namespace, locks and populates the volumes and writes the config and secret files to the staging
/// tmpfs. Returns the mounts for the container, whose first process runs as `user`.
pub fn lay(
    plan: &Plan,
    root: &Path,
    users: Option<&Users>,
    user: &User,
    secrets: BTreeMap<usize, Vec<u8>>,
) -> io::Result<PreparedMounts> {
    let places = plan.bench.join("mounts");
    fs::create_dir_all(&places)?;

    let names = place_names(plan, users, &places)?;
    let (mut mounts, held) = place_binds_and_volumes(plan, root, users, &places)?;
    mounts.extend(place_filesystems(plan, user, &places)?);
    mounts.extend(write_files(plan, secrets)?);
    Ok(PreparedMounts { names, mounts, held })
}

/// Mounts the [`NAME_FILES`] below `places`.
fn place_names(plan: &Plan, users: Option<&Users>, places: &Path) -> io::Result<Vec<Mounted>> {
    let mut names = names(plan);
    for (number, name) in names.iter_mut().enumerate() {
        let place = places.join(format!("name-{number}"));
        bind::place(&name.from, name.source, Access { read_only: name.read_only, devices: false }, users, &place)?;
        name.from = place;
    }
    Ok(names)
}

/// Mounts below `places` what [`find`] has resolved. Returns those mounts, and the locks on the volumes among them.
fn place_binds_and_volumes(
    plan: &Plan,
    root: &Path,
    users: Option<&Users>,
    places: &Path,
) -> io::Result<(Vec<Mounted>, Vec<Held>)> {
    let mut mounts = Vec::new();
    let mut held = Vec::new();
    for (number, mounted) in plan.mounts.iter().enumerate() {
        let Mounted { from, at, read_only, fill, source } = mounted;
        let context = |what: &str, error: io::Error| io::Error::new(error.kind(), format!("{what} {at}: {error}"));
        let is_volume = *source == Source::Volume;
        let subpath = if is_volume { plan.container.mounts.subpaths.get(at) } else { None };

        if is_volume {
            let volume = from.parent().ok_or(io::ErrorKind::InvalidInput)?;
            block::require_mount(volume).map_err(|error| context("cannot prepare the volume at", error))?;
            if block::is_block(volume) {
                // No sweep deletes the remains of a restore here. The task may need their space, but can run without.
                let _ = settle(volume);
            }
            let ready = || if *fill && subpath.is_none() { populate::fill(root, at, from, plan.remap) } else { Ok(()) };
            held.push(
                volume_lock::shared(volume, ready).map_err(|error| context("cannot prepare the volume at", error))?,
            );
        }

        let place = places.join(number.to_string());
        let access = Access { read_only: *read_only, devices: plan.container.privileged || mounted.has_devices() };
        let placed = match subpath {
            Some(part) => subpath::open(from, part).and_then(|part| bind::place_open(&part, access, users, &place)),
            None => bind::place(from, *source, access, users, &place),
        };
        placed.map_err(|error| context("cannot mount", error))?;
        mounts.push(Mounted { from: place, ..mounted.clone() });
    }
    Ok((mounts, held))
}

/// Mounts each NFS export or other file system, and then the part of it that the task sees below `places`.
fn place_filesystems(plan: &Plan, user: &User, places: &Path) -> io::Result<Vec<Mounted>> {
    let mut mounts = Vec::new();
    for (number, wanted) in plan.container.mounts.filesystems.iter().enumerate() {
        let whole = filesystem::place(plan, number);
        filesystem::mount(wanted, &whole)?;

        let place = places.join(format!("part-{number}"));
        let subpath = plan.container.mounts.subpaths.get(&wanted.path).map(String::as_str);
        let part = filesystem::open(&whole, subpath, user, plan.remap)?;
        bind::place_open(&part, Access { read_only: wanted.read_only, devices: false }, None, &place)?;

        let read_only = wanted.read_only || wanted.options.iter().any(|option| option == "ro");
        mounts.push(Mounted { from: place, at: wanted.path.clone(), read_only, fill: false, source: Source::Machine });
    }
    Ok(mounts)
}

/// The path of a config or secret file in the staging directory `bench`. `number` is the file's index.
pub(crate) fn staged_file(bench: &Path, number: usize) -> PathBuf {
    bench.join(FILES).join(number.to_string())
}

/// Writes the config and secret files to the staging tmpfs. `secrets` is keyed by file index.
fn write_files(plan: &Plan, mut secrets: BTreeMap<usize, Vec<u8>>) -> io::Result<Vec<Mounted>> {
    fs::create_dir_all(plan.bench.join(FILES))?;

    let mut mounts = Vec::new();
    for (number, FileMount { path, content, uid, gid, mode }) in plan.container.mounts.files.iter().enumerate() {
        let bytes = match content {
            Content::Text(text) => text.clone().into_bytes(),
            Content::Sealed(_) => secrets
                .remove(&number)
                .ok_or_else(|| io::Error::other(format!("the secret for {path} was not passed to the shim")))?,
            Content::File(name) | Content::Variable(name) => {
                return Err(io::Error::other(format!("the content of {name} was not sent with the app")));
            }
        };

        let from = staged_file(&plan.bench, number);
        let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(&from)?;
        file.write_all(&bytes)?;

        let context = |error: io::Error| io::Error::other(format!("cannot map the owner of {path}: {error}"));
        let uid = outside(plan.remap, *uid).map_err(context)?;
        let gid = outside(plan.remap, *gid).map_err(context)?;
        chown(&from, Some(uid), Some(gid))?;
        fs::set_permissions(&from, std::os::unix::fs::PermissionsExt::from_mode(*mode))?;
        mounts.push(Mounted { from, at: path.clone(), read_only: true, fill: false, source: Source::Own });
    }
    Ok(mounts)
}

/// The files in `/etc` that the daemon writes for each task.
pub const NAME_FILES: [&str; 3] = ["hostname", "hosts", "resolv.conf"];

/// Returns the mounts for [`NAME_FILES`].
fn names(plan: &Plan) -> Vec<Mounted> {
    let Some(names) = &plan.names else { return Vec::new() };
    let file = |name: &str| Mounted {
        from: names.join(name),
        at: format!("/etc/{name}"),
        read_only: plan.container.read_only,
        fill: false,
        source: Source::Own,
    };
    NAME_FILES.map(file).into_iter().filter(|mounted| mounted.from.exists()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_round_trip_through_a_memfd() {
        let secrets = BTreeMap::from([(0, vec![0, 255]), (3, b"x".to_vec())]);
        let mut text = Vec::new();
        fs::File::from(secrets_memfd(&secrets).unwrap()).read_to_end(&mut text).unwrap();
        assert_eq!(serde_json::from_slice::<BTreeMap<usize, Vec<u8>>>(&text).unwrap(), secrets);
    }
}
