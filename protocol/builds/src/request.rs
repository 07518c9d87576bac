//! A build as a client asks for it, and the events of its session.

use std::collections::BTreeMap;

use rialto_protocol::base::codec::encode;
use rialto_protocol::compose::build::{Build, is_remote};
use rialto_protocol::model::ServiceSpec;
use rialto_protocol::model::build_task::BuildSettings;
use rialto_protocol::model::constraint::Constraint;
use rialto_protocol::model::images::{BUILD_ID_DIGITS, BUILD_TAG};
use rialto_protocol::model::volume::Content;
use serde::{Deserialize, Serialize};

use crate::Ignore;
use crate::services::{built_name, is_same, repository};

/// The options with a value that the builder gets.
const PASSED: [&str; 5] = ["build-arg", "label", "target", "add-host", "shm-size"];
const NO_CACHE: &str = "--no-cache";
const PULL: &str = "--pull";
const DOCKERFILE_BYTES_MAX: usize = 128 << 10;
/// All arguments of the builder must fit in one frame of a session.
const OPTIONS_BYTES_MAX: usize = 32 << 10;
/// The maximum number of secrets, and of additional contexts.
const ENTRIES_MAX: usize = 64;
/// The maximum number of other services whose images are searched for one of equal inputs.
const SIBLINGS_MAX: usize = 256;

/// What a client sends first in the session of `GET /v1/builds`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BuildRequest {
    /// The name of the image, without a tag.
    pub repository: String,
    /// The build that the service runs. It stays if the new one is the same image.
    pub current: Option<String>,
    pub dockerfile: String,
    /// In Docker's syntax, each as `--NAME` or `--NAME=VALUE`.
    pub options: Vec<String>,
    /// The names of the additional contexts. The archive has the main context in the directory `0`, and these from `1` on.
    pub contexts: Vec<String>,
    /// Identifies the content of that archive.
    pub digest: String,
    /// The images that stand for names in the Dockerfile.
    pub images: BTreeMap<String, String>,
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// The architectures that may be built. An empty list permits all.
    pub architectures: Vec<String>,
    /// The service's constraints. They decide among the architectures.
    pub constraints: Vec<Constraint>,
    pub settings: BuildSettings,
    /// The same for all builds of one deploy, and for no others. It needs protocol 6, and the peer fills in an empty one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub deploy: String,
    /// The name of the cache, if that is not `repository`. It needs protocol 6.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cache: String,
}

/// What the peer sends as output in that session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BuildEvent {
    /// The build runs as the task of this app.
    Started(String),
    /// The client must send the archive. After the loss of a machine, it is asked again.
    SendContext,
    /// The cluster has the image of this name.
    Built(String),
}

/// The files of a project. Paths are those of a [`Build`].
pub trait Project {
    /// Returns `None` if the file does not exist.
    fn file(&self, path: &str) -> Result<Option<Vec<u8>>, String>;
    fn secret(&self, content: &Content) -> Result<Vec<u8>, String>;
}

/// A directory that a build gets.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Directory {
    pub path: String,
    pub ignore: Ignore,
}

impl BuildRequest {
    /// Reads what a build needs. The caller computes the digest of the directories.
    pub fn read(build: &Build, service: &ServiceSpec, project: &dyn Project) -> Result<(Self, Vec<Directory>), String> {
        let mut request = Self {
            repository: repository(&service.image).into(),
            architectures: build.architectures(),
            constraints: service.constraints.clone(),
            settings: build.settings.clone(),
            ..Self::default()
        };
        let mut directories = vec![directory(&build.context, project)?];
        match &build.inline {
            Some(text) => request.dockerfile.clone_from(text),
            None => request.dockerfile = read_dockerfile(build, project, &mut directories[0])?,
        }
        for option in &build.options {
            let context = option.strip_prefix("--build-context=").and_then(|pair| pair.split_once('='));
            match context.map(|(name, from)| (name, from, from.strip_prefix("docker-image://"))) {
                Some((name, _, Some(image))) => _ = request.images.insert(name.into(), image.into()),
                Some((name, path, None)) => {
                    request.contexts.push(name.into());
                    directories.push(directory(path, project)?);
                }
                // A build has its machine's cache and its task's network.
                None if option.starts_with("--cache-from=") || option == "--network=host" => {}
                None => request.options.push(option.clone()),
            }
        }
        for (id, content) in &build.secrets {
            request.secrets.insert(id.clone(), project.secret(content)?);
        }
        request.fault().map_or(Ok((request, directories)), Err)
    }

    /// Returns an error message if the cluster cannot run the build.
    pub fn fault(&self) -> Option<String> {
        let is_known = |option: &&String| {
            let name = option.strip_prefix("--").and_then(|rest| rest.split_once('=')).map(|(name, _)| name);
            name.is_some_and(|name| PASSED.contains(&name)) || [NO_CACHE, PULL].contains(&option.as_str())
        };
        if let Some(option) = self.options.iter().find(|option| !is_known(option)) {
            let name = option.split('=').next().unwrap_or_default().trim_start_matches('-');
            return Some(format!("a build in the cluster cannot use `{name}`"));
        }
        let is_id = |id: &String| !id.is_empty() && !id.contains([',', '=']);
        let message = if self.dockerfile.len() > DOCKERFILE_BYTES_MAX {
            "the Dockerfile is larger than 128 KiB"
        } else if self.options.iter().map(String::len).sum::<usize>() > OPTIONS_BYTES_MAX {
            "the arguments and labels of the build exceed 32 KiB"
        } else if self.secrets.len().max(self.contexts.len()) > ENTRIES_MAX {
            "a build has at most 64 secrets and 64 additional contexts"
        } else if !self.secrets.keys().chain(&self.contexts).all(is_id) {
            "the name of a build's secret or context cannot contain a comma or an equals sign"
        } else {
            self.settings.fault()?
        };
        Some(message.into())
    }

    /// Makes this one of the builds of a deploy. An app's builds of one Dockerfile share a cache, so that their common
    /// steps run once.
    pub fn join_deploy(&mut self, app: &str, build: &Build, deploy: &str) {
        self.deploy = deploy.into();

        // A cache counts towards the disk limit of each build that uses it, and builders may differ in its format.
        let dockerfile = build.dockerfile.as_deref().unwrap_or("Dockerfile");
        let builder = self.settings.builder.as_deref().unwrap_or_default();
        self.cache = format!("{app} {} {dockerfile} {builder} {}", build.context, self.settings.disk_bytes);
    }

    /// The name of the build's cache. It also decides which machine is preferred.
    pub fn cache_name(&self) -> &str {
        if self.cache.is_empty() { &self.repository } else { &self.cache }
    }

    /// The names that a build with this ID would have for the services that the deploy has built before.
    pub fn sibling_names(&self, id: &str) -> Vec<String> {
        let built = self.images.values().filter(|image| image.contains(BUILD_TAG));
        built.take(SIBLINGS_MAX).map(|image| built_name(image, id)).collect()
    }

    pub(crate) fn values_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        values_of(&self.options, name)
    }

    /// Whether the registries are asked for newer base images.
    pub fn pulls(&self) -> bool {
        self.options.iter().any(|option| option == PULL)
    }

    /// The options that the builder gets.
    pub fn builder_options(&self) -> impl Iterator<Item = &String> {
        self.options.iter().filter(|option| *option != PULL)
    }

    /// The image that a name in the Dockerfile stands for. A context may name an image that has just been built.
    pub fn image_for<'a>(&'a self, name: &'a str) -> &'a str {
        let step = |name: &'a str| self.images.iter().find(|(key, _)| is_same(key, name)).map_or(name, |(_, to)| to);
        step(step(name))
    }

    /// Identifies the inputs, of which `bases` are the images. As with Docker, the values of secrets are no inputs.
    /// `unique` counts only for a build without the cache.
    pub fn inputs(&self, architecture: &str, bases: &BTreeMap<String, String>, unique: &str) -> String {
        let unique = self.options.iter().any(|option| option == NO_CACHE).then_some(unique);
        let secrets = Vec::from_iter(self.secrets.keys());
        let files = (&self.dockerfile, &self.contexts, &self.digest);
        let all = (files, &self.options, secrets, &self.settings.builder, architecture, bases, unique);
        blake3::hash(&encode(&all)).to_hex()[..BUILD_ID_DIGITS].into()
    }
}

/// The values of the options `--NAME=VALUE` with this name.
pub(crate) fn values_of<'a>(options: &'a [String], name: &'a str) -> impl Iterator<Item = &'a str> {
    options.iter().filter_map(move |option| option.strip_prefix("--")?.strip_prefix(name)?.strip_prefix('='))
}

/// Also applies the ignore file that is named after the Dockerfile, which replaces that of the context.
fn read_dockerfile(build: &Build, project: &dyn Project, context: &mut Directory) -> Result<String, String> {
    let names = build.dockerfile.as_deref().map_or(vec!["Dockerfile", "Containerfile"], |name| vec![name]);
    for name in &names {
        let path = if name.starts_with('/') { name.to_string() } else { format!("{}/{name}", build.context) };
        let Some(bytes) = project.file(&path)? else { continue };
        if let Some(ignore) = read_ignore(&format!("{path}.dockerignore"), project)? {
            context.ignore = ignore;
        }
        return Ok(String::from_utf8_lossy(&bytes).into_owned());
    }
    Err(format!("its context {} has no {}", build.context, names[0]))
}

fn directory(path: &str, project: &dyn Project) -> Result<Directory, String> {
    if is_remote(path) || path.starts_with("service:") {
        return Err("a build in the cluster needs a directory as its context, and not a URL or a service".into());
    }
    let of_docker = read_ignore(&format!("{path}/.dockerignore"), project)?;
    let of_buildah = read_ignore(&format!("{path}/.containerignore"), project)?;
    Ok(Directory { path: path.into(), ignore: of_docker.or(of_buildah).unwrap_or_default() })
}

fn read_ignore(path: &str, project: &dyn Project) -> Result<Option<Ignore>, String> {
    let parsed = project.file(path)?.map(|bytes| Ignore::parse(&String::from_utf8_lossy(&bytes)));
    parsed.transpose().map_err(|reason| format!("{path}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(option: &str) -> BuildRequest {
        BuildRequest { options: vec![option.into()], ..BuildRequest::default() }
    }

    #[test]
    fn the_builder_gets_only_known_options() {
        assert_eq!(with("--build-arg=A=--volume").fault(), None);
        for option in ["--volume=/:/host", "--ssh=default", "--network=none", "--target", "/"] {
            assert!(with(option).fault().is_some(), "{option}");
        }
    }

    #[test]
    fn only_the_builds_of_one_app_and_dockerfile_share_a_cache() {
        let cache = |app: &str, repository: &str, dockerfile: &str| {
            let mut build = Build::default();
            build.dockerfile = Some(dockerfile.into());
            let mut request = BuildRequest { repository: repository.into(), ..BuildRequest::default() };
            request.join_deploy(app, &build, repository);
            request.cache_name().to_string()
        };
        let web = cache("shop", "shop-web", "Dockerfile");

        assert_eq!(cache("shop", "shop-worker", "Dockerfile"), web);
        assert_ne!(cache("shop", "shop-web", "other"), web);
        assert_ne!(cache("blog", "shop-web", "Dockerfile"), web);
    }

    #[test]
    fn only_an_input_changes_the_name() {
        let name = |request: &BuildRequest, unique| request.inputs("amd64", &BTreeMap::new(), unique);
        let mut request = with("--target=a");
        request.secrets.insert("token".into(), vec![1]);
        let first = name(&request, "1");
        request.secrets.insert("token".into(), vec![2]);
        request.settings.deadline_ms += 1;
        assert_eq!(name(&request, "2"), first);
        assert_ne!(request.inputs("amd64", &[("a".into(), "b".into())].into(), "1"), first);
        assert_ne!(request.inputs("arm64", &BTreeMap::new(), "1"), first);
        request.digest = "other".into();
        assert_ne!(name(&request, "1"), first);
        assert_ne!(name(&with(NO_CACHE), "1"), name(&with(NO_CACHE), "2"));
    }
}
