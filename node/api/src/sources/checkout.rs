//! Reads the files of a commit that its app needs. They stay in memory, so no path or link can lead outside.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use rialto_node_workers::program::collect;
use rialto_node_workers::sources::{Fetched, Tree, too_large};
use rialto_operations::sources::Refusal;
use tar::{Archive, EntryType};

use crate::compose::upload::{BYTES_MAX, FILES_MAX, UploadedFile, join};

/// The maximum number of symbolic links between a path and its file.
const LINKS_MAX: usize = 8;
/// How often a checkout may grow. Each file can name further ones.
const READS_MAX: usize = 200;

enum Entry {
    File { bytes: Vec<u8>, is_executable: bool },
    Link(String),
}

/// The files that were asked for so far.
pub struct Checkout<'a> {
    fetched: &'a Fetched,
    pub tree: &'a Tree,
    paths: BTreeSet<String>,
    entries: BTreeMap<String, Entry>,
    reads: usize,
}

impl<'a> Checkout<'a> {
    pub fn new(fetched: &'a Fetched) -> Result<Self, Refusal> {
        let tree = fetched.tree.as_ref().map_err(|reason| Refusal::Files(reason.clone()))?;
        Ok(Self { fetched, tree, paths: BTreeSet::new(), entries: BTreeMap::new(), reads: 0 })
    }

    /// Adds paths, and the files that their links lead to. Returns whether any was new.
    pub async fn extend(&mut self, mut asked: BTreeSet<String>) -> Result<bool, Refusal> {
        let reads_before = self.reads;
        loop {
            let count = self.paths.len();
            for path in asked.iter().filter(|path| !self.entries.contains_key(*path)) {
                self.paths.extend(self.tree.needed_for(path).map_err(Refusal::Files)?);
            }
            if self.paths.len() == count {
                return Ok(self.reads > reads_before);
            }
            self.reads += 1;
            if self.reads > READS_MAX {
                return Err(Refusal::Files("its files refer to each other too deeply".into()));
            }
            let archive = self.fetched.files(self.paths.iter().cloned().collect()).await.map_err(Refusal::Cluster)?;
            let archive = archive.ok_or_else(|| Refusal::Files(too_large()))?;
            self.entries =
                entries(&archive).map_err(|error| Refusal::Files(format!("cannot read the checkout: {error}")))?;
            let targets = self.entries.iter().filter_map(|(path, entry)| match entry {
                Entry::Link(target) => join(path, target),
                Entry::File { .. } => None,
            });
            asked = targets.filter(|path| self.tree.has_file(path)).collect();
        }
    }

    /// Adds the files that describe a build, and returns whether any was new. Many projects mark those as `export-ignore`.
    pub async fn extend_for_build(&mut self, asked: BTreeSet<String>) -> Result<bool, Refusal> {
        let mut is_new = false;
        for mut path in asked {
            for _ in 0..=LINKS_MAX {
                if !self.entries.contains_key(&path)
                    && let Some(entry) = self.tree.single(&path).map_err(Refusal::Files)?
                {
                    let archive = collect(self.fetched.context(&entry), BYTES_MAX).await.map_err(super::of_cluster)?;
                    let found = entries(&archive).ok().and_then(|mut all| all.pop_first());
                    let (_, found) = found.ok_or_else(|| Refusal::Files(format!("cannot read {path}")))?;
                    self.entries.insert(path.clone(), found);
                    is_new = true;
                }
                let Some(Entry::Link(target)) = self.entries.get(&path) else { break };
                path = join(&path, target).unwrap_or_default();
            }
        }
        Ok(is_new)
    }

    pub fn file(&self, path: &str) -> Option<&[u8]> {
        content(&self.entries, path).map(|(bytes, _)| bytes)
    }

    pub fn upload(&self) -> Result<(Vec<UploadedFile>, Vec<String>), Refusal> {
        read(&self.entries).map_err(Refusal::Files)
    }
}

/// Returns the files, and a warning for each symbolic link that is left out. A link to a file becomes a copy.
fn read(entries: &BTreeMap<String, Entry>) -> Result<(Vec<UploadedFile>, Vec<String>), String> {
    let (mut files, mut warnings, mut total) = (Vec::new(), Vec::new(), 0);
    for path in entries.keys() {
        let Some((bytes, is_executable)) = content(entries, path) else {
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
        let (files, warnings) = read(&entries).unwrap();
        assert_eq!((files.len(), warnings.len()), (3, 4));
    }

    #[test]
    fn copies_count_against_the_limit() {
        let archive = archive(&vec![0; BYTES_MAX / 2 + 1], &[("a", "conf/file")]);
        assert_eq!(read(&entries(&archive).unwrap()).err(), Some(too_large()));
    }
}
