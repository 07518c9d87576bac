//! Flips bits in the image store. Damage must be repaired or refused by name, and never served.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use rialto_node::executor::images::{Bytes, Fetch, Images, Naming};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::TaskReport;
use rialto_test_support::{require_program, require_root};
use serde_json::json;

use super::support::*;
use crate::executor::support::*;

const NEIGHBOUR: [PeerId; 1] = [PeerId([1; 32])];

/// Serves another machine's blobs.
struct Neighbour(Images);

impl Fetch for Neighbour {
    fn manifest<'a>(&'a self, _: PeerId, _: &'a str) -> BoxFuture<'a, std::io::Result<Bytes>> {
        Box::pin(async { Err(std::io::ErrorKind::NotFound.into()) })
    }

    fn blob<'a>(&'a self, _: PeerId, digest: &'a str) -> BoxFuture<'a, std::io::Result<Bytes>> {
        Box::pin(async move {
            let bytes = fs::read(self.0.blob(digest).ok_or(std::io::ErrorKind::NotFound)?)?;
            Ok(futures::stream::iter([Ok(bytes.into())]).boxed())
        })
    }
}

/// Returns the regular files below a directory with their contents.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap().flatten() {
        match entry.file_type().unwrap() {
            kind if kind.is_dir() => all.extend(files(&entry.path())),
            kind if kind.is_file() => drop(all.insert(entry.path(), fs::read(entry.path()).unwrap())),
            _ => {}
        }
    }
    all
}

fn flip(file: &Path, bit: usize) {
    let mut bytes = fs::read(file).unwrap();
    let at = bit / 8 % bytes.len();
    bytes[at] ^= 1 << (bit % 8);
    fs::write(file, bytes).unwrap();
}

#[tokio::test]
async fn random_bit_flips_are_repaired_and_never_served() {
    if !require_root() {
        return;
    }
    let layer = |name: &str| Layer::new().dir("data").file(&format!("data/{name}"), name.repeat(50).as_bytes()).done();
    let layout = Layout::new().image(&["gzip", "zstd", "plain"].map(layer), json!({"Env": ["MODE=safe"]}));
    // Use tmpfs: each repair syncs the file system.
    let [data, other] = [(); 2].map(|()| tempfile::tempdir_in("/dev/shm").unwrap());
    let [images, neighbour] = [&data, &other].map(|dir| Images::open(dir.path()).unwrap());
    let info = images.import_folder(Naming::As("web"), layout.path()).unwrap();
    neighbour.import_folder(Naming::As("web"), layout.path()).unwrap();
    let (manifest, config) = (images.manifest("web").unwrap(), images.configuration("web").unwrap());
    let (neighbour, original) = (Neighbour(neighbour), files(data.path()));
    assert_eq!(original.len(), 15, "a name, five blobs, and three layers with a file, a checksum and a record");
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut random = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 16) as usize
    };
    for round in 0..rialto_test_support::quick_or_full(200, 1_000) {
        let (file, bit) = (original.keys().nth(random() % original.len()).unwrap(), random());
        let case = format!("bit {bit} of {}", file.display());
        flip(file, bit);
        let images = Images::open(data.path()).unwrap();
        let is_blob = file.parent().unwrap().ends_with("sha256");
        let digest = format!("sha256:{}", file.file_name().unwrap().display());
        // Each way of reading a blob must find the damage by itself.
        match round % 3 {
            0 if is_blob => assert_eq!(images.blob(&digest), None, "{case}"),
            1 if is_blob => {
                let served = images.blob_of("web", &digest, original[file].len() as u64).unwrap();
                let chunks: Vec<_> = served.collect().await;
                assert!(chunks.iter().all(Result::is_err), "{case}");
            }
            _ => {}
        }
        assert_eq!(images.list(), std::slice::from_ref(&info), "{case}");
        assert!(images.manifest("web").is_none_or(|read| read == manifest), "{case}");
        assert!(images.configuration("web").is_none_or(|read| read == config), "{case}");
        let is_complete = images.verify("web").unwrap();
        // A record is made again from its blob, so the image is complete without it.
        let is_record = file.parent().unwrap().ends_with("records");
        assert_eq!(is_complete, is_record || file.ends_with("web.json"), "{case}");
        if is_blob {
            let error = images.repair("web", &[], &()).await.unwrap_err().to_string();
            assert!(error.contains(file.to_str().unwrap()) && error.contains("rialto image import"), "{case}: {error}");
        }
        images.repair("web", &NEIGHBOUR, &neighbour).await.unwrap();
        images.collect(Some(Duration::ZERO)).unwrap();
        assert!(files(data.path()) == original, "{case}");
    }
}

#[tokio::test]
async fn a_store_of_the_first_release_gains_checksums() {
    if !require_root() {
        return;
    }
    let (data, layout) = (tempfile::tempdir().unwrap(), Layout::new());
    let layout = layout.image(&[Layer::new().file("a", b"x").done()], json!({}));
    let info = Images::open(data.path()).unwrap().import_folder(Naming::As("shop/web"), layout.path()).unwrap();
    let (store, current) = (data.path().join("executor/images"), files(data.path()));
    let name = store.join("names/shop+web.json");
    let (digest, bytes, ring) = (&info.digest, info.bytes, info.layers[0]);
    let old =
        format!(r#"{{"name":"shop/web","digest":"{digest}","bytes":{bytes},"layers":[{ring}],"origin":"import"}}"#);
    fs::write(&name, old).unwrap();
    fs::remove_dir_all(store.join("sums")).unwrap();
    let images = Images::open(data.path()).unwrap();
    assert!(images.verify("shop/web").unwrap());
    assert!(files(data.path()) == current);

    // Garbage collection keeps the data of a name that is damaged beyond correction.
    (0..3).for_each(|byte| flip(&name, 8 * (30 + byte)));
    assert_eq!(images.list(), []);
    images.collect(None).unwrap();
    assert_eq!(files(data.path()).len(), current.len());
    let error = images.repair("shop/web", &[], &()).await.unwrap_err().to_string();
    assert!(error.contains("shop+web.json is damaged"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_never_starts_from_damaged_files() {
    if !containers_run() || !require_program("busybox") {
        return;
    }
    let busybox = fs::read("/bin/busybox").unwrap();
    let base = Layer::new().entry(tar::EntryType::Regular, "busybox", 0o755, 0, &busybox, None).done();
    let layout = Layout::new().image(&[base, Layer::new().file("word", b"intact").done()], json!({"Env": ["A=b"]}));
    let other = tempfile::tempdir().unwrap();
    let neighbour = Images::open(other.path()).unwrap();
    let info = neighbour.import_folder(Naming::As("web"), layout.path()).unwrap();
    let mut peer = Peer::fetching(std::sync::Arc::new(Neighbour(neighbour))).await;
    peer.images().import_folder(Naming::As("web"), layout.path()).unwrap();
    let (store, manifest) = (peer.data.path().join("executor/images"), layout.manifest());
    let blob = |digest: &serde_json::Value| store.join("blobs/sha256").join(&digest.as_str().unwrap()[7..]);
    let (config, layer) = (blob(&manifest["config"]["digest"]), blob(&manifest["layers"][1]["digest"]));
    let word = files(&store).into_keys().find(|file| file.ends_with("word")).unwrap();
    let task = |holders: &[PeerId]| {
        let mut spec = of_image("web", &["/busybox", "sh", "-c", "echo $A; /busybox cat /word"]);
        (spec.image_digest, spec.image_at) = (Some(info.digest.clone()), holders.to_vec());
        spec
    };
    let manifest = blob(&json!(info.digest));
    for (damaged, holders) in
        [(vec![&word], &[][..]), (vec![&manifest], &NEIGHBOUR[..]), (vec![&config, &layer, &word], &NEIGHBOUR[..])]
    {
        damaged.iter().for_each(|file| flip(file, 8 * 40));
        assert_eq!(peer.run(task(holders)).await, (0, "b\nintact".into()), "{damaged:?}");
    }
    // Without another copy, the unpacked layer still serves. When that is damaged too, the error names the file.
    flip(&layer, 8 * 40);
    assert!(!peer.images().verify("web").unwrap());
    assert_eq!(peer.run(task(&[])).await.1, "b\nintact");
    flip(&word, 0);
    let claim = peer.start(task(&[]));
    let report = peer.ended(claim).await;
    assert!(matches!(&report, TaskReport::Failed { reason } if reason.contains(layer.to_str().unwrap())), "{report:?}");
    peer.images().import_folder(Naming::As("web"), layout.path()).unwrap();
    assert_eq!(peer.run(task(&[])).await.1, "b\nintact");
    peer.close().await;
}
