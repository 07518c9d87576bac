//! Pulls the images of services whose short image name no machine has.
//!
//! A deploy leaves a name short if the default registry is unreachable, so that the image can still be imported. No
//! machine bids for such a task, so this service retries the registry until one machine has the image.

use std::collections::BTreeSet;
use std::time::Duration;

use rialto_node_images::Fetch;
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::app::registry_of;
use rialto_protocol::model::{PullPolicy, ServiceSpec};
use rialto_protocol::view::View;

use super::image_stores::Store;
use crate::peer::context::Context;

/// The interval between checks. The registry's back-off applies in addition.
const INTERVAL: Duration = Duration::from_secs(5);
/// The number of peers that pull, in case one of them stores no images or cannot reach the registry.
const PULLERS: usize = 3;

/// `store` is that of the default namespace.
pub fn start(cx: &Context, store: Store) {
    cx.supervise(Name::ShortNames, store, |cx, store| Box::pin(run(cx, store)));
}

async fn run(cx: &Context, Store { images, fetch, .. }: &Store) -> Result<(), Failure> {
    let me = cx.me;
    let mut changes = cx.handle.changes();
    loop {
        succeeded();
        tokio::time::sleep(INTERVAL).await;
        changes.borrow_and_update();
        let names = cx.read(move |view| missing(&view, me)).await?;
        for (namespace, name) in &names {
            let pull =
                async { images.in_namespace(namespace)?.pull_short_name(name, &*fetch.in_namespace(namespace)).await };
            if let Err(error) = pull.await {
                tracing::debug!(image = name.as_str(), %error, "cannot pull an image that no machine has");
            }
        }
        if names.is_empty() {
            changes.changed().await.or_closed()?;
        }
    }
}

/// Returns the short names that this peer should pull, each with its namespace.
fn missing(view: &View<'_>, me: PeerId) -> BTreeSet<(String, String)> {
    if !view.nearest(0, PULLERS).contains(&me) {
        return BTreeSet::new();
    }
    let of = |namespace: &str| -> Vec<_> {
        missing_in(&view.in_namespace(namespace)).into_iter().map(|name| (namespace.to_owned(), name)).collect()
    };
    view.namespaces().flat_map(|namespace| of(&namespace.name)).collect()
}

fn missing_in(view: &View<'_>) -> BTreeSet<String> {
    let is_missing = |service: &ServiceSpec| {
        service.pull != PullPolicy::Never
            && service.image_digest.is_none()
            && service.image != "host"
            && registry_of(&service.image).is_none()
            && !view.has_image(&service.image)
    };
    let services = view.deployed_services().filter(|service| service.replicas > 0).cloned();
    let templates = view.framework_templates().flat_map(|(_, spec)| spec.services.values().cloned());
    services.chain(templates).filter(is_missing).map(|service| service.image).collect()
}
