//! Reads the app of a commit like an upload, and builds its images.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt};
use rialto_builds::services::{earlier_build, in_order, is_required, use_image};
use rialto_builds::{BuildRequest, Project};
use rialto_node_workers::program::Chunks;
use rialto_node_workers::sources::Fetched;
use rialto_node_workers::system_task::new_change;
use rialto_operations::findings::PatchOptions;
use rialto_operations::sources::{Reading, Refusal};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::compose::build::Build;
use rialto_protocol::compose::{FILE_NAMES, OVERRIDE_NAMES};
use rialto_protocol::model::volume::Content;
use rialto_protocol::model::{AppSpec, ServiceSpec};
use tokio::sync::watch::Sender;

use super::checkout::Checkout;
use super::of_cluster;
use crate::Shared;
use crate::builds::{self, Requester};
use crate::compose::load::{LoadedApp, is_yaml, load};
use crate::compose::upload::{Asked, ComposeUpload, Names, join};
use crate::http::error::{Problem, sentence};

/// The maximum size of the list of the files in a build's contexts, in bytes.
const ENTRIES_BYTES_MAX: usize = 24 << 20;

/// The app of a commit.
pub struct App {
    pub loaded: LoadedApp,
    pub reading: Reading,
    pub warnings: Vec<String>,
}

pub async fn read(
    api: &Shared,
    fetched: &Fetched,
    variables: &BTreeMap<String, String>,
    started: &Sender<String>,
) -> Result<App, Refusal> {
    let mut checkout = Checkout::new(fetched)?;
    let mut app = parse(api, fetched, &mut checkout, variables).await?;
    let loaded = &mut app.loaded;
    let name = loaded.app.clone();
    let deployed = api.read(move |view| view.app_spec(&name)).await.map_err(of_cluster)?;
    let mut built = BTreeMap::new();
    let deploy = new_change().hex();
    for (name, build) in in_order(&loaded.spec, &loaded.builds) {
        let Some(service) = loaded.spec.services.get(&name).cloned() else { continue };
        let current = earlier_build(&loaded.spec, deployed.as_deref(), &name);
        if !is_required(&build) && current.is_none() && has_other_origin(api, &loaded.app, &name, &service).await? {
            let image = &service.image;
            loaded.notes.push(format!("{name} uses the image {image}; to build it instead, set `pull_policy: build`"));
            continue;
        }
        let named = |refusal| match refusal {
            Refusal::Files(reason) => Refusal::Files(format!("cannot build {name}: {reason}")),
            Refusal::Cluster(reason) => Refusal::Cluster(format!("cannot build {name}: {reason}")),
            other => other,
        };
        let (mut request, entries) = request(&mut checkout, &loaded.file, &build, &service).await.map_err(named)?;
        request.current = current;
        request.join_deploy(&loaded.app, &build, &deploy);
        request.images.extend(built.clone());
        let requester = Commit { fetched, entries, started };
        let image =
            builds::build(api, request, &requester, true).await.map_err(|problem| named(classified(problem)))?;
        use_image(&mut loaded.spec, &loaded.builds, &name, &image);
        built.insert(service.image, image);
    }
    Ok(app)
}

fn classified(problem: Problem) -> Refusal {
    match problem.body().code {
        ErrorCode::Invalid => Refusal::Files(sentence(&problem)),
        _ => of_cluster(problem),
    }
}

/// Parses until the checkout has all the files that the parser asks for.
async fn parse(
    api: &Shared,
    fetched: &Fetched,
    checkout: &mut Checkout<'_>,
    variables: &BTreeMap<String, String>,
) -> Result<App, Refusal> {
    let spec = &fetched.spec;
    let usual = FILE_NAMES.into_iter().chain(OVERRIDE_NAMES).chain([PatchOptions::FILE, ".env"]);
    let mut usual = BTreeSet::from_iter(usual.map(String::from));
    if spec.files.is_empty() && !FILE_NAMES.iter().any(|name| checkout.tree.has_file(name)) {
        // A single YAML file may have any name.
        usual.extend(checkout.tree.top().filter(|path| is_yaml(path)).map(String::from));
    }
    checkout.extend(usual).await?;
    let (result, asked, mut warnings) = loop {
        let slot = Arc::new(api.pools.uploads.take(api.namespace()).await);
        let asked = Arc::<Asked>::default();
        let (files, warnings) = checkout.upload()?;
        let upload = ComposeUpload {
            files,
            compose_files: spec.files.clone(),
            app: Some(spec.name.clone()),
            profiles: spec.profiles.clone(),
            variables: variables.clone(),
            asked: Some(asked.clone()),
            ..ComposeUpload::default()
        };
        let result = load(api, upload, slot).await;
        if !checkout.extend(asked.paths.take()).await? {
            break (result, asked, warnings);
        }
    };
    let (loaded, report) = result.map_err(classified)?;
    let Some(loaded) = loaded else {
        let problem = report.into_problem();
        let place = problem.body().place.clone().unwrap_or_default();
        return Err(Refusal::Files(format!("{place}: {}", sentence(&problem))));
    };
    for (directory, volume) in &loaded.paths.unused {
        warnings.push(format!(
            "commits do not change {directory}, because tasks may write to it and it has become the volume {volume}; to \
             ship it with each commit, mount it with :ro"
        ));
    }
    warnings.extend(report.warnings.iter().map(|one| format!("{}: {}", one.place(), one.message)));
    let mut reading = Reading::default();
    reading.file.clone_from(&loaded.file);
    reading.open_variables = asked.variables.take();
    let unset =
        report.warnings.iter().filter_map(|one| one.message.strip_prefix("the variable ")?.split_once(" is not set;"));
    reading.unset_variables = unset.map(|(name, _)| name.into()).collect();
    Ok(App { loaded, reading, warnings })
}

/// Whether a service's image exists, or has a name under which CI could push it.
async fn has_other_origin(api: &Shared, app: &str, name: &str, service: &ServiceSpec) -> Result<bool, Refusal> {
    if service.image.contains('/') || service.image == "host" {
        return Ok(true);
    }
    let spec = AppSpec { services: [(name.to_string(), service.clone())].into(), single_run: false };
    let (spec, _) = api.resolved(app, spec, false, &mut BTreeMap::new()).await.map_err(of_cluster)?;
    let image = service.image.clone();
    let is_known = api.read(move |view| view.has_image(&image) || spec.services.values().any(|one| one.image != image));
    is_known.await.map_err(of_cluster)
}

/// Returns a build's request, and the entries of its archive. `first` is the first Compose file.
async fn request(
    checkout: &mut Checkout<'_>,
    first: &str,
    build: &Build,
    service: &ServiceSpec,
) -> Result<(BuildRequest, String), Refusal> {
    let (mut request, directories) = loop {
        let asked = Names::default();
        let result = BuildRequest::read(build, service, &Files { checkout, first, asked: &asked });
        if !checkout.extend_for_build(asked.take()).await? {
            break result.map_err(Refusal::Files)?;
        }
    };
    let mut entries = String::new();
    for (number, directory) in directories.iter().enumerate() {
        let found =
            inside(first, &directory.path).and_then(|path| checkout.tree.context(&path, &directory.ignore, number));
        entries += &found.map_err(Refusal::Files)?;
        if entries.len() > ENTRIES_BYTES_MAX {
            return Err(Refusal::Files("its contexts have too many files".into()));
        }
    }
    request.digest = blake3::hash(entries.as_bytes()).to_hex().to_string();
    Ok((request, entries))
}

fn inside(from: &str, path: &str) -> Result<String, String> {
    join(from, path).ok_or_else(|| format!("{path} is outside the source's directory; use a higher --path, and --file"))
}

struct Files<'a> {
    checkout: &'a Checkout<'a>,
    first: &'a str,
    asked: &'a Names,
}

impl Files<'_> {
    fn read(&self, from: &str, path: &str) -> Result<Option<Vec<u8>>, String> {
        let path = inside(from, path)?;
        self.asked.add(&path);
        Ok(self.checkout.file(&path).map(Vec::from))
    }
}

impl Project for Files<'_> {
    fn file(&self, path: &str) -> Result<Option<Vec<u8>>, String> {
        self.read(self.first, path)
    }

    fn secret(&self, content: &Content) -> Result<Vec<u8>, String> {
        match content {
            Content::Text(text) => Ok(text.clone().into_bytes()),
            Content::File(path) => self.read("", path)?.ok_or_else(|| format!("{path} is not in the checkout")),
            Content::Variable(name) => Err(format!("the variable {name} is not set; set it with --env-secret")),
            Content::Sealed(_) => Err("a build's secret must come from a file or a variable".into()),
        }
    }
}

struct Commit<'a> {
    fetched: &'a Fetched,
    entries: String,
    started: &'a Sender<String>,
}

impl Requester for Commit<'_> {
    fn context(&self) -> Chunks {
        // A failure of git is not the commit's fault.
        let passing = |problem: Problem| match problem.body().code {
            ErrorCode::Invalid => Problem::new(ErrorCode::Conflict, problem.into_body().message),
            _ => problem,
        };
        self.fetched.context(&self.entries).map_err(passing).boxed()
    }

    fn started(&self, app: String) -> BoxFuture<'_, ()> {
        self.started.send_replace(app);
        async {}.boxed()
    }

    /// The task's log has the output.
    fn show(&self, _: Vec<u8>) -> BoxFuture<'_, ()> {
        async {}.boxed()
    }
}
