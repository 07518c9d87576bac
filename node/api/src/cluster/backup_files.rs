//! Collects the content that ships with apps for a backup, from the machines that have it.

use std::time::Duration;

use futures::TryStreamExt;
use rialto_node_images::{DOCUMENT_BYTES_MAX, Digest, blobs_in};
use rialto_protocol::api::{ErrorCode, listed};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::shipped::digest_in;
use rialto_protocol::view::{Retention, ShippedVersion};
use serde_bytes::ByteBuf;

use crate::backup::ShippedFiles;
use crate::http::error::Problem;
use crate::images::peer_fetch::fetch_blob_within;
use crate::{Api, Blob, InNamespace};

/// The space for deployed content, which leaves room for the rest of a backup.
const BYTES_MAX: u64 = 768 << 20;
/// Earlier versions are added only up to this total, because a backup is built in memory.
const EARLIER_BYTES_MAX: u64 = 128 << 20;
/// How long a machine may send nothing before the next one is tried.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the content, and warnings about the parts that are left out.
pub async fn collect(api: &Api, allow_stale: bool) -> Result<(ShippedFiles, Vec<String>), Problem> {
    let versions = api.handle.view(|view| view.shipped_versions()).await;
    let (mut files, mut warnings, mut earlier) = (ShippedFiles::default(), Vec::new(), 0);
    let (mut unreadable, mut too_large) = (Vec::new(), Vec::new());
    for version in versions.ok_or_else(Problem::going_down)? {
        let title = version.name.split(':').next().unwrap_or_default().to_string();
        match version.retention {
            Retention::Deployed => match add(api, &version, BYTES_MAX, &mut files).await {
                Some(true) => {}
                Some(false) => too_large.push(title),
                None => unreadable.push(title),
            },
            Retention::Earlier if add(api, &version, EARLIER_BYTES_MAX, &mut files).await != Some(true) => earlier += 1,
            _ => {}
        }
    }
    let remedy = "after a restore, deploy those apps again";
    if !unreadable.is_empty() {
        let message = format!("no reachable machine has the shipped content {}", listed(unreadable));
        if !allow_stale {
            let hint = "deploy those apps again, or pass --allow-stale to back up the rest";
            return Err(Problem::new(ErrorCode::Unreachable, message).hint(hint));
        }
        warnings.push(format!("{message}; {remedy}"));
    }
    if !too_large.is_empty() {
        let (limit, names) = (BYTES_MAX >> 20, listed(too_large));
        warnings.push(format!("shipped content exceeds {limit} MiB, so the backup lacks {names}; {remedy}"));
    }
    if earlier > 0 {
        warnings.push(format!("the backup lacks {earlier} earlier versions of shipped paths, which a rollback needs"));
    }
    Ok((files, warnings))
}

/// Adds one version, if the total then stays within `limit`. Returns `None` if no machine provides it.
async fn add(api: &Api, version: &ShippedVersion, limit: u64, files: &mut ShippedFiles) -> Option<bool> {
    let digest = format!("sha256:{}", digest_in(&version.name)?);
    let manifest = read(api, &version.namespace, &version.holders, &digest, DOCUMENT_BYTES_MAX).await?;
    let mut wanted = blobs_in(&manifest).ok()?;
    wanted.retain(|(digest, _)| !files.blobs.contains_key(digest));
    let sizes = files.blobs.values().map(|blob| blob.len() as u64).chain(wanted.iter().map(|(_, bytes)| *bytes));
    if sizes.fold(0, u64::saturating_add) > limit {
        return Some(false);
    }
    let mut blobs = vec![(digest, ByteBuf::from(manifest))];
    for (digest, bytes) in wanted {
        let blob = read(api, &version.namespace, &version.holders, &digest, bytes).await?;
        blobs.push((digest, blob.into()));
    }
    files.blobs.extend(blobs);
    files.names.push((version.namespace.clone(), version.name.clone()));
    Some(true)
}

/// Reads and verifies a blob, from this machine if it has it.
pub async fn read(api: &Api, namespace: &str, holders: &[PeerId], digest: &str, bytes_max: u64) -> Option<Vec<u8>> {
    let mut holders = holders.to_vec();
    holders.sort_by_key(|peer| *peer != api.me);
    for peer in holders {
        let blob = read_at(api, peer, namespace, digest, bytes_max).await;
        if blob.as_ref().is_some_and(|blob| Digest::of(blob).to_string() == digest) {
            return blob;
        }
    }
    None
}

async fn read_at(api: &Api, peer: PeerId, namespace: &str, digest: &str, bytes_max: u64) -> Option<Vec<u8>> {
    let mut blob = open_at(api, peer, namespace, digest).await?;
    let mut bytes = Vec::with_capacity(usize::try_from(blob.bytes.min(bytes_max)).ok()?);
    while let Some(chunk) = tokio::time::timeout(IDLE_TIMEOUT, blob.data.try_next()).await.ok()?.ok()? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() as u64 > bytes_max {
            return None;
        }
    }
    Some(bytes)
}

/// Opens a blob on one machine.
pub async fn open_at(api: &Api, peer: PeerId, namespace: &str, digest: &str) -> Option<Blob> {
    if peer != api.me {
        let peers = InNamespace { peers: api.peers.clone(), namespace: namespace.into() };
        fetch_blob_within(IDLE_TIMEOUT, &peers, peer, digest).await.ok()
    } else if namespace == NAMESPACE {
        api.images.blob(digest.into()).await.ok()
    } else {
        let store = api.images.in_namespace(namespace)?;
        store.blob(digest.into()).await.ok()
    }
}
