//! Tests garbage collection, eviction, and the election of one peer to pull from the registry.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use rialto_node::executor::images::{Bytes, Digest, Fetch, Images, Naming, PullElection, Settings};
use rialto_protocol::base::ids::PeerId;
use rialto_test_support::require_root;
use serde_json::json;

use super::support::registry::{Access, Proxy, Registry, registry_runs};
use super::support::*;
use crate::executor::support::*;

fn shared() -> Vec<u8> {
    Layer::new().file("shared", &[7; 20_000]).done()
}

/// Returns an image with two layers, one of which all images share.
fn image(seed: u8) -> Layout {
    Layout::new().image(&[shared(), Layer::new().file("own", &[seed; 100_000]).done()], json!({}))
}

fn count(data: &Path, dir: &str) -> usize {
    fs::read_dir(data.join("executor/images").join(dir)).unwrap().count()
}

#[test]
fn unreferenced_data_is_collected() {
    if !require_root() {
        return;
    }
    let data = tempfile::tempdir().unwrap();
    let images = Images::open(data.path()).unwrap();
    let mut changes = images.changes();
    for seed in 1..=2 {
        images.import_folder(Naming::As(&format!("web:{seed}")), image(seed).path()).unwrap();
    }
    assert!(changes.has_changed().unwrap());
    changes.borrow_and_update();
    assert_eq!((count(data.path(), "layers"), count(data.path(), "blobs/sha256")), (3, 7));
    let freed = images.remove("web:1").unwrap().unwrap();
    assert_eq!(freed.images[0].name, "web:1");
    assert!(freed.bytes > 100_000, "{freed:?}");
    assert!(changes.has_changed().unwrap());
    assert_eq!((count(data.path(), "layers"), count(data.path(), "blobs/sha256")), (2, 4));
    assert_eq!(images.remove("web:1").unwrap(), None);
    // An image with two names is deleted with the second one.
    images.import_folder(Naming::As("other"), image(2).path()).unwrap();
    assert!(images.remove("web:2").unwrap().is_some());
    assert_eq!(count(data.path(), "layers"), 2);
    // Reassigning a name leaves its old layers to the collector.
    images.import_folder(Naming::As("other"), image(3).path()).unwrap();
    assert_eq!(count(data.path(), "layers"), 3);
    assert!(images.collect(None).unwrap().bytes > 100_000);
    assert_eq!((count(data.path(), "layers"), images.list().len()), (2, 1));
    assert_eq!(images.collect(Some(Duration::ZERO)).unwrap().images, [], "an imported image cannot be pulled again");
    assert_eq!(count(data.path(), "incoming"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_task_keeps_its_image() {
    if !containers_run() || !rialto_test_support::require_program("busybox") {
        return;
    }
    let mut peer = Peer::new().await;
    let busybox = fs::read("/bin/busybox").unwrap();
    let layer = Layer::new().dir("bin").entry(tar::EntryType::Regular, "bin/busybox", 0o755, 0, &busybox, None);
    let layer =
        layer.link("bin/sh", "busybox").link("bin/cat", "busybox").link("bin/sleep", "busybox").file("word", b"here");
    let layout = Layout::new().image(&[layer.done()], json!({"Env": ["PATH=/bin"]}));
    peer.images().import_folder(Naming::As("busy"), layout.path()).unwrap();
    let script = "trap 'cat /word; exit 0' TERM; echo up; while :; do sleep 0.05; done";
    let claim = peer.start(of_image("busy", &["sh", "-c", script]));
    peer.line(claim, "up").await;
    assert!(peer.images().remove("busy").unwrap().is_some());
    // The compressed layer stays too, because a restart of the task may need it.
    assert_eq!((count(peer.data.path(), "layers"), count(peer.data.path(), "blobs/sha256")), (1, 3));
    peer.stop(claim, GRACE_MS);
    peer.ended(claim).await;
    assert!(peer.output(claim).await.ends_with("here"));
    assert!(peer.images().collect(None).unwrap().bytes > 1_000);
    assert_eq!((count(peer.data.path(), "layers"), count(peer.data.path(), "blobs/sha256")), (0, 0));
    peer.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn low_disk_space_evicts_only_images_that_can_be_pulled_again() {
    if !registry_runs() || !require_root() {
        return;
    }
    let registry = Registry::start(Access::Open);
    registry.push(image(1).path(), "one:1", false);
    registry.push(image(2).path(), "two:1", false);
    let data = tempfile::tempdir().unwrap();
    // Never evict, however full this machine's disk is.
    let content = Settings { free_bytes_min: Some(0), ..Default::default() };
    let images = Images::with(data.path(), content).unwrap();
    images.import_folder(Naming::As("imported"), image(3).path()).unwrap();
    let name = |repository: &str| format!("{}/{repository}:1", registry.address);
    for repository in ["one", "two"] {
        images.pull(&name(repository), &[], &()).await.unwrap();
    }
    assert!(images.relieve(0).unwrap().images.is_empty(), "the disk has enough space");
    // Open the same directory, but require more free space than any disk has.
    let settings = Settings { free_bytes_min: Some(u64::MAX), ..Default::default() };
    let short = Images::with(data.path(), settings).unwrap();
    let given: Vec<_> = short.relieve(0).unwrap().images.into_iter().map(|image| image.name).collect();
    assert_eq!(given, [name("one"), name("two")], "least recently used first");
    assert_eq!((short.list().len(), count(data.path(), "layers")), (1, 2));
    // Eviction by age.
    images.pull(&name("one"), &[], &()).await.unwrap();
    assert!(images.collect(Some(Duration::from_secs(3600))).unwrap().images.is_empty());
    assert_eq!(images.collect(Some(Duration::ZERO)).unwrap().images.len(), 1);
}

/// The image stores of several peers that can reach each other.
#[derive(Default)]
struct Cluster {
    stores: Mutex<BTreeMap<PeerId, Images>>,
    election: PullElection,
}

/// One peer's client for the other stores.
struct ClusterFetch {
    me: PeerId,
    cluster: Arc<Cluster>,
}

impl Fetch for ClusterFetch {
    fn manifest<'a>(&'a self, _: PeerId, _: &'a str) -> BoxFuture<'a, std::io::Result<Bytes>> {
        Box::pin(async { Err(std::io::ErrorKind::NotFound.into()) })
    }

    fn blob<'a>(&'a self, _: PeerId, _: &'a str) -> BoxFuture<'a, std::io::Result<Bytes>> {
        Box::pin(async { Err(std::io::ErrorKind::NotFound.into()) })
    }

    fn blob_of<'a>(
        &'a self,
        from: PeerId,
        image: &'a str,
        digest: &'a str,
        bytes: u64,
    ) -> BoxFuture<'a, std::io::Result<Bytes>> {
        Box::pin(async move {
            let store =
                self.cluster.stores.lock().unwrap().get(&from).cloned().ok_or(std::io::ErrorKind::NotConnected)?;
            store.blob_of(image, digest, bytes).map_err(std::io::Error::other)
        })
    }

    fn turn<'a>(&'a self, digest: &'a Digest, failed: Option<PeerId>) -> BoxFuture<'a, Option<PeerId>> {
        let fetcher = self.cluster.election.take(digest, self.me, failed);
        Box::pin(async move { Some(fetcher).filter(|fetcher| *fetcher != self.me) })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_peers_cost_the_registry_one_pull() {
    if !registry_runs() || !containers_run() {
        return;
    }
    let noise = |seed: u64| {
        let mut state = seed | 1;
        // A layer exceeds the download's write buffer, so peers also stream it before it is complete.
        let bytes: Vec<u8> = (0..150_000)
            .map(|_| {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                state as u8
            })
            .collect();
        Layer::new().file(&format!("noise{seed}"), &bytes).done()
    };
    let layers: Vec<_> = (1..=8).map(noise).collect();
    let registry = Registry::start(Access::Open);
    // Compress all layers with gzip. Otherwise the push would recompress them and change their digests.
    let layout = Layout::new().plain().image(&layers, json!({"Cmd": ["/nothing"]}));
    registry.push(layout.path(), "web:1", false);
    let proxy = Proxy::to(registry.address, u64::MAX).await;
    let name = format!("{}/web:1", proxy.address);
    let manifest = layout.manifest();
    for has_died in [false, true] {
        let cluster = Arc::new(Cluster::default());
        if has_died {
            // A dead peer was elected for every blob.
            let layers = manifest["layers"].as_array().unwrap().iter().chain([&manifest["config"]]);
            for digest in layers.filter_map(|blob| Digest::parse(blob["digest"].as_str()?)) {
                cluster.election.take(&digest, PeerId([99; 32]), None);
            }
        }
        let mut peers = Vec::new();
        for n in 0..10 {
            let me = PeerId([n; 32]);
            let peer = Peer::fetching(Arc::new(ClusterFetch { me, cluster: cluster.clone() })).await;
            cluster.stores.lock().unwrap().insert(me, peer.images());
            peers.push(peer);
        }
        let before = proxy.answered();
        let claims: Vec<_> = peers.iter().map(|peer| peer.start(of_image(&name, &[]))).collect();
        let mut size = 0;
        for (peer, claim) in peers.iter_mut().zip(claims) {
            // The program does not exist; only the pull matters.
            assert!(exited(127)(&peer.ended(claim).await));
            size = peer.images().get(&name).unwrap().bytes;
            assert_eq!(count(peer.data.path(), "layers"), 8);
        }
        let asked = proxy.answered() - before;
        // Manifests and response headers add little.
        assert!(asked * 10 < size * 11, "{has_died}: downloaded {asked} bytes for an image of {size}");
        for peer in peers {
            peer.close().await;
        }
    }
}
