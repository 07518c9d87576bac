//! The list of a commit's files. Only those that the app needs are read, so a repository may be large.

use std::collections::BTreeMap;

use rialto_builds::Ignore;

const SUBMODULE: u32 = 0o160_000;
/// A pointer of Git LFS is smaller than this many bytes.
const POINTER_BYTES: u64 = 1_024;
const SINGLE_BYTES_MAX: u64 = 128 << 10;

struct Entry {
    mode: u32,
    id: Box<str>,
    bytes: u64,
    is_pointer: bool,
}

impl Entry {
    fn check(&self, path: &str) -> Result<(), String> {
        let fault = match () {
            () if self.mode == SUBMODULE => "is a submodule",
            () if self.is_pointer => "is stored in Git LFS",
            () if path.contains(char::REPLACEMENT_CHARACTER) => "has a name that is not UTF-8",
            () => return Ok(()),
        };
        Err(format!("the app needs {path}, which {fault}, and a source cannot fetch that"))
    }
}

/// The files, links and submodules below a source's directory.
pub struct Tree(BTreeMap<String, Entry>);

impl Tree {
    /// Reads the listing of `fetch.sh`.
    pub(super) fn parse(listing: &[u8]) -> Option<Self> {
        let mut records = listing.split(|byte| *byte == 0).map(String::from_utf8_lossy);
        let mut all = BTreeMap::new();
        for record in records.by_ref().take_while(|record| !record.is_empty()) {
            let (facts, path) = record.split_once('\t')?;
            let [mode, _, id, bytes] = facts.split_whitespace().collect::<Vec<_>>()[..] else { return None };
            let mode = u32::from_str_radix(mode, 8).ok()?;
            all.insert(
                path.to_string(),
                Entry { mode, id: id.into(), bytes: bytes.parse().unwrap_or(0), is_pointer: false },
            );
        }
        for record in records {
            if let Some(entry) = record.split_once(':').and_then(|(_, path)| all.get_mut(path)) {
                entry.is_pointer = entry.bytes < POINTER_BYTES;
            }
        }
        Some(Self(all))
    }

    pub fn has_file(&self, path: &str) -> bool {
        self.0.contains_key(path)
    }

    /// The files in the top directory.
    pub fn top(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str).filter(|path| !path.contains('/'))
    }

    /// The entries in a directory, each with its path and its path in that directory.
    fn below(&self, directory: &str) -> impl Iterator<Item = (&str, &str, &Entry)> + use<'_> {
        let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
        let from = self.0.range(prefix.clone()..);
        from.map_while(move |(path, entry)| Some((path.as_str(), path.strip_prefix(prefix.as_str())?, entry)))
    }

    /// The entry at a path, or the one that the path leads through.
    fn at(&self, path: &str) -> Option<(&String, &Entry)> {
        let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
        ends.into_iter().find_map(|end| self.0.get_key_value(&path[..end]))
    }

    /// What must be read for a path, if anything. Fails if that would not be the real content.
    pub fn needed_for(&self, path: &str) -> Result<Option<String>, String> {
        if let Some((path, entry)) = self.at(path) {
            return entry.check(path).map(|()| Some(path.clone()));
        }
        self.below(path).try_for_each(|(path, _, entry)| entry.check(path))?;
        Ok(self.below(path).next().map(|_| path.into()))
    }

    /// Like [`Tree::context`], for an archive with one small file.
    pub fn single(&self, path: &str) -> Result<Option<String>, String> {
        let Some((found, entry)) = self.at(path) else { return Ok(None) };
        entry.check(found)?;
        if entry.bytes > SINGLE_BYTES_MAX {
            return Err(format!("{found} is larger than {} KiB", SINGLE_BYTES_MAX >> 10));
        }
        Ok((found == path).then(|| format!("{:o} {}\tfile\0", entry.mode, entry.id)))
    }

    /// The entries of Git's index that put a build's directory into the directory `number` of its archive.
    pub fn context(&self, directory: &str, ignore: &Ignore, number: usize) -> Result<String, String> {
        self.at(directory).map(|(path, entry)| entry.check(path)).transpose()?;
        self.below(directory)
            .next()
            .ok_or_else(|| format!("its context {directory} is not a directory of the commit"))?;
        let mut entries = String::new();
        for (path, inner, entry) in self.below(directory).filter(|(_, inner, _)| !ignore.excludes(inner)) {
            entry
                .check(path)
                .map_err(|fault| format!("{fault}; if the build does not use it, add it to .dockerignore"))?;
            entries += &format!("{:o} {}\t{number}/{inner}\0", entry.mode, entry.id);
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_submodule_or_a_pointer_that_the_app_needs_is_refused() {
        let records =
            ["100644 blob a  130\tart/logo", "160000 commit b  -\ttheme", "100755 blob c 9\tsrc/a b", "", "t:art/logo"];
        let tree = Tree::parse(records.join("\0").as_bytes()).unwrap();
        assert_eq!(["src", "sr"].map(|path| tree.needed_for(path)), [Ok(Some("src".into())), Ok(None)]);
        for (path, cause) in [("art", "LFS"), ("", "LFS"), ("theme", "submodule"), ("theme/css", "submodule")] {
            assert!(tree.needed_for(path).unwrap_err().contains(cause), "{path}");
            assert!(tree.context(path, &Ignore::default(), 0).unwrap_err().contains(cause), "{path}");
        }
        assert_eq!(tree.context("src", &Ignore::default(), 1).unwrap(), "100755 c\t1/a b\0");
    }
}
