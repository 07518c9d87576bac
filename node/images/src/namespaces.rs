//! Gives each namespace an image store of its own.
//!
//! A shared store would serve any manifest or layer to a caller who knows its digest. With separate stores, a namespace
//! can use only what it has imported or downloaded with its own login. The stores share no files.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::{fs, io};

use rialto_data::model::app::{NAMESPACE, is_dns_label};
use rialto_node_base::pool::Pool;
use rialto_storage::state_file;
use tokio::sync::watch;

use super::{ImageError, Images, Settings, blocking};

/// The directory of the other namespaces' stores.
const NAMESPACES: &str = "namespaces";
/// The file with the incarnation of the namespace that a store belongs to.
const INCARNATION: &str = "incarnation.json";
/// The threads that unpack the layers of pulled images.
static UNPACKERS: LazyLock<Pool> = LazyLock::new(|| Pool::new(8));

impl Images {
    /// Runs work that unpacks layers, on one of this namespace's part of the threads for that.
    pub(crate) async fn unpacking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
    ) -> Result<T, ImageError> {
        let permit = UNPACKERS.take(self.namespace()).await;
        blocking(move || {
            let _permit = permit;
            work()
        })
        .await
    }

    /// The namespace that this store belongs to.
    #[doc(hidden)]
    pub fn namespace(&self) -> &str {
        &self.0.namespace
    }

    /// Returns a namespace's store, and creates it if necessary. Call it on the default namespace's store.
    #[doc(hidden)]
    pub fn in_namespace(&self, namespace: &str) -> io::Result<Images> {
        if namespace == self.namespace() {
            return Ok(self.clone());
        }
        if self.namespace() != NAMESPACE || !is_dns_label(namespace) {
            return Err(io::Error::other(format!("no image store for the namespace {namespace:?}")));
        }
        let mut store = Ok(self.clone());
        // Opening a store deletes its temporary files, so it must happen only once.
        self.0.others.send_if_modified(|others| {
            store = others.get(namespace).cloned().map_or_else(|| self.open_other(namespace), Ok);
            store.as_ref().is_ok_and(|store| others.insert(namespace.into(), store.clone()).is_none())
        });
        store
    }

    fn open_other(&self, namespace: &str) -> io::Result<Images> {
        let own = &self.0;
        let settings = Settings {
            registries: own.registries.clone(),
            logins: Some(own.logins.clone()),
            bytes_max: Some(own.bounds.0),
            entries_max: Some(own.bounds.1),
            free_bytes_min: own.free_bytes_min,
        };
        let dir = self.path(NAMESPACES).join(namespace);
        let store = Self::open_at(namespace, own.tasks.clone(), dir, settings, own.is_of_peer)?;
        own.coordinator.get().into_iter().for_each(|coordinator| store.coordinate_with(coordinator.clone()));
        Ok(store)
    }

    /// Opens the stores that exist on disk, and subscribes to the open stores of the other namespaces.
    #[doc(hidden)]
    pub fn watch_others(&self) -> watch::Receiver<BTreeMap<String, Images>> {
        for dir in fs::read_dir(self.path(NAMESPACES)).into_iter().flatten().flatten() {
            if let Err(error) = self.in_namespace(&dir.file_name().to_string_lossy()) {
                tracing::warn!(path = %dir.path().display(), %error, "cannot open an image store");
            }
        }
        self.0.others.subscribe()
    }

    /// This store and the open stores of the other namespaces.
    #[doc(hidden)]
    pub fn with_others(&self) -> Vec<Images> {
        [self].into_iter().chain(self.0.others.borrow().values()).cloned().collect()
    }

    /// Records the incarnation of the store's namespace. The images of an earlier incarnation are removed.
    #[doc(hidden)]
    pub fn set_incarnation(&self, incarnation: u32) -> Result<(), ImageError> {
        let stored = state_file::inspect(&self.path(INCARNATION)).ok();
        let stored = stored.and_then(|(bytes, _)| serde_json::from_slice::<Incarnation>(&bytes).ok());
        if let Some(stored) = stored {
            if stored.incarnation >= incarnation {
                return Ok(());
            }
            self.names().iter().try_for_each(|name| self.drop_name(name))?;
            self.collect(None)?;
        }
        let bytes = serde_json::to_vec(&Incarnation { incarnation }).map_err(io::Error::from)?;
        Ok(self.keep(&self.path(INCARNATION), &state_file::with_checksum(bytes))?)
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Incarnation {
    incarnation: u32,
}
