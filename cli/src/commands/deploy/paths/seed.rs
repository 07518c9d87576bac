//! Copies a local directory into a volume, and detects later changes to that directory.
//!
//! The volume's root gets a fingerprint of the directory as an extended attribute. It arrives atomically with the
//! content, and it follows the volume through a backup and a restore.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::ProgressBar;
use rialto_client::{Client, SessionReader, SessionWriter};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{Frame, Open};
use rialto_protocol::base::ids::hex;
use sha2::{Digest, Sha256};
use tar::{Builder, Header};
use tokio::time::{sleep, timeout};

use super::progress_bar;
use super::walk::{leads_out, unreadable, walk};
use crate::commands::cp::{self, ATTRIBUTE};
use crate::commands::deadline::Deadline;
use crate::exit::{Exit, Failure};
use crate::human;
use crate::output::report;

const FINGERPRINT: &str = "user.rialto.seed";
/// The fingerprint covers this much content. Further files count with their modification time.
const HASHED_BYTES_MAX: u64 = 64 << 20;
/// The approximate size of an entry's header and padding in an archive.
const ENTRY_BYTES: u64 = 768;
/// How long the volume's machine may take to return the fingerprint.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a volume that another machine has just created is looked up, and the delay between attempts.
const LOOKUPS_MAX: u32 = 50;
const LOOKUP_DELAY: Duration = Duration::from_millis(200);

/// A local directory whose files are all readable.
pub struct Seed {
    pub root: PathBuf,
    fingerprint: String,
    entries: u64,
    files: u64,
    bytes: u64,
    skips_holes: bool,
    /// The files that stay out of the volume, relative to `root`.
    omitted: Vec<PathBuf>,
    /// The first symlink to something that exists outside the directory. A link to nothing is meant for the container.
    pub escaping_link: Option<PathBuf>,
}

impl Seed {
    pub fn read(root: &Path) -> io::Result<Self> {
        Self::read_without(root, &[])
    }

    /// Like [`Seed::read`], as if the `omitted` files did not exist.
    pub fn read_without(root: &Path, omitted: &[PathBuf]) -> io::Result<Self> {
        let (mut hash, mut budget) = (Sha256::new(), HASHED_BYTES_MAX);
        let mut seed = Self {
            root: root.into(),
            fingerprint: String::new(),
            entries: 0,
            files: 0,
            bytes: 0,
            skips_holes: false,
            omitted: omitted.to_vec(),
            escaping_link: None,
        };
        walk(root, &mut |inner, found| {
            if omitted.iter().any(|file| file == inner) {
                return Ok(false);
            }
            let path = root.join(inner);
            seed.entries += 1;
            hash.update(inner.as_os_str().as_bytes());
            hash.update(format!("\0{:o}\0", found.mode()));
            if found.is_symlink() {
                hash.update(fs::read_link(&path).map_err(unreadable(&path))?.as_os_str().as_bytes());
                if seed.escaping_link.is_none() && path.exists() && leads_out(root, inner)? {
                    seed.escaping_link = Some(path);
                }
            } else if found.is_file() {
                (seed.files, seed.bytes) = (seed.files + 1, seed.bytes + found.len());
                let file = File::open(&path).map_err(unreadable(&path))?;
                hash.update(found.len().to_be_bytes());
                match budget.checked_sub(found.len()) {
                    Some(left) => {
                        budget = left;
                        io::copy(&mut file.take(found.len()), &mut hash).map_err(unreadable(&path))?;
                    }
                    None => hash.update(found.mtime().to_be_bytes()),
                }
            }
            Ok(true)
        })?;
        Ok(Self { fingerprint: hex(&hash.finalize()), ..seed })
    }

    /// The number and the total size of the files, for messages.
    pub fn size(&self) -> String {
        format!("{} ({})", human::count(self.files, "file"), human::bytes(self.bytes))
    }

    /// Fills an empty volume.
    pub async fn fill_new(self, client: &Client, volume: &str, deadline: &Deadline) -> Result<(), Failure> {
        let bar = self.progress_bar(volume);
        let copy = async {
            let session = client.volume_session(volume, None, Open::Write { path: "/".into(), kept: true }).await?;
            self.copy(session, volume, &bar).await
        };
        deadline.excluding_progress(|| bar.position(), copy).await
    }

    pub fn progress_bar(&self, volume: &str) -> ProgressBar {
        progress_bar(volume, self.bytes + self.entries * ENTRY_BYTES)
    }

    /// Omits the holes of large sparse files from the archive. Peers of protocol 3 reject such an archive.
    pub fn without_holes(self) -> Self {
        Self { skips_holes: true, ..self }
    }

    /// Replaces the contents of a volume atomically, through a session that writes to it.
    pub async fn copy(
        self,
        (reader, writer): (SessionReader, SessionWriter),
        volume: &str,
        bar: &ProgressBar,
    ) -> Result<(), Failure> {
        let (done, counting) = (format!("copied {} into volume {volume}", self.size()), bar.clone());
        let pushed = cp::push(reader, writer, move |sink| self.pack(counting.wrap_write(sink))).await;
        bar.finish_and_clear();
        pushed.map(|()| report(done))
    }

    fn pack(&self, to: impl Write + 'static) -> io::Result<()> {
        let mut archive = Builder::new(Box::new(to) as Box<dyn Write>);
        archive.append_pax_extensions([(format!("{ATTRIBUTE}{FINGERPRINT}").as_str(), self.fingerprint.as_bytes())])?;
        let mut header = Header::new_gnu();
        header.set_metadata(&fs::metadata(&self.root)?);
        header.set_size(0);
        archive.append_data(&mut header, ".", io::empty())?;
        let mut packing = cp::Packing::new(self.skips_holes);
        packing.omitted = self.omitted.iter().map(|file| self.root.join(file)).collect();
        if let Err(error) = cp::add_content(&mut archive, &self.root, Path::new(""), &mut packing) {
            // A builder that is dropped ends its archive, which would make a partial copy look complete.
            *archive.get_mut() = Box::new(io::sink());
            return Err(error);
        }
        archive.into_inner()?.flush()
    }
}

/// Whether the volume's machine confirms that it has no files.
pub async fn is_empty(client: &Client, volume: &str) -> Result<bool, Failure> {
    let mut lookups = 1;
    loop {
        match client.volume(volume, None).await {
            Err(error) if error.code() == Some(ErrorCode::NotFound) && lookups < LOOKUPS_MAX => lookups += 1,
            answer => return Ok(answer?.data.files == Some(0)),
        }
        sleep(LOOKUP_DELAY).await;
    }
}

/// Whether a local directory differs from the one that was last copied into its volume.
pub async fn has_changed(client: &Client, volume: &str, local: io::Result<Seed>) -> Result<bool, String> {
    let local = local.map_err(|error| error.to_string())?;
    let stored = timeout(READ_TIMEOUT, fingerprint(client, volume)).await;
    let stored = stored.map_err(|_| "its machine did not respond")?.map_err(|failure| failure.message)?;
    Ok(stored.map_or(local.files > 0, |stored| stored != local.fingerprint.as_bytes()))
}

/// Reads the fingerprint from the first entry of the volume's archive.
async fn fingerprint(client: &Client, volume: &str) -> Result<Option<Vec<u8>>, Failure> {
    let (mut reader, _writer) = client.volume_session(volume, None, Open::Read { path: "/".into() }).await?;
    let start = loop {
        match reader.hear().await? {
            Some(Frame::Output(bytes)) => break bytes,
            Some(Frame::Failed(failed)) => return Err(Failure::new(Exit::Failed, failed.message)),
            Some(_) => {}
            None => return Err(Failure::new(Exit::Failed, "the connection closed")),
        }
    };
    let mut archive = tar::Archive::new(start.as_slice());
    let Some(root) = archive.entries()?.next() else { return Ok(None) };
    let attributes = cp::attributes(&mut root?);
    Ok(attributes.into_iter().find(|(name, _)| name == FINGERPRINT).map(|(_, value)| value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_omitted_file_is_neither_sent_nor_compared() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("page"), "text").unwrap();
        let before = Seed::read(dir.path()).unwrap();

        fs::write(dir.path().join("backup.env"), "word").unwrap();
        let seed = Seed::read_without(dir.path(), &["backup.env".into()]).unwrap();
        assert_eq!(seed.fingerprint, before.fingerprint);

        let archive = tempfile::NamedTempFile::new().unwrap();
        seed.pack(archive.reopen().unwrap()).unwrap();
        let mut archive = tar::Archive::new(archive.reopen().unwrap());
        let names = Vec::from_iter(archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().into_owned()));
        assert_eq!(names, [".", "page"].map(PathBuf::from));
    }
}
