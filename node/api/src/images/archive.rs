//! Streams an image as a tar archive that is both an OCI image layout and a `docker save` archive.

use std::collections::BTreeMap;
use std::io;

use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::stream::{self, StreamExt, TryStreamExt};
use rialto_node_images::{DOCKER_HUB, DOCUMENT_BYTES_MAX, Digest, Reference, blobs_in};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::images::digest_of;
use rialto_protocol::view::ImageBuild;
use serde_json::{Value, json};

use super::peer_fetch::{InNamespace, fetch_blob};
use super::{ByteStream, check_new_name};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segment};

/// The unit of a tar archive, in bytes. Two empty blocks end it.
const BLOCK: u64 = 512;
/// The number of other machines that are asked for a blob.
const HOLDERS_MAX: usize = 4;
/// The maximum number of manifests and indexes that are tried for a multi-platform image.
const DOCUMENTS_MAX: usize = 64;
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const OTHER_CONFIG_PATH: &str = "config.json";

/// `GET /v1/images/{name}/archive`.
pub async fn save(api: Shared, Segment(name): Segment, _: Options<NoOptions>) -> Result<Response, Problem> {
    save_with_config(api, name, None).await
}

/// A reader of `docker save` archives gets `config` in place of the image's configuration.
pub(crate) async fn save_with_config(api: Shared, name: String, config: Option<Vec<u8>>) -> Result<Response, Problem> {
    check_new_name(&name)?;
    let permit = api.follower()?;
    let build = find(&api, name).await?;
    let holders = build.holders.iter().copied().filter(|peer| *peer != api.me).take(HOLDERS_MAX).collect();
    let source = Source { api, holders };
    let unavailable = |error: io::Error| {
        Problem::new(ErrorCode::Unreachable, format!("cannot read the image {}: {error}", build.name)).at("image")
    };
    let manifest = source.manifest(&build.digest).await.map_err(unavailable)?;
    let blobs = blobs_in(&manifest).map_err(|error| unavailable(io::Error::other(error)))?;
    let head = head(&build.name, &manifest, &blobs, config).map_err(unavailable)?;
    // An image may list a layer twice.
    let blobs: BTreeMap<String, u64> = blobs.into_iter().collect();
    let length =
        head.len() as u64 + blobs.values().map(|bytes| BLOCK + bytes + padding(*bytes)).sum::<u64>() + 2 * BLOCK;
    let entries = stream::iter(blobs).then(move |(digest, bytes)| {
        let (source, _held) = (source.clone(), &permit);
        async move {
            let (start, data) = (entry_header(&path_of(&digest), bytes)?, source.blob(&digest).await?);
            Ok::<_, io::Error>(chunk(start).chain(data).chain(zeros(padding(bytes))))
        }
    });
    let archive = chunk(head).chain(entries.try_flatten()).chain(zeros(2 * BLOCK));
    let kind = "application/octet-stream".to_string();
    let headers = [(header::CONTENT_TYPE, kind), (header::CONTENT_LENGTH, length.to_string())];
    Ok((headers, Body::from_stream(archive)).into_response())
}

/// The configuration of the image in the archive of this name.
pub(crate) async fn config(api: &Shared, name: &str) -> Result<Value, Problem> {
    let build = find(api, name.into()).await?;
    let holders = build.holders.iter().copied().filter(|peer| *peer != api.me).take(HOLDERS_MAX).collect();
    let source = Source { api: api.clone(), holders };

    let reading = async {
        let manifest: Value = serde_json::from_slice(&source.manifest(&build.digest).await?)?;
        let digest = manifest["config"]["digest"].as_str().unwrap_or_default();
        Ok::<Value, io::Error>(serde_json::from_slice(&source.document(digest).await?)?)
    };
    let unavailable =
        |error: io::Error| Problem::new(ErrorCode::Unreachable, format!("cannot read the image {name}: {error}"));
    reading.await.map_err(unavailable)
}

/// Returns the build that a name stands for, if a reachable machine has it.
async fn find(api: &Shared, name: String) -> Result<ImageBuild, Problem> {
    let whole = api.images.whole_name(&name);
    let found = api.read(move |view| {
        // As in a pull, a name that no machine has refers to the default registry.
        let is_held = |name: &str| !view.image_builds(name).is_empty();
        let name = whole.filter(|whole| !is_held(&name) && is_held(whole)).unwrap_or(name);
        let is_meant = |build: &ImageBuild| digest_of(&name).map_or(build.is_newest, |digest| digest == build.digest);
        match view.image_builds(&name).into_iter().find(is_meant) {
            None => Err(Problem::not_found(format!("image {name}")).hint("list images with `rialto image ls`")),
            Some(build) if build.holders.is_empty() => {
                Err(Problem::new(ErrorCode::Unreachable, format!("only unreachable machines have the image {name}")))
            }
            Some(build) => Ok(build),
        }
    });
    found.await?.map_err(|problem| problem.at("image"))
}

/// The machines that have an image.
#[derive(Clone)]
struct Source {
    api: Shared,
    holders: Vec<PeerId>,
}

impl Source {
    /// Opens a blob on this machine, or else on another. The machine that sends it verifies it.
    async fn blob(&self, digest: &str) -> io::Result<ByteStream> {
        let mut reason = match self.api.images.blob(digest.into()).await {
            Ok(blob) => return Ok(blob.data),
            Err(error) => error.to_string(),
        };
        // Only peers may download single blobs, so this peer asks in its own name, within the caller's namespace.
        let peers = InNamespace { peers: self.api.api.peers.clone(), namespace: self.api.namespace().into() };
        for holder in &self.holders {
            match fetch_blob(&peers, *holder, digest).await {
                Ok(blob) => return Ok(blob.data),
                Err(error) => reason = error.to_string(),
            }
        }
        Err(io::Error::other(reason))
    }

    async fn document(&self, digest: &str) -> io::Result<Bytes> {
        let body = Body::from_stream(self.blob(digest).await?);
        axum::body::to_bytes(body, DOCUMENT_BYTES_MAX as usize).await.map_err(io::Error::other)
    }

    /// Returns the manifest of an image. Of a multi-platform image, it is the first one that a machine has.
    async fn manifest(&self, digest: &str) -> io::Result<Bytes> {
        let (mut untried, mut failure) = (vec![digest.to_owned()], io::Error::other("its index lists no manifest"));
        for _ in 0..DOCUMENTS_MAX {
            let Some(digest) = untried.pop() else { break };
            match self.document(&digest).await {
                Ok(document) => match serde_json::from_slice::<Value>(&document)?["manifests"].as_array() {
                    Some(entries) => {
                        let digests = entries.iter().take(DOCUMENTS_MAX).filter_map(|entry| entry["digest"].as_str());
                        untried.extend(digests.rev().map(String::from));
                    }
                    None => return Ok(document),
                },
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

/// The entries before the blobs. `blobs` are the configuration and then the layers.
fn head(name: &str, manifest: &[u8], blobs: &[(String, u64)], other_config: Option<Vec<u8>>) -> io::Result<Vec<u8>> {
    let tagged = name.split_once('@').map_or(name, |(tagged, _)| tagged);
    let short = Reference::parse(tagged).map_err(io::Error::other)?;
    let whole = if short.registry.is_some() { short.clone() } else { short.at(DOCKER_HUB) };
    let [short_name, whole_name] = [&short, &whole].map(|Reference { registry, repository, version, .. }| {
        format!("{}{repository}:{version}", registry.as_ref().map(|host| format!("{host}/")).unwrap_or_default())
    });
    let (digest, parsed) = (Digest::of(manifest).to_string(), serde_json::from_slice::<Value>(manifest)?);
    let index = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": [{
            "mediaType": parsed["mediaType"].as_str().unwrap_or(MANIFEST_TYPE),
            "digest": digest,
            "size": manifest.len(),
            "annotations": {"io.containerd.image.name": whole_name, "org.opencontainers.image.ref.name": short.version},
        }],
    });
    let mut paths = blobs.iter().map(|(digest, _)| path_of(digest));
    let (config, layers) = (paths.next(), paths.collect::<Vec<_>>());
    let config = if other_config.is_some() { Some(OTHER_CONFIG_PATH.to_string()) } else { config };
    let saved = json!([{"Config": config, "RepoTags": [short_name], "Layers": layers}]);
    let files = [
        ("oci-layout".to_string(), br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec()),
        ("index.json".to_string(), serde_json::to_vec(&index)?),
        ("manifest.json".to_string(), serde_json::to_vec(&saved)?),
        (path_of(&digest), manifest.to_vec()),
    ];
    let mut head = [entry_header("blobs/", 0)?, entry_header("blobs/sha256/", 0)?].concat();
    let other_config = other_config.map(|content| (OTHER_CONFIG_PATH.to_string(), content));
    for (path, content) in files.into_iter().chain(other_config) {
        head.extend(entry_header(&path, content.len() as u64)?);
        head.extend(content);
        head.resize(head.len().next_multiple_of(BLOCK as usize), 0);
    }
    Ok(head)
}

fn path_of(digest: &str) -> String {
    format!("blobs/{}", digest.replace(':', "/"))
}

/// The header of a file, or of a directory if the path ends with a slash.
fn entry_header(path: &str, bytes: u64) -> io::Result<Vec<u8>> {
    let (kind, mode) =
        if path.ends_with('/') { (tar::EntryType::Directory, 0o755) } else { (tar::EntryType::Regular, 0o644) };
    let mut header = tar::Header::new_gnu();
    header.set_path(path)?;
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(bytes);
    header.set_cksum();
    Ok(header.as_bytes().to_vec())
}

fn padding(bytes: u64) -> u64 {
    (BLOCK - bytes % BLOCK) % BLOCK
}

fn chunk(bytes: Vec<u8>) -> ByteStream {
    stream::iter([Ok(Bytes::from(bytes))]).boxed()
}

fn zeros(count: u64) -> ByteStream {
    chunk(vec![0; count as usize])
}
