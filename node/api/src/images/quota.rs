//! Keeps imports within the disk limit of their namespace.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::StreamExt;
use rialto_protocol::api::ErrorCode;

use super::{ByteStream, Imported};
use crate::Shared;
use crate::http::error::Problem;

/// An upload is cut off at twice the size of the largest image that could be accepted, plus this many bytes. An archive
/// may hold more than its image, and it is on the disk before that image is known.
const ARCHIVE_SLACK_BYTES: u64 = 16 << 20;

/// Imports an archive, unless its image is new and does not fit under the limit. A refusal changes nothing.
pub(super) async fn import(
    api: &Shared,
    name: Option<String>,
    fallback: Option<String>,
    archive: ByteStream,
) -> Result<Imported, Problem> {
    let limited = api.read(|view| view.image_room().map(|room| (room, view.stored_images()))).await?;
    let Some(((room, limit), stored)) = limited else { return Ok(api.images.import(name, fallback, archive).await?) };
    let stored: BTreeMap<String, u64> = stored.into_iter().map(|row| (row.digest, row.bytes)).collect();
    let largest = stored.values().copied().fold(room, u64::max);
    let mut left = largest.saturating_mul(2).saturating_add(ARCHIVE_SLACK_BYTES);
    let is_refused = Arc::new(AtomicBool::new(false));
    let (by_archive, by_image) = (is_refused.clone(), is_refused.clone());
    let archive = archive.map(move |chunk| {
        let chunk = chunk?;
        left = left.checked_sub(chunk.len() as u64).ok_or_else(|| {
            by_archive.store(true, Ordering::Relaxed);
            io::Error::other("the archive is too large")
        })?;
        Ok(chunk)
    });
    let admits = move |digest: &str, bytes: u64| {
        let fits = bytes <= room || stored.contains_key(digest);
        by_image.fetch_or(!fits, Ordering::Relaxed);
        fits
    };
    match api.images.import_if(name, fallback, archive.boxed(), Box::new(admits)).await {
        Err(_) if is_refused.load(Ordering::Relaxed) => {
            let problem = Problem::new(ErrorCode::Denied, format!("the image does not fit: {limit}"));
            Err(problem.at("image").hint("remove images or volumes, or have the limit raised"))
        }
        imported => Ok(imported?),
    }
}
