//! Remembers the paths that the apps' images declare as volumes. The ledger does not record them.

use std::collections::BTreeMap;
use std::time::Duration;

use rialto_node_runner::Failure;
use rialto_protocol::base::ids::AppId;
use tokio::time::{Instant, timeout_at};

use crate::Context;

/// How long the lookups before one check may take. The next look continues them.
const LOOKUP_TIME: Duration = Duration::from_secs(10);

/// The paths of the images in use, by namespace, name and digest.
#[derive(Default)]
pub(super) struct Images(BTreeMap<(String, String, Option<String>), Vec<String>>);

impl Images {
    /// The services whose images declare volumes. It covers the images that a machine has.
    pub async fn declared_volumes(&mut self, context: &Context) -> Result<Vec<(AppId, String, Vec<String>)>, Failure> {
        let users = context.read(|view| {
            let mut users: BTreeMap<_, Vec<(AppId, String)>> = BTreeMap::new();
            for (app, spec) in view.lasting_apps() {
                for (name, service) in spec.services.iter().filter(|(_, service)| service.image != "host") {
                    let image = (app.namespace.clone(), service.image.clone(), service.image_digest.clone());
                    users.entry(image).or_default().push((app.clone(), name.clone()));
                }
            }
            users
        });
        let users = users.await?;
        self.0.retain(|image, _| users.contains_key(image));
        let deadline = Instant::now() + LOOKUP_TIME;
        let mut all = Vec::new();
        for (image, services) in users {
            if !self.0.contains_key(&image)
                && let Ok(Some(paths)) = timeout_at(deadline, context.host()?.image_volumes(&image.0, &image.1)).await
            {
                self.0.insert(image.clone(), paths);
            }
            if let Some(paths) = self.0.get(&image).filter(|paths| !paths.is_empty()) {
                all.extend(services.into_iter().map(|(app, name)| (app, name, paths.clone())));
            }
        }
        Ok(all)
    }
}
