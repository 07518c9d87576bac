//! Tests that invalid and malicious archives are rejected with a reason and leave nothing behind.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::support::*;
use rialto_node::executor::images::{ImageError, Images, Naming, Settings};
use rialto_test_support::require_root;
use serde_json::json;
use tar::EntryType;

/// The unpack limits for these tests.
const BYTES_MAX: u64 = 8 << 20;
const ENTRIES_MAX: u64 = 500;

/// Asserts that the import fails with the message `wanted` and leaves nothing behind.
fn refused(what: &str, archive: &[u8], wanted: &str) {
    let data = tempfile::tempdir().unwrap();
    let settings = Settings { bytes_max: Some(BYTES_MAX), entries_max: Some(ENTRIES_MAX), ..Default::default() };
    let images = Images::with(data.path(), settings).unwrap();
    let error = images.import(Naming::As("bad"), archive).unwrap_err();
    assert!(matches!(error, ImageError::Invalid(_)), "{what}: {error:?}");
    assert!(error.to_string().contains(wanted), "{what}: {wanted:?} in {error}");
    assert!(images.list().is_empty(), "{what}");
    for left in ["incoming", "layers", "names", "unsettled", "partial"] {
        let left_over = fs::read_dir(data.path().join("executor/images").join(left)).unwrap().count();
        assert_eq!(left_over, 0, "{what}: {left}");
    }
}

fn image_of(layer: Vec<u8>) -> Vec<u8> {
    Layout::new().image(&[layer], json!({})).archive()
}

fn good() -> Layout {
    Layout::new().image(&[Layer::new().file("a", b"x").done()], json!({}))
}

/// Returns a valid layout with one file replaced or removed.
fn with(path: &str, bytes: Option<&[u8]>) -> Vec<u8> {
    let layout = good();
    match bytes {
        Some(bytes) => fs::write(layout.path().join(path), bytes).unwrap(),
        None => fs::remove_file(layout.path().join(path)).unwrap(),
    }
    layout.archive()
}

fn cut(mut archive: Vec<u8>, of: usize) -> Vec<u8> {
    archive.truncate(archive.len() / of);
    archive
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    pack(0, bytes)
}

/// Returns this many zeros, compressed with gzip.
fn zeros(bytes: usize) -> Vec<u8> {
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    let block = vec![0; 1 << 20];
    (0..bytes >> 20).for_each(|_| packed.write_all(&block).unwrap());
    packed.finish().unwrap()
}

/// Returns a tar header without its content.
fn header(kind: EntryType, name: &str, size: u64) -> Vec<u8> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_cksum();
    header.as_bytes().to_vec()
}

/// Returns a PAX record.
fn pax_record(key: &str, value: &str) -> Vec<u8> {
    let rest = format!(" {key}={value}\n");
    let mut length = rest.len() + 1;
    while length.to_string().len() + rest.len() != length {
        length = length.to_string().len() + rest.len();
    }
    format!("{length}{rest}").into_bytes()
}

#[test]
fn invalid_archives_are_rejected() {
    if !require_root() {
        return;
    }
    let blob = |bytes: &[u8]| format!("blobs/sha256/{}", hex(bytes));
    let docker = |manifest: serde_json::Value| Layer::new().file("manifest.json", manifest.to_string().as_bytes());
    let id = "0".repeat(64);
    let a_blob = |layout: &Layout| {
        let first = fs::read_dir(layout.path().join("blobs/sha256")).unwrap().flatten().next().unwrap();
        format!("blobs/sha256/{}", first.file_name().to_str().unwrap())
    };
    let cases: Vec<(&str, Vec<u8>, &str)> = vec![
        ("rubbish", b"rubbish".to_vec(), "cannot read"),
        ("nothing", Vec::new(), "oci-layout"),
        ("upwards", Layer::new().file("../oci-layout", b"{}").done(), "points outside"),
        ("absolute", Layer::new().file("/etc/oci-layout", b"{}").done(), "points outside"),
        ("link", Layer::new().link("index.json", "/etc/shadow").done(), "link"),
        ("hard link", Layer::new().hard_link("index.json", "/etc/shadow").done(), "link"),
        ("device", Layer::new().entry(EntryType::Char, "index.json", 0o666, 0, b"", None).done(), "not a regular file"),
        ("fifo", Layer::new().entry(EntryType::Fifo, "index.json", 0o666, 0, b"", None).done(), "not a regular file"),
        ("no digest", Layer::new().file("blobs/sha256/x", b"{}").done(), "is not a SHA-256 digest"),
        ("a digest upwards", Layer::new().file("blobs/sha256/..", b"{}").done(), "points outside"),
        ("wrong digest", Layer::new().file(&blob(b"a"), b"b").done(), "has the digest"),
        ("torn index", with("index.json", Some(b"{")), "index"),
        ("no layout", with("oci-layout", None), "oci-layout"),
        ("other layout", with("oci-layout", Some(br#"{"imageLayoutVersion":"2.0"}"#)), "version"),
        ("endless document", with("index.json", Some(&vec![b' '; 5 << 20])), "larger"),
        (
            "missing blob",
            {
                let layout = good();
                let blob = a_blob(&layout);
                fs::remove_file(layout.path().join(blob)).unwrap();
                layout.archive()
            },
            "",
        ),
        ("half", cut(good().archive(), 2), ""),
        ("half of a gzip", cut(gzip(&good().archive()), 2), ""),
        (
            "too many",
            {
                let mut layer = Layer::new();
                for n in 0..10_001 {
                    layer = layer.file(&format!("x{n}"), b"");
                }
                layer.done()
            },
            "more than",
        ),
        ("docker without its files", docker(json!([{"Config": format!("{id}.json"), "Layers": []}])).done(), "lacks"),
        ("docker by a path", docker(json!([{"Config": "../../etc/shadow", "Layers": []}])).done(), "lacks"),
        ("docker of nothing", docker(json!([])).done(), "no image"),
        ("docker's link outside", docker(json!([])).link(&format!("{id}/layer.tar"), "/etc/shadow").done(), "link"),
        (
            "docker's link to nothing",
            docker(json!([{"Config": format!("{id}.json"), "Layers": [format!("{id}/layer.tar")]}]))
                .file(&format!("{id}.json"), b"{}")
                .link(&format!("{id}/layer.tar"), &format!("../{id}.tar"))
                .done(),
            "lacks",
        ),
    ];
    for (what, archive, wanted) in cases {
        refused(what, &archive, wanted);
    }
}

#[test]
fn layers_cannot_write_outside_their_directory() {
    if !require_root() {
        return;
    }
    let outside = tempfile::tempdir().unwrap();
    fs::write(outside.path().join("kept"), b"kept").unwrap();
    let target = outside.path().to_str().unwrap();
    let up = "../../../../../../../..";
    let pax =
        |key: &str, value: &str| Layer::new().entry(EntryType::XHeader, "pax", 0o644, 0, &pax_record(key, value), None);
    let cases: Vec<(&str, Layer, &str)> = vec![
        ("upwards", Layer::new().file("../../escaped", b"x"), "points outside"),
        ("down and up", Layer::new().file("a/../../escaped", b"x"), "points outside"),
        ("upwards by an extension", pax("path", "../escaped").file("a", b"x"), "points outside"),
        // These go through a symlink from an earlier entry. Its target does not exist within the layer.
        ("link, then file", Layer::new().link("door", target).file("door/escaped", b"x"), "door"),
        ("link upwards, then dir", Layer::new().link("door", &format!("{up}/tmp")).dir("door/escaped"), "door"),
        ("link of a link", Layer::new().link("one", target).link("two", "one").file("two/escaped", b"x"), "two"),
        ("link through a dir", Layer::new().dir("a").link("a/b", target).file("a/b/escaped", b"x"), "a/b"),
        ("magic link", Layer::new().link("proc", "/proc/self/root").file("proc/tmp/escaped", b"x"), "proc"),
        ("circle", Layer::new().link("a", "b").link("b", "a").file("a/x", b"x"), "a/x"),
        ("hard link outside", Layer::new().hard_link("shadow", "/etc/shadow"), "shadow:"),
        ("hard link upwards", Layer::new().hard_link("shadow", &format!("{up}/etc/shadow")), "points outside"),
        ("hard link through a link", Layer::new().link("etc", "/etc").hard_link("shadow", "etc/shadow"), "shadow"),
        ("hard link of a dir", Layer::new().dir("dir").hard_link("dir2", "dir"), "points to a directory"),
        ("hard link to nothing", Layer::new().hard_link("a", "b"), "a:"),
        ("hard link without a target", Layer::new().entry(EntryType::Link, "a", 0o644, 0, b"", None), "has no target"),
        ("linkpath by an extension", pax("linkpath", "/etc/shadow").hard_link("a", "b"), "a:"),
        ("owner beyond numbers", pax("uid", "4294967295").file("a", b"x"), "owner"),
        ("a size that lies", pax("size", "5").file("a", b"x"), "two different sizes"),
        ("sparse", Layer::new().entry(EntryType::GNUSparse, "a", 0o644, 0, b"", None), "sparse"),
        ("sparse by an extension", pax("GNU.sparse.realsize", "99999999999").file("a", b"x"), "sparse"),
        ("an extension of nothing", pax("path", "a"), "ends before"),
    ];
    for (what, layer, wanted) in cases {
        refused(what, &image_of(layer.done()), wanted);
        let left: Vec<_> = fs::read_dir(outside.path()).unwrap().flatten().map(|entry| entry.file_name()).collect();
        assert_eq!(left, ["kept"], "{what}");
    }
    // A whiteout below a link has nothing to hide, and must not follow the link.
    for whiteout in ["door/.wh.kept", "door/.wh.absent", "door/.wh..wh..opq"] {
        let data = tempfile::tempdir().unwrap();
        let image = image_of(Layer::new().link("door", target).file(whiteout, b"").done());
        Images::open(data.path()).unwrap().import(Naming::As("good"), &image[..]).unwrap();

        let left: Vec<_> = fs::read_dir(outside.path()).unwrap().flatten().map(|entry| entry.file_name()).collect();
        assert_eq!(left, ["kept"], "{whiteout}");
        let marks = rialto_node_base::sys::xattr::read_if(&fs::File::open(target).unwrap(), |name| {
            name.starts_with("trusted.overlay.")
        });
        assert!(marks.unwrap().is_empty(), "{whiteout}");
    }
    // Some builders write absolute names, which are relative to the layer's root.
    let own =
        Layer::new().file(&format!("{target}/kept"), b"own").entry(EntryType::GNULongName, "l", 0, 0, b"/long\0", None);
    let data = tempfile::tempdir().unwrap();
    Images::open(data.path()).unwrap().import(Naming::As("good"), &image_of(own.file("a", b"x").done())[..]).unwrap();
    let layers = data.path().join("executor/images/layers");
    let layer = fs::read_dir(layers).unwrap().next().unwrap().unwrap().path();
    assert_eq!(fs::read(layer.join(target.trim_start_matches('/')).join("kept")).unwrap(), b"own");
    assert_eq!(fs::read(layer.join("long")).unwrap(), b"x");
    assert_eq!(fs::read(outside.path().join("kept")).unwrap(), b"kept");
    refused("no tar", &image_of(vec![0x41; 4096]), "");
    refused("torn", &image_of(cut(Layer::new().file("a", &[7; 4096]).done(), 3)), "");
    refused("torn in a header", &image_of(header(EntryType::Regular, "a", 0)[..100].to_vec()), "");
}

#[test]
fn decompression_bombs_are_rejected() {
    if !require_root() {
        return;
    }
    let many = |count: u64| {
        let layer = (0..count).fold(Layer::new(), |layer, n| layer.file(&format!("f{n}"), b""));
        layer.done()
    };
    // A layer may not unpack to more than the image limit, whatever its headers claim.
    let bomb = |mut head: Vec<u8>, tail: usize| {
        head.extend(vec![0; tail]);
        head
    };
    let path = "d/".repeat(ENTRIES_MAX as usize) + "f";
    let deep = Layer::new().entry(EntryType::GNULongName, "l", 0, 0, path.as_bytes(), None).file("f", b"");
    let cases: Vec<(&str, Vec<u8>, &str)> = vec![
        ("one large file", bomb(header(EntryType::Regular, "a", 2 * BYTES_MAX), 2 * BYTES_MAX as usize), "more bytes"),
        ("bytes behind the end", bomb(Layer::new().file("a", b"x").done(), 16 << 20), "more bytes"),
        ("more entries than may be", many(ENTRIES_MAX + 1), "more entries"),
        ("more dirs than may be, by one path", deep.done(), "more entries"),
        (
            "a long name without an end",
            bomb(header(EntryType::GNULongName, "l", 2 << 20), 4 << 20),
            "of an entry are too large",
        ),
        (
            "a long link without an end",
            bomb(header(EntryType::GNULongLink, "l", 2 << 20), 4 << 20),
            "of an entry are too large",
        ),
        (
            "an extension without an end",
            bomb(header(EntryType::XHeader, "x", 2 << 20), 4 << 20),
            "of an entry are too large",
        ),
        ("a global one", bomb(header(EntryType::XGlobalHeader, "g", 2 << 20), 4 << 20), "of an entry are too large"),
        ("an extension of exabytes", header(EntryType::XHeader, "x", 1 << 60), "of an entry are too large"),
        (
            "many extensions of one member",
            {
                let one = bomb(header(EntryType::XHeader, "x", 512 << 10), 512 << 10);
                [one.clone(), one.clone(), one].concat()
            },
            "",
        ),
    ];
    for (what, layer, wanted) in cases {
        refused(what, &image_of(layer), wanted);
    }
    // The sum over all layers counts.
    let layers: Vec<_> = (0..3).map(|seed| Layer::new().file("a", &vec![seed; 3 << 20]).done()).collect();
    refused("three layers", &Layout::new().image(&layers, json!({})).archive(), "more bytes");
    let layers: Vec<_> = (0..3)
        .map(|seed| {
            let layer = Layer::new().dir(&format!("d{seed}"));
            (0..200).fold(layer, |layer, n| layer.file(&format!("f{n}"), b"")).done()
        })
        .collect();
    refused("three layers of entries", &Layout::new().image(&layers, json!({})).archive(), "more entries");
    // The archive itself expands a thousandfold and contains no image.
    refused("zeros", &zeros(rialto_test_support::quick_or_full(64 << 20, 1 << 30)), "oci-layout");
}

/// The blob matches its digest, but the image's configuration names a different layer.
#[test]
fn a_layer_with_the_wrong_diff_id_is_rejected() {
    if !require_root() {
        return;
    }
    let layout = good();
    let read = |path: &Path| serde_json::from_slice::<serde_json::Value>(&fs::read(path).unwrap()).unwrap();
    let mut manifest = layout.manifest();
    let layer = Layer::new().file("a", b"not what was promised").done();
    manifest["layers"][0]["digest"] = layout.blob(&layer).into();
    manifest["layers"][0]["size"] = layer.len().into();
    let manifest = serde_json::to_vec(&manifest).unwrap();
    let mut index = read(&layout.path().join("index.json"));
    index["manifests"][0]["digest"] = layout.blob(&manifest).into();
    index["manifests"][0]["size"] = manifest.len().into();
    fs::write(layout.path().join("index.json"), serde_json::to_vec(&index).unwrap()).unwrap();
    refused("another layer", &layout.archive(), "but the image specifies sha256");
}

/// Device 0:0 would be an overlayfs whiteout.
#[test]
fn device_files_are_unpacked_but_cannot_be_whiteouts() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir().unwrap();
    let images = Images::open(data.path()).unwrap();
    let layer = Layer::new()
        .dir("dev")
        .device(EntryType::Char, "dev/mem", (1, 1))
        .device(EntryType::Block, "dev/sda", (8, 0))
        .device(EntryType::Char, "dev/hidden", (0, 0))
        .file("dev/file", b"x");
    images.import(Naming::As("devices"), &image_of(layer.done())[..]).unwrap();
    let layers = fs::read_dir(data.path().join("executor/images/layers")).unwrap().flatten();
    let files = layers.flat_map(|layer| fs::read_dir(layer.path().join("dev")).unwrap().flatten());
    let mut found: Vec<_> = files.map(|file| (file.file_name(), file.metadata().unwrap().rdev())).collect();
    found.sort();
    assert_eq!(found, [("file".into(), 0), ("mem".into(), 0x101), ("sda".into(), 0x800)]);
}
