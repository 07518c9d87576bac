//! Keeps the latest inventory of each namespace. Clients inspect every container after each change, and those requests
//! then share one read of the brain.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::StreamExt;
use rialto_node_driver::updates::Scope;
use rialto_protocol::model::namespace::unqualify;
use serde::Deserialize;

use super::inventory::{Image, ImageKey, Images, Inventory, Snapshot};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::Segment;
use crate::http::forward::SMALL_BYTES_MAX;
use crate::http::principal::Identity;
use crate::images::inspect::inspect;

/// The longest use of one inventory, and so the interval between attempts to read a missing image configuration.
pub const AGE_MAX: Duration = Duration::from_secs(5);
/// The time after which an unused inventory is dropped.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// How long a container listing is the starting point of its caller's next event stream.
const LISTING_AGE_MAX: Duration = Duration::from_secs(10);
/// The timeout for reading the configurations of all new images.
const IMAGES_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of image configurations that are read at once.
const IMAGES_AT_ONCE: usize = 8;

/// The latest inventory of a namespace. The lock is held while the next one is built.
type Slot = Arc<tokio::sync::Mutex<Option<Built>>>;
/// A namespace and a user.
type CallerKey = (String, String);

struct Built {
    inventory: Arc<Inventory>,
    at: Instant,
    /// The number of the last change notification that the inventory includes.
    notification: u64,
}

#[derive(Default)]
pub struct Cache {
    slots: Mutex<BTreeMap<String, (Instant, Slot)>>,
    listings: Mutex<BTreeMap<CallerKey, (Instant, Arc<Inventory>)>>,
}

impl Cache {
    /// The current inventory of the caller's namespace.
    pub(super) async fn inventory(&self, api: &Shared) -> Result<Arc<Inventory>, Problem> {
        let slot = self.slot(api.namespace());
        let mut built = slot.lock().await;
        let changes = api.handle.changes();
        let notification = changes.borrow().count();
        if let Some(built) = built.as_ref().filter(|built| built.at.elapsed() < AGE_MAX)
            && !affects(&changes.borrow().since(built.notification), api.namespace())
        {
            return Ok(built.inventory.clone());
        }
        let namespace = api.namespace().to_string();
        let snapshot = api.read(move |view| Snapshot::read(view, namespace)).await?;
        let known = built.as_ref().map(|built| built.inventory.images.clone()).unwrap_or_default();
        let images = images(api, &snapshot, known).await;
        let inventory = Arc::new(Inventory::new(snapshot, images));
        *built = Some(Built { inventory: inventory.clone(), at: Instant::now(), notification });
        Ok(inventory)
    }

    fn slot(&self, namespace: &str) -> Slot {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        slots.retain(|_, (used, _)| used.elapsed() < IDLE_MAX);
        let (used, slot) = slots.entry(namespace.into()).or_insert_with(|| (Instant::now(), Slot::default()));
        *used = Instant::now();
        slot.clone()
    }

    /// Records the containers that a caller has listed. Clients list first and subscribe to events afterwards, and they
    /// would miss a change between the two.
    pub(super) fn remember_listing(&self, api: &Shared, inventory: &Arc<Inventory>) {
        let mut listings = self.listings.lock().unwrap_or_else(PoisonError::into_inner);
        listings.retain(|_, (at, _)| at.elapsed() < LISTING_AGE_MAX);
        listings.insert((api.namespace().into(), api.user()), (Instant::now(), inventory.clone()));
    }

    /// The inventory that the caller has just listed.
    pub(super) fn take_listing(&self, api: &Shared) -> Option<Arc<Inventory>> {
        let mut listings = self.listings.lock().unwrap_or_else(PoisonError::into_inner);
        let (at, inventory) = listings.remove(&(api.namespace().to_string(), api.user()))?;
        (at.elapsed() < LISTING_AGE_MAX).then_some(inventory)
    }
}

/// Whether a change may have affected a namespace.
fn affects(scope: &Scope, namespace: &str) -> bool {
    match scope {
        Scope::Apps(apps) => apps.iter().any(|app| unqualify(app).0 == namespace),
        Scope::Everything => true,
    }
}

/// The configurations of a snapshot's images. An image that no machine describes in time is left out.
async fn images(api: &Shared, snapshot: &Snapshot, mut known: Images) -> Images {
    let mut wanted = snapshot.images();
    known.retain(|key, _| wanted.remove(key));
    let reads: Vec<_> = wanted.into_iter().map(|key| image(api.clone(), key)).collect();
    let reads = futures::stream::iter(reads).buffer_unordered(IMAGES_AT_ONCE);
    let found: Vec<_> = reads.take_until(tokio::time::sleep(api.handle.exchange_time(IMAGES_TIMEOUT))).collect().await;
    known.extend(found.into_iter().flatten());
    known
}

async fn image(api: Shared, key: ImageKey) -> Option<(ImageKey, Arc<Image>)> {
    #[derive(Deserialize)]
    struct Detail {
        says: Image,
    }
    // Machines may know the image only by its name, if the digest is that of an image index.
    let pinned = key.1.as_ref().map(|digest| format!("{}@{digest}", key.0));
    for name in pinned.into_iter().chain([key.0.clone()]) {
        if let Ok(response) = inspect(api.clone(), Identity::Token, Segment(name)).await {
            let body = axum::body::to_bytes(response.into_body(), SMALL_BYTES_MAX).await.ok()?;
            return Some((key, Arc::new(serde_json::from_slice::<Detail>(&body).ok()?.says)));
        }
    }
    None
}
