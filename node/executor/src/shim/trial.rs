//! `rialtod shim --trial DIR`: runs one test container with the code that runs tasks, and removes all that it has made.
//!
//! The plan arrives on the standard input, and this process creates every file itself. Nothing stays behind, therefore,
//! if the daemon exits meanwhile.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use nix::libc;
use nix::sys::stat::{Mode, SFlag, mknod};
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::remove_tree::remove_tree;
use rialto_node_base::sys::xattr;
use rialto_node_task::dir::{Image, Layers, Plan, TaskDir};
use rialto_node_task::host_image::PROGRAMS;
use rialto_node_task::mounts::{Mounted, Source};
use rialto_node_task::start_gate::Gate;
use rialto_node_task::{log_file, userns};

use super::control_server::ControlServer;
use super::launch::Launcher;
use super::{describe_shim, kill_all, remove_cgroup};

/// The exit code of a complete container that lacks its program. A host without `true` can still run images.
const NOT_FOUND: i32 = 127;

/// Runs the trial. The error says what has failed.
pub(super) fn run(dir: &TaskDir) -> io::Result<()> {
    let _ = nix::unistd::setsid();
    let _ = nix::sys::prctl::set_name(c"rialto-trial");
    // SAFETY: the call takes only an integer.
    unsafe { libc::umask(0o022) };

    let mut plan: Plan = serde_json::from_reader(io::stdin().lock())?;
    let hierarchies = Hierarchies::find()?;
    let result = attempt(dir, &mut plan, &hierarchies);

    kill_all(&hierarchies, &plan);
    remove_cgroup(&hierarchies, &plan);
    hierarchies.remove_parents(&plan.cgroup);
    if let Image::Layers(image) = &plan.image {
        let _ = remove_tree(&image.store);
    }
    // The daemon repeats a removal that fails.
    let _ = dir.remove();
    result
}

fn attempt(dir: &TaskDir, plan: &mut Plan, hierarchies: &Hierarchies) -> io::Result<()> {
    // With these two files, a daemon can clean up after a trial that was killed.
    let shim_info = describe_shim()?;
    dir.create()?;
    dir.write_shim_info(&shim_info)?;
    dir.write_plan(plan)?;

    if let Image::Layers(image) = &plan.image {
        plan.mounts = create_layers(image)?;
    }
    if plan.remap.is_some() {
        plan.bench = userns::staging_dir(plan, dir.path())?;
    }

    let listener = dir.listen()?;
    listener.set_nonblocking(true)?;
    let mut control = ControlServer::new(listener);
    let gate = Gate::Decided(Ok(()));
    let mut launcher = Launcher { dir, shim_info, hierarchies, control: &mut control, gate, users: None, mounts: None };
    let task = launcher.start(plan, BTreeMap::new()).map_err(io::Error::other)?;

    let (code, _) = task.run(plan, &mut control, hierarchies);
    if code != 0 && code != NOT_FOUND {
        return Err(io::Error::other(describe_exit(dir, code)));
    }
    match plan.image {
        Image::Host => Ok(()),
        Image::Layers(_) => check_root(&plan.bench.join("rootfs"), userns::outside(plan.remap, 0)?),
    }
}

fn describe_exit(dir: &TaskDir, code: i32) -> String {
    if code == 128 + libc::SIGKILL {
        return "the test container was killed; see whether the machine is short of memory".into();
    }
    let outputs = log_file::read(dir.path(), 0, 4_096).map(|(outputs, _)| outputs).unwrap_or_default();
    let bytes: Vec<u8> = outputs.into_iter().flat_map(|output| output.bytes).collect();
    match String::from_utf8_lossy(&bytes).trim().lines().last() {
        Some(line) => format!("the test container exited with {code}: {line}"),
        None => format!("the test container exited with {code}"),
    }
}

/// Creates two layers in the form that unpacked images have. The top one deletes a file and replaces a directory.
///
/// Returns the mounts that give the container the host's programs.
fn create_layers(image: &Layers) -> io::Result<Vec<Mounted>> {
    let [top, bottom] = &image.layers[..] else { return Err(io::Error::other("a trial needs two layers")) };
    let top = image.store.join(top);
    let bottom = image.store.join(bottom);

    for dir in [bottom.join("replaced"), bottom.join("directory"), top.join("replaced")] {
        fs::create_dir_all(dir)?;
    }
    for file in ["deleted", "replaced/file", "directory/file", "file"] {
        File::create(bottom.join(file))?;
    }
    let whiteout = mknod(&top.join("deleted"), SFlag::S_IFCHR, Mode::empty(), 0);
    whiteout.map_err(|errno| failure("cannot mark a file of a layer as deleted", errno.into()))?;
    let opaque = std::iter::once(("trusted.overlay.opaque", &b"y"[..]));
    let marked = xattr::replace(&File::open(top.join("replaced"))?, opaque);
    marked.map_err(|error| failure("cannot mark a directory of a layer as replaced", error))?;

    let mut mounts = Vec::new();
    for name in PROGRAMS.into_iter().filter(|name| *name != "opt") {
        let at = format!("/{name}");
        match fs::symlink_metadata(&at) {
            Ok(found) if found.is_symlink() => symlink(fs::read_link(&at)?, bottom.join(name))?,
            Ok(found) if found.is_dir() => {
                mounts.push(Mounted { from: (&at).into(), at, read_only: true, fill: false, source: Source::Machine });
            }
            _ => {}
        }
    }
    Ok(mounts)
}

/// Checks the merged layers, and changes them as tasks do. Some file systems can be mounted and fail only then.
///
/// `owner` is the host's ID of the container's root user.
fn check_root(root: &Path, owner: u32) -> io::Result<()> {
    let require_gone = |name: &str| match root.join(name).symlink_metadata() {
        Ok(_) => Err(io::Error::other("a deleted file of a layer is still visible")),
        Err(_) => Ok(()),
    };
    require_gone("deleted")?;
    require_gone("replaced/file")?;

    let file = root.join("file");
    if fs::metadata(&file)?.uid() != owner {
        return Err(io::Error::other("the files of a layer have the wrong owner"));
    }
    fs::write(&file, "changed").map_err(|error| failure("cannot change a file of a layer", error))?;
    fs::rename(&file, root.join("renamed")).map_err(|error| failure("cannot rename a file of a layer", error))?;
    require_gone("file")?;

    let directory = root.join("directory");
    let replaced = fs::remove_dir_all(&directory).and_then(|()| fs::create_dir(&directory));
    replaced.map_err(|error| failure("cannot replace a directory of a layer", error))?;
    require_gone("directory/file")
}

fn failure(what: &str, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what}: {error}"))
}
