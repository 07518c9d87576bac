//! The directory of the samples, with one file for each hour in which something was written.
//!
//! A file is named `HOUR.FORMAT`, with the number of its hour since the Unix epoch. It only grows, and is never synced.
//! A file of another format is not read, but it is deleted like any other.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;

use crate::{MINUTE_MS, MINUTES_MAX};

const FORMAT: &str = "v1";
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The number of whole hours before the current one that a query reaches.
const HOURS_KEPT: u64 = MINUTES_MAX / 60;
pub const FILES_MAX: usize = HOURS_KEPT as usize + 1;
/// It holds sixty full minutes. Only restarts and steps of the clock can fill it.
pub const FILE_BYTES_MAX: u64 = 4 << 20;

pub struct Files {
    directory: PathBuf,
    /// The hour in which old files were last deleted.
    pruned_hour: Option<u64>,
}

impl Files {
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, pruned_hour: None }
    }

    /// Appends whole lines to the file of the current hour.
    pub fn append(&self, now: u64, lines: &str) -> io::Result<()> {
        if lines.is_empty() {
            return Ok(());
        }

        // A missing data directory is not created, because its disk may be unmounted.
        ignore(DirBuilder::new().mode(0o700).create(&self.directory), io::ErrorKind::AlreadyExists)?;
        let path = self.directory.join(format!("{}.{FORMAT}", now / HOUR_MS));
        let mut file = File::options().append(true).create(true).mode(0o600).open(&path)?;

        // The line end in front separates these lines from a torn one.
        let text = format!("\n{lines}");
        if file.metadata()?.len() + text.len() as u64 > FILE_BYTES_MAX {
            return Err(io::Error::other(format!("{} has reached its size limit", path.display())));
        }
        file.write_all(text.as_bytes())
    }

    /// Deletes the files that no query reaches. It looks at the directory once in each hour.
    pub fn prune(&mut self, now: u64) -> io::Result<()> {
        let current = now / HOUR_MS;
        if self.pruned_hour == Some(current) {
            return Ok(());
        }

        // Files from the future stay while there is room, because it may be the present time that is wrong.
        let mut others = self.list()?;
        others.retain(|(hour, _)| *hour != current);
        others.sort_by_key(|(hour, _)| hour.abs_diff(current));

        let mut room = FILES_MAX - 1;
        for (hour, path) in others {
            if room > 0 && hour >= current.saturating_sub(HOURS_KEPT) {
                room -= 1;
            } else {
                ignore(fs::remove_file(path), io::ErrorKind::NotFound)?;
            }
        }
        self.pruned_hour = Some(current);
        Ok(())
    }

    /// Visits the lines that were written from the hour of `since` on. They may be damaged.
    pub fn for_each_line(&self, since: u64, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
        let mut content = Vec::new();
        for (hour, path) in self.list()? {
            if hour < since / HOUR_MS || path.extension().is_none_or(|format| format != FORMAT) {
                continue;
            }

            content.clear();
            let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut content));
            ignore(read.map(drop), io::ErrorKind::NotFound)?;
            content.split(|byte| *byte == b'\n').for_each(&mut visit);
        }
        Ok(())
    }

    /// Lists the files of all formats, each with its hour.
    fn list(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };

        let mut files = Vec::new();
        for entry in entries {
            let entry = entry?;
            let path = entry.path();
            if let Some(hour) = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok())
                && entry.file_type()?.is_file()
            {
                files.push((hour, path));
            }
        }
        Ok(files)
    }
}

fn ignore(result: io::Result<()>, harmless: io::ErrorKind) -> io::Result<()> {
    result.or_else(|error| if error.kind() == harmless { Ok(()) } else { Err(error) })
}
