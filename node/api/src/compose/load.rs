//! Turns an upload into an app, or into errors at the lines of its files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rialto_node_base::json::check_size;
use rialto_node_base::pool::Permit;
use rialto_operations::findings::PatchOptions;
use rialto_protocol::api::{ErrorCode, VolumeRow};
use rialto_protocol::compose::build::Build;
use rialto_protocol::compose::{
    self, AppFile, FILE_NAMES, Inputs, OVERRIDE_NAMES, Options, Positions, ReadError, Source, ToSet,
};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::container::Seccomp;
use rialto_protocol::model::namespace::unqualify;
use rialto_protocol::model::volume::{Content, SECRET_BYTES_MAX};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::definition::update::{Update, keep_shipped};
use super::paths::{self, LocalPaths};
use super::upload::{ComposeUpload, Files, OUTSIDE, join};
use crate::Shared;
use crate::apps::no_such_app;
use crate::apps::precondition::Precondition;
use crate::apps::validate::{SPEC_BYTES_MAX, check_app_name, check_spec};
use crate::http::error::Problem;

/// How long a request waits for the parser. The parser's own limits end its work.
const PARSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The parser is recursive, so its thread gets the stack that it has in the CLI.
const STACK_BYTES: usize = 8 << 20;
/// The maximum number of Compose files that a request names.
const COMPOSE_FILES_MAX: usize = 16;
/// The maximum number of active profiles. Each service is compared with each.
const PROFILES_MAX: usize = 1_000;
/// The maximum total size of an upload's secrets, in bytes. Many secrets can name the same file.
const SECRETS_BYTES_MAX: usize = 8 << 20;

/// An app without errors.
pub struct LoadedApp {
    pub app: String,
    pub spec: AppSpec,
    /// The namespace-wide names and the values of the secrets to set.
    pub secrets: Vec<(String, Vec<u8>)>,
    pub paths: LocalPaths,
    pub notes: Vec<String>,
    /// The path of the first Compose file.
    pub file: String,
    pub builds: BTreeMap<String, Build>,
    pub resolve: bool,
    /// Whether the app is named after the uploaded directory.
    pub has_implicit_name: bool,
    /// Whether this is a definition without edits. A deploy would still follow new images and secrets, so none is made.
    pub is_unchanged: bool,
    pub precondition: Precondition,
}

/// The errors and warnings of an upload.
#[derive(Default)]
pub struct Report {
    positions: Positions,
    pub errors: Vec<compose::Problem>,
    pub warnings: Vec<compose::Problem>,
}

impl Report {
    pub fn error(&mut self, key: &str, message: String, hint: &str) {
        self.errors.push(self.positions.problem(key, message, Some(hint.into())));
    }

    pub fn warn(&mut self, key: &str, message: String) {
        self.warnings.push(self.positions.problem(key, message, None));
    }

    /// Places an error about a field of the spec at the corresponding line.
    pub fn locate(&self, problem: Problem) -> compose::Problem {
        let body = problem.into_body();
        let key = body.place.as_deref().and_then(|place| place.strip_prefix("spec.")).unwrap_or_default();
        self.positions.problem(&key.replace(".container.mounts", ".volumes"), body.message, body.hint)
    }

    /// The first error, as the response to a deploy.
    pub fn into_problem(self) -> Problem {
        let Some(first) = self.errors.into_iter().next() else { return Problem::invalid("the upload has no app") };
        let key = if first.key.is_empty() { String::new() } else { format!("{}: ", first.key) };
        let problem = Problem::invalid(format!("{key}{}", first.message)).at(first.place());
        first.hint.into_iter().fold(problem, Problem::hint)
    }
}

/// Loads an upload. The app is `None` if there are errors.
pub async fn load(
    api: &Shared,
    upload: ComposeUpload,
    slot: Arc<Permit>,
) -> Result<(Option<LoadedApp>, Report), Problem> {
    let updated = upload.app.clone().filter(|_| upload.base.is_some());
    let (volumes, deployed) = api.read(|view| (view.volumes(), updated.and_then(|app| view.app_spec(&app)))).await?;
    let stored_secrets = stored_secrets(api).await?;
    let load = move || {
        let mut report = Report::default();
        let app = read(upload, &volumes, &stored_secrets, deployed, &mut report)?;
        Ok((app, report))
    };
    on_parser_thread(slot, load).await
}

/// The names of the secrets that are set in the caller's namespace.
async fn stored_secrets(api: &Shared) -> Result<BTreeSet<String>, Problem> {
    let versions = api.read(|view| view.secret_versions()).await?;
    let names = versions.iter().map(|(stored, _)| unqualify(stored));
    Ok(names.filter(|(namespace, _)| *namespace == api.namespace()).map(|(_, name)| name.to_string()).collect())
}

/// Does work on a thread of its own, which keeps `slot` until it ends.
pub async fn on_parser_thread<T: Send + 'static>(
    slot: Arc<Permit>,
    work: impl FnOnce() -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let (done, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("compose".into()).stack_size(STACK_BYTES).spawn(move || {
        // The client may have disconnected.
        let _ = done.send(work());
        drop(slot);
    });
    thread.map_err(|error| Problem::new(ErrorCode::Busy, format!("cannot start the parser: {error}")))?;
    match timeout(PARSE_TIMEOUT, result).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(Problem::new(ErrorCode::Internal, "the parser failed on this upload")),
        Err(_) => Err(Problem::new(ErrorCode::TimedOut, "timed out parsing the upload").hint("use `rialto deploy`")),
    }
}

fn read(
    mut upload: ComposeUpload,
    volumes: &[VolumeRow],
    stored_secrets: &BTreeSet<String>,
    deployed: Option<Arc<AppSpec>>,
    report: &mut Report,
) -> Result<Option<LoadedApp>, Problem> {
    upload.app.as_deref().map(check_app_name).transpose()?;
    let update = match (&upload.base, &upload.app) {
        (Some(base), Some(app)) => Some(Update::new(deployed.ok_or_else(|| no_such_app(app))?, base)?),
        (Some(_), None) => return Err(Problem::invalid("`base` requires `app`").at("base")),
        (None, _) => None,
    };
    if upload.profiles.len() > PROFILES_MAX {
        return Err(Problem::invalid(format!("an upload may have at most {PROFILES_MAX} profiles")).at("profiles"));
    }

    let files = Files::take(&mut upload)?;
    let options = Options { profiles: upload.profiles, ..Options::default() };
    let sources = sources(&files, upload.compose_files, &options)?;
    let first = sources[0].name.clone();
    let AppFile { name, mut spec, mut secrets, builds, warnings, .. } =
        match compose::load_files(sources.clone(), &options, &files) {
            Ok(parsed) => parsed,
            Err(errors) => {
                report.errors = errors;
                return Ok(None);
            }
        };
    report.warnings = warnings;
    add_positions(&files, &sources, report);

    // The request's name for the app comes first, then the file's, and then that of the directory.
    let of_directory = || Some(compose::label_like(&files.directory_name(&first)?));
    let has_implicit_name = upload.app.is_none() && name.is_none();
    let app = upload.app.or(name).or_else(of_directory).filter(|app| check_app_name(app).is_ok());
    let Some(app) = app else {
        report.error("", "the app has no name".into(), "add `name:` to the Compose file, or enter a name");
        return Ok(None);
    };

    // Complete the spec with what the other uploaded files contribute.
    match upload.asked {
        Some(_) => rialto_builds::services::name_images(&app, &mut spec, &builds),
        None => check_builds(&builds, report),
    }
    embed_seccomp_profiles(&files, &first, &mut spec, report);
    if let Some(update) = &update {
        // The definition itself replaces neither a shipped file of its name nor the project's directory.
        let is_new = |path: String| !path.is_empty() && path != first && files.exists(&path);
        keep_shipped(&mut spec, &update.deployed, &|source| join(&first, source).is_some_and(is_new));
        update.keep_secrets(&mut secrets);
    }

    // A repository has the patch, but not the file with the backups' password, and a form names secrets that it must not
    // set. Only a secret that the cluster has can do without its file. Otherwise no backup could run.
    let is_form = update.is_some() && upload.only_new_secrets;
    secrets.retain(|name, source| {
        let may_lack_file = is_form || *name == PatchOptions::secret();
        let lacks_file = matches!(source, Content::File(path) if content(&files, "", path).is_err());
        !(may_lack_file && lacks_file && stored_secrets.contains(&name.of(&app)))
    });
    let secrets = read_secrets(&files, &app, secrets, report);
    let (paths, mut notes) = paths::resolve(&files, &first, &app, &mut spec, volumes, report);
    if sources.iter().any(|source| source.name == PatchOptions::FILE) {
        notes.insert(0, format!("also read {}", PatchOptions::FILE));
    }

    let mut is_unchanged = false;
    if let Some(update) = update
        && report.errors.is_empty()
    {
        spec = update.apply(&spec, upload.resolve)?;
        is_unchanged = spec == *update.deployed && secrets.is_empty() && paths.seeds.is_empty() && !upload.resolve;
    }

    if report.errors.is_empty()
        && !is_unchanged
        && let Err(problem) = check_spec(&spec)
    {
        report.errors.push(report.locate(problem));
    }
    if !report.errors.is_empty() {
        return Ok(None);
    }

    Ok(Some(LoadedApp {
        app,
        spec,
        secrets,
        paths,
        notes,
        file: first,
        builds,
        resolve: upload.resolve,
        has_implicit_name,
        is_unchanged,
        precondition: Precondition { version: upload.if_version, only_new_secrets: upload.only_new_secrets },
    }))
}

/// Tells the report where the keys of the parsed files are, so that later errors can name a line.
fn add_positions(files: &Files, sources: &[Source], report: &mut Report) {
    for source in sources.iter().rev() {
        report.positions.add(source);
    }

    // The parser has also read the files that these include or extend.
    let is_other = |path: &String| is_yaml(path) && sources.iter().all(|source| source.name != *path);
    for path in files.parsed.take().into_iter().filter(is_other) {
        files.read("", &path).iter().for_each(|source| report.positions.add(source));
    }
}

/// Reads the Compose files, of which there is at least one.
fn sources(files: &Files, mut named: Vec<String>, options: &Options) -> Result<Vec<Source>, Problem> {
    if named.is_empty() {
        named = compose::named_files(options, files);
    }
    if named.is_empty() {
        let first = |names: [&'static str; 4]| names.into_iter().find(|name| files.get(name).is_some());
        let top = files.below("").map(|(path, _)| path).filter(|path| is_yaml(path) && !path.contains('/'));
        named = match (first(FILE_NAMES), &top.collect::<Vec<_>>()[..]) {
            (Some(file), _) => {
                let patch = files.get(PatchOptions::FILE).is_some().then_some(PatchOptions::FILE);
                [file].into_iter().chain(first(OVERRIDE_NAMES)).chain(patch).map(String::from).collect()
            }
            (None, [only]) => vec![only.to_string()],
            (None, _) => {
                let problem = Problem::invalid("cannot tell which file of the upload is the Compose file");
                return Err(problem.at("compose_files").hint("call it compose.yaml, or list the Compose files"));
            }
        };
    }
    if named.len() > COMPOSE_FILES_MAX {
        let message = format!("an upload may have at most {COMPOSE_FILES_MAX} Compose files");
        return Err(Problem::invalid(message).at("compose_files"));
    }
    let unreadable = |path: &String, error: ReadError| {
        let reason = match error {
            ReadError::Missing => "the file is not in the upload".into(),
            ReadError::Failed(reason) => reason,
        };
        Problem::invalid(format!("{path}: {reason}")).at("compose_files")
    };
    named.iter().map(|path| files.read("", path).map_err(|error| unreadable(path, error))).collect()
}

pub fn is_yaml(path: &str) -> bool {
    path.ends_with(".yaml") || path.ends_with(".yml")
}

/// An upload is too small for the contexts of builds. As in the CLI without a builder, a service that also names an image uses that.
fn check_builds(builds: &BTreeMap<String, Build>, report: &mut Report) {
    for (service, build) in builds {
        let key = format!("services.{service}.build");
        match build.image.as_ref().filter(|_| !build.is_forced) {
            Some(image) => report.warn(&key, format!("an upload is not built, so {service} uses the image {image}")),
            None => report.error(
                &key,
                "an upload cannot build images".into(),
                "run `rialto deploy` on a machine that has the sources, or replace `build` with `image`",
            ),
        }
    }
}

/// The content of the file `path`, which is relative to the file `from`.
fn content<'a>(files: &'a Files, from: &str, path: &str) -> Result<&'a [u8], String> {
    let normal = join(from, path).ok_or_else(|| format!("{path}: {OUTSIDE}"))?;
    files.get(&normal).map(|file| &file.bytes[..]).ok_or_else(|| format!("{path} is not in the upload"))
}

fn embed_seccomp_profiles(files: &Files, first: &str, spec: &mut AppSpec, report: &mut Report) {
    let mut profiles: BTreeMap<String, Result<Seccomp, String>> = BTreeMap::new();
    let mut embedded = 0;
    for (name, service) in &mut spec.services {
        let Seccomp::File(path) = &service.container.seccomp else { continue };
        let read = || -> Result<Seccomp, String> {
            let text = content(files, first, path)?;
            check_size(text).map_err(|error| format!("{path}: {error}"))?;
            let json = serde_json::from_slice::<serde_json::Value>(text);
            Seccomp::profile(json.map_err(|error| format!("{path}: {error}"))?.to_string())
        };
        let profile = profiles.entry(join(first, path).unwrap_or_else(|| path.clone())).or_insert_with(read).clone();
        match profile {
            Ok(profile) => {
                embedded += if let Seccomp::Profile { json, .. } = &profile { json.len() } else { 0 };
                service.container.seccomp = profile;
                // The app is too large already, which the check of the whole spec reports.
                if embedded > SPEC_BYTES_MAX {
                    return;
                }
            }
            Err(message) => {
                report.error(&format!("services.{name}.security_opt"), message, "upload the profile as a JSON file");
            }
        }
    }
}

fn read_secrets(files: &Files, app: &str, to_set: ToSet, report: &mut Report) -> Vec<(String, Vec<u8>)> {
    let (mut secrets, mut total) = (Vec::new(), 0);
    for (name, source) in to_set {
        let name = name.of(app);
        let value = match &source {
            Content::File(path) => content(files, "", path),
            Content::Text(text) => Ok(text.as_bytes()),
            Content::Variable(variable) => Err(format!("the variable {variable} is not set")),
            Content::Sealed(_) => continue,
        };
        let message = match value {
            Ok(value) if (1..=SECRET_BYTES_MAX).contains(&value.len()) => {
                total += value.len();
                if total > SECRETS_BYTES_MAX {
                    let message = format!("the secrets exceed {} MiB in total", SECRETS_BYTES_MAX >> 20);
                    report.error("secrets", message, "set them separately and use `external: true`");
                    break;
                }
                secrets.push((name, value.to_vec()));
                continue;
            }
            Ok(_) => format!("a secret must be 1 to {SECRET_BYTES_MAX} bytes long"),
            Err(message) => message,
        };
        let key = format!("secrets.{}", name.rsplit('/').next().unwrap_or_default());
        report.error(&key, message, "add its value to the upload, or set it separately and use `external: true`");
    }
    secrets
}
