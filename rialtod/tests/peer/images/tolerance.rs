//! Tests unusual images and archives that containerd or Docker accepts.

use std::fs;

use super::support::mock::{Mock, serving};
use super::support::*;
use rialto_node::executor::images::{Images, Naming, Settings};
use rialto_test_support::require_root;
use serde_json::{Value, json};

const OWN: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
const NARROW: &str = if cfg!(target_arch = "aarch64") { "arm" } else { "386" };

fn layer(text: &str) -> Vec<u8> {
    Layer::new().file("which", text.as_bytes()).done()
}

fn config(architecture: &str, layers: &[&[u8]]) -> Vec<u8> {
    let ids: Vec<String> = layers.iter().map(|layer| format!("sha256:{}", hex(layer))).collect();
    json!({"architecture": architecture, "os": "linux", "rootfs": {"diff_ids": ids}}).to_string().into_bytes()
}

/// Imports an archive into a new store, and returns the digests of the image's unpacked layers.
fn imported(archive: &[u8]) -> Result<Vec<String>, String> {
    let data = tempfile::tempdir().unwrap();
    let images = Images::open(data.path()).unwrap();
    images.import(Naming::As("web"), archive).map_err(|error| error.to_string())?;
    Ok(images.configuration("web").unwrap().layers.iter().map(|layer| layer.hex()).collect())
}

#[test]
fn a_docker_archive_may_use_any_names_and_links() {
    if !require_root() {
        return;
    }
    let layer = layer("x");
    let names = ["./layer0.tar", "parts//soft", "parts/hard", "blobs/sha256/top.tar"];
    let listing = json!([{"config": "meta/image", "layers": names}]);

    let archive = Layer::new()
        .file("./meta/image", &config(OWN, &[&layer[..]; 4]))
        .file("layer0.tar", &layer)
        .link("parts/soft", "../layer0.tar")
        .hard_link("parts/hard", "./layer0.tar")
        .file("blobs/sha256/top.tar", &layer)
        .file("manifest.json", listing.to_string().as_bytes());
    assert_eq!(imported(&archive.done()).unwrap(), vec![hex(&layer); 4]);
}

#[test]
fn a_32_bit_image_is_chosen_only_without_a_native_one() {
    if !require_root() {
        return;
    }
    let both = Layout::new().index(&[(NARROW, layer("narrow")), (OWN, layer("own"))]);
    assert_eq!(imported(&both.archive()).unwrap(), [hex(&layer("own"))]);

    let narrow = Layout::new().index(&[("s390x", layer("other")), (NARROW, layer("narrow"))]);
    assert_eq!(imported(&narrow.archive()).unwrap(), [hex(&layer("narrow"))]);
}

/// Returns a layout whose index lists an image with this platform, although its configuration names `s390x`.
fn mislabelled(platform: Value) -> Layout {
    let layout = Layout::new();
    let descriptor = |bytes: &[u8]| json!({"digest": layout.blob(bytes), "size": bytes.len()});
    let layer = layer("x");
    let manifest = json!({"config": descriptor(&config("s390x", &[&layer[..]])), "layers": [descriptor(&layer)]});

    let mut entry = descriptor(manifest.to_string().as_bytes());
    entry["platform"] = platform;
    let index = descriptor(json!({"manifests": [entry]}).to_string().as_bytes());
    fs::write(layout.path().join("index.json"), json!({"manifests": [index]}).to_string()).unwrap();
    layout
}

#[tokio::test]
async fn an_index_entry_overrides_the_architecture_of_the_configuration() {
    if !require_root() {
        return;
    }
    for (platform, runs) in [(json!({"os": "linux", "architecture": OWN}), true), (Value::Null, false)] {
        let layout = mislabelled(platform);
        let registry = Mock::start(serving(&layout)).await;
        let data = tempfile::tempdir().unwrap();
        let images = Images::with(data.path(), Settings { free_bytes_min: Some(0), ..Default::default() }).unwrap();

        let pulled = images.pull(&registry.image(), &[], &()).await.map_err(|error| error.to_string());
        for error in [pulled.err(), imported(&layout.archive()).err()] {
            assert_eq!(error.is_none(), runs, "{error:?}");
            assert!(error.is_none_or(|error| error.contains("built for s390x")));
        }
    }
}

#[test]
fn an_unsupported_compression_is_named() {
    assert!(imported(b"\xfd7zXZ\0 and the rest").unwrap_err().starts_with("xz compression"));
    assert!(imported(b"BZh91AY&SY and the rest").unwrap_err().starts_with("bzip2 compression"));
}
