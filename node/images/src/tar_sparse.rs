//! The maps of sparse files in tar archives.
//!
//! A backup uses the GNU format, whose map is a part of the entry's header. A restore also reads the PAX format 1.0,
//! which `tar --sparse --xattrs` writes, and whose map precedes the entry's data.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use tar::{Builder, EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

/// The maximum number of extents of one file. A backup stores the holes after the last one as zeros.
const EXTENTS_MAX: usize = 1 << 21;
/// A file with less than this in holes is stored whole, which every tar program can read.
const HOLE_BYTES_MIN: u64 = 64 << 10;
const BLOCK_BYTES: usize = 512;

/// The parts of a file that hold data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SparseMap {
    /// The file's size, including its holes.
    size: u64,
    /// The offset and the length of each part, in ascending order.
    extents: Vec<(u64, u64)>,
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the map of a sparse file is malformed")
}

impl SparseMap {
    /// Finds the data in the first `size` bytes of a file, and rewinds it. Returns `None` if it has few holes.
    pub fn of(mut file: &File, size: u64) -> io::Result<Option<Self>> {
        if file.metadata()?.blocks().saturating_mul(512).saturating_add(HOLE_BYTES_MIN) > size {
            return Ok(None);
        }
        let seek = |offset: u64, whence| match lseek(file, offset as i64, whence) {
            Ok(found) => Ok((found as u64).min(size)),
            // There is no more data, or a task has shortened the file.
            Err(Errno::ENXIO) => Ok(size),
            Err(errno) => Err(io::Error::from(errno)),
        };
        let (mut extents, mut end) = (Vec::new(), 0);
        while end < size {
            // Tar programs expect whole blocks. A file that ends in a hole gets an empty last extent.
            let data = seek(end, Whence::SeekData)?;
            let start = if data < size { data - data % BLOCK_BYTES as u64 } else { size };
            end = if extents.len() + 1 < EXTENTS_MAX { seek(data, Whence::SeekHole)? } else { size };
            end = end.max(data + 1).next_multiple_of(BLOCK_BYTES as u64).min(size);
            extents.push((start, end - start));
        }
        file.rewind()?;
        let map = Self { size, extents };
        Ok((map.stored_bytes() + HOLE_BYTES_MIN <= size).then_some(map))
    }

    fn stored_bytes(&self) -> u64 {
        self.extents.iter().map(|(_, length)| length).sum()
    }

    /// Adds the file to an archive. The entry has the mapped size, even if the file grows or shrinks meanwhile.
    pub fn append(
        &self,
        archive: &mut Builder<impl Write>,
        mut header: Header,
        path: &std::path::Path,
        mut file: &File,
    ) -> io::Result<()> {
        header.set_entry_type(EntryType::GNUSparse);
        header.set_size(self.stored_bytes());
        let gnu = header.as_gnu_mut().ok_or_else(|| io::Error::other("a sparse entry needs a GNU header"))?;
        let mut left = &self.extents[..];
        gnu.set_real_size(self.size);
        left = fill(&mut gnu.sparse, left);
        gnu.set_is_extended(!left.is_empty());
        archive.append_data(&mut header, path, io::empty())?;
        let output = archive.get_mut();
        while !left.is_empty() {
            let mut block = GnuExtSparseHeader::new();
            left = fill(block.sparse_mut(), left);
            block.set_is_extended(!left.is_empty());
            output.write_all(block.as_bytes())?;
        }
        for (offset, length) in &self.extents {
            file.seek(SeekFrom::Start(*offset))?;
            io::copy(&mut file.chain(io::repeat(0)).take(*length), output)?;
        }
        let padding = self.stored_bytes().next_multiple_of(BLOCK_BYTES as u64) - self.stored_bytes();
        output.write_all(&[0; BLOCK_BYTES][..padding as usize])
    }

    /// Writes an entry's content into an empty file.
    pub fn extract(&self, content: &mut dyn Read, to: &mut File) -> io::Result<()> {
        for (offset, length) in &self.extents {
            to.seek(SeekFrom::Start(*offset))?;
            io::copy(&mut Read::take(&mut *content, *length), to)?;
        }
        to.set_len(self.size)
    }

    /// Reads the map of a GNU header, and the blocks after the header that continue it.
    pub(crate) fn read_gnu(header: &Header, archive: &mut impl Read) -> io::Result<Self> {
        let gnu = header.as_gnu().ok_or_else(malformed)?;
        let mut map = Self { size: gnu.real_size()?, extents: Vec::new() };
        map.push_all(&gnu.sparse)?;
        let mut is_extended = gnu.is_extended();
        while is_extended {
            let mut block = GnuExtSparseHeader::new();
            archive.read_exact(block.as_mut_bytes())?;
            map.push_all(block.sparse())?;
            is_extended = block.is_extended();
        }
        map.stored_in(header.entry_size()?)
    }

    /// Reads the map at the start of a PAX entry: the number of extents and then the extents, one number on each line.
    pub(crate) fn read_pax(size: u64, content: &mut io::Take<impl Read>) -> io::Result<Self> {
        let (mut block, mut at) = ([0; BLOCK_BYTES], BLOCK_BYTES);
        let mut number = || -> io::Result<u64> {
            let mut value = 0u64;
            for digits in 0..=20 {
                if at == BLOCK_BYTES {
                    content.read_exact(&mut block)?;
                    at = 0;
                }
                at += 1;
                value = match block[at - 1] {
                    b'\n' if digits > 0 => return Ok(value),
                    digit @ b'0'..=b'9' => {
                        let next = value.checked_mul(10).and_then(|tens| tens.checked_add((digit - b'0').into()));
                        next.ok_or_else(malformed)?
                    }
                    _ => break,
                };
            }
            Err(malformed())
        };
        let mut map = Self { size, extents: Vec::new() };
        for _ in 0..number()? {
            map.push(number()?, number()?)?;
        }
        map.stored_in(content.limit())
    }

    fn push_all(&mut self, fields: &[GnuSparseHeader]) -> io::Result<()> {
        let mut used = fields.iter().filter(|field| !field.is_empty());
        used.try_for_each(|field| self.push(field.offset()?, field.length()?))
    }

    fn push(&mut self, offset: u64, length: u64) -> io::Result<()> {
        let start = self.extents.last().map_or(0, |(offset, length)| offset + length);
        if offset < start || offset.checked_add(length).is_none_or(|end| end > self.size) {
            return Err(malformed());
        }
        if self.extents.len() >= EXTENTS_MAX {
            return Err(io::Error::other(format!("a sparse file has more than {EXTENTS_MAX} extents")));
        }
        self.extents.push((offset, length));
        Ok(())
    }

    /// Checks that the extents are exactly the entry's content.
    fn stored_in(self, bytes: u64) -> io::Result<Self> {
        if self.stored_bytes() == bytes { Ok(self) } else { Err(malformed()) }
    }
}

/// Writes the first extents into the fields of a header, and returns the others.
fn fill<'a>(fields: &mut [GnuSparseHeader], extents: &'a [(u64, u64)]) -> &'a [(u64, u64)] {
    for (field, (offset, length)) in fields.iter_mut().zip(extents) {
        field.set_offset(*offset);
        field.set_length(*length);
    }
    extents.get(fields.len()..).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::path::Path;
    use std::process::Command;

    use super::*;
    use crate::{ImageError, tar_entries};

    /// Beyond the 8 GiB that the octal fields of a header can hold.
    const SIZE: u64 = 20 << 30;

    /// More offsets than a header and one further block can list.
    fn offsets() -> impl Iterator<Item = u64> {
        (0..40).map(|index| index * (500 << 20) + 7)
    }

    fn sparse_file(path: &Path) -> File {
        let file = File::options().read(true).write(true).create_new(true).open(path).unwrap();
        offsets().for_each(|offset| file.write_all_at(&offset.to_be_bytes(), offset).unwrap());
        file.set_len(SIZE).unwrap();
        file
    }

    fn assert_is_copy(file: &File) {
        let found = file.metadata().unwrap();
        assert!(found.len() == SIZE && found.blocks() * 512 < 256 << 20, "{found:?}");
        for offset in offsets() {
            let mut bytes = [0; 8];
            file.read_exact_at(&mut bytes, offset).unwrap();
            assert_eq!(bytes, offset.to_be_bytes());
        }
    }

    /// Extracts the only entry of an archive.
    fn extracted(mut archive: &[u8]) -> Result<File, ImageError> {
        let mut file = tempfile::tempfile().unwrap();
        tar_entries::read_sparse(&mut archive, |entry, map, content| -> Result<(), ImageError> {
            assert_eq!((entry.path.as_path(), entry.kind), (Path::new("disk"), EntryType::Regular));
            Ok(map.expect("a sparse entry").extract(content, &mut file)?)
        })?;
        Ok(file)
    }

    fn archive_of(map: &SparseMap, file: &File) -> Vec<u8> {
        let (mut archive, mut header) = (Builder::new(Vec::new()), Header::new_gnu());
        header.set_metadata(&file.metadata().unwrap());
        archive.append_pax_extensions([("comment", &b"as before a file with attributes"[..])]).unwrap();
        map.append(&mut archive, header, Path::new("disk"), file).unwrap();
        archive.into_inner().unwrap()
    }

    #[test]
    fn holes_survive_in_both_directions_with_gnu_tar() {
        let dir = tempfile::tempdir().unwrap();
        let tar = |arguments: &[&str]| {
            let output = Command::new("tar").current_dir(dir.path()).args(arguments).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            output.stdout
        };
        let file = sparse_file(&dir.path().join("disk"));
        for format in ["--format=gnu", "--format=posix"] {
            assert_is_copy(&extracted(&tar(&["--sparse", format, "-cf", "-", "disk"])).unwrap());
        }
        let archive = archive_of(&SparseMap::of(&file, SIZE).unwrap().unwrap(), &file);
        assert_is_copy(&extracted(&archive).unwrap());
        std::fs::remove_file(dir.path().join("disk")).unwrap();
        std::fs::write(dir.path().join("backup.tar"), archive).unwrap();
        tar(&["-xf", "backup.tar"]);
        assert_is_copy(&File::open(dir.path().join("disk")).unwrap());
    }

    #[test]
    fn a_file_with_few_holes_has_no_map() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[1; 100_000]).unwrap();
        file.set_len(110_000).unwrap();
        assert_eq!(SparseMap::of(&file, 110_000).unwrap(), None);
    }

    #[test]
    fn malformed_maps_are_rejected() {
        let file = tempfile::tempfile().unwrap();
        for extents in [vec![(1024, 512), (0, 512)], vec![(0, 1024), (512, 512)], vec![(4096, 512)]] {
            assert!(extracted(&archive_of(&SparseMap { size: 4096, extents }, &file)).is_err());
        }
        for text in ["", "x\n", "1\n0\n", "1\n0\n9\n", "99999999999999999999\n", "1\n1\n18446744073709551615\n"] {
            let mut block = text.as_bytes().to_vec();
            block.resize(BLOCK_BYTES, 0);
            assert!(SparseMap::read_pax(4096, &mut block.as_slice().take(512)).is_err(), "{text:?}");
        }
    }
}
