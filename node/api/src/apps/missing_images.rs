//! Rejects a deploy that would replace a service's image with one that its registry does not have.
//!
//! Only the registry's own "not found" rejects a deploy. The registry may be unreachable from this peer, or deny it
//! access, while other machines can pull the image. A new app is accepted too, because it has no tasks to lose.

use std::time::Duration;

use rialto_node_images::LookupError;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::app::registry_of;
use rialto_protocol::model::{AppSpec, PullPolicy};
use rialto_protocol::view::View;

use super::HOST;
use super::resolve::Lookups;
use crate::Shared;
use crate::http::error::Problem;

/// The timeout of the check. It is short because the client may already have waited for a slow registry.
const TIMEOUT: Duration = Duration::from_secs(3);

impl Shared {
    /// Checks the unresolved images of a resolved spec. Names in `known` are not looked up again.
    pub async fn check_images(&self, app: &str, spec: &AppSpec, mut known: Lookups) -> Result<(), Problem> {
        if spec.services.values().all(|service| service.image == HOST || service.image_digest.is_some()) {
            return Ok(());
        }
        let replaced = || async {
            let (app, spec) = (app.to_owned(), spec.clone());
            let found = self.read(move |view| replacements(&view, &app, &spec));
            found.await
        };
        let at_registry = |image: &String| match registry_of(image) {
            Some(_) => Some(image.clone()),
            None => self.images.whole_name(image),
        };
        let names = replaced().await?.into_iter().filter_map(|(_, image)| at_registry(&image));
        let unknown = names.filter(|name| !known.contains_key(name)).collect();
        known.extend(self.query_registries(unknown, TIMEOUT).await);
        // The image may have been imported in the meantime.
        for (service, image) in replaced().await? {
            if let Some(Err(LookupError::NotFound(reason))) = at_registry(&image).and_then(|name| known.get(&name)) {
                let message =
                    format!("the image {image} of {app}.{service} does not exist ({reason}); nothing was changed");
                return Err(Problem::new(ErrorCode::Unplaceable, message)
                    .at(format!("spec.services.{service}.image"))
                    .hint("check the name and the tag, or push or import the image first"));
            }
        }
        Ok(())
    }
}

/// Returns the services and images that would replace existing tasks, if the image is unresolved and on no machine.
fn replacements(view: &View<'_>, app: &str, spec: &AppSpec) -> Vec<(String, String)> {
    let Some(current) = view.app(app).map(|app| app.spec.services) else { return Vec::new() };
    // A new service may be a renamed one.
    let removes = current.iter().any(|(name, service)| service.replicas > 0 && !spec.services.contains_key(name));
    let is_in_cluster = |image: &str| {
        let has_digest = |(_, digest): (&str, &str)| view.images().iter().any(|row| row.digest == digest);
        view.has_image(image) || image.split_once('@').is_some_and(has_digest)
    };
    let replacing = spec.services.iter().filter(|(name, service)| {
        current.get(*name).map_or(removes, |old| old.replicas > 0 && old.image != service.image)
            && service.replicas > 0
            && service.image != HOST
            && service.image_digest.is_none()
            && service.pull != PullPolicy::Never
            && !is_in_cluster(&service.image)
    });
    replacing.map(|(name, service)| (name.clone(), service.image.clone())).collect()
}
