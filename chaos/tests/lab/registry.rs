//! Debian's docker-registry on a lab machine, with password authentication, and images for it built with umoci.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use rialto_chaos::netns::{Lab, Machine, run, until};

use crate::TIMEOUT;

pub const USER: &str = "ada";
pub const PASSWORD: &str = "secret";
/// The registry accepts only bcrypt hashes.
const HASH: &str = "$2b$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a";
const PORT: u16 = 5000;

/// Whether the required programs are installed. Reports a skip if not.
pub fn can_run() -> bool {
    let path = std::env::var("PATH").unwrap_or_default();
    let is_there = |program: &&&str| path.split(':').any(|folder| Path::new(folder).join(program).exists());
    let missing: Vec<_> = ["docker-registry", "skopeo", "umoci"].iter().filter(|program| !is_there(program)).collect();
    if !missing.is_empty() {
        rialto_test_support::skip(format!("missing programs: {missing:?}"));
    }
    missing.is_empty()
}

/// A registry process that is killed on drop.
pub struct Registry {
    /// `HOST:PORT`.
    pub name: String,
    folder: PathBuf,
    process: Child,
}

impl Registry {
    /// Starts the registry on machine `at`. Peers must be configured to use plain HTTP for it.
    pub fn start(lab: &Lab, at: usize) -> Self {
        let machine = lab.machine(at);
        let (name, folder) = (format!("{}:{PORT}", machine.address()), lab.folder().join("registry"));
        fs::create_dir(&folder).unwrap();
        let path = folder.display();
        fs::write(folder.join("htpasswd"), format!("{USER}:{HASH}\n")).unwrap();
        let config = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: {path}/data}}}}\n\
             auth: {{htpasswd: {{realm: lab, path: {path}/htpasswd}}}}\nhttp: {{addr: '{name}'}}\n"
        );
        fs::write(folder.join("config.yml"), config).unwrap();
        let mut command = machine.inside("docker-registry");
        command.arg("serve").arg(folder.join("config.yml")).env("OTEL_TRACES_EXPORTER", "none").stdin(Stdio::null());
        let log = fs::File::create(folder.join("log")).unwrap();
        let process = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let registry = Self { name, folder, process };
        let address = registry.name.parse().unwrap();
        until("the registry", TIMEOUT, || match machine.fetch(address, "/") {
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        })
        .unwrap();
        registry
    }

    /// The peer configuration for this registry.
    pub fn settings(name: &str) -> String {
        format!("[registries.host.\"{name}\"]\nplain-http = true\n")
    }

    /// Stores the login for this registry in a namespace.
    pub fn log_in(&self, machine: &Machine, namespace: &str) {
        let arguments = ["--namespace", namespace, "login", &self.name, "-u", USER, "--password-stdin"];
        let mut command = machine.cli_command(&arguments);
        let mut login = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        login.stdin.take().unwrap().write_all(PASSWORD.as_bytes()).unwrap();
        let output = login.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    /// Pushes the image `web` of a layout as `repository:tag`.
    pub fn push(&self, lab: &Lab, at: usize, layout: &Path, repository: &str) {
        let mut skopeo = lab.machine(at).inside("skopeo");
        skopeo.args(["copy", "--quiet", "--insecure-policy", "--dest-tls-verify=false"]);
        skopeo.arg(format!("--dest-creds={USER}:{PASSWORD}")).arg(format!("oci:{}:web", layout.display()));
        skopeo.arg(format!("docker://{}/{repository}", self.name));
        rialto_chaos::netns::run_within(&mut skopeo, TIMEOUT).unwrap().ok().unwrap();
    }

    /// The number of times peers downloaded each blob.
    pub fn given(&self) -> BTreeMap<String, usize> {
        let log = fs::read_to_string(self.folder.join("log")).unwrap();
        let mut given = BTreeMap::new();
        for line in log.lines().filter(|line| line.contains("\"rialto/") && line.contains("\"GET ")) {
            let Some((_, blob)) = line.split_once("/blobs/") else { continue };
            let mut words = blob.split_whitespace();
            let (digest, status) = (words.next().unwrap_or_default(), words.nth(1).unwrap_or_default());
            if status.starts_with('2') {
                *given.entry(digest.to_owned()).or_default() += 1;
            }
        }
        given
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

/// Copies the image of `examples/web` into a new layout and adds one layer per file.
pub fn image(lab: &Lab, name: &str, files: &[&str]) -> PathBuf {
    let layout = lab.folder().join(name);
    run("cp", &["-r".into(), lab.build_web().unwrap(), layout.clone()]).unwrap();
    files.iter().for_each(|file| add(lab, &layout, file));
    layout
}

/// Adds a layer with one file. The same name always gives the same content.
pub fn add(lab: &Lab, layout: &Path, file: &str) {
    let path = lab.folder().join(file);
    if !path.exists() {
        // Random bytes do not compress.
        let mut noise = fs::File::open("/dev/urandom").unwrap();
        std::io::copy(&mut std::io::Read::take(&mut noise, 1 << 20), &mut fs::File::create(&path).unwrap()).unwrap();
    }
    let image = format!("{}:web", layout.display());
    run("umoci", &["insert", "--image", &image, &path.to_string_lossy(), &format!("/{file}")]).unwrap();
}
