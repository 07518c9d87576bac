//! Iterates over the entries of a tar archive, applying their GNU and PAX extensions.
//!
//! The `tar` crate reads long names and extended headers into memory without a limit, and expands sparse files without
//! a limit. This module assembles its raw headers within limits.

use std::ffi::OsStr;
use std::io::{self, Read, Take};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use tar::{EntryType, Header};

use super::ImageError;
use super::tar_sparse::SparseMap;

/// The size limit of all extension headers for one entry.
const EXTENSION_BYTES_MAX: u64 = 1 << 20;
/// An entry's content is padded to whole blocks.
const BLOCK_BYTES: u64 = 512;

/// The error for sparse entries. Images do not contain them; `tar` creates them only on request.
const SPARSE: &str = "it contains a sparse file; create it without --sparse";

/// The metadata of one archive entry.
#[derive(Clone, Debug)]
pub struct TarEntry {
    pub path: PathBuf,
    /// The target, for links only.
    pub link: Option<PathBuf>,
    pub kind: EntryType,
    pub mode: u32,
    pub uid: u64,
    pub gid: u64,
    /// The modification time: seconds since 1970, and nanoseconds.
    pub date: (i64, i64),
    /// The major and minor number, for devices only.
    pub device: (u32, u32),
    /// Extended attributes, in the archive's order.
    pub attributes: Vec<(String, Vec<u8>)>,
}

/// The extension headers that precede an entry.
#[derive(Default)]
struct Extensions {
    bytes: u64,
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    uid: Option<u64>,
    gid: Option<u64>,
    size: Option<u64>,
    date: Option<(i64, i64)>,
    attributes: Vec<(String, Vec<u8>)>,
    /// Whether the entry is a sparse file in the PAX format 1.0.
    is_sparse: bool,
    /// The path and the size of that file. They take precedence over `path` and `size`, which describe the entry.
    sparse_path: Option<Vec<u8>>,
    sparse_size: Option<u64>,
}

/// Calls `each` for every entry, and rejects sparse files. The callback need not read all of the content.
pub fn read<E: From<ImageError>>(
    archive: &mut impl Read,
    mut each: impl FnMut(TarEntry, &mut dyn Read) -> Result<(), E>,
) -> Result<(), E> {
    visit(archive, false, |member, _, content| each(member, content))
}

/// Like [`read`], but passes a sparse file as a regular one with its map. Its content omits the holes.
pub fn read_sparse<E: From<ImageError>>(
    archive: &mut impl Read,
    each: impl FnMut(TarEntry, Option<SparseMap>, &mut dyn Read) -> Result<(), E>,
) -> Result<(), E> {
    visit(archive, true, each)
}

fn visit<E: From<ImageError>>(
    archive: &mut impl Read,
    allows_sparse: bool,
    mut each: impl FnMut(TarEntry, Option<SparseMap>, &mut dyn Read) -> Result<(), E>,
) -> Result<(), E> {
    let mut extensions = Extensions::default();
    while let Some(header) = next_header(archive).map_err(broken)? {
        let is_gnu_sparse = header.entry_type() == EntryType::GNUSparse;
        let (is_pax_sparse, sparse_size) = (extensions.is_sparse, extensions.sparse_size);
        if !allows_sparse && (is_gnu_sparse || is_pax_sparse) {
            return Err(invalid(SPARSE).into());
        }
        let size = extensions.size_of(&header)?;
        let mut map = is_gnu_sparse.then(|| SparseMap::read_gnu(&header, archive)).transpose().map_err(broken)?;
        let mut blocks = archive.by_ref().take(size.checked_next_multiple_of(BLOCK_BYTES).unwrap_or(u64::MAX));
        let mut content = blocks.by_ref().take(size);
        if let Some(member) = extensions.process(&header, &mut content)? {
            if is_pax_sparse {
                let size = sparse_size.ok_or_else(|| invalid("a sparse file has no size"))?;
                map = Some(SparseMap::read_pax(size, &mut content).map_err(broken)?);
            }
            each(member, map, &mut content)?;
        }
        io::copy(&mut content, &mut io::sink()).map_err(broken)?;
        let is_whole = content.limit() == 0;
        let padding = io::copy(&mut blocks, &mut io::sink()).map_err(broken)?;
        // `umoci insert` writes layers without the last padding. Unlike a backup, an image has digests that show a cut.
        let is_unpadded_end = is_whole && padding == 0 && !allows_sparse;
        if blocks.limit() > 0 && !is_unpadded_end {
            return Err(invalid("it ends in the middle of an entry").into());
        }
    }
    extensions.end().map_err(E::from)
}

/// Reads the next header. Returns `None` at the end of the archive.
fn next_header(archive: &mut impl Read) -> io::Result<Option<Header>> {
    // The `tar` crate would skip ahead by the header's own size field, so give it one header at a time.
    let mut archive = tar::Archive::new(archive);
    let entry = archive.entries()?.raw(true).next().transpose()?;
    Ok(entry.map(|entry| entry.header().clone()))
}

impl Extensions {
    /// Returns the size of the content after a header.
    ///
    /// For 8 GiB or more, the header has zero and the preceding PAX header has the size. Conflicting sizes are
    /// rejected: readers disagree on which one applies, and so they would see different entries.
    fn size_of(&self, header: &Header) -> Result<u64, ImageError> {
        // Links, directories and devices have no content, whatever the header claims. Other readers agree.
        let own = match header.entry_type() {
            EntryType::Link
            | EntryType::Symlink
            | EntryType::Directory
            | EntryType::Char
            | EntryType::Block
            | EntryType::Fifo => 0,
            _ => header.entry_size().map_err(broken)?,
        };
        let is_open = own == 0 && header.entry_type().is_file();
        match self.size {
            Some(size) if size != own && !is_open => Err(invalid("an entry has two different sizes")),
            size => Ok(size.unwrap_or(own)),
        }
    }

    /// Processes one header. Stores an extension header, or returns the entry that the header describes.
    fn process(&mut self, header: &Header, content: &mut Take<impl Read>) -> Result<Option<TarEntry>, ImageError> {
        match header.entry_type() {
            EntryType::GNULongName => self.path = Some(self.name(content)?),
            EntryType::GNULongLink => self.link = Some(self.name(content)?),
            EntryType::XHeader => self.extend(content)?,
            EntryType::XGlobalHeader => drop(self.read(content)?),
            _ => return std::mem::take(self).member(header).map(Some),
        }
        Ok(None)
    }

    fn end(&self) -> Result<(), ImageError> {
        match self.bytes {
            0 => Ok(()),
            _ => Err(invalid("it ends before the entry that its last extension header describes")),
        }
    }

    fn read(&mut self, content: &mut Take<impl Read>) -> Result<Vec<u8>, ImageError> {
        // Some readers drop a PAX size if another header precedes its entry.
        if self.size.is_some() {
            return Err(invalid("a PAX size is not directly followed by its entry"));
        }
        self.bytes = self.bytes.saturating_add(content.limit()).saturating_add(1);
        if self.bytes > EXTENSION_BYTES_MAX {
            return Err(invalid("the extension headers of an entry are too large"));
        }
        let mut bytes = Vec::new();
        content.read_to_end(&mut bytes).map_err(broken)?;
        Ok(bytes)
    }

    fn name(&mut self, content: &mut Take<impl Read>) -> Result<Vec<u8>, ImageError> {
        let mut name = self.read(content)?;
        while name.last() == Some(&0) {
            name.pop();
        }
        Ok(name)
    }

    /// Parses a PAX extended header.
    fn extend(&mut self, content: &mut Take<impl Read>) -> Result<(), ImageError> {
        let bytes = self.read(content)?;
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let (key, value, further) = record(rest).ok_or_else(|| invalid("an extended header is malformed"))?;
            rest = further;
            let number = || std::str::from_utf8(value).ok()?.parse::<u64>().ok();
            match key {
                b"path" => self.path = Some(value.to_vec()),
                b"linkpath" => self.link = Some(value.to_vec()),
                b"uid" => self.uid = Some(number().ok_or_else(|| invalid("a UID is not a number"))?),
                b"gid" => self.gid = Some(number().ok_or_else(|| invalid("a GID is not a number"))?),
                b"size" => self.size = Some(number().ok_or_else(|| invalid("a size is not a number"))?),
                b"mtime" => self.date = std::str::from_utf8(value).ok().and_then(date),
                _ if key.starts_with(b"GNU.sparse.") => {
                    self.is_sparse = true;
                    match (&key[b"GNU.sparse.".len()..], value) {
                        (b"major", b"1") | (b"minor", b"0") => {}
                        (b"name", _) => self.sparse_path = Some(value.to_vec()),
                        (b"realsize", _) => self.sparse_size = number(),
                        _ => return Err(invalid(SPARSE)),
                    }
                }
                _ => {
                    let attribute = key.strip_prefix(b"SCHILY.xattr.").and_then(|key| std::str::from_utf8(key).ok());
                    if let Some(attribute) = attribute {
                        self.attributes.push((attribute.to_owned(), value.to_vec()));
                    }
                }
            }
        }
        Ok(())
    }

    fn member(self, header: &Header) -> Result<TarEntry, ImageError> {
        let fields = header.as_old();
        let name = self.sparse_path.or(self.path).unwrap_or_else(|| header.path_bytes().into());
        let kind = match header.entry_type() {
            EntryType::GNUSparse => EntryType::Regular,
            // The V7 format has no type for directories, and marks them with a final slash.
            _ if fields.linkflag == [0] && name.ends_with(b"/") => EntryType::Directory,
            kind => kind,
        };

        let link = self.link.or_else(|| header.link_name_bytes().map(Into::into));
        let is_link = kind.is_symlink() || kind.is_hard_link();
        let number = |number: io::Result<Option<u32>>| number.ok().flatten().unwrap_or(0);
        let seconds = header.mtime().ok().and_then(|seconds| i64::try_from(seconds).ok()).unwrap_or(0);
        Ok(TarEntry {
            path: path(&name)?,
            link: link.filter(|_| is_link).map(|link| path(&link)).transpose()?,
            kind,
            mode: zero_if_blank(&fields.mode, header.mode()).map_err(broken)?,
            uid: self.uid.map_or_else(|| zero_if_blank(&fields.uid, header.uid()), Ok).map_err(broken)?,
            gid: self.gid.map_or_else(|| zero_if_blank(&fields.gid, header.gid()), Ok).map_err(broken)?,
            date: self.date.unwrap_or((seconds, 0)),
            device: (number(header.device_major()), number(header.device_minor())),
            attributes: self.attributes,
        })
    }
}

/// Reads a blank numeric field as 0, as other readers do.
fn zero_if_blank<T: Default>(field: &[u8], parsed: io::Result<T>) -> io::Result<T> {
    if field.iter().all(|byte| matches!(*byte, 0 | b' ')) { Ok(T::default()) } else { parsed }
}

fn path(bytes: &[u8]) -> Result<PathBuf, ImageError> {
    if bytes.contains(&0) {
        return Err(invalid("a path contains a NUL byte"));
    }
    Ok(OsStr::from_bytes(bytes).into())
}

/// Parses the first PAX record, `LENGTH KEY=VALUE` and a newline. Returns the key, the value and the remaining bytes.
///
/// The length is authoritative, because a value may contain newlines. The `tar` crate's parser does not handle those.
fn record(bytes: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let blank = bytes.iter().take(20).position(|byte| *byte == b' ')?;
    let length: usize = std::str::from_utf8(&bytes[..blank]).ok()?.parse().ok()?;
    let (record, further) = bytes.split_at_checked(length)?;
    let record = record.get(blank + 1..)?.strip_suffix(b"\n")?;
    let equals = record.iter().position(|byte| *byte == b'=')?;
    Some((&record[..equals], &record[equals + 1..], further))
}

/// Parses a time such as `1700000000.123456789`. The fraction is optional.
fn date(text: &str) -> Option<(i64, i64)> {
    let (seconds, rest) = text.split_once('.').unwrap_or((text, ""));
    let nanos: String = rest.chars().chain(std::iter::repeat('0')).take(9).collect();
    Some((seconds.parse().ok()?, nanos.parse::<u32>().ok()?.into()))
}

fn invalid(what: &str) -> ImageError {
    ImageError::Invalid(format!("cannot read the archive: {what}"))
}

fn broken(error: io::Error) -> ImageError {
    ImageError::Invalid(format!("cannot read the archive: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads an archive with an entry whose content looks like another header. The entry's header has the size `own`,
    /// and one PAX header precedes it for each size in `extensions`.
    fn seen(extensions: &str, kind: EntryType, own: u64) -> Result<Vec<String>, ImageError> {
        let header = |kind, path, size| {
            let mut header = Header::new_ustar();
            header.set_entry_type(kind);
            header.set_path(path).unwrap();
            header.set_size(size);
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            header.set_cksum();
            header
        };
        let mut archive = tar::Builder::new(Vec::new());
        for size in extensions.split(' ') {
            archive.append_pax_extensions([("size", size.as_bytes())]).unwrap();
        }
        let inner = header(EntryType::Regular, "inner", 0);
        archive.append(&header(kind, "outer", own), &inner.as_bytes()[..]).unwrap();
        archive.append(&header(EntryType::Regular, "next", 0), io::empty()).unwrap();
        let archive = archive.into_inner().unwrap();
        let mut seen = Vec::new();
        read(&mut &archive[..], |member, content| -> Result<(), ImageError> {
            let bytes = io::copy(content, &mut io::sink())?;
            seen.push(format!("{} {bytes}", member.path.display()));
            Ok(())
        })?;
        Ok(seen)
    }

    #[test]
    fn the_pax_size_applies_when_the_header_has_none() {
        let file = EntryType::Regular;
        assert_eq!(seen("512", file, 0).unwrap(), ["outer 512", "next 0"]);
        assert_eq!(seen("500", file, 0).unwrap(), ["outer 500", "next 0"]);
        assert_eq!(seen("512", file, 512).unwrap(), ["outer 512", "next 0"]);
    }

    #[test]
    fn conflicting_sizes_are_rejected() {
        let (file, dir) = (EntryType::Regular, EntryType::Directory);
        // A PAX header with the size 11 is itself 11 bytes long.
        for (extensions, kind, own) in [("512", file, 1), ("0", file, 512), ("512", dir, 0), ("11 11", file, 0)] {
            assert!(seen(extensions, kind, own).is_err(), "{extensions}, {kind:?} of {own}");
        }
    }

    #[test]
    fn a_v7_directory_with_blank_numbers_is_read() {
        let mut header = Header::new_old();
        header.as_old_mut().name[..2].copy_from_slice(b"d/");
        header.as_old_mut().gid = [b' '; 8];
        header.set_size(0);
        header.set_cksum();

        let mut seen = Vec::new();
        read(&mut &header.as_bytes()[..], |member, _| -> Result<(), ImageError> {
            seen.push((member.kind, member.uid, member.gid));
            Ok(())
        })
        .unwrap();
        assert_eq!(seen, [(EntryType::Directory, 0, 0)]);
    }

    #[test]
    fn a_pax_record_is_delimited_by_its_length() {
        assert_eq!(record(b"8 a=b\nc\n5 x=\n"), Some((&b"a"[..], &b"b\nc"[..], &b"5 x=\n"[..])));
        for bad in ["", "x", "5", "5 a=b", "99 a=b\n", "0 a=b\n", "3 \n", "6 ab\n\n", "99999999999999999999 a=b\n"] {
            assert_eq!(record(bad.as_bytes()), None, "{bad:?}");
        }
    }

    #[test]
    fn dates_have_fractions() {
        assert_eq!(date("17"), Some((17, 0)));
        assert_eq!(date("17.5"), Some((17, 500_000_000)));
        assert_eq!(date("17.0000000019"), Some((17, 1)));
        assert_eq!(date("-3.25"), Some((-3, 250_000_000)));
        assert_eq!((date("x"), date("1.x")), (None, None));
    }
}
