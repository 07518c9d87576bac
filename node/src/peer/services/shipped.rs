//! Keeps this machine's part of the shipped content: restores lost copies, and deletes expired versions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background::spawn_blocking;
use rialto_node_driver::handle::Handle;
use rialto_node_images::{Fetch, ImageError, ImageInfo, Images};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::Request;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::view::{Retention, ShippedVersion};
use tokio::time::{Instant, sleep};

const CHECK_EVERY: Duration = Duration::from_secs(10);
/// How long a version stays after it has expired. Content is uploaded before its app is deployed, and a peer that has
/// just started may not know all apps.
const GRACE: Duration = Duration::from_secs(3_600);

/// The dependencies of the background work.
pub struct Keeper {
    /// The store of the default namespace.
    pub images: Images,
    pub me: PeerId,
    /// The machine's name.
    pub machine: String,
    pub handle: Handle,
    pub fetch: Arc<dyn Fetch>,
}

impl Keeper {
    /// Runs until the brain stops.
    pub async fn run(self) {
        let (mut expired, me) = (BTreeMap::new(), self.me);
        loop {
            sleep(CHECK_EVERY).await;
            let Some(mut versions) = self.handle.read(|brain, now| brain.view(now).shipped_versions()).await else {
                return;
            };
            versions.retain(|version| version.holders.contains(&me) || version.wanted_on.contains(&me));
            let before: BTreeMap<(String, String), Instant> = std::mem::take(&mut expired);
            for version in versions {
                let key = (version.namespace.clone(), version.name.clone());
                let since = before.get(&key).copied().unwrap_or_else(Instant::now);
                if version.retention == Retention::Expired {
                    expired.insert(key, since);
                }
                if let Err(error) = self.keep(&version, since.elapsed() >= GRACE).await {
                    let (namespace, content) = (&version.namespace, &version.name);
                    tracing::warn!(namespace, content, %error, "cannot update the copy of shipped content");
                }
            }
        }
    }

    async fn keep(&self, version: &ShippedVersion, is_overdue: bool) -> Result<(), ImageError> {
        let (store, name) = (self.images.in_namespace(&version.namespace)?, version.name.clone());
        if version.retention == Retention::Expired && is_overdue {
            spawn_blocking(move || store.remove(&name)).await.map_err(std::io::Error::other)??;
        } else if version.wanted_on.contains(&self.me) {
            store.fetch_shipped(&name, &*self.fetch.in_namespace(&version.namespace)).await?;
        } else if let Some(ImageInfo { name, digest, bytes, layers }) = store.get(&name).filter(|_| version.is_revived)
        {
            // Record it as the newest version, so that it does not expire as soon as a deploy replaces it.
            let request = Box::new(Request::Image { name, digest, bytes, layers, present: true, brought: true });
            let scope = Scope::new(&version.namespace, &self.machine, Role::Admin);
            self.handle.tell(Request::Scoped { scope, request }).await;
        }
        Ok(())
    }
}
