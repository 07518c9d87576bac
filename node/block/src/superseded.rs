//! The copies that this machine has set aside, because a forced promotion discarded their newer writes.
//!
//! Each keeps its files in `volumes/superseded/VOLUME.LABEL`, where `LABEL` is that of a snapshot. No process runs it.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rialto_data::base::ids::VolumeId;
use rialto_data::model::snapshots::{Origin, Snapshot, SupersededCopy};
use rialto_node_base::sys::process::wall_ms;
use rialto_node_base::sys::remove_tree::remove_tree;
use rialto_node_base::sys::tree_size::tree_size;
use rialto_storage::atomic_file::sync_parent;
use rialto_storage::unless_absent;
use tokio::process::{Child, Command};

use crate::export;
use crate::layout::Layout;

const SUPERSEDED: &str = "volumes/superseded";
/// The start of the name of a directory that is being deleted.
const GOING: &str = "going-";

/// Moves the files of a copy without a process out of the way. It blocks, and can be repeated.
pub(crate) fn set_aside(data: &Path, layout: &Layout, number: u32) -> io::Result<()> {
    if !layout.dir().join("metadata").try_exists()? {
        return Ok(());
    }
    // The space is for the machine's running copies.
    unless_absent(fs::remove_file(layout.dir().join("reserve")))?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(data.join(SUPERSEDED))?;
    let label = Snapshot::new(number, wall_ms(), Origin::Restore).label();
    let to = data.join(SUPERSEDED).join(format!("{}.{label}", layout.volume.hex()));
    fs::rename(layout.dir(), &to)?;
    sync_parent(&to).and_then(|()| sync_parent(&layout.dir()))
}

/// The superseded copies in one data directory. All methods block.
#[derive(Clone, Debug)]
pub struct SupersededCopies {
    dir: PathBuf,
    /// The program that reads a copy. It is `rialtod`.
    program: PathBuf,
}

impl SupersededCopies {
    pub(crate) fn new(data: &Path, program: &Path) -> Self {
        Self { dir: data.join(SUPERSEDED), program: program.into() }
    }

    fn entries(&self) -> impl Iterator<Item = (String, PathBuf)> + use<> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path())))
    }

    fn complete(&self) -> impl Iterator<Item = (SupersededCopy, PathBuf)> + use<> {
        self.entries().filter_map(|(name, dir)| {
            let (volume, label) = name.split_once('.')?;
            Some((SupersededCopy::new(VolumeId::from_hex(volume)?, Snapshot::from_label(label, 0)?), dir))
        })
    }

    fn find(&self, volume: VolumeId, id: &str) -> io::Result<PathBuf> {
        let found = self.complete().find(|(copy, _)| copy.volume == volume && copy.snapshot.id == id);
        found.map(|(_, dir)| dir).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the snapshot is gone"))
    }

    /// Lists the copies with their sizes.
    pub fn list(&self) -> Vec<SupersededCopy> {
        let sized = |(mut copy, dir): (SupersededCopy, PathBuf)| {
            copy.snapshot.bytes = tree_size(&dir).map_or(0, |size| size.bytes);
            copy
        };
        self.complete().map(sized).collect()
    }

    /// Starts a process that writes a copy's files to its output as a tar archive. It explains a failure in its error
    /// output, and ends when the result is dropped.
    pub fn read(&self, volume: VolumeId, id: &str) -> io::Result<Child> {
        let mut command = Command::new(&self.program);
        // The name selects the daemon's commands instead of the CLI's.
        command.arg0("rialtod").arg("export-copy").arg(self.find(volume, id)?).arg(export::STDOUT);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()
    }

    /// Deletes a copy. One that is being read fails with [`io::ErrorKind::ResourceBusy`].
    pub fn delete(&self, volume: VolumeId, id: &str) -> io::Result<()> {
        let dir = self.find(volume, id)?;
        let busy = |_| io::Error::new(io::ErrorKind::ResourceBusy, "a restore is reading it");
        let _lock = export::lock(&dir).map_err(busy)?;
        let going = self.dir.join(format!("{GOING}{id}"));
        // A rename may need a block, which a full disk lacks.
        match fs::rename(&dir, &going) {
            Ok(()) => sync_parent(&going).and_then(|()| remove_tree(&going)),
            Err(_) => remove_tree(&dir),
        }
    }

    /// Completes the deletions that a crash has interrupted.
    pub fn settle(&self) -> io::Result<()> {
        let mut going = self.entries().filter(|(name, _)| name.starts_with(GOING));
        going.try_for_each(|(_, dir)| unless_absent(remove_tree(&dir)))
    }
}
