//! Resolves and deploys the tags that services follow, as `rialto deploy --resolve` does.

use std::sync::Arc;

use rialto_node_workers::system_task::new_change;
use rialto_operations::followed_images::{AUTHOR, Lookup};
use rialto_protocol::api::DeployBody;
use rialto_protocol::model::AppSpec;

use super::admission::keep_jobs;
use super::precondition::Precondition;
use super::resolve::Lookups;
use super::{Load, deploy_services};
use crate::{Api, Problem, Shared};

pub async fn look_up(api: Arc<Api>, namespace: &str, app: &str, spec: AppSpec) -> Result<Lookup, Problem> {
    let api = Shared::of_daemon(api, namespace, AUTHOR).with_own_images()?;
    let mut lookups = Lookups::new();
    // One tag that cannot be resolved must not hold the others back. The follower reports its error.
    let (spec, _) = api.resolved_where_possible(app, spec, true, &mut lookups).await?;
    let errors =
        lookups.into_iter().filter_map(|(name, result)| Some(format!("cannot resolve {name}: {}", result.err()?)));
    Ok((spec, errors.collect()))
}

pub async fn deploy(
    api: Arc<Api>,
    namespace: &str,
    app: &str,
    mut spec: AppSpec,
    services: Vec<String>,
) -> Result<(), Problem> {
    let api = Shared::of_daemon(api, namespace, AUTHOR).with_own_images()?;
    keep_jobs(&api, app, &mut spec).await?;

    let digests =
        services.iter().filter_map(|name| Some(format!("{name} {}", spec.services.get(name)?.image_digest.as_ref()?)));
    let detail = digests.collect::<Vec<_>>().join(", ");
    let body = DeployBody { change: new_change().hex(), spec, resolve: false, asked: true };
    // This may be the undoing of a failed image. An overload postpones the lookup instead.
    let result =
        deploy_services(api.clone(), app.into(), body, Vec::new(), services, Load::Ignore, Precondition::default())
            .await;
    api.audit
        .begin(AUTHOR, "apps.deploy")
        .namespace(namespace)
        .app(app)
        .target(app)
        .detail(&detail)
        .finish(result.is_ok());
    result.map(drop)
}
