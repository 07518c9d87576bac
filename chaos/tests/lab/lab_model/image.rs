//! Builds the tasks' image. All builds share a layer with BusyBox, and each has a layer with its number.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rialto_chaos::netns::run;
use serde_json::{Value, json};

/// The tag of every build.
pub const TAG: &str = "recorder:latest";

/// Writes the OCI layout of a build below `folder`, and returns its path. A damaged one has a layer with wrong bytes.
pub fn build(folder: &Path, number: u32, is_damaged: bool) -> Result<PathBuf> {
    let (layout, base, top) = (folder.join("layout"), folder.join("base"), folder.join("top"));
    if !base.exists() {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let busybox = std::env::split_paths(&path).map(|directory| directory.join("busybox")).find(|at| at.exists());
        fs::create_dir_all(base.join("bin"))?;
        fs::copy(busybox.context("busybox is missing; scripts/setup installs it")?, base.join("bin/busybox"))?;
        ["sh", "mkfifo", "sync", "truncate"]
            .iter()
            .try_for_each(|name| symlink("busybox", base.join("bin").join(name)))?;
        fs::write(base.join("task.sh"), include_str!("task.sh"))?;
    }
    fs::create_dir_all(top.join("cache"))?;
    fs::write(top.join("build"), format!("{number}\n"))?;
    fs::remove_dir_all(&layout).ok();
    fs::create_dir_all(layout.join("blobs/sha256"))?;

    let layers = [layer(&layout, &base)?, layer(&layout, &top)?];
    let config = json!({
        "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
        "os": "linux",
        "config": {"Env": ["PATH=/bin"], "Cmd": ["/bin/sh", "/task.sh"], "Volumes": {"/cache": {}}},
        "rootfs": {"type": "layers", "diff_ids": [layers[0]["digest"], layers[1]["digest"]]},
    });
    let manifest = json!({"schemaVersion": 2, "config": document(&layout, "config", &config)?, "layers": layers});
    let index = json!({"schemaVersion": 2, "manifests": [document(&layout, "manifest", &manifest)?]});
    fs::write(layout.join("index.json"), index.to_string())?;
    fs::write(layout.join("oci-layout"), r#"{"imageLayoutVersion": "1.0.0"}"#)?;
    if is_damaged {
        let blob = layout.join("blobs").join(layers[1]["digest"].as_str().unwrap_or_default().replace(':', "/"));
        fs::write(&blob, vec![1; fs::read(&blob)?.len()])?;
    }
    Ok(layout)
}

fn layer(layout: &Path, root: &Path) -> Result<Value> {
    let (root, file) = (root.to_string_lossy(), layout.join("blob"));
    run("tar", &["-C", &root, "--sort=name", "--mtime=@0", "-cf", &file.to_string_lossy(), "."])?;
    store(layout, "layer.v1.tar")
}

fn document(layout: &Path, kind: &str, content: &Value) -> Result<Value> {
    fs::write(layout.join("blob"), content.to_string())?;
    store(layout, &format!("{kind}.v1+json"))
}

/// Moves the layout's file `blob` to its digest, and returns its descriptor.
fn store(layout: &Path, kind: &str) -> Result<Value> {
    let file = layout.join("blob");
    let (size, digest) = (file.metadata()?.len(), run("sha256sum", &[&file])?.stdout[..64].to_owned());
    fs::rename(file, layout.join("blobs/sha256").join(&digest))?;
    let kind = format!("application/vnd.oci.image.{kind}");
    Ok(json!({"mediaType": kind, "digest": format!("sha256:{digest}"), "size": size}))
}
