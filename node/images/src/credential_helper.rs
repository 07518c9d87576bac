//! Runs Docker credential helpers, with limits on their time and output.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::sync::{OnceCell, Semaphore};

use super::registry_config::Credentials;

const TIMEOUT: Duration = Duration::from_secs(10);
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// Limits the number of concurrent helper processes.
static RUNNING: Semaphore = Semaphore::const_new(4);
/// The runs in progress. A result is dropped as soon as its callers have it.
static RUNS: Mutex<BTreeMap<Helper, Weak<Run>>> = Mutex::new(BTreeMap::new());
/// The protocol's response for a server without credentials starts with this text.
const NOT_FOUND: &[u8] = b"credentials not found";
/// The user name that marks the secret as a refresh token.
const TOKEN_USER: &str = "<token>";

/// The result of one run of a helper.
type Run = OnceCell<Result<Option<Credentials>, String>>;

/// A credential helper and the registry to request credentials for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Helper {
    /// `docker-credential-NAME`, which is looked up in `PATH`.
    pub program: PathBuf,
    pub server: String,
}

impl Helper {
    /// Returns `None` if the name is not a plain word. A path would run a program outside `PATH`.
    pub fn named(name: &str, server: &str) -> Option<Self> {
        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
        is_plain.then(|| Self { program: format!("docker-credential-{name}").into(), server: server.into() })
    }

    /// Runs the helper. Errors never quote its output, which may hold a secret.
    ///
    /// Concurrent callers share one run, so that the images of a deploy do not wait for each other.
    pub async fn get(&self) -> Result<Option<Credentials>, String> {
        let run = self.current_run();
        let result = run.get_or_init(|| async {
            let _permit = RUNNING.acquire().await;
            self.get_within(TIMEOUT).await
        });
        result.await.clone()
    }

    /// Like [`Helper::get`], but gives up after `limit`, which includes the wait for other helpers.
    pub(super) async fn get_in(&self, limit: Option<Duration>) -> Result<Option<Credentials>, String> {
        let Some(limit) = limit else { return self.get().await };
        let late = |_| {
            let program = self.program.display();
            Err(format!("the credential helper {program} did not finish within {} s", limit.as_secs()))
        };
        tokio::time::timeout(limit, self.get()).await.unwrap_or_else(late)
    }

    fn current_run(&self) -> Arc<Run> {
        let mut runs = RUNS.lock().unwrap_or_else(PoisonError::into_inner);
        runs.retain(|_, run| run.upgrade().is_some_and(|run| !run.initialized()));
        if let Some(run) = runs.get(self).and_then(Weak::upgrade) {
            return run;
        }

        let run = Arc::new(Run::new());
        runs.insert(self.clone(), Arc::downgrade(&run));
        run
    }

    async fn get_within(&self, timeout: Duration) -> Result<Option<Credentials>, String> {
        let late = |_| Err(io::Error::other(format!("it did not finish within {} s", timeout.as_secs())));
        let (program, server) = (self.program.display(), &self.server);
        tokio::time::timeout(timeout, self.run()).await.unwrap_or_else(late).map_err(|cause| {
            format!(
                "the credential helper {program} failed: {cause}; test it with `echo {server} | {program} get` as the \
                 user of rialtod"
            )
        })
    }

    async fn run(&self) -> io::Result<Option<Credentials>> {
        let mut command = Command::new(&self.program);
        command.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
        let mut process = Group(command.spawn()?);
        if let Some(mut input) = process.0.stdin.take() {
            // A helper may exit without reading its input.
            let _ = input.write_all(self.server.as_bytes()).await;
        }
        let mut output = Vec::new();
        if let Some(stdout) = process.0.stdout.take() {
            stdout.take(OUTPUT_BYTES_MAX + 1).read_to_end(&mut output).await?;
        }
        if output.len() as u64 > OUTPUT_BYTES_MAX {
            return Err(io::Error::other(format!("it printed more than {OUTPUT_BYTES_MAX} bytes")));
        }
        let status = process.0.wait().await?;
        if output.trim_ascii_start().starts_with(NOT_FOUND) {
            return Ok(None);
        }
        if !status.success() {
            return Err(io::Error::other(format!("it ended with {status}")));
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Response {
            #[serde(default)]
            username: String,
            secret: String,
        }
        let Response { username, secret } =
            serde_json::from_slice(&output).map_err(|_| io::Error::other("its output is not the expected JSON"))?;
        Ok(match username.as_str() {
            _ if secret.is_empty() => None,
            TOKEN_USER => Some(Credentials::Identity(secret)),
            _ => Some(Credentials::Password { user: username, password: secret }),
        })
    }
}

/// A process that leads its own group. Dropping it before it has been reaped kills the whole group.
struct Group(Child);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(id) = self.0.id() {
            let _ = killpg(Pid::from_raw(id as i32), Signal::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    /// A child process writes the script. An open descriptor in this process could make its execution fail.
    fn helper(dir: &Path, script: &str) -> Helper {
        let program = dir.join("helper");
        let write = "printf '#!/bin/sh\\n%s\\n' \"$1\" >\"$0\" && chmod +x \"$0\"";
        assert!(
            std::process::Command::new("sh").args(["-c", write]).arg(&program).arg(script).status().unwrap().success()
        );
        Helper { program, server: "r.example".into() }
    }

    #[tokio::test]
    async fn responses_follow_dockers_protocol() {
        let dir = tempfile::tempdir().unwrap();
        let password = Credentials::Password { user: "get".into(), password: "r.example".into() };
        for (script, expected) in [
            (r#"printf '{"Username":"%s","Secret":"%s"}' "$1" "$(cat)""#, Ok(Some(password))),
            (r#"echo '{"Username":"<token>","Secret":"t"}'"#, Ok(Some(Credentials::Identity("t".into())))),
            ("echo credentials not found in native keychain; exit 1", Ok(None)),
            ("echo hunter2; exit 3", Err("exit status: 3")),
            ("echo hunter2", Err("not the expected JSON")),
            ("yes hunter2", Err("more than 65536 bytes")),
        ] {
            match (helper(dir.path(), script).get().await, expected) {
                (Err(error), Err(text)) => assert!(error.contains(text) && !error.contains("hunter2"), "{error}"),
                (found, expected) => assert_eq!(found, expected.map_err(String::from), "{script}"),
            }
        }
        assert_eq!(Helper::named("../x", "r.example"), None);
    }

    #[tokio::test]
    async fn concurrent_callers_share_a_run_and_a_later_one_starts_another() {
        let dir = tempfile::tempdir().unwrap();
        let counting = helper(dir.path(), r#"echo >>"$0.runs"; sleep 1; echo '{"Username":"u","Secret":"s"}'"#);
        let runs = || fs::read(dir.path().join("helper.runs")).unwrap().len();

        let results = futures::future::join_all((0..10).map(|_| counting.get())).await;
        assert!(results.iter().all(|result| matches!(result, Ok(Some(_)))), "{results:?}");
        assert_eq!(runs(), 1);

        counting.get().await.unwrap();
        assert_eq!(runs(), 2);
    }

    #[tokio::test]
    async fn a_hung_helper_is_killed_with_its_children() {
        let dir = tempfile::tempdir().unwrap();
        let hung = helper(dir.path(), "sleep 600 & echo $! >\"$0.pid\"; wait");
        assert!(hung.get_within(Duration::from_secs(2)).await.unwrap_err().contains("did not finish"));
        let pid = fs::read_to_string(dir.path().join("helper.pid")).unwrap();
        let runs = || fs::read(format!("/proc/{}/cmdline", pid.trim())).is_ok_and(|line| !line.is_empty());
        for _ in 0..1_000 {
            if runs() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        assert!(!runs());
    }
}
