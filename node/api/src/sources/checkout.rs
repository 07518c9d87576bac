//! Turns the archive of a commit into the files of an upload. They stay in memory, so no path or link can lead outside.

use std::collections::BTreeMap;
use std::io::{self, Read};

use rialto_node_workers::sources::too_large;
use tar::{Archive, EntryType};

use crate::compose::upload::{BYTES_MAX, FILES_MAX, UploadedFile, join};

/// The maximum number of symbolic links between a path and its file.
const LINKS_MAX: usize = 8;

enum Entry {
    File { bytes: Vec<u8>, is_executable: bool },
    Link(String),
}

/// Returns the files, and a warning for each symbolic link that is left out. A link to a file becomes a copy.
pub fn read(archive: &[u8]) -> Result<(Vec<UploadedFile>, Vec<String>), String> {
    let entries = entries(archive).map_err(|error| format!("cannot read the checkout: {error}"))?;
    let (mut files, mut warnings, mut total) = (Vec::new(), Vec::new(), 0);
    for path in entries.keys() {
        let Some((bytes, is_executable)) = content(&entries, path) else {
            warnings.push(format!("the link {path} is left out, because it does not lead to a file in the checkout"));
            continue;
        };
        total += bytes.len();
        if total > BYTES_MAX || files.len() == FILES_MAX {
            return Err(too_large());
        }
        files.push(UploadedFile::new(path.clone(), bytes, is_executable));
    }
    Ok((files, warnings))
}

fn entries(archive: &[u8]) -> io::Result<BTreeMap<String, Entry>> {
    let (mut all, mut archive) = (BTreeMap::new(), Archive::new(archive));
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        match entry.header().entry_type() {
            EntryType::Regular => {
                let (mut bytes, is_executable) = (Vec::new(), entry.header().mode()? & 0o100 != 0);
                entry.read_to_end(&mut bytes)?;
                all.insert(path, Entry::File { bytes, is_executable });
            }
            EntryType::Symlink => {
                let target = entry.link_name_bytes().unwrap_or_default();
                all.insert(path, Entry::Link(String::from_utf8_lossy(&target).into_owned()));
            }
            _ => {}
        }
    }
    Ok(all)
}

/// The bytes of the file that a path leads to, and whether it is executable.
fn content<'a>(entries: &'a BTreeMap<String, Entry>, path: &str) -> Option<(&'a [u8], bool)> {
    let mut path = path.to_owned();
    for _ in 0..=LINKS_MAX {
        match entries.get(&path)? {
            Entry::File { bytes, is_executable } => return Some((bytes, *is_executable)),
            Entry::Link(target) => path = join(&path, target)?,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use tar::{Builder, Header};

    use super::*;

    fn archive(file: &[u8], links: &[(&str, &str)]) -> Vec<u8> {
        let (mut builder, mut header) = (Builder::new(Vec::new()), Header::new_gnu());
        header.set_entry_type(EntryType::Regular);
        header.set_mode(0o775);
        header.set_size(file.len() as u64);
        builder.append_data(&mut header, "conf/file", file).unwrap();
        header.set_entry_type(EntryType::Symlink);
        header.set_size(0);
        for (path, target) in links {
            builder.append_link(&mut header.clone(), path, target).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn only_a_link_to_a_file_of_the_checkout_is_followed() {
        let inside = [("a", "conf/b"), ("conf/b", "../conf/file")];
        let others = [("absolute", "/conf/file"), ("above", "../conf/file"), ("loop", "loop"), ("directory", "conf")];
        let archive = archive(b"x", &[&inside[..], &others[..]].concat());
        let entries = entries(&archive).unwrap();
        assert_eq!(content(&entries, "a"), Some((&b"x"[..], true)));
        assert!(others.iter().all(|(path, _)| content(&entries, path).is_none()));
        let (files, warnings) = read(&archive).unwrap();
        assert_eq!((files.len(), warnings.len()), (3, 4));
    }

    #[test]
    fn copies_count_against_the_limit() {
        let archive = archive(&vec![0; BYTES_MAX / 2 + 1], &[("a", "conf/file")]);
        assert_eq!(read(&archive).err(), Some(too_large()));
    }
}
