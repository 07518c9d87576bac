//! Streams images and shipped content into a scheduled backup, from the machines that have them.

use std::collections::{BTreeMap, BTreeSet};

use futures::TryStreamExt;
use rialto_node_backups::restic::Upload;
use rialto_node_images::{DOCUMENT_BYTES_MAX, blobs_in};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::view::OwnImage;
use serde_json::Value;
use tokio::time::timeout;

use super::internal;
use crate::backup::archive::{self, Image};
use crate::cluster::backup_files::{IDLE_TIMEOUT, open_at, read};
use crate::http::error::Problem;
use crate::{Api, Blob};

/// The maximum number of manifests and indexes that are read for one image.
const DOCUMENTS_MAX: usize = 64;

/// The images of one backup.
#[derive(Default)]
pub struct Selection {
    images: Vec<OwnImage>,
    /// By namespace and digest, the size of each blob and the positions of the images that have it.
    blobs: BTreeMap<(String, String), (u64, Vec<usize>)>,
    /// The images that apps need and the backup lacks.
    pub missing: BTreeSet<String>,
}

impl Selection {
    /// Reads the manifests of the images.
    pub async fn of(api: &Api, images: Vec<OwnImage>) -> Result<Self, Problem> {
        let mut selection = Self::default();
        for image in images {
            let Some(blobs) = blobs_of(api, &image).await else {
                selection.missing.extend(leave_out(&image)?);
                continue;
            };
            for (digest, bytes) in blobs {
                let (_, users) =
                    selection.blobs.entry((image.namespace.clone(), digest)).or_insert((bytes, Vec::new()));
                users.push(selection.images.len());
            }
            selection.images.push(image);
        }
        Ok(selection)
    }

    pub fn names(&self) -> Vec<Image> {
        let name = |one: &OwnImage| Image {
            namespace: one.namespace.clone(),
            name: one.name.clone(),
            digest: one.digest.clone(),
        };
        self.images.iter().map(name).collect()
    }

    pub fn bytes(&self) -> u64 {
        self.blobs.values().fold(0, |sum, (bytes, _)| sum.saturating_add(*bytes))
    }

    /// Writes the blobs. A transfer that breaks fails the backup.
    pub async fn write(&mut self, api: &Api, upload: &mut Upload<'_>) -> Result<(), Problem> {
        for ((namespace, digest), (_, positions)) in &self.blobs {
            let users: Vec<&OwnImage> = positions.iter().map(|at| &self.images[*at]).collect();
            let Some(mut blob) = open(api, &users, digest).await else {
                for image in users {
                    self.missing.extend(leave_out(image)?);
                }
                continue;
            };
            let broken = |why: String| {
                Problem::new(ErrorCode::Unreachable, format!("cannot read the image {}: {why}", users[0].name))
            };
            upload.write(archive::blob_header(namespace, digest, blob.bytes).map_err(internal)?).await?;
            let mut received = 0;
            // The machine that sends a blob verifies it, and withholds the end of a damaged one.
            loop {
                let next =
                    timeout(IDLE_TIMEOUT, blob.data.try_next()).await.map_err(|_| broken("no data arrives".into()))?;
                let Some(chunk) = next.map_err(|error| broken(error.to_string()))? else { break };
                received += chunk.len() as u64;
                upload.write(chunk.to_vec()).await?;
            }
            if received != blob.bytes {
                return Err(broken(format!("{received} of {} bytes arrived", blob.bytes)));
            }
            upload.write(archive::padding(received)).await?;
        }
        Ok(())
    }
}

/// Returns the name of an unreadable image if an app needs it. Fails if a reachable machine should have provided it,
/// because a restore takes the newest backup, and the next attempt may be complete.
fn leave_out(image: &OwnImage) -> Result<Option<String>, Problem> {
    let name = qualify(&image.namespace, &image.name);
    if image.is_deployed && !image.holders.is_empty() {
        let problem = Problem::new(ErrorCode::Unreachable, format!("no machine has provided the image {name}"));
        return Err(problem.hint("if this lasts, import or deploy it again"));
    }
    Ok(image.is_deployed.then_some(name))
}

/// The digests and sizes of an image's blobs, with its manifest. Of a multi-platform image, these are the indexes and
/// the platforms that machines have.
async fn blobs_of(api: &Api, image: &OwnImage) -> Option<Vec<(String, u64)>> {
    let (mut untried, mut blobs, mut has_manifest) = (vec![image.digest.clone()], Vec::new(), false);
    for _ in 0..DOCUMENTS_MAX {
        let Some(digest) = untried.pop() else { break };
        let Some(document) = read(api, &image.namespace, &image.holders, &digest, DOCUMENT_BYTES_MAX).await else {
            continue;
        };
        blobs.push((digest, document.len() as u64));
        match serde_json::from_slice::<Value>(&document).ok()?["manifests"].as_array() {
            Some(entries) => {
                untried.extend(entries.iter().filter_map(|entry| entry["digest"].as_str()).rev().map(String::from))
            }
            None => {
                blobs.extend(blobs_in(&document).ok()?);
                has_manifest = true;
            }
        }
    }
    has_manifest.then_some(blobs)
}

/// Opens a blob of these images, on this machine if it has it.
async fn open(api: &Api, users: &[&OwnImage], digest: &str) -> Option<Blob> {
    let mut holders =
        Vec::from_iter(users.iter().flat_map(|image| image.holders.iter().copied()).collect::<BTreeSet<_>>());
    holders.sort_by_key(|peer| *peer != api.me);
    for peer in holders {
        if let Some(blob) = open_at(api, peer, &users.first()?.namespace, digest).await {
            return Some(blob);
        }
    }
    None
}
