//! Runs the user's `ssh` until the relay on the machine has greeted, and explains a failure.

use std::io::{self, IsTerminal};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Join};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::time::{sleep, timeout};

use super::relay::GREETING;
use super::{Failure, Machine};
use crate::transport::plain;

/// The only text that the remote shell sees.
const REMOTE_COMMAND: &str = "rialto ssh-relay";
/// These override the user's configuration. The first two end a connection to a machine that has been silent for about
/// 15 s. The others undo settings that are meant for interactive sessions.
const OPTIONS: [&str; 5] = [
    "ServerAliveInterval=5",
    "ServerAliveCountMax=2",
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
    "ForwardAgent=no",
];
/// `ConnectTimeout` in seconds, unless the user has configured it. Behind a proxy, it includes the login to the proxy.
const CONNECT_S: u32 = 5;
const CONNECT_BY_PROXY_S: u32 = 20;
/// The limit on a whole login, without and with a user who may have to type a password.
const LOGIN_MAX: Duration = Duration::from_secs(40);
const ATTENDED_LOGIN_MAX: Duration = Duration::from_secs(120);
/// A message after which `ssh` waits this long is meant for the user, such as a request to touch a key.
const MESSAGE_DELAY: Duration = Duration::from_millis(500);
/// The limit on what `ssh` and the remote shell print on each stream before the greeting.
const NOISE_BYTES_MAX: u64 = 64 << 10;
/// The exit codes of `ssh` for its own errors, of a shell for a missing program, and of `rialto` for an unknown command.
const SSH_FAILED: i32 = 255;
const NOT_FOUND: i32 = 127;
const UNKNOWN_COMMAND: i32 = 2;

/// The output and the input of the relay. `ssh` exits when they are dropped.
pub(super) type Pipes = Join<BufReader<ChildStdout>, ChildStdin>;

/// Whether `ssh` may use the terminal.
#[derive(Clone, Copy)]
pub(super) enum Prompts {
    /// The function shows a message of `ssh` to the user.
    Allowed(fn(&str)),
    /// The command has begun, and may have given the terminal to a task or to another program.
    Forbidden,
}

pub(super) async fn login(machine: &Machine, prompts: Prompts) -> Result<Pipes, Failure> {
    let is_attended = matches!(prompts, Prompts::Allowed(_)) && std::fs::File::open("/dev/tty").is_ok();
    let limit = if is_attended { ATTENDED_LOGIN_MAX } else { LOGIN_MAX };
    let late = |_| Failure::passing(format!("the login did not finish within {} s", limit.as_secs()));
    timeout(limit, start(machine, prompts)).await.map_err(late)?
}

async fn start(machine: &Machine, prompts: Prompts) -> Result<Pipes, Failure> {
    let mut command = ssh(machine);
    command.args(["-T", "-x"]).args(OPTIONS.iter().flat_map(|option| ["-o", option]));
    let settings = settings(machine).await?;
    if let Some(seconds) = connect_timeout_for(&settings) {
        command.arg("-o").arg(format!("ConnectTimeout={seconds}"));
    }
    if !has_lasting_master(&settings) {
        // This `ssh` ends with the command. As a master, it would also end the sessions that have come to share it.
        command.args(["-o", "ControlMaster=no"]);
    }
    if matches!(prompts, Prompts::Forbidden) {
        command.args(["-o", "BatchMode=yes"]);
    }
    command.args(machine.address.arguments()).arg(REMOTE_COMMAND);

    // SAFETY: `detach` makes only system calls that are allowed between fork and exec.
    unsafe { command.pre_exec(move || detach(prompts)) };
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(not_started)?;
    let input = child.stdin.take().expect("stdin is a pipe");
    let mut output = BufReader::new(child.stdout.take().expect("stdout is a pipe"));
    let mut messages = Messages { stream: child.stderr.take().expect("stderr is a pipe"), text: Vec::new() };

    let has_greeted = tokio::select! {
        has_greeted = read_greeting(&mut output) => has_greeted,
        () = messages.follow(prompts) => false,
    };
    if !has_greeted {
        drop((input, output));
        // A master process of `ssh` may keep the stream open.
        let _ = timeout(MESSAGE_DELAY, async { while messages.read().await {} }).await;
        let status = child.wait().await.ok();
        return Err(explain(status, &String::from_utf8_lossy(&messages.text)));
    }

    tokio::spawn(supervise(child, messages.stream));
    Ok(tokio::io::join(output, input))
}

/// Returns `ssh` with the options that the user has given for the machine. The first value of an option counts.
fn ssh(machine: &Machine) -> Command {
    let mut command = Command::new("ssh");
    command.args(machine.options.iter().flat_map(|option| ["-o", option]));
    if let Some(identity) = &machine.identity {
        command.arg("-i").arg(identity);
    }
    command.kill_on_drop(true);
    command
}

/// Returns the user's configuration for the machine, as `ssh -G` prints it.
async fn settings(machine: &Machine) -> Result<String, Failure> {
    let mut command = ssh(machine);
    command.arg("-G").args(machine.address.arguments()).stdin(Stdio::null());
    // The login itself reports an invalid configuration.
    let settings = command.output().await.map_err(not_started)?.stdout;
    Ok(String::from_utf8_lossy(&settings).into_owned())
}

/// Whether the master of a shared connection is a process of its own.
fn has_lasting_master(settings: &str) -> bool {
    settings.lines().any(|line| line.strip_prefix("controlpersist ").is_some_and(|value| value != "no"))
}

/// Returns the time to wait for a connection, unless the user's configuration has one.
fn connect_timeout_for(settings: &str) -> Option<u32> {
    let is_set =
        |name: &str| settings.lines().any(|line| line.strip_prefix(name).is_some_and(|value| value != " none"));
    if is_set("connecttimeout") {
        return None;
    }
    Some(if is_set("proxyjump") || is_set("proxycommand") { CONNECT_BY_PROXY_S } else { CONNECT_S })
}

/// Runs in the new process, and lets `ssh` live exactly as long as the CLI.
fn detach(prompts: Prompts) -> io::Result<()> {
    if matches!(prompts, Prompts::Forbidden) {
        // `BatchMode` does not reach the `ssh` of a jump host. Without a terminal, that one cannot prompt either.
        nix::unistd::setsid()?;
    }

    // After Ctrl-C, a command may still need its connection, for example to stop a task. Other systems cannot tie `ssh` to
    // its parent, so Ctrl-C must end it there, and the command logs in again.
    #[cfg(target_os = "linux")]
    {
        use nix::sys::signal::{SigHandler, Signal, signal};

        nix::sys::prctl::set_pdeathsig(Signal::SIGTERM)?;
        for key in [Signal::SIGINT, Signal::SIGQUIT] {
            // SAFETY: `SigIgn` installs no handler function.
            unsafe { signal(key, SigHandler::SigIgn) }?;
        }
    }
    Ok(())
}

/// Reads up to the end of the greeting. Returns false if the output has none.
async fn read_greeting(output: &mut BufReader<ChildStdout>) -> bool {
    let mut output = output.take(NOISE_BYTES_MAX);
    loop {
        let mut line = Vec::new();
        match output.read_until(b'\n', &mut line).await {
            Ok(0) | Err(_) => return false,
            Ok(_) if line.ends_with(GREETING.as_bytes()) => return true,
            Ok(_) => {}
        }
    }
}

/// The standard error of `ssh` during the login.
struct Messages {
    stream: ChildStderr,
    text: Vec<u8>,
}

impl Messages {
    /// Reads more text. Returns false at the end of the stream, or at the limit.
    async fn read(&mut self) -> bool {
        let room = NOISE_BYTES_MAX.saturating_sub(self.text.len() as u64);
        matches!((&mut self.stream).take(room).read_buf(&mut self.text).await, Ok(1..))
    }

    /// Collects the messages, and shows those after which `ssh` waits. It never returns.
    async fn follow(&mut self, prompts: Prompts) {
        let mut shown = 0;
        loop {
            match timeout(MESSAGE_DELAY, self.read()).await {
                Ok(true) => {}
                // The standard output tells how the login ends.
                Ok(false) => sleep(MESSAGE_DELAY).await,
                Err(_) => {
                    if let Prompts::Allowed(show) = prompts
                        && io::stderr().is_terminal()
                    {
                        String::from_utf8_lossy(&self.text[shown..]).lines().for_each(show);
                    }
                    shown = self.text.len();
                }
            }
        }
    }
}

/// Keeps `ssh` from blocking on its messages, and collects its exit. The end of the runtime kills it.
async fn supervise(mut child: Child, mut messages: ChildStderr) {
    let _ = tokio::io::copy(&mut messages, &mut tokio::io::sink()).await;
    let _ = child.wait().await;
}

fn not_started(error: io::Error) -> Failure {
    Failure::lasting(format!("cannot run ssh: {}; install the OpenSSH client", plain(&error)))
}

fn explain(status: Option<ExitStatus>, messages: &str) -> Failure {
    let lines = || messages.lines().map(str::trim).filter(|line| !line.is_empty());
    let last = lines().next_back().unwrap_or("it gave no reason");
    let refusal = ["Permission denied", "Host key verification failed", "Too many authentication failures"];
    let refusal = lines().rfind(|line| refusal.iter().any(|words| line.contains(words)));

    match (status.and_then(|status| status.code()), refusal) {
        (Some(SSH_FAILED), Some(line)) => Failure::lasting(format!("the login was refused: {line}")),
        (Some(SSH_FAILED) | None, _) => {
            // The `ssh` of a jump host gives the cause, and the outer one then says only that the connection has closed.
            let cause = lines().rfind(|line| !line.contains("UNKNOWN") && !line.starts_with("kex_exchange"));
            Failure::passing(cause.unwrap_or(last).trim_start_matches("ssh: "))
        }
        (Some(NOT_FOUND), _) => Failure::lasting("the machine has no `rialto`; install it with `rialto machine add`"),
        (Some(UNKNOWN_COMMAND), _) if messages.contains("ssh-relay") => {
            Failure::lasting("the machine's `rialto` is too old to be used over SSH; upgrade it there")
        }
        (Some(code), _) => Failure::lasting(format!("the remote command exited with code {code}: {last}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_users_connect_timeout_wins_and_a_proxy_gets_more_time() {
        assert_eq!(connect_timeout_for("user a\nconnecttimeout none\n"), Some(CONNECT_S));
        assert_eq!(connect_timeout_for("connecttimeout none\nproxyjump bastion\n"), Some(CONNECT_BY_PROXY_S));
        assert_eq!(connect_timeout_for("connecttimeout 60\nproxyjump bastion\n"), None);
    }

    #[test]
    fn only_a_master_that_persists_outlasts_the_command() {
        assert!(!has_lasting_master("controlmaster auto\ncontrolpersist no\n"));
        assert!(has_lasting_master("controlmaster auto\ncontrolpersist 600\n"));
    }
}
