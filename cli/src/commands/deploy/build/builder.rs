//! Runs an installed image builder.

use std::ffi::OsString;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::{env, fs, io};

use rialto_protocol::compose::build::{Build, architecture, is_remote};

use super::cache_keys::keyed_dockerfile;
use super::dialect::{self, Dialect};
use crate::commands::deploy::passwords::{PasswordFiles, dockerfile_text, own_ignore_file};
use crate::commands::deploy::paths::locate;
use crate::commands::deploy::secrets;
use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};

/// The environment variable that selects the builder, by name or path.
const VARIABLE: &str = "RIALTO_BUILDER";
/// The supported builders, in order of preference.
const NAMES: [&str; 3] = ["docker", "podman", "buildah"];
/// The repository of the tags by which a deploy finds its images in Docker.
const TEMPORARY: &str = "rialto-build";
/// The amount of a builder's last output in which to look for a known error.
const LAST_OUTPUT_BYTES: usize = 4096;

/// Whether the user wants the cluster to build.
pub fn is_cluster_selected() -> bool {
    env::var_os(VARIABLE).is_some_and(|named| named == "cluster")
}

/// Whether the cluster builds if [`Builder::find`] fails.
pub fn may_use_cluster() -> bool {
    is_cluster_selected() || env::var_os(VARIABLE).is_none_or(|named| named.is_empty())
}

/// An image in the builder's store.
#[derive(Clone)]
pub struct LocalImage {
    /// The ID in hexadecimal.
    pub id: String,
    /// The architecture that was requested.
    pub architecture: String,
    /// The name by which the builder exports it.
    reference: String,
}

/// A builder that works on this machine.
pub struct Builder {
    program: PathBuf,
    /// One of [`NAMES`].
    kind: &'static str,
    dialect: Dialect,
    /// The architecture that it builds for by default.
    architecture: String,
    temporary_tags: Vec<String>,
}

impl Builder {
    /// Returns the selected builder, or else the first one that works.
    pub fn find() -> Result<Self, Failure> {
        let programs = match env::var_os(VARIABLE).filter(|named| !named.is_empty()) {
            Some(named) => vec![PathBuf::from(named)],
            None => NAMES.map(PathBuf::from).into(),
        };
        let mut reasons = Vec::new();
        for program in programs {
            let Some(kind) = NAMES.into_iter().find(|name| program.ends_with(name)) else {
                return Err(Failure::usage(format!(
                    "{VARIABLE} must be docker, podman or buildah, or the path of one, or cluster"
                )));
            };
            // This fails for a Docker client that has no engine.
            match ask(&program, &["version"]) {
                Ok(output) if output.status.success() => {
                    let version = String::from_utf8_lossy(&output.stdout);
                    let dialect = Dialect::of(kind, &version, || has_buildx(&program));
                    let architecture = dialect::architecture(&version).to_string();
                    return Ok(Self { program, kind, dialect, architecture, temporary_tags: Vec::new() });
                }
                Ok(output) => {
                    let stderr = String::from_utf8_lossy(&output.stderr);
                    reasons.push(format!("{kind} fails: {}", one_line(stderr.lines().next().unwrap_or_default())));
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    reasons.push(format!("{kind} is not installed"))
                }
                Err(error) => reasons.push(format!("{kind} fails: {error}")),
            }
        }
        let message =
            format!("no image builder works here ({}); install docker, podman or buildah", reasons.join(", "));
        Err(Failure::new(Exit::Failed, message).hint("on Debian and Ubuntu, run `apt-get install buildah`"))
    }

    /// Builds an image and tags it locally as `name`. `dir` is the app's directory, and `machine` is the architecture
    /// of the machine that will store the image.
    pub fn build(
        &mut self,
        service: &str,
        build: &Build,
        dir: &Path,
        passwords: &PasswordFiles,
        name: &str,
        machine: Option<&str>,
    ) -> Result<LocalImage, Failure> {
        let is_remote = is_remote(&build.context);
        let context = if is_remote { PathBuf::from(&build.context) } else { locate(dir, &build.context)? };
        if !is_remote && !context.is_dir() {
            let message = format!("cannot build {service}: its context {} is not a directory", context.display());
            return Err(Failure::new(Exit::Refused, message));
        }
        let scratch = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o700)).tempdir()?;
        let id_file = scratch.path().join("id");
        let mut arguments: Vec<OsString> =
            vec!["--iidfile".into(), id_file.clone().into(), "--tag".into(), name.into()];
        arguments.extend(self.dialect.fixed_options().iter().map(OsString::from));
        // Docker's containerd store cannot find an image by the reported ID, and another build may take `name`.
        let tag = self.dialect.is_docker().then(|| format!("{TEMPORARY}:{}", rialto_client::new_change().hex()));
        arguments.extend(tag.iter().map(|tag| OsString::from(format!("--tag={tag}"))));
        self.temporary_tags.extend(tag.clone());

        let platform = build.platform(machine, &self.architecture);
        let mut keyed = None;
        if !self.dialect.is_docker() {
            keyed = keyed_dockerfile(dir, build, passwords, platform.as_deref().unwrap_or_default());
        }

        let mut dockerfile = keyed.clone().or_else(|| build.inline.clone());
        if let Some(rules) = passwords.ignore_rules(self.dialect, dir, service, build)? {
            let file = scratch.path().join("Dockerfile.dockerignore");
            fs::write(&file, rules)?;
            // BuildKit has no option for the rules, but reads those that lie beside the Dockerfile.
            if self.dialect == Dialect::Buildx {
                dockerfile = dockerfile_text(dir, build);
            } else {
                arguments.extend(["--ignorefile".into(), file.into()]);
            }
        } else if keyed.is_some()
            && let Some(file) = own_ignore_file(self.dialect, dir, build)
        {
            // The builder would look for these rules beside the copy of the Dockerfile.
            arguments.extend(["--ignorefile".into(), file.into()]);
        }

        if let Some(text) = &dockerfile {
            fs::write(scratch.path().join("Dockerfile"), text)?;
            arguments.extend(["--file".into(), scratch.path().join("Dockerfile").into()]);
        } else if let Some(file) = &build.dockerfile {
            arguments.extend(["--file".into(), if is_remote { file.into() } else { context.join(file).into() }]);
        }
        for (number, (id, content)) in build.secrets.iter().enumerate() {
            let file = scratch.path().join(format!("secret-{number}"));
            fs::write(&file, secrets::source(content)?)?;
            arguments.push(format!("--secret=id={id},src={}", file.display()).into());
        }
        arguments.extend(platform.iter().map(|platform| OsString::from(format!("--platform={platform}"))));
        let target = platform.as_ref().map(|platform| format!(" for {}", one_line(platform))).unwrap_or_default();
        report(format!("building {service}{target} with {}", self.kind));
        for option in &build.options {
            match self.dialect.option(option) {
                Some(option) => arguments.push(option.into()),
                None => report(format!("note: {} cannot use {}, so the build omits it", self.kind, one_line(option))),
            }
        }

        let architecture = platform.as_deref().map_or(self.architecture.as_str(), architecture).to_string();
        let foreign = Some(architecture.as_str()).filter(|wanted| *wanted != self.architecture);
        let attempt = |more: &[&str]| {
            let mut command = Command::new(&self.program);
            // An attestation holds the time of the build, which would give unchanged sources a new ID.
            command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1").current_dir(dir);
            command.arg("build").args(&arguments).args(more).arg("--").arg(&context);
            self.run(&mut command, &format!("the build of {service}"), foreign)?;
            let missing = || Failure::new(Exit::Failed, format!("{} reported no image for {service}", self.kind));
            read_id(&id_file).ok_or_else(missing)
        };
        let mut id = attempt(&[])?;
        // An older peer does not report its architecture, so the Dockerfile may have chosen the right one.
        let is_known = platform.is_some() || machine.is_some();
        if is_known && self.cached_architecture(&id).is_some_and(|found| found != architecture) {
            report(format!(
                "{} returned an image that is not for {architecture}; building without its cache",
                self.kind
            ));
            id = attempt(&["--no-cache"])?;
        }
        Ok(LocalImage { reference: tag.unwrap_or_else(|| id.clone()), id, architecture })
    }

    /// The architecture of an image of podman or buildah. After `FROM scratch`, their cache ignores the platform.
    fn cached_architecture(&self, id: &str) -> Option<String> {
        let query = match self.dialect {
            Dialect::Podman => ["image", "inspect", "--format={{.Architecture}}", id],
            Dialect::Buildah => ["inspect", "--type=image", "--format={{.OCIv1.Architecture}}", id],
            Dialect::Buildx | Dialect::LegacyDocker => return None,
        };
        let output = ask(&self.program, &query).ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_string()).filter(|found| !found.is_empty())
    }

    /// Writes a built image to an archive.
    pub fn export(&self, image: &LocalImage, archive: &Path) -> Result<(), Failure> {
        let mut command = Command::new(&self.program);
        if self.dialect == Dialect::Buildah {
            let mut target = OsString::from("docker-archive:");
            target.push(archive);
            command.args(["push", "--quiet", &image.reference]).arg(target);
        } else {
            command.args(["save", "--output"]).arg(archive).arg(&image.reference);
        }
        self.run(&mut command, "the export of a built image", None)
    }

    /// Runs the builder with its output on stderr, because stdout is for the command's data. `foreign` is the
    /// architecture of a build that is not for the builder's own.
    fn run(&self, command: &mut Command, subject: &str, foreign: Option<&str>) -> Result<(), Failure> {
        // BuildKit draws its progress only on a terminal.
        let stderr = if self.dialect == Dialect::Buildx { Stdio::inherit() } else { Stdio::piped() };
        let mut child = command.stdin(Stdio::null()).stdout(io::stderr()).stderr(stderr).spawn()?;
        let last_output = child.stderr.take().map(relay).unwrap_or_default();
        let status = child.wait()?;
        if status.success() {
            return Ok(());
        }
        let cure = self.dialect.cure(&last_output, foreign).map(|cure| format!("; {cure}")).unwrap_or_default();
        Err(Failure::new(Exit::Failed, format!("{subject} failed ({}: {status})", self.kind))
            .hint(format!("see the builder's output above; the app was not changed{cure}")))
    }
}

impl Drop for Builder {
    fn drop(&mut self) {
        if !self.temporary_tags.is_empty() {
            // A failed build has no tag to remove.
            let tags = self.temporary_tags.iter().map(String::as_str);
            let _ = ask(&self.program, &["rmi", "--no-prune"].into_iter().chain(tags).collect::<Vec<_>>());
        }
    }
}

/// Runs a builder's command without showing its output.
fn ask(program: &Path, arguments: &[&str]) -> io::Result<Output> {
    Command::new(program).args(arguments).stdin(Stdio::null()).output()
}

fn has_buildx(docker: &Path) -> bool {
    let is_off = env::var("DOCKER_BUILDKIT").is_ok_and(|value| ["0", "f", "false"].contains(&&*value.to_lowercase()));
    !is_off && ask(docker, &["buildx", "version"]).is_ok_and(|output| output.status.success())
}

fn read_id(file: &Path) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let id = text.trim().trim_start_matches("sha256:");
    (id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| id.to_ascii_lowercase())
}

/// Copies a stream to stderr, and returns its end.
fn relay(mut from: impl Read) -> String {
    let (mut last, mut piece) = (Vec::new(), [0; LAST_OUTPUT_BYTES]);
    while let Ok(count @ 1..) = from.read(&mut piece) {
        let _ = io::stderr().write_all(&piece[..count]);
        last.extend_from_slice(&piece[..count]);
        last.drain(..last.len().saturating_sub(LAST_OUTPUT_BYTES));
    }
    String::from_utf8_lossy(&last).into_owned()
}
