//! Runs the background work of each namespace's image store, from the moment that the store is opened.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::background::{self, spawn_blocking};
use rialto_node_driver::handle::Handle;
use rialto_node_images::{Fetch, Images};
use rialto_protocol::base::ids::PeerId;
use tokio_util::sync::CancellationToken;

use super::image_copies::Copier;
use super::image_retention::ImageRetention;
use super::{image_repair, shipped, short_names};
use crate::peer::adapters::images::{FetchByMesh, announce};

/// The dependencies of the background work.
pub struct ImageStores {
    /// The store of the default namespace.
    pub images: Images,
    pub me: PeerId,
    /// The machine's name.
    pub machine: String,
    pub handle: Handle,
    pub fetch: Arc<FetchByMesh>,
    pub retention: ImageRetention,
    /// How long an unused image is kept.
    pub keep: Option<Duration>,
    pub closing: CancellationToken,
}

impl ImageStores {
    /// Runs until the peer shuts down.
    pub async fn run(self) {
        let (images, handle, closing) = (self.images.clone(), self.handle.clone(), self.closing.clone());
        background::spawn(short_names::run(images, self.me, handle, self.fetch.clone(), closing));
        let (images, machine, handle) = (self.images.clone(), self.machine.clone(), self.handle.clone());
        let keeper = shipped::Keeper { images, me: self.me, machine, handle, fetch: self.fetch.clone() };
        background::spawn(self.closing.clone().run_until_cancelled_owned(keeper.run()));
        let (images, handle, retention) = (self.images.clone(), self.handle.clone(), self.retention.clone());
        let copier = Copier { images, me: self.me, handle, fetch: self.fetch.clone(), retention };
        background::spawn(self.closing.clone().run_until_cancelled_owned(copier.run()));
        self.serve(&self.images);
        self.closing.run_until_cancelled(self.serve_others()).await;
    }

    async fn serve_others(&self) -> Option<()> {
        let mut others = self.images.watch_others();
        let mut served = BTreeSet::new();
        loop {
            // This includes a change to a namespace.
            let everything = self.handle.cluster_change();
            let stores: Vec<Images> = others.borrow_and_update().values().cloned().collect();
            self.empty_removed(stores.clone()).await?;
            stores
                .iter()
                .filter(|store| served.insert(store.namespace().to_owned()))
                .for_each(|store| self.serve(store));
            tokio::select! {
                opened = others.changed() => opened.ok()?,
                is_running = everything, if !stores.is_empty() => is_running.then_some(())?,
            }
        }
    }

    fn serve(&self, store: &Images) {
        let Self { machine, handle, closing, .. } = self;
        let fetch = self.fetch.in_namespace(store.namespace());
        store.coordinate_with(self.fetch.clone());
        background::spawn(announce(store.clone(), machine.clone(), handle.clone()));
        background::spawn(image_repair::run(store.clone(), machine.clone(), handle.clone(), fetch, closing.clone()));
        background::spawn(self.retention.clone().relieve(store.clone(), closing.clone()));
        if let Some(keep) = self.keep {
            background::spawn(self.retention.clone().collect_periodically(store.clone(), keep, closing.clone()));
        }
    }

    /// Removes the images of namespaces that have been removed, even if their name is in use again.
    async fn empty_removed(&self, stores: Vec<Images>) -> Option<()> {
        let current = self.handle.read(move |brain, now| {
            let view = brain.view(now);
            stores.into_iter().map(|store| (view.incarnation_of(store.namespace()), store)).collect::<Vec<_>>()
        });
        let current = current.await?;
        let update = move || {
            for (incarnation, store) in current {
                if let Err(error) = store.set_incarnation(incarnation) {
                    tracing::warn!(namespace = store.namespace(), %error, "cannot update an image store");
                }
            }
        };
        spawn_blocking(update).await.ok()
    }
}
