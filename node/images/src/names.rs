//! Reads and writes the files in `names/`, which map image names to digests. Each file carries a checksum.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use rialto_storage::state_file::{self, Integrity};
use serde::{Deserialize, Serialize};

use super::blob::Digest;
use super::integrity::is_media_error;
use super::name::check_name;
use super::{ImageInfo, Images, Origin};

/// The content of a name file.
#[derive(Serialize, Deserialize)]
pub(super) struct Entry {
    #[serde(flatten)]
    pub info: ImageInfo,
    #[serde(default = "imported")]
    pub origin: Origin,
}

fn imported() -> Origin {
    Origin::Import
}

enum NameFile {
    Absent,
    Damaged,
    /// The file has a correctable error, or release 0a461c7 wrote it without a checksum.
    Readable(Entry),
    Intact(Entry),
}

impl Images {
    /// Returns all images, sorted by name.
    pub fn list(&self) -> Vec<ImageInfo> {
        self.names().iter().filter_map(|name| self.get(name)).collect()
    }

    /// Returns the image with this name.
    pub fn get(&self, name: &str) -> Option<ImageInfo> {
        Some(self.entry(name)?.info)
    }

    /// Returns the names whose files are damaged.
    #[doc(hidden)]
    pub fn damaged_names(&self) -> Vec<String> {
        self.names().into_iter().filter(|name| self.is_name_damaged(name)).collect()
    }

    pub(super) fn is_name_damaged(&self, name: &str) -> bool {
        matches!(self.read_name(name), NameFile::Damaged)
    }

    /// Returns the sorted names of all name files, including damaged ones.
    pub(super) fn names(&self) -> Vec<String> {
        let files = fs::read_dir(self.path("names")).into_iter().flatten().flatten();
        let names = files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".json")?.replace('+', "/")));
        let mut names: Vec<String> = names.collect();
        names.sort_unstable();
        names
    }

    pub(super) fn entry(&self, name: &str) -> Option<Entry> {
        match self.read_name(name) {
            NameFile::Intact(entry) | NameFile::Readable(entry) => Some(entry),
            NameFile::Absent => None,
            NameFile::Damaged => {
                self.0.damage.notify_one();
                None
            }
        }
    }

    fn read_name(&self, name: &str) -> NameFile {
        if check_name(name).is_err() {
            return NameFile::Absent;
        }
        let (bytes, integrity) = match state_file::inspect(&self.name_file(name)) {
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::InvalidData || is_media_error(&error) => {
                return NameFile::Damaged;
            }
            Err(_) => return NameFile::Absent,
        };
        let has_manifest = |info: &ImageInfo| Digest::parse(&info.digest).is_some_and(|digest| self.has_blob(&digest));
        match serde_json::from_slice::<Entry>(&bytes).ok().filter(|entry| entry.info.name == name) {
            Some(entry) if integrity == Integrity::Intact => NameFile::Intact(entry),
            Some(entry) if integrity == Integrity::Corrected || has_manifest(&entry.info) => NameFile::Readable(entry),
            _ => NameFile::Damaged,
        }
    }

    pub(super) fn write_name(&self, entry: &Entry) -> io::Result<()> {
        self.keep(&self.name_file(&entry.info.name), &state_file::with_checksum(serde_json::to_vec(entry)?))?;
        self.notify_change();
        Ok(())
    }

    /// Rewrites the files that lack a checksum or have a correctable error. A file that cannot be rewritten stays readable.
    pub(super) fn refresh_names(&self) {
        for name in self.names() {
            if let (NameFile::Readable(entry), Some(used)) = (self.read_name(&name), self.last_use(&name))
                && self.write_name(&entry).is_ok()
            {
                self.date(&name, used);
            }
        }
    }

    /// Records an image's last use in the mtime of its name file.
    pub(super) fn date(&self, name: &str, used: SystemTime) {
        let _ = File::options().write(true).open(self.name_file(name)).and_then(|file| file.set_modified(used));
    }

    pub(super) fn last_use(&self, name: &str) -> Option<SystemTime> {
        fs::metadata(self.name_file(name)).ok()?.modified().ok()
    }

    pub(super) fn name_file(&self, name: &str) -> PathBuf {
        // A valid name never contains a plus sign.
        self.path("names").join(format!("{}.json", name.replace('/', "+")))
    }
}
