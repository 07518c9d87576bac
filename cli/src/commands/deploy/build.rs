//! Builds the images of services that have `build`, and imports them.
//!
//! `builder` runs docker, podman or buildah, `dialect` knows how they differ, and `cache_keys` corrects the cache of
//! the last two. `cluster` has the cluster build instead, and `context` packs the files for that.

mod builder;
mod cache_keys;
mod cluster;
mod context;
mod dialect;

use std::collections::BTreeMap;
use std::path::Path;

pub use rialto_builds::services::name_images;
use rialto_builds::services::{self, built_name, earlier_build, in_order, is_required, is_same};
use rialto_client::Client;
use rialto_protocol::compose::build::{Build, is_remote};
use rialto_protocol::model::AppSpec;

use super::file::LoadedApp;
use super::paths::locate;
use crate::commands::deadline::Deadline;
use crate::commands::image::import::import;
use crate::commands::image::stored_on;
use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};
use builder::{Builder, LocalImage};
pub use dialect::Dialect;

/// Which services a deploy builds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    All,
    /// Those that have no other source for their image.
    Needed,
    None,
}

/// The images that were built.
#[derive(Default)]
pub struct Built {
    builder: Option<Builder>,
    /// The builder's images, by their names in the cluster.
    images: BTreeMap<String, LocalImage>,
    /// The architecture of the peer, which stores only images that it can run. A peer of protocol 3 reports none.
    architecture: Option<String>,
    pub notes: Vec<String>,
}

/// Describes the builds for a plan, which runs none. Services keep the built images of the `deployed` spec.
pub fn describe(loaded: &mut LoadedApp, deployed: Option<&AppSpec>) -> Vec<String> {
    let mut notes = Vec::new();
    for (service, build) in loaded.builds.clone() {
        let earlier = earlier_build(&loaded.spec, deployed, &service);
        let context = one_line(&build.context);
        notes.push(match earlier.is_some() || is_required(&build) {
            true => format!("a deploy builds {service} from {context}, and restarts it if the image changes"),
            false => format!("a deploy builds {service} from {context} if its image is not available, or with --build"),
        });
        earlier.into_iter().for_each(|image| use_image(loaded, &service, &image));
    }
    notes
}

/// Drops the builds of all but these services. A service that only names such an image keeps the `deployed` build.
pub fn keep_only(loaded: &mut LoadedApp, deployed: Option<&AppSpec>, services: &[String]) {
    for other in loaded.builds.keys().filter(|name| !services.contains(name)).cloned().collect::<Vec<_>>() {
        earlier_build(&loaded.spec, deployed, &other).into_iter().for_each(|image| use_image(loaded, &other, &image));
    }
    loaded.builds.retain(|name, _| services.contains(name));
}

/// Builds the selected images and puts their names into the spec. It changes no app.
pub async fn run(
    client: &Client,
    loaded: &mut LoadedApp,
    which: Selection,
    deadline: &Deadline,
) -> Result<Built, Failure> {
    let mut built = Built::default();
    if loaded.builds.is_empty() {
        return Ok(built);
    }
    let deployed = super::deployed_spec(client, &loaded.app).await?;
    built.architecture = client.version().await?["architecture"].as_str().map(String::from);
    let mut done: Vec<(Build, LocalImage)> = Vec::new();
    let mut cluster = cluster::Cluster::new(client, deadline);
    for (service, build) in in_order(&loaded.spec, &loaded.builds) {
        let earlier = earlier_build(&loaded.spec, deployed.as_ref(), &service);
        if which == Selection::None {
            match earlier {
                Some(image) => use_image(loaded, &service, &image),
                None if build.image.is_some() => {}
                None => {
                    let message = format!("{service} has not been built yet");
                    return Err(Failure::new(Exit::Refused, message).hint("deploy without --no-build"));
                }
            }
            continue;
        }
        let is_required = which == Selection::All || earlier.is_some() || is_required(&build);
        let is_fallback = !is_required && has_dockerfile(&loaded.dir, &build);
        if !(is_required || (is_fallback && !is_available(client, loaded, deployed.as_ref(), &service).await?)) {
            continue;
        }
        let mut found = built.builder.take().map_or_else(|| deadline.excluding(Builder::find), Ok);
        if let Some(failure) = found.as_mut().err().filter(|_| builder::may_use_cluster()) {
            match cluster.build(loaded, &service, &build, earlier).await {
                Ok(image) => {
                    use_image(loaded, &service, &image);
                    continue;
                }
                Err(own) if builder::is_cluster_selected() || cluster.has_started => *failure = own,
                Err(own) => failure.message += &format!("; the cluster cannot build either: {}", own.message),
            }
        }
        let builder = match found {
            Ok(builder) => built.builder.insert(builder),
            // The image may still be pulled or imported later.
            Err(failure) if is_fallback && !builder::is_cluster_selected() => {
                built.notes.push(format!("{service} is not built: {}", failure.message));
                continue;
            }
            Err(failure) => {
                return Err(Failure { message: format!("cannot build {service}: {}", failure.message), ..failure });
            }
        };
        let Some(named) = loaded.spec.services.get(&service).map(|service| service.image.clone()) else { continue };
        let peer = built.architecture.as_deref();
        let local = match done.iter().find(|(other, _)| *other == build) {
            Some((_, local)) => local.clone(),
            None => {
                deadline.excluding(|| builder.build(&service, &build, &loaded.dir, &loaded.passwords, &named, peer))?
            }
        };
        let image = built_name(&named, &local.id);
        use_image(loaded, &service, &image);
        built.images.insert(image, local.clone());
        done.push((build, local));
    }
    Ok(built)
}

impl Built {
    /// The services of `spec` that use one of the images.
    pub fn users(&self, spec: &AppSpec) -> Vec<String> {
        let users = spec.services.iter().filter(|(_, service)| self.images.contains_key(&service.image));
        users.map(|(name, _)| name.clone()).collect()
    }

    /// Imports the images that the cluster does not have yet.
    pub async fn import(self, client: &Client, deadline: &Deadline) -> Result<(), Failure> {
        let Some(builder) = self.builder else { return Ok(()) };
        let held = client.images().await?.data.images;
        for (name, local) in self.images.iter().filter(|(name, _)| held.iter().all(|row| row.name != **name)) {
            let dir = tempfile::tempdir()?;
            let archive = dir.path().join("image.tar");
            deadline.excluding(|| builder.export(local, &archive))?;
            let image = import(client, &archive, Some(name.clone())).await.map_err(|failure| {
                let built = &local.architecture;
                match self.architecture.as_ref().filter(|own| *own != built) {
                    Some(own) => failure.hint(one_line(&format!(
                        "deploy through a peer that is {built}, or set the service's platform to linux/{own}"
                    ))),
                    None => failure,
                }
            })?;
            report(format!("imported {name}; {}", stored_on(&image)));
        }
        Ok(())
    }
}

/// Whether a build could run. Published Compose files often keep `build` although they come without the sources.
fn has_dockerfile(dir: &Path, build: &Build) -> bool {
    let names = build.dockerfile.as_deref().map_or(vec!["Dockerfile", "Containerfile"], |name| vec![name]);
    let has_file = |context: &Path| names.iter().any(|name| context.join(name).is_file());
    is_remote(&build.context) || build.inline.is_some() || locate(dir, &build.context).is_ok_and(|at| has_file(&at))
}

/// Whether the service already runs its named image, a machine has that image, or its registry has it.
async fn is_available(
    client: &Client,
    loaded: &LoadedApp,
    deployed: Option<&AppSpec>,
    name: &str,
) -> Result<bool, Failure> {
    let Some(service) = loaded.spec.services.get(name) else { return Ok(false) };
    let resolved = client.image_digests(&loaded.app, loaded.spec.clone(), false).await?.data;
    let image = resolved.images.get(name).unwrap_or(&service.image);
    let before = deployed.and_then(|spec| spec.services.get(name));
    let is_pinned = before.is_some_and(|before| before.image == *image && before.image_digest.is_some());
    let is_held = client.images().await?.data.images.iter().any(|row| is_same(&row.name, image));
    Ok(image == "host" || is_pinned || is_held || resolved.digests.contains_key(name))
}

fn use_image(loaded: &mut LoadedApp, service: &str, image: &str) {
    services::use_image(&mut loaded.spec, &loaded.builds, service, image);
}
