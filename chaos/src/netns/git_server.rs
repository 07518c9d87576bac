//! A repository that `git http-backend` serves with a password, and whose pushes can send a signed webhook.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::{Lab, LabError, Machine, Output, Result, run_within, until};

const PORT: u16 = 8418;
const TIMEOUT: Duration = Duration::from_secs(30);

/// The server, which ends when this is dropped, and a clone to commit in.
pub struct GitServer {
    directory: PathBuf,
    host: String,
    /// Runs a program on the server's machine.
    enter: Command,
    process: Child,
}

impl GitServer {
    /// The credentials for the repository.
    pub const LOGIN: &str = "ada:token-of-ada";
    /// The secret that webhooks are signed with.
    pub const WEBHOOK_SECRET: &str = "secret-of-the-webhook";

    pub fn start(lab: &Lab, machine: &Machine) -> Result<Self> {
        let directory = lab.folder().join(format!("git-{}", machine.name()));
        let (root, host) = (directory.display().to_string(), format!("{}:{PORT}", machine.address()));
        write(&directory.join("httpd.conf"), &format!("/cgi-bin:{}\n", Self::LOGIN))?;
        let backend = format!("#!/bin/sh\nGIT_PROJECT_ROOT={root} GIT_HTTP_EXPORT_ALL=1 exec git http-backend\n");
        write(&directory.join("cgi-bin/git"), &backend)?;
        let mut httpd = machine.inside("busybox");
        httpd.args(["httpd", "-f", "-p", &host, "-h", &root, "-c", &format!("{root}/httpd.conf")]);
        let process =
            httpd.stdout(Stdio::null()).stderr(Stdio::null()).spawn().map_err(LabError::io("starting httpd"))?;
        let server = Self { directory, host, enter: machine.inside("env"), process };
        fs::create_dir(server.directory.join("work")).map_err(LabError::io("creating a clone"))?;
        server.git(&["init", "--bare", "--initial-branch=main", "../app.git"])?;
        server.git(&["init", "--initial-branch=main"])?;
        until("the Git server", TIMEOUT, || server.git(&["ls-remote", &server.remote()]).map_err(|e| e.to_string()))?;
        Ok(server)
    }

    pub fn url(&self) -> String {
        format!("http://{}/cgi-bin/git/app.git", self.host)
    }

    /// The directory of the bare repository.
    pub fn repository(&self) -> PathBuf {
        self.directory.join("app.git")
    }

    /// Makes every push send a webhook with GitHub's signature to `url`.
    pub fn notify(&self, url: &str) -> Result<()> {
        let hook = format!(
            "#!/bin/sh\nbody=$(cat)\nsignature=$(printf %s \"$body\" | openssl dgst -sha256 -hmac {} -r)\n\
             curl -sS --noproxy '*' -H \"X-Hub-Signature-256: sha256=${{signature%% *}}\" --data-binary \"$body\" {url}\n",
            Self::WEBHOOK_SECRET
        );
        write(&self.repository().join("hooks/post-receive"), &hook)
    }

    /// Commits files, each with its path and content. Returns the commit's hash.
    pub fn commit(&self, subject: &str, files: &[(&str, &str)]) -> Result<String> {
        for (path, content) in files {
            write(&self.directory.join("work").join(path), content)?;
        }
        self.git(&["add", "--all"])?;
        self.git(&["-c", "user.name=Ada", "-c", "user.email=ada@example.com", "commit", "--message", subject])?;
        Ok(self.git(&["rev-parse", "HEAD"])?.stdout.trim().into())
    }

    pub fn push(&self) -> Result<()> {
        // The server does not take chunked requests.
        self.git(&["-c", "http.postBuffer=16m", "push", "--tags", &self.remote(), "main"]).map(drop)
    }

    fn remote(&self) -> String {
        self.url().replacen("://", &format!("://{}@", Self::LOGIN), 1)
    }

    /// Runs `git` in the clone.
    pub fn git(&self, arguments: &[&str]) -> Result<Output> {
        let mut command = Command::new(self.enter.get_program());
        command.args(self.enter.get_args()).args([
            "GIT_CONFIG_GLOBAL=/dev/null",
            "GIT_CONFIG_NOSYSTEM=1",
            "no_proxy=*",
        ]);
        run_within(command.args(["git", "-C"]).arg(self.directory.join("work")).args(arguments), TIMEOUT)?.ok()
    }
}

impl Drop for GitServer {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

/// Writes an executable file, and creates its directory.
fn write(path: &Path, content: &str) -> Result<()> {
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, content));
    let written = written.and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o755)));
    written.map_err(LabError::io(format!("writing {}", path.display())))
}
