//! Tests that a layer is unpacked during its download, and enters the store only once it is verified.

use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, io};

use futures::StreamExt;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use rialto_node::executor::images::{Bytes, Fetch, Images, Settings};
use rialto_protocol::base::ids::PeerId;
use rialto_test_support::require_root;
use serde_json::json;

use super::registry::noise;
use super::support::*;

const HOLDERS: [PeerId; 2] = [PeerId([1; 32]), PeerId([2; 32])];

/// Serves an image. The test feeds the first download of its layer.
struct Holders {
    layout: Layout,
    layer: Mutex<Option<Bytes>>,
}

impl Holders {
    fn read(&self, digest: &str) -> Vec<u8> {
        fs::read(self.layout.path().join("blobs").join(digest.replace(':', "/"))).unwrap()
    }

    fn layer_digest(&self) -> String {
        self.layout.manifest()["layers"][0]["digest"].as_str().unwrap().to_owned()
    }
}

fn whole(bytes: Vec<u8>) -> Bytes {
    futures::stream::iter([Ok(bytes.into())]).boxed()
}

impl Fetch for Holders {
    fn manifest<'a>(&'a self, _: PeerId, _: &'a str) -> BoxFuture<'a, io::Result<Bytes>> {
        Box::pin(async { Ok(whole(self.layout.manifest().to_string().into_bytes())) })
    }

    fn blob<'a>(&'a self, _: PeerId, digest: &'a str) -> BoxFuture<'a, io::Result<Bytes>> {
        let fed = self.layer.lock().unwrap().take_if(|_| digest == self.layer_digest());
        Box::pin(async { Ok(fed.unwrap_or_else(|| whole(self.read(digest)))) })
    }
}

/// Reads a file in each subdirectory that has it.
fn copies(dir: &Path, file: &str) -> Vec<Vec<u8>> {
    fs::read_dir(dir).unwrap().filter_map(|entry| fs::read(entry.unwrap().path().join(file)).ok()).collect()
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.expect(what);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unpacking_follows_a_download_however_that_ends() {
    if !require_root() {
        return;
    }
    for end in ["complete", "corrupt", "broken", "cancelled"] {
        let content = noise(1, 2 << 20);
        let layer = Layer::new().file("first", b"1").file("last", &content).done();
        let (feed, fed) = mpsc::unbounded();
        let holders =
            Holders { layout: Layout::new().plain().image(&[layer], json!({})), layer: Some(fed.boxed()).into() };
        let mut start = holders.read(&holders.layer_digest());
        let mut rest = start.split_off(1 << 20);
        let data = tempfile::tempdir().unwrap();
        let [incoming, layers] = ["incoming", "layers"].map(|name| data.path().join("executor/images").join(name));
        let mut settings = Settings { free_bytes_min: Some(0), ..Default::default() };
        settings.registries.default = Some(String::new());
        let images = Images::with(data.path(), settings).unwrap();

        feed.unbounded_send(Ok(start.into())).unwrap();
        let mut pull = Box::pin(images.pull("web", &HOLDERS, &holders));
        tokio::select! {
            ended = &mut pull => panic!("half of the layer is missing: {ended:?}"),
            () = until("the first file", || copies(&incoming, "layer/first") == [b"1"]) => {}
        }
        assert_eq!(fs::read_dir(&layers).unwrap().count(), 0);
        rest[0] ^= u8::from(end == "corrupt");
        match end {
            "cancelled" => pull = Box::pin(images.pull("web", &HOLDERS, &holders)),
            "broken" => feed.unbounded_send(Err(io::ErrorKind::ConnectionReset.into())).unwrap(),
            _ => feed.unbounded_send(Ok(rest.into())).unwrap(),
        }
        pull.await.unwrap();
        assert!(copies(&layers, "last") == [content], "{end}");
        until("no temporary file", || fs::read_dir(&incoming).unwrap().count() == 0).await;
    }
}
