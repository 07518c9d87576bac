//! Runs an installed image builder.

use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, io};

use rialto_protocol::compose::build::{Build, is_remote};

use crate::commands::deploy::paths::locate;
use crate::commands::deploy::secrets;
use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};

/// The environment variable that selects the builder, by name or path.
const VARIABLE: &str = "RIALTO_BUILDER";
/// The supported builders, in order of preference.
const NAMES: [&str; 3] = ["docker", "podman", "buildah"];

/// A builder that works on this machine.
pub struct Builder {
    program: PathBuf,
    /// One of [`NAMES`].
    kind: &'static str,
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
                    "{VARIABLE} must be docker, podman or buildah, or the path of one"
                )));
            };
            // This fails for a Docker client that has no engine.
            match Command::new(&program).arg("version").stdin(Stdio::null()).output() {
                Ok(output) if output.status.success() => return Ok(Self { program, kind }),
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

    /// Builds an image, tags it locally as `name`, and returns its ID in hexadecimal. `dir` is the app's directory.
    pub fn build(&self, service: &str, build: &Build, dir: &Path, name: &str) -> Result<String, Failure> {
        let is_remote = is_remote(&build.context);
        let context = if is_remote { PathBuf::from(&build.context) } else { locate(dir, &build.context)? };
        if !is_remote && !context.is_dir() {
            let message = format!("cannot build {service}: its context {} is not a directory", context.display());
            return Err(Failure::new(Exit::Refused, message));
        }
        let scratch = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o700)).tempdir()?;
        let (id_file, mut command) = (scratch.path().join("id"), Command::new(&self.program));
        command.current_dir(dir).arg("build").arg("--iidfile").arg(&id_file).arg("--tag").arg(name);
        match self.kind {
            // An attestation holds the time of the build, which would give unchanged sources a new ID.
            "docker" => command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1"),
            // The cache keeps the ID of unchanged sources, and only Docker's format has HEALTHCHECK.
            _ => command.args(["--layers", "--format=docker"]),
        };
        if let Some(text) = &build.inline {
            fs::write(scratch.path().join("Dockerfile"), text)?;
            command.arg("--file").arg(scratch.path().join("Dockerfile"));
        } else if let Some(file) = &build.dockerfile {
            command.arg("--file").arg(if is_remote { file.into() } else { context.join(file) });
        }
        for (number, (id, content)) in build.secrets.iter().enumerate() {
            let file = scratch.path().join(format!("secret-{number}"));
            fs::write(&file, secrets::source(content)?)?;
            command.arg(format!("--secret=id={id},src={}", file.display()));
        }
        report(format!("building {service} with {}", self.kind));
        self.run(command.args(&build.options).arg("--").arg(&context), &format!("the build of {service}"))?;
        let id = fs::read_to_string(id_file).unwrap_or_default();
        let id = id.trim().trim_start_matches("sha256:");
        match id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            true => Ok(id.to_ascii_lowercase()),
            false => Err(Failure::new(Exit::Failed, format!("{} reported no image for {service}", self.kind))),
        }
    }

    /// Writes a built image to an archive.
    pub fn export(&self, id: &str, archive: &Path) -> Result<(), Failure> {
        let mut command = Command::new(&self.program);
        if self.kind == "buildah" {
            let mut target = OsString::from("docker-archive:");
            target.push(archive);
            command.args(["push", "--quiet", id]).arg(target);
        } else {
            command.args(["save", "--output"]).arg(archive).arg(id);
        }
        self.run(&mut command, "the export of a built image")
    }

    /// Runs the builder with its output on stderr, because stdout is for the command's data.
    fn run(&self, command: &mut Command, subject: &str) -> Result<(), Failure> {
        let status = command.stdin(Stdio::null()).stdout(io::stderr()).status()?;
        match status.success() {
            true => Ok(()),
            false => Err(Failure::new(Exit::Failed, format!("{subject} failed ({}: {status})", self.kind))
                .hint("see the builder's output above; the app was not changed")),
        }
    }
}
