//! The mount points that the host has, and those that it plans.

use std::fs;
use std::path::{Path, PathBuf};

pub struct Mounts {
    present: Vec<PathBuf>,
    planned: Vec<PathBuf>,
}

impl Mounts {
    pub fn of_host() -> Self {
        let table = |path: &str| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        Self::of_tables(&table("/proc/self/mounts"), &table("/etc/fstab"))
    }

    /// Both tables have the format of fstab(5).
    pub fn of_tables(present: &str, planned: &str) -> Self {
        Self { present: mount_points(present), planned: mount_points(planned) }
    }

    /// The root counts always, because the table of a chroot lacks it.
    pub fn is_mounted(&self, point: &Path) -> bool {
        point == Path::new("/") || self.present.iter().any(|present| present == point)
    }

    /// The mount point of the file system that holds a canonical path.
    pub fn holder_of<'a>(&self, path: &'a Path) -> &'a Path {
        path.ancestors().find(|point| self.is_mounted(point)).unwrap_or(path)
    }

    /// A planned mount point at or above `path` on which nothing is mounted.
    pub fn awaited_for(&self, path: &Path) -> Option<&Path> {
        // The kernel lists a mount point without symbolic links.
        let is_absent = |point: &Path| !self.is_mounted(&point.canonicalize().unwrap_or_else(|_| point.into()));
        self.planned.iter().map(PathBuf::as_path).find(|point| path.starts_with(point) && is_absent(point))
    }
}

fn mount_points(table: &str) -> Vec<PathBuf> {
    let point = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        // The trigger of an automount is there without its disk.
        [source, point, kind, ..] if !source.starts_with('#') && kind != "autofs" => {
            Some(point.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\").into())
        }
        _ => None,
    };
    table.lines().filter_map(point).collect()
}
