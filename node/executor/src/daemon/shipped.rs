//! Mounts the files and directories that ship with an app.
//!
//! A task gets its own tree of hard links into the unpacked layers. The tree costs no space for content, and it stays
//! complete when the store deletes a layer.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rialto_data::model::TaskSpec;
use rialto_data::model::shipped::{ROOT, ShippedMount, WritableCopy};
use rialto_node_base::sys::sparse;
use rialto_node_images::Images;
use rialto_node_task::dir::{SHIPPED_PREFIX, TaskDir};
use rialto_node_task::mounts::{Mounted, Source, clear, set_metadata};

use super::written_file::{Version, hash};

/// The maximum directory depth.
const DEPTH_MAX: usize = 256;

/// Adds a task's shipped content to its other mounts. [`Images::ensure_shipped`] must have succeeded.
pub(super) fn mount(images: &Images, spec: &TaskSpec, dir: &TaskDir, mounted: &mut Vec<Mounted>) -> io::Result<()> {
    for (number, shipped) in spec.container.mounts.shipped.iter().enumerate() {
        let tree = dir.volumes().join(format!("{SHIPPED_PREFIX}{number}"));
        let added = add(&images.of_task(spec)?, &spec.task.app.name, shipped, tree, mounted);
        added.map_err(|error| io::Error::new(error.kind(), format!("cannot mount {:?}: {error}", shipped.source)))?;
    }
    Ok(())
}

fn add(store: &Images, app: &str, shipped: &ShippedMount, tree: PathBuf, all: &mut Vec<Mounted>) -> io::Result<()> {
    let name = shipped.image(app);
    let (layers, _lease) = store.shipped_layers(&name).map_err(io::Error::other)?;
    clear(&tree)?;
    fs::DirBuilder::new().recursive(true).mode(0o711).create(tree.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
    for layer in layers.layers.iter().rev() {
        link(&layers.store.join(layer).join(ROOT), &tree, 0)?;
    }
    let kind = fs::symlink_metadata(&tree)?.file_type();
    if !(kind.is_file() || (kind.is_dir() && shipped.copy.is_none())) {
        return Err(io::Error::other("the content has the wrong file type"));
    }
    let hash_of = |digest: &str| {
        let (earlier, _lease) = store.shipped_layers(&shipped.image_of_version(app, digest)).ok()?;
        hash(&earlier.store.join(earlier.layers.first()?).join(ROOT)).ok()
    };
    let provide = |copy: &Path, scratch: &Path| {
        Version { shipped: &tree, digest: &shipped.digest, copy }.provide(scratch, hash_of)
    };
    let from = match shipped.copy {
        None => tree.clone(),
        Some(WritableCopy::Volume) => {
            let volume = all.iter().find(|mounted| mounted.at == shipped.path && mounted.source == Source::Volume);
            let data = &volume.ok_or_else(|| io::Error::other("its volume is not mounted"))?.from;
            return provide(&data.join(&shipped.digest), data.parent().ok_or(io::ErrorKind::InvalidInput)?);
        }
        Some(_) => {
            let copy = store.writable_copy(&name);
            let copies = copy.parent().ok_or(io::ErrorKind::InvalidInput)?;
            fs::DirBuilder::new().recursive(true).mode(0o700).create(copies)?;
            provide(&copy, copies)?;
            copy
        }
    };
    let (at, read_only) = (shipped.path.clone(), shipped.read_only);
    all.push(Mounted { from, at, read_only, fill: false, source: Source::Own });
    Ok(())
}

/// Merges an entry of a layer into a tree. The layers are untrusted, so no symlink is followed and nothing is replaced.
fn link(from: &Path, to: &Path, depth: usize) -> io::Result<()> {
    let found = fs::symlink_metadata(from)?;
    if found.is_symlink() {
        return symlink(fs::read_link(from)?, to);
    }
    if found.is_file() {
        // Layers have no times, which keeps their digests stable. Programs need a time that changes with the content.
        if found.mtime() == 0 {
            File::open(from)?.set_modified(SystemTime::now())?;
        }
        return match fs::hard_link(from, to) {
            Err(error) if matches!(error.kind(), io::ErrorKind::CrossesDevices | io::ErrorKind::TooManyLinks) => {
                copy(from, to).map(drop)
            }
            linked => linked,
        };
    }
    if !found.is_dir() || depth > DEPTH_MAX {
        return Err(io::Error::other("the content has a special file, or its directories are nested too deeply"));
    }
    // The lowest layer that has a directory has its owner and mode.
    if !fs::symlink_metadata(to).is_ok_and(|existing| existing.is_dir()) {
        fs::create_dir(to)?;
        let made = File::open(to)?;
        set_metadata(&File::open(from)?, None, &made)?;
        made.set_modified(SystemTime::now())?;
    }
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        link(&from.join(&name), &to.join(&name), depth + 1)?;
    }
    Ok(())
}

pub(super) fn copy(from: &Path, to: &Path) -> io::Result<File> {
    let (from, mut to) = (File::open(from)?, File::create_new(to)?);
    sparse::copy(&from, &mut to)?;
    set_metadata(&from, None, &to)?;
    Ok(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_cannot_write_through_a_symlink_of_a_lower_layer() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        for dir in ["outside", "lower", "upper/link"] {
            fs::create_dir_all(at(dir)).unwrap();
        }
        symlink(at("outside"), at("lower/link")).unwrap();
        fs::write(at("upper/link/file"), "1").unwrap();
        link(&at("lower"), &at("tree"), 0).unwrap();
        assert!(link(&at("upper"), &at("tree"), 0).is_err());
        assert!(!at("outside/file").exists());
    }
}
