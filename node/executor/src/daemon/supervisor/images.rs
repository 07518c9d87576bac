//! Obtains the images of a task and of its `pre_start` steps.

use rialto_data::model::app::NAMESPACE;
use rialto_data::model::{PullPolicy, TaskSpec};
use rialto_node_images::Lease;
use rialto_node_task::dir::Image;

use super::Supervisor;

/// The name of the pseudo-image that exposes the host's own programs.
const HOST: &str = "host";

/// The images that a task needs.
pub struct TaskImages {
    pub main: Image,
    /// The image of each `pre_start` step.
    pub steps: Vec<Image>,
}

impl Supervisor {
    /// Pulls the images that are missing. The leases protect all of them from garbage collection.
    pub(super) async fn obtain_images(&self, spec: &TaskSpec) -> Result<(TaskImages, Vec<Lease>), String> {
        let mut leases = Vec::new();
        let main = self.obtain_image(spec, &mut leases).await?;
        let mut steps = Vec::new();
        for step in &spec.container.pre_start {
            let Some(name) = step.image.as_ref().filter(|name| **name != spec.image) else {
                steps.push(main.clone());
                continue;
            };
            let image_at = match spec.task.app.namespace.as_str() {
                "" | NAMESPACE => self.fetch.holders(name).await,
                other => self.fetch.in_namespace(other).holders(name).await,
            };
            let (image, pull) = (name.clone(), PullPolicy::Missing);
            let of_step = TaskSpec { image, image_digest: None, image_at, pull, ..spec.clone() };
            steps.push(self.obtain_image(&of_step, &mut leases).await?);
        }
        Ok((TaskImages { main, steps }, leases))
    }

    async fn obtain_image(&self, spec: &TaskSpec, leases: &mut Vec<Lease>) -> Result<Image, String> {
        if spec.image == HOST {
            return Ok(Image::Host);
        }
        let ready = self.images.ensure(spec, self.fetch.as_ref()).await;
        let (image, lease) = ready.map_err(|error| format!("image {}: {error}", spec.image))?;
        leases.push(lease);
        Ok(image)
    }
}
