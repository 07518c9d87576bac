//! Reads a local directory in a reproducible order.

use std::fs::{self, Metadata};
use std::io;
use std::path::{Component, Path};

/// The maximum directory depth. Peers accept slightly more.
const DEPTH_MAX: usize = 250;

/// Visits `root` and everything below it, sorted by name, with each directory before its entries.
///
/// `visit` gets the path relative to `root`, and returns whether to enter a directory. Only `root` is followed if it is
/// a symlink. Sockets, pipes and devices hold no data and are skipped.
pub fn walk(root: &Path, visit: &mut dyn FnMut(&Path, &Metadata) -> io::Result<bool>) -> io::Result<()> {
    enter(root, Path::new(""), &fs::metadata(root)?, visit)
}

fn enter(
    root: &Path,
    inner: &Path,
    found: &Metadata,
    visit: &mut dyn FnMut(&Path, &Metadata) -> io::Result<bool>,
) -> io::Result<()> {
    let holds_data = found.is_dir() || found.is_file() || found.is_symlink();
    if !holds_data || !visit(inner, found)? || !found.is_dir() {
        return Ok(());
    }
    if inner.components().count() >= DEPTH_MAX {
        return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} levels deep")));
    }
    let dir = root.join(inner);
    let list = || -> io::Result<Vec<_>> { fs::read_dir(&dir)?.map(|entry| Ok(entry?.file_name())).collect() };
    let mut names = list().map_err(unreadable(&dir))?;
    names.sort();
    for name in names {
        let path = dir.join(&name);
        enter(root, &inner.join(name), &fs::symlink_metadata(&path).map_err(unreadable(&path))?, visit)?;
    }
    Ok(())
}

/// Adds a path to an error.
pub fn unreadable(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
}

/// Whether the symlink `inner` would point elsewhere if `root` were moved.
pub fn leads_out(root: &Path, inner: &Path) -> io::Result<bool> {
    let link = root.join(inner);
    let mut depth = inner.components().count().checked_sub(1);
    for part in fs::read_link(&link).map_err(unreadable(&link))?.components() {
        depth = match part {
            Component::Normal(_) => depth.map(|depth| depth + 1),
            Component::ParentDir => depth.and_then(|depth| depth.checked_sub(1)),
            Component::CurDir => depth,
            Component::RootDir | Component::Prefix(_) => None,
        };
    }
    // The target may itself lead through symlinks.
    let real = link.canonicalize().ok().zip(root.canonicalize().ok());
    Ok(depth.is_none() || real.is_some_and(|(target, root)| !target.starts_with(root)))
}

/// The error for a symlink that leads out of its directory.
pub fn escapes(link: &Path) -> io::Error {
    let target = fs::read_link(link).unwrap_or_default();
    io::Error::other(format!(
        "the symlink {} points to {}, which is absolute or outside the mounted directory",
        link.display(),
        target.display()
    ))
}
