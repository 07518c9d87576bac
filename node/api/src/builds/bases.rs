//! Fetches the images that a Dockerfile names, as the namespace fetches any image.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt};
use rialto_builds::{BuildRequest, Dockerfile};
use rialto_node_workers::program::Chunks;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::app::registry_of;
use rialto_protocol::model::images::{digest_of, short, without_digest};
use rialto_protocol::view::ImageBuild;
use serde_json::Value;
use tokio::sync::watch;

use super::{Requester, say};
use crate::Shared;
use crate::http::error::Problem;
use crate::images::{announce_image, archive, check_new_name, check_room};

const BASES_MAX: usize = 64;
/// The part of an image's name that its tag in the builder's store repeats.
const NAME_CHARS_MAX: usize = 80;

/// An image that this machine has.
pub struct Base {
    /// Its name with its digest.
    pinned: String,
    /// Its tag in the builder's store, which the builder's output shows.
    pub tag: String,
    /// The volumes that it declares. The builder gets it without them, because an old one discards their writes.
    pub volumes: Vec<String>,
    /// The configuration without the volumes, if there are any.
    config: Option<Vec<u8>>,
}

impl Base {
    pub async fn archive(&self, api: &Shared) -> Result<Chunks, Problem> {
        let response = archive::save_with_config(api.clone(), self.pinned.clone(), self.config.clone()).await?;
        let failed = |error| Problem::new(ErrorCode::Conflict, format!("cannot read a base image: {error}"));
        Ok(response.into_body().into_data_stream().map_ok(Vec::from).map_err(failed).boxed())
    }
}

/// The build that a name stands for, if a reachable machine has it.
async fn stored(api: &Shared, name: &str) -> Result<Option<ImageBuild>, Problem> {
    let name = name.to_string();
    let found = api.read(move |view| {
        let is_meant = |build: &ImageBuild| digest_of(&name).map_or(build.is_newest, |digest| digest == build.digest);
        view.image_builds(&name).into_iter().find(is_meant)
    });
    Ok(found.await?.filter(|build| !build.holders.is_empty()))
}

pub async fn stored_digest(api: &Shared, name: &str) -> Result<Option<String>, Problem> {
    Ok(stored(api, name).await?.map(|build| build.digest))
}

/// Returns the images by their names in the Dockerfile.
pub async fn fetch(
    api: &Shared,
    request: &BuildRequest,
    dockerfile: &Dockerfile,
    requester: &dyn Requester,
) -> Result<BTreeMap<String, Base>, Problem> {
    if dockerfile.images().len() > BASES_MAX {
        return Err(Problem::invalid(format!("the Dockerfile names more than {BASES_MAX} images")));
    }
    let mut all = BTreeMap::new();
    for written in dockerfile.images() {
        let failed = |problem: Problem| {
            Problem::new(problem.body().code, format!("cannot get the image {written}: {}", problem.body().message))
        };
        let pinned = pin(api, request.image_for(written), request.pulls(), requester).await.map_err(failed)?;

        let mut config = archive::config(api, &pinned).await.map_err(failed)?;
        let volumes = take_volumes(&mut config);
        let config = (!volumes.is_empty()).then(|| config.to_string().into_bytes());

        // An older peer may use the same cache, and expects the whole image under its tag.
        let ending = if config.is_some() { "-novolumes" } else { "" };
        let name = without_digest(written).replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let tag = format!("{name:.NAME_CHARS_MAX$}-{}{ending}", short(digest_of(&pinned).unwrap_or_default()));
        all.insert(written.clone(), Base { pinned, tag, volumes, config });
    }
    Ok(all)
}

/// Removes the volumes from an image's configuration, and returns their paths.
fn take_volumes(config: &mut Value) -> Vec<String> {
    let mut paths = Vec::new();
    for settings in fields(config, "config") {
        for volumes in fields(settings, "volumes") {
            if let Value::Object(volumes) = volumes.take() {
                paths.extend(volumes.into_iter().map(|(path, _)| path));
            }
        }
    }
    paths
}

/// The values with this name in an object. The builder ignores the case of names.
fn fields<'a>(object: &'a mut Value, name: &str) -> Vec<&'a mut Value> {
    let all = object.as_object_mut().into_iter().flatten();
    all.filter(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value).collect()
}

/// Returns the name with its digest. As with Docker, the registry is not asked for an image that is stored.
async fn pin(api: &Shared, name: &str, refresh: bool, requester: &dyn Requester) -> Result<String, Problem> {
    check_new_name(name)?;
    let mut name = name.to_string();
    if stored(api, &name).await?.is_none() {
        name = api.images.whole_name(&name).unwrap_or(name);
    }
    let pinned = |digest: &str| format!("{}@{digest}", without_digest(&name));
    let (wanted, holders) = match stored(api, &name).await? {
        Some(build) if build.is_imported || registry_of(&name).is_none() => return Ok(pinned(&build.digest)),
        Some(build) if !refresh && build.holders.contains(&api.me) => return Ok(pinned(&build.digest)),
        // The other machines may have only another architecture.
        Some(build) if !refresh => (pinned(&build.digest), build.holders),
        _ => (name.clone(), Vec::new()),
    };
    check_room(api).await?;
    say(requester, format!("pulling {name}")).await;
    let image = api.images.pull(wanted, holders, watch::Sender::default()).await?;
    Ok(pinned(&announce_image(api, image).await?.digest))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_volumes_leave_a_configuration() {
        let mut config = json!({"os": "linux", "config": {"User": "app", "volumes": {"/data": {}}}});
        assert_eq!(take_volumes(&mut config), ["/data"]);
        assert_eq!(config, json!({"os": "linux", "config": {"User": "app", "volumes": null}}));
        assert!(take_volumes(&mut json!({"config": null})).is_empty());
    }
}
