//! Keeps this machine's part of the shipped content: restores lost copies, and deletes expired versions.

use std::collections::BTreeMap;
use std::time::Duration;

use rialto_node_base::background::spawn_blocking;
use rialto_node_images::{Fetch, ImageError, ImageInfo};
use rialto_node_runner::{Failure, Name};
use rialto_protocol::event::Request;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::view::{Retention, ShippedVersion};
use tokio::time::Instant;

use super::image_stores::Store;
use crate::peer::context::Context;

const CHECK_EVERY: Duration = Duration::from_secs(10);
/// How long a version stays after it has expired. Content is uploaded before its app is deployed, and a peer that has
/// just started may not know all apps.
const GRACE: Duration = Duration::from_secs(3_600);

/// Since when each version has been expired, by namespace and name.
type Expired = BTreeMap<(String, String), Instant>;

/// `store` is that of the default namespace.
pub fn start(cx: &Context, store: Store) {
    cx.every(Name::ShippedContent, CHECK_EVERY, (store, Expired::new()), |cx, (store, expired)| {
        Box::pin(check(cx, store, expired))
    });
}

async fn check(cx: &Context, store: &Store, expired: &mut Expired) -> Result<(), Failure> {
    let mut versions = cx.read(|view| view.shipped_versions()).await?;
    versions.retain(|version| version.holders.contains(&cx.me) || version.wanted_on.contains(&cx.me));
    let before = std::mem::take(expired);
    for version in versions {
        let key = (version.namespace.clone(), version.name.clone());
        let since = before.get(&key).copied().unwrap_or_else(Instant::now);
        if version.retention == Retention::Expired {
            expired.insert(key, since);
        }
        if let Err(error) = keep(cx, store, &version, since.elapsed() >= GRACE).await {
            let (namespace, content) = (&version.namespace, &version.name);
            tracing::warn!(namespace, content, %error, "cannot update the copy of shipped content");
        }
    }
    Ok(())
}

async fn keep(cx: &Context, default: &Store, version: &ShippedVersion, is_overdue: bool) -> Result<(), ImageError> {
    let (store, name) = (default.images.in_namespace(&version.namespace)?, version.name.clone());
    if version.retention == Retention::Expired && is_overdue {
        spawn_blocking(move || store.remove(&name)).await.map_err(std::io::Error::other)??;
    } else if version.wanted_on.contains(&cx.me) {
        store.fetch_shipped(&name, &*default.fetch.in_namespace(&version.namespace)).await?;
    } else if let Some(ImageInfo { name, digest, bytes, layers }) = store.get(&name).filter(|_| version.is_revived) {
        // Record it as the newest version, so that it does not expire as soon as a deploy replaces it.
        let request = Box::new(Request::Image { name, digest, bytes, layers, present: true, brought: true });
        let scope = Scope::new(&version.namespace, &cx.machine, Role::Admin);
        cx.handle.tell(Request::Scoped { scope, request }).await;
    }
    Ok(())
}
