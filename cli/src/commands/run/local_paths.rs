//! Sends the local paths of `--volume` to the cluster, as a deploy does.

use std::time::Duration;

use rialto_client::Client;
use rialto_protocol::compose::local_paths::is_local;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::volume::Named;

use crate::commands::deadline::Deadline;
use crate::commands::deploy::file::LoadedApp;
use crate::commands::deploy::paths::LocalPaths;
use crate::commands::deploy::{admission, deployed_spec};
use crate::exit::{Exit, Failure};
use crate::output::report;

/// How long a transfer may make no progress.
pub const STALL_MAX: Duration = Duration::from_secs(60);

/// Uploads the local paths that a run mounts, and returns its spec with their replacements.
pub async fn transfer(client: &Client, app: &str, spec: AppSpec) -> Result<AppSpec, Failure> {
    if !spec.services.values().flat_map(|service| &service.container.mounts.binds).any(|bind| is_local(&bind.host)) {
        return Ok(spec);
    }
    // The peer would refuse the name only after the paths had become volumes of that app.
    require_free_name(client, app).await?;
    let mut loaded = LoadedApp {
        app: app.into(),
        spec,
        dir: std::env::current_dir()?,
        origin: Default::default(),
        builds: Default::default(),
        secrets: Default::default(),
        passwords: Default::default(),
        warnings: Vec::new(),
        conditions: Vec::new(),
        patch: Default::default(),
    };
    Deadline::enforce(STALL_MAX, async |deadline| {
        let paths = LocalPaths::compare(client, &mut loaded, Some(deadline)).await?;
        let body = admission::describe(&loaded.spec, &Vec::new(), &paths, Vec::new());
        admission::require(client, app, &body, false).await?;
        paths.transfer(client, app, &loaded.spec, deadline).await
    })
    .await?;
    // Users of Docker expect a task's writes in the local path.
    for volume in loaded.spec.services.values().flat_map(|service| &service.container.mounts.volumes) {
        if let Some(own @ Named::Own(_)) = volume.name.as_ref().filter(|_| !volume.read_only) {
            let name = own.of(app);
            report(format!(
                "note: the task writes {} to the volume {name}, not to your computer; fetch it with `rialto volume \
                 export {name}` and delete it with `rialto volume rm {name}`, or mount the path with :ro",
                volume.path
            ));
        }
    }
    Ok(loaded.spec)
}

/// Fails if an app has this name.
pub async fn require_free_name(client: &Client, app: &str) -> Result<(), Failure> {
    if deployed_spec(client, app).await?.is_some() {
        let failure = Failure::new(Exit::Refused, format!("the app {app} already exists"));
        return Err(failure.hint(format!("choose another name, or run `rialto rm {app}` first")));
    }
    Ok(())
}
