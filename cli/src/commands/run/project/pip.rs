//! `rialto run --pip`: starts the command through the SDK's installer, which fills a cache once on each machine.

use std::fs;
use std::path::Path;

use rialto_protocol::base::ids::hex;
use rialto_protocol::model::ServiceSpec;
use rialto_protocol::model::options::Cache;
use rialto_protocol::model::volume::{Content, FileMount};
use sha2::{Digest, Sha256};

use super::PATH;
use crate::commands::deploy::paths::ship::Shipment;
use crate::exit::{Exit, Failure};

const INSTALLER: &str = include_str!("../../../../../sdk/python/src/rialto/executor/_install.py");
const INSTALLER_PATH: &str = "/rialto-pip/rialto_install.py";
const MAIN: &str = include_str!("pip_main.py");
const MAIN_PATH: &str = "/rialto-pip/main.py";
const CACHE_PATH: &str = "/rialto-cache";

/// Makes the service install the requirements in `file` before its command. `root` is the project's real path.
pub fn wrap(service: &mut ServiceSpec, file: &Path, root: &Path, shipment: &Shipment) -> Result<(), Failure> {
    let refuse = |exit: Exit, why: String| Failure::new(exit, format!("--pip {}: {why}", file.display()));
    // The file is relative to the current directory, like any argument, or else to the project.
    let found = if file.exists() { file.canonicalize() } else { root.join(file).canonicalize() };
    let real = found.map_err(|error| refuse(Exit::NotFound, error.to_string()))?;
    let inner = real.strip_prefix(root).ok().filter(|inner| shipment.contains(inner)).and_then(Path::to_str);
    let inner = inner.ok_or_else(|| refuse(Exit::Refused, "the file is outside the project, or is ignored".into()))?;
    let text = fs::read(&real).map_err(|error| refuse(Exit::Refused, error.to_string()))?;

    // The entrypoint needs the packages too, and must not get the installer as its arguments.
    if let Some(entrypoint) = &mut service.container.entrypoint {
        entrypoint.append(&mut service.command);
        service.command = std::mem::take(entrypoint);
    }

    let Some(program) = service.command.first() else {
        return Err(Failure::usage("--pip needs a command after the image"));
    };
    // Packages are installed for one interpreter.
    let python = if is_python(program) { program.as_str() } else { "python3" };
    let requirements = format!("{PATH}/{inner}");
    let mut command = [python, MAIN_PATH, CACHE_PATH, requirements.as_str()].map(String::from).to_vec();
    command.append(&mut service.command);
    service.command = command;

    for (path, source) in [(INSTALLER_PATH, INSTALLER), (MAIN_PATH, MAIN)] {
        let file = FileMount { path: path.into(), content: Content::Text(source.into()), uid: 0, gid: 0, mode: 0o444 };
        service.container.mounts.files.push(file);
    }

    let mut cache = Cache::default();
    cache.path = CACHE_PATH.into();
    cache.key = key(&text, &shipment.digest);
    let mut options = service.container.options().clone();
    options.cache = Some(cache);
    service.container.set_options(options);
    Ok(())
}

/// Whether a program is an interpreter such as `python` or `/usr/bin/python3.13t`, and not a script.
fn is_python(program: &str) -> bool {
    let version = program.rsplit('/').next().and_then(|name| name.strip_prefix("python"));
    version.is_some_and(|version| version.trim_end_matches('t').chars().all(|one| one.is_ascii_digit() || one == '.'))
}

/// Names the cache. If the requirements may refer to other files of the project, each version of it gets its own.
fn key(requirements: &[u8], project_digest: &str) -> String {
    let text = String::from_utf8_lossy(requirements);
    let is_local = |line: &str| {
        let line = line.split('#').next().unwrap_or_default().trim();
        let is_path = line.contains('/') && !line.contains("://");
        is_path
            || line.starts_with(['-', '.'])
            || [".whl", ".zip", ".tar", "file:"].iter().any(|mark| line.contains(mark))
    };
    let names_files = text.lines().filter(|line| !line.trim_start().starts_with("--hash")).any(is_local);

    let mut hash = Sha256::new();
    hash.update(requirements);
    if names_files {
        hash.update(project_digest);
    }
    format!("pip-{}", hex(&hash.finalize()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_installer_has_the_parameters_that_the_first_process_passes() {
        let parameters = "cache: str, arguments: list[str], files: dict[str, bytes], variables: dict[str, str], timeout: float, after: int\n";
        assert!(INSTALLER.contains(parameters), "adapt the call in pip_main.py to the SDK's installer");
    }

    #[test]
    fn the_installer_runs_before_the_entrypoint_and_in_an_interpreter() {
        let project = tempfile::tempdir().unwrap();
        let root = project.path().canonicalize().unwrap();
        let file = root.join("requirements.txt");
        fs::write(&file, "").unwrap();
        let shipment = Shipment::read(".", &root, &[], &[]).unwrap();

        for (program, python) in [("/bin/python3.12", "/bin/python3.12"), ("./python-job.sh", "python3")] {
            let mut service: ServiceSpec = serde_json::from_str(r#"{"image": "host", "replicas": 1}"#).unwrap();
            service.container.entrypoint = Some(vec![program.into()]);
            service.command = vec!["train".into()];
            wrap(&mut service, &file, &root, &shipment).unwrap();

            assert_eq!(service.command, [python, MAIN_PATH, CACHE_PATH, "/project/requirements.txt", program, "train"]);
            assert_eq!(service.container.entrypoint, Some(Vec::new()));
        }
    }

    #[test]
    fn only_requirements_that_name_files_follow_the_project() {
        let is_shared = |text: &str| key(text.as_bytes(), "one") == key(text.as_bytes(), "two");
        assert!(is_shared("numpy==2.1 \\\n  --hash=sha256:0  # see a/b\nx @ https://a.example/x"));
        assert!(!["-r base.txt", ".", "libs/x", "x-1-py3-none-any.whl"].into_iter().any(is_shared));
        assert_ne!(key(b"a", "one"), key(b"b", "one"));
    }
}
