//! Runs the background work of each namespace's image store, from the moment that the store is opened.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_images::Images;
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};

use super::image_retention::{self, ImageRetention};
use super::{image_copies, image_repair, shipped, short_names};
use crate::peer::adapters::images::{Announcer, FetchByMesh};
use crate::peer::context::{Context, blocking};

/// An image store, with what its workers need.
#[derive(Clone)]
pub struct Store {
    pub images: Images,
    pub fetch: Arc<FetchByMesh>,
    pub retention: ImageRetention,
    /// How long an unused image is kept.
    pub keep: Option<Duration>,
}

/// `store` is that of the default namespace.
pub fn start(cx: &Context, store: Store) {
    short_names::start(cx, store.clone());
    shipped::start(cx, store.clone());
    image_copies::start(cx, store.clone());
    serve(cx, store.clone());
    cx.supervise(Name::ImageStores, (store, BTreeSet::new()), |cx, (store, served)| {
        Box::pin(serve_others(cx, store, served))
    });
}

/// `served` has the namespaces whose workers have started. They outlive a restart of this one.
async fn serve_others(cx: &Context, default: &Store, served: &mut BTreeSet<String>) -> Result<(), Failure> {
    let mut others = default.images.watch_others();
    loop {
        // This includes a change to a namespace.
        let everything = cx.handle.cluster_change();
        let stores: Vec<Images> = others.borrow_and_update().values().cloned().collect();
        empty_removed(cx, stores.clone()).await?;
        for images in &stores {
            if served.insert(images.namespace().to_owned()) {
                serve(cx, Store { images: images.clone(), ..default.clone() });
            }
        }
        succeeded();
        tokio::select! {
            opened = others.changed() => opened.or_closed()?,
            is_running = everything, if !stores.is_empty() => is_running.or_closed()?,
        }
    }
}

fn serve(cx: &Context, store: Store) {
    store.images.coordinate_with(store.fetch.clone());
    image_repair::start(cx, &store);
    image_retention::start(cx, &store);
    cx.lasting().start(Name::ImageRecords, move |cx| Announcer { cx, images: store.images.clone() });
}

/// Removes the images of namespaces that have been removed, even if their name is in use again.
async fn empty_removed(cx: &Context, stores: Vec<Images>) -> Result<(), Failure> {
    let current = cx.read(|view| {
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
    blocking(update).await
}
