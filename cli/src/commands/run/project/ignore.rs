//! Decides which entries of a project are left out.

use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::patterns::Patterns;

const OWN_FILE: &str = ".rialtoignore";
const GIT_FILE: &str = ".gitignore";
/// The maximum size of an ignore file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The state of one walk through a project.
pub struct Ignore {
    root: PathBuf,
    /// Whether the project's top has no file of Rialto's own, so that those of git count.
    reads_git_files: bool,
    /// The lines of each directory from the top down to the current one.
    levels: Vec<Option<Patterns>>,
    /// The entries that were left out, without what is below them.
    pub left_out: Vec<PathBuf>,
}

impl Ignore {
    pub fn new(root: &Path) -> Self {
        let reads_git_files = !root.join(OWN_FILE).is_file();
        Self { root: root.into(), reads_git_files, levels: Vec::new(), left_out: Vec::new() }
    }

    /// Whether an entry ships. Call it first with the empty path, and with each directory before its entries.
    pub fn keeps(&mut self, path: &Path, found: &Metadata) -> io::Result<bool> {
        let names: Vec<&[u8]> = path.iter().map(|name| name.as_bytes()).collect();
        self.levels.truncate(names.len());

        if !names.is_empty() && self.excludes(path, &names, found.is_dir()) {
            self.left_out.push(path.into());
            return Ok(false);
        }
        if found.is_dir() {
            let patterns = self.read_patterns(&self.root.join(path))?;
            self.levels.push(patterns);
        }
        Ok(true)
    }

    fn excludes(&self, path: &Path, names: &[&[u8]], is_directory: bool) -> bool {
        // A virtual environment works only on the computer that made it.
        let is_environment = is_directory && self.root.join(path).join("pyvenv.cfg").is_file();
        if is_environment || path.ends_with(".git") {
            return true;
        }

        // A deeper file overrides a higher one.
        let mut deepest_first = self.levels.iter().enumerate().rev();
        deepest_first.find_map(|(depth, lines)| lines.as_ref()?.excludes(&names[depth..], is_directory)) == Some(true)
    }

    fn read_patterns(&self, dir: &Path) -> io::Result<Option<Patterns>> {
        let own = dir.join(OWN_FILE);
        let file = if self.reads_git_files && !own.is_file() { dir.join(GIT_FILE) } else { own };
        if !fs::metadata(&file).is_ok_and(|found| found.is_file()) {
            return Ok(None);
        }

        // A file that cannot be read may exclude secrets, so the project must not ship without it.
        let mut text = Vec::new();
        let read = File::open(&file).and_then(|opened| opened.take(FILE_BYTES_MAX + 1).read_to_end(&mut text));
        let length = read.map_err(|error| io::Error::other(format!("cannot read {}: {error}", file.display())))?;
        if length as u64 > FILE_BYTES_MAX {
            return Err(io::Error::other(format!("{} is larger than {} MiB", file.display(), FILE_BYTES_MAX >> 20)));
        }
        Ok(Some(Patterns::parse(&text)))
    }
}
