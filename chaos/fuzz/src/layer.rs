//! Layer archives. Unpacking needs root, so `scripts/fuzz` makes the rest of the file system read-only.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;

use flate2::Compression;
use flate2::write::GzEncoder;
use rialto_node::executor::images::unpack_small_layer;
use tar::{Builder, EntryType, Header};

const BLOCK: usize = 512;

/// Unpacks the input next to another file. That file and its directory must stay as they are.
pub fn check(bytes: &[u8]) -> bool {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let outside = parent.path().join("outside");
    fs::write(&outside, "unchanged").expect("a file");
    let observe = || {
        let found = fs::symlink_metadata(&outside).expect("the file outside the layer still exists");
        (found.mode(), found.uid(), found.nlink(), found.modified().ok(), fs::read(&outside).ok())
    };
    let before = observe();
    let is_accepted = unpack_small_layer(&with_checksums(bytes), &parent.path().join("root")).is_ok();
    assert_eq!(observe(), before, "a file outside the layer changed");
    assert_eq!(fs::read_dir(parent.path()).expect("the directory").count(), 2, "a file was created outside the layer");
    is_accepted
}

/// Corrects the checksum of each header, which the fuzzer could not guess.
fn with_checksums(archive: &[u8]) -> Vec<u8> {
    let mut archive = archive.to_vec();
    for block in archive.chunks_exact_mut(BLOCK).filter(|block| block[257..].starts_with(b"ustar")) {
        let mut header = Header::from_byte_slice(block).clone();
        header.set_cksum();
        block.copy_from_slice(header.as_bytes());
    }
    archive
}

pub fn seeds() -> Vec<Vec<u8>> {
    let long = format!("dir/{}", "n".repeat(120));
    let mut builder = Builder::new(Vec::new());
    builder.append_pax_extensions([("SCHILY.xattr.user.a", &b"1"[..]), ("mtime", b"1.5")]).expect("a vector grows");
    for (kind, path, link) in [
        (EntryType::Directory, "dir", ""),
        (EntryType::Regular, "dir/file", ""),
        (EntryType::Regular, &long, ""),
        (EntryType::Symlink, "up", "../outside"),
        (EntryType::Link, "hard", "dir/file"),
        (EntryType::Fifo, "pipe", ""),
        (EntryType::Regular, ".wh.gone", ""),
        (EntryType::Regular, "dir/.wh..wh..opq", ""),
    ] {
        let content: &[u8] = if path == "dir/file" { b"content" } else { b"" };
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(content.len() as u64);
        header.set_link_name_literal(link).expect("the link is short");
        builder.append_data(&mut header, path, content).expect("a vector grows");
    }
    let plain = builder.into_inner().expect("a vector grows");
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&plain).expect("a vector grows");
    vec![gzip.finish().expect("a vector grows"), zstd::encode_all(&plain[..], 1).expect("a vector grows"), plain]
}
