//! Tests that images share a stored layer only where it is the same for each, also in stores of earlier releases.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use futures::StreamExt;
use futures::future::BoxFuture;
use rialto_node::executor::images::{Bytes, Fetch, Images, Naming, Settings};
use rialto_protocol::base::ids::PeerId;
use rialto_test_support::require_root;
use serde_json::{Value, json};
use tar::EntryType;

use super::registry::noise;
use super::support::*;

const STORE: &str = "executor/images";
const ROOMY: u64 = 0;
const FULL: u64 = u64::MAX;

fn settings(free_bytes_min: u64) -> Settings {
    let mut settings = Settings { free_bytes_min: Some(free_bytes_min), ..Default::default() };
    settings.registries.default = Some(String::new());
    settings
}

fn open(data: &Path, free_bytes_min: u64) -> Images {
    Images::with(data, settings(free_bytes_min)).unwrap()
}

fn import(images: &Images, name: &str, layers: &[Vec<u8>]) {
    images.import_folder(Naming::As(name), Layout::new().image(layers, json!({})).path()).unwrap();
}

/// Returns the directories that a task of the image gets, topmost first.
fn dirs(images: &Images, name: &str) -> Vec<PathBuf> {
    let (image, _lease) = images.shipped_layers(name).unwrap();
    image.layers.iter().map(|layer| image.store.join(layer)).collect()
}

fn stored_dirs(data: &Path) -> BTreeSet<PathBuf> {
    fs::read_dir(data.join(STORE).join("layers")).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// Returns the layers of an image whose `/data` belongs to `user`. The top layer omits that directory.
fn owned_by(user: u64) -> [Vec<u8>; 2] {
    let lower = Layer::new().entry(EntryType::Directory, "data", 0o700, user, b"", None);
    [lower.done(), Layer::new().file("data/seed", b"x").done()]
}

fn owner_of_data(images: &Images, name: &str) -> u32 {
    fs::metadata(dirs(images, name)[0].join("data")).unwrap().uid()
}

/// Returns an image whose only blob is `actual`, but whose configuration has the diff ID of `claimed`.
fn mislabelled(claimed: &[u8], actual: &[u8]) -> Layout {
    let layout = Layout::new().image(&[claimed.to_vec()], json!({}));
    let mut manifest = layout.manifest();
    manifest["layers"][0]["digest"] = layout.blob(actual).into();
    manifest["layers"][0]["size"] = actual.len().into();
    let manifest = manifest.to_string();

    let file = layout.path().join("index.json");
    let mut index: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    index["manifests"][0]["digest"] = layout.blob(manifest.as_bytes()).into();
    index["manifests"][0]["size"] = manifest.len().into();
    fs::write(file, index.to_string()).unwrap();
    layout
}

/// A peer that has one image.
struct Holder(Layout);

fn whole(bytes: Vec<u8>) -> io::Result<Bytes> {
    Ok(futures::stream::iter([Ok(bytes.into())]).boxed())
}

impl Fetch for Holder {
    fn manifest<'a>(&'a self, _: PeerId, _: &'a str) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(async move { whole(self.0.manifest().to_string().into_bytes()) })
    }

    fn blob<'a>(&'a self, _: PeerId, digest: &'a str) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(async move { whole(fs::read(self.0.path().join("blobs").join(digest.replace(':', "/")))?) })
    }
}

/// Returns the directory that release bb2a02a6 uses for a layer without hard links to lower layers.
fn released_dir(data: &Path, layer: &[u8]) -> PathBuf {
    data.join(STORE).join("layers").join(&hex(layer)[..32])
}

/// Makes the store that release bb2a02a6 has after importing `shop:1000` and then `shop:2000`. Returns the directory of
/// their shared top layer, in which `/data` has the first image's owner.
fn released_store(data: &Path) -> PathBuf {
    let images = open(data, ROOMY);
    import(&images, "shop:1000", &owned_by(1000));
    import(&images, "shop:2000", &owned_by(2000));
    let first = dirs(&images, "shop:1000").remove(0);
    let second = dirs(&images, "shop:2000").remove(0);

    let shared = released_dir(data, &owned_by(1000)[1]);
    let sum_of = |dir: &Path| data.join(STORE).join("sums").join(dir.file_name().unwrap());
    fs::rename(&first, &shared).unwrap();
    fs::rename(sum_of(&first), sum_of(&shared)).unwrap();
    fs::remove_dir_all(&second).unwrap();
    fs::remove_file(sum_of(&second)).unwrap();
    fs::remove_dir_all(data.join(STORE).join("records")).unwrap();
    shared
}

#[test]
fn an_omitted_directory_has_the_owner_from_its_own_image() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir_in("/dev/shm").unwrap();
    let images = open(data.path(), ROOMY);
    import(&images, "shop:1000", &owned_by(1000));
    import(&images, "shop:2000", &owned_by(2000));
    import(&images, "alone", &owned_by(0)[1..]);
    images.collect(None).unwrap();

    assert_eq!(["shop:1000", "shop:2000", "alone"].map(|name| owner_of_data(&images, name)), [1000, 2000, 0]);
}

#[test]
fn images_share_their_base_and_their_independent_layers() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir_in("/dev/shm").unwrap();
    let images = open(data.path(), ROOMY);
    for name in ["one", "two"] {
        let own = Layer::new().file(name, b"").done();
        let top = Layer::new().dir("app").file("app/main", b"x").done();
        import(&images, name, &[owned_by(1000), [own, top]].concat());
    }

    let [one, two] = ["one", "two"].map(|name| dirs(&images, name));
    let is_shared: Vec<bool> = one.iter().zip(&two).map(|(one, two)| one == two).collect();
    assert_eq!(is_shared, [true, false, true, true]);
    assert_eq!(stored_dirs(data.path()).len(), 5);
}

#[test]
fn a_hard_link_leaves_the_lower_layer_unchanged() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir_in("/dev/shm").unwrap();
    let images = open(data.path(), ROOMY);
    let base = Layer::new().dir("bin").entry(EntryType::Regular, "bin/su", 0o4750, 7, b"su", None).file("old", b"o");
    let top = Layer::new().hard_link("su", "bin/su").hard_link("new", "old").file(".wh.old", b"");
    import(&images, "linked", &[base.done(), top.done()]);

    let layers = dirs(&images, "linked");
    let found = |layer: usize, path: &str| fs::symlink_metadata(layers[layer].join(path)).unwrap();
    assert_eq!((found(1, "bin/su").nlink(), found(1, "old").nlink()), (1, 1));

    let link = found(0, "su");
    assert_eq!((link.ino(), link.nlink()), (found(0, "bin/su").ino(), 2));
    assert_eq!((link.mode() & 0o7777, link.uid(), link.mtime()), (0o4750, 7, 1_000_000_000));
    assert_eq!(fs::read(layers[0].join("new")).unwrap(), b"o");
    assert!(!found(0, "old").is_file(), "the whiteout still hides the original");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_false_diff_id_does_not_get_a_stored_layer() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir_in("/dev/shm").unwrap();
    let images = open(data.path(), ROOMY);
    let [other, known] = [b"other", b"known"].map(|text| Layer::new().file("version", text).done());
    import(&images, "other", std::slice::from_ref(&other));
    import(&images, "known", std::slice::from_ref(&known));

    // The store has the first blob already, and unpacks the last one during its download.
    let small = Layer::new().file("version", b"own").done();
    let large = Layer::new().file("version", &noise(1, 1 << 20)).done();
    for actual in [pack(0, &known), small, large] {
        let holder = Holder(mislabelled(&other, &actual));
        let pulled = images.pull("shop", &[PeerId([1; 32])], &holder).await;
        let imported = images.import_folder(Naming::As("shop"), holder.0.path());
        for error in [pulled.unwrap_err(), imported.unwrap_err()] {
            assert!(error.to_string().contains("but the image specifies"), "{error}");
        }
    }
    assert_eq!(images.list().len(), 2);

    // The same content in another compression is no false claim.
    images.import_folder(Naming::As("shop"), mislabelled(&other, &pack(1, &other)).path()).unwrap();
    assert_eq!(dirs(&images, "shop"), dirs(&images, "other"));
}

#[test]
fn stored_layers_count_for_the_size_limit() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir_in("/dev/shm").unwrap();
    let images = Images::with(data.path(), Settings { bytes_max: Some(1 << 20), ..settings(ROOMY) }).unwrap();
    let layers = [1_u8, 2].map(|seed| Layer::new().file("a", &vec![seed; 600 << 10]).done());
    import(&images, "base", &layers[..1]);

    let both = Layout::new().image(&layers, json!({}));
    let error = images.import_folder(Naming::As("both"), both.path()).unwrap_err().to_string();
    assert!(error.contains("--max-image-size"), "{error}");
    assert_eq!(stored_dirs(data.path()).len(), 1);
}

#[test]
fn images_of_the_released_layout_are_converted_from_their_blobs() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir_in("/dev/shm").unwrap();
    let shared = released_store(data.path());
    let images = open(data.path(), ROOMY);
    assert!(images.verify("shop:2000").unwrap());

    assert_eq!(owner_of_data(&images, "shop:2000"), 2000);
    assert_eq!(dirs(&images, "shop:2000")[1], released_dir(data.path(), &owned_by(2000)[0]));
    images.collect(None).unwrap();
    assert_eq!(fs::metadata(shared.join("data")).unwrap().uid(), 1000, "the other image still has this directory");

    assert_eq!(owner_of_data(&images, "shop:1000"), 1000);
    images.collect(None).unwrap();
    assert!(!shared.exists());
    assert_eq!(stored_dirs(data.path()).len(), 4);
}

#[test]
fn an_image_that_cannot_be_converted_keeps_its_released_layers() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir_in("/dev/shm").unwrap();
    let shared = released_store(data.path());
    assert_eq!(dirs(&open(data.path(), FULL), "shop:1000")[0], shared);

    let small = Images::with(data.path(), Settings { bytes_max: Some(100), ..settings(ROOMY) }).unwrap();
    assert_eq!(dirs(&small, "shop:1000")[0], shared);

    fs::remove_file(data.path().join(STORE).join("blobs/sha256").join(hex(&pack(1, &owned_by(1000)[1])))).unwrap();
    assert_eq!(dirs(&open(data.path(), ROOMY), "shop:1000")[0], shared);
}

#[test]
fn a_failed_conversion_leaves_the_image_usable() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir_in("/dev/shm").unwrap();
    let shared = released_store(data.path());
    let base = owned_by(1000)[0].clone();
    fs::remove_file(data.path().join(STORE).join("blobs/sha256").join(hex(&pack(0, &base)))).unwrap();

    // The other thread of a conversion has unpacked the top layer, which cannot be finalized without the base.
    let images = open(data.path(), ROOMY);
    let chain = hex(format!("sha256:{} sha256:{}", hex(&base), hex(&owned_by(1000)[1])).as_bytes());
    let unfinished = hex(format!("layout 2 sha256:{chain}").as_bytes());
    fs::write(data.path().join(STORE).join("unsettled").join(&unfinished[..32]), b"data").unwrap();
    fs::create_dir(data.path().join(STORE).join("layers").join(&unfinished[..32])).unwrap();

    for _ in 0..2 {
        assert_eq!(dirs(&images, "shop:1000")[0], shared);
    }
}

#[test]
fn a_lost_blob_does_not_stop_an_image_whose_blobs_all_have_records() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir_in("/dev/shm").unwrap();
    let shared = released_store(data.path());
    let images = open(data.path(), ROOMY);
    import(&images, "base", &owned_by(1000)[..1]);
    assert_eq!(owner_of_data(&images, "shop:2000"), 2000);

    fs::remove_file(data.path().join(STORE).join("blobs/sha256").join(hex(&pack(1, &owned_by(1000)[1])))).unwrap();
    assert_eq!(dirs(&images, "shop:1000")[0], shared);
}

#[test]
fn on_a_full_disk_only_the_first_task_reads_the_blobs() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir_in("/dev/shm").unwrap();
    let shared = released_store(data.path());
    let images = open(data.path(), FULL);
    assert_eq!(dirs(&images, "shop:1000")[0], shared);

    // A read would find the damage and delete the blob.
    let blob = data.path().join(STORE).join("blobs/sha256").join(hex(&pack(1, &owned_by(1000)[1])));
    fs::write(&blob, b"damaged").unwrap();
    assert_eq!(dirs(&images, "shop:1000")[0], shared);
    assert!(blob.exists());
}

#[tokio::test]
async fn a_damaged_layer_of_the_released_layout_is_repaired() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir_in("/dev/shm").unwrap();
    let shared = released_store(data.path());
    chown(shared.join("data/seed"), Some(5), None).unwrap();
    let images = open(data.path(), ROOMY);
    assert!(!images.verify("shop:2000").unwrap());

    images.repair("shop:2000", &[], &()).await.unwrap();
    assert!(images.verify("shop:2000").unwrap());
    assert_eq!(fs::metadata(dirs(&images, "shop:2000")[0].join("data/seed")).unwrap().uid(), 0);
}

#[test]
fn images_outlast_what_a_rollback_does_to_the_layers() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir_in("/dev/shm").unwrap();
    let images = open(data.path(), ROOMY);
    import(&images, "shop:2000", &owned_by(2000));

    // The released program collects the directory that it does not know, and unpacks the layer for another image.
    fs::remove_dir_all(&dirs(&images, "shop:2000")[0]).unwrap();
    let foreign = released_dir(data.path(), &owned_by(2000)[1]).join("data");
    fs::create_dir_all(&foreign).unwrap();
    chown(&foreign, Some(1000), None).unwrap();

    assert_eq!(owner_of_data(&open(data.path(), ROOMY), "shop:2000"), 2000);
}

/// The release recorded its images on this architecture.
#[cfg(target_arch = "x86_64")]
#[test]
fn the_recorded_store_of_bb2a02a6_serves_its_images_and_loses_no_file() {
    if !require_root() {
        return;
    }
    let recorded = tempfile::tempdir_in("/dev/shm").unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/../compat/releases/bb2a02a6/data.tar.gz");
    let mut tar = std::process::Command::new("tar");
    tar.args(["-xzf", archive, "-C"]).arg(recorded.path()).arg("m1/data/executor/images");
    assert!(tar.status().unwrap().success());

    let data = recorded.path().join("m1/data");
    let default = open(&data, ROOMY);
    let [research, studio] = ["research", "studio"].map(|namespace| default.in_namespace(namespace).unwrap());
    for (images, count) in [(default, 1), (research, 2), (studio, 3)] {
        let store = images.temporary_files().with_file_name("");
        let entries = || -> BTreeSet<PathBuf> {
            let dirs = ["names", "blobs/sha256", "layers", "sums"].map(|dir| fs::read_dir(store.join(dir)).unwrap());
            dirs.into_iter().flatten().map(|entry| entry.unwrap().path()).collect()
        };
        images.collect(None).unwrap();
        let before = entries();

        assert_eq!(images.list().len(), count);
        for image in images.list() {
            assert!(dirs(&images, &image.name).iter().all(|dir| before.contains(dir)), "{}", image.name);
            assert!(images.verify(&image.name).unwrap(), "{}", image.name);
        }

        // After a rollback, the released program finds what it left.
        images.collect(None).unwrap();
        assert_eq!(entries(), before);
    }
}
