//! An SSH session in which `remote.sh` runs as root on another machine.

use std::collections::VecDeque;
use std::path::Path;
use std::process::Stdio;

use rialto_protocol::api::MachineRow;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use super::package::Format;
use crate::args::AddMachine;
use crate::exit::{Exit, Failure};
use crate::output::report;
use crate::{prompt, terminal};

const SCRIPT: &str = include_str!("remote.sh");
/// Reads the script from standard input, which keeps it out of the messages and the log of `sudo`.
const LOADER: &str = r#"echo "@"rialto ready; read -r bytes; eval "$(head -c "$bytes")""#;
/// Runs its first argument as root. The prompt of `sudo` has the form of a response.
const AS_ROOT: &str = r#"exec 2>&1
[ "$(id -u)" != 0 ] || exec sh -c "$1"
command -v sudo >/dev/null || { echo "@rialto failed sudo is not installed; connect as root"; exit 1; }
exec sudo -S -p "@rialto password
" sh -c "$1""#;
/// Precedes each response.
const MARKER: &str = "@rialto ";
/// The number of lines of other output that are shown after a failure.
const OUTPUT_LINES_MAX: usize = 20;
/// Maximum length of a line. The list of a large cluster's machines is one line.
const LINE_BYTES_MAX: u64 = 32 << 20;
/// The exit code of `ssh` for its own errors.
const SSH_FAILED: i32 = 255;

/// What a machine has of Rialto.
pub enum Installation {
    Absent,
    /// The programs, but no peer that answers.
    Stopped,
    /// A peer, which lists these machines.
    Running(Vec<MachineRow>),
}

/// A running session. Dropping it ends `ssh`.
pub struct Remote {
    pub destination: String,
    pub architecture: String,
    pub format: Format,
    ssh: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    /// The last lines since the previous response.
    recent: VecDeque<String>,
}

impl Remote {
    /// Starts the script. `ssh` uses the terminal for its own questions and errors.
    pub async fn connect(destination: &str, add: &AddMachine) -> Result<Self, Failure> {
        let mut command = Command::new("ssh");
        command.arg("-T").args(add.ssh_option.iter().flat_map(|option| ["-o", option.as_str()]));
        // The first value of an option counts, so these are defaults.
        command.args(["-o", "ConnectTimeout=20", "-o", "ServerAliveInterval=15"]);
        // A context that shared this login would not have the group that `authorize` gives to the user.
        command.args(["-o", "ControlMaster=no"]);
        if let Some(port) = add.port {
            command.arg("-p").arg(port.to_string());
        }
        if let Some(identity) = &add.identity {
            command.arg("-i").arg(identity);
        }
        command.arg("--").arg(destination).arg(format!("sh -c {} sh {}", quoted(AS_ROOT), quoted(LOADER)));
        let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn();
        let mut ssh = started.map_err(|error| {
            Failure::new(Exit::Failed, format!("cannot run ssh: {error}")).hint("install the OpenSSH client")
        })?;
        let (input, output) = ssh.stdin.take().zip(ssh.stdout.take()).expect("both streams are pipes");

        let mut remote = Self {
            destination: destination.into(),
            architecture: String::new(),
            format: Format::Archive,
            ssh,
            input,
            output: BufReader::new(output),
            recent: VecDeque::new(),
        };
        remote.expect("ready").await?;
        remote.send(format!("{}\n{SCRIPT}", SCRIPT.len()).as_bytes()).await;
        remote.architecture = remote.expect("architecture").await?;
        if remote.expect("format").await? == "deb" {
            remote.format = Format::Debian;
        }
        Ok(remote)
    }

    /// Finds out what the machine has now.
    pub async fn describe(&mut self) -> Result<Installation, Failure> {
        self.send(b"describe\n").await;
        let (state, listing) = self.response().await?;
        if state == "absent" {
            return Ok(Installation::Absent);
        }
        Ok(serde_json::from_str(&listing).map_or(Installation::Stopped, Installation::Running))
    }

    /// Starts the peer, now and at every boot. A peer without a cluster creates one.
    pub async fn start(&mut self) -> Result<(), Failure> {
        self.send(b"start\n").await;
        self.expect("started").await.map(drop)
    }

    /// Adds the user who has logged in to the group of the peer's socket. Returns the name, unless nothing was needed.
    pub async fn authorize(&mut self) -> Result<Option<String>, Failure> {
        self.send(b"authorize\n").await;
        let user = self.expect("authorized").await?;
        Ok((!user.is_empty()).then_some(user))
    }

    /// Installs restic and ssh with the machine's package manager. Returns those that are still missing.
    pub async fn install_backup_programs(&mut self) -> Result<Vec<String>, Failure> {
        self.send(b"equip\n").await;
        Ok(self.expect("missing").await?.split_whitespace().map(Into::into).collect())
    }

    /// Sends a Debian package or an archive, and waits until it is installed.
    pub async fn install(&mut self, package: &Path) -> Result<(), Failure> {
        let unreadable =
            |error: std::io::Error| Failure::new(Exit::Failed, format!("cannot read {}: {error}", package.display()));
        let bytes = tokio::fs::read(package).await.map_err(unreadable)?;
        self.send(format!("install {}\n", bytes.len()).as_bytes()).await;
        self.send(&bytes).await;
        self.expect("installed").await.map(drop)
    }

    /// Joins the machine and starts its peer. Returns the machine's ID.
    pub async fn join(&mut self, token: &str) -> Result<String, Failure> {
        self.send(format!("join {token}\n").as_bytes()).await;
        self.expect("joined").await
    }

    /// Adds a public key to those that may sign the machine's upgrades. Returns the path of their file.
    pub async fn trust(&mut self, key: &str) -> Result<String, Failure> {
        self.send(format!("trust {key}\n").as_bytes()).await;
        self.expect("trusted").await
    }

    /// Returns the value of the next response, which must have this name.
    async fn expect(&mut self, name: &str) -> Result<String, Failure> {
        match self.response().await? {
            (found, value) if found == name => Ok(value),
            (found, _) => Err(self.failure(&format!("unexpected response {found:?}"))),
        }
    }

    /// Returns the name and the value of the next response.
    async fn response(&mut self) -> Result<(String, String), Failure> {
        loop {
            let mut line = Vec::new();
            if (&mut self.output).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await? == 0 {
                return Err(self.ended().await);
            }
            let line = String::from_utf8_lossy(&line);
            let Some((_, response)) = line.trim_end().split_once(MARKER) else {
                if self.recent.len() == OUTPUT_LINES_MAX {
                    self.recent.pop_front();
                }
                self.recent.push_back(line.trim_end().into());
                continue;
            };
            match response.split_once(' ').unwrap_or((response, "")) {
                ("failed", reason) => return Err(self.failure(reason)),
                ("password", _) => self.send_password().await?,
                (name, value) => {
                    self.recent.clear();
                    return Ok((name.into(), value.into()));
                }
            }
        }
    }

    async fn send_password(&mut self) -> Result<(), Failure> {
        if !prompt::is_interactive() {
            let hint = "run the command in a terminal, connect as root, or allow sudo without a password";
            return Err(self.failure("sudo needs a password").hint(hint));
        }
        self.recent.drain(..).for_each(report);
        let password = terminal::read_password(&format!("sudo password for {}: ", self.destination))?;
        self.send(format!("{}\n", password.trim_end_matches(['\r', '\n'])).as_bytes()).await;
        Ok(())
    }

    async fn send(&mut self, bytes: &[u8]) {
        // A write fails only if the session has ended, and the next response gives the reason.
        let _ = self.input.write_all(bytes).await;
    }

    async fn ended(&mut self) -> Failure {
        match self.ssh.wait().await.ok().and_then(|status| status.code()) {
            Some(SSH_FAILED) => {
                self.failure("the SSH connection failed").hint(format!("check that `ssh {}` works", self.destination))
            }
            _ => self.failure("cannot run commands as root").hint("connect as root, or as a user who may use sudo"),
        }
    }

    fn failure(&self, reason: &str) -> Failure {
        let output: String = self.recent.iter().flat_map(|line| ["\n  ", line.as_str()]).collect();
        Failure::new(Exit::Failed, format!("{}: {reason}{output}", self.destination))
    }
}

/// Quotes text as one word for the remote user's shell.
fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
