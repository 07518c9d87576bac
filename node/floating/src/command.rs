//! Runs the operator's command that moves a provider's address to this machine.

use std::net::Ipv4Addr;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt;
use tokio::process::{ChildStderr, Command};
use tokio::time::timeout;

/// How much of the end of the command's standard error is kept, in bytes.
const TAIL_BYTES: usize = 1_024;
/// How long standard error is read after the command has ended. A process that it left behind may keep the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A program and its first arguments.
#[derive(Clone, Debug)]
pub struct MoveCommand {
    program: String,
    arguments: Vec<String>,
}

/// Kills a process group when it is dropped.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            let _ = killpg(leader, Signal::SIGKILL);
        }
    }
}

impl MoveCommand {
    /// Splits a line at white space. No character has another meaning. Returns `None` for a blank line.
    pub fn parse(line: &str) -> Option<Self> {
        let mut words = line.split_whitespace().map(String::from);
        Some(Self { program: words.next()?, arguments: words.collect() })
    }

    /// Runs the command with the address and the machine's name as its last arguments. After `limit`, or if the future
    /// is dropped, it kills the command and its children. An error is a message for users.
    pub async fn run(&self, address: Ipv4Addr, machine: &str, limit: Duration) -> Result<(), String> {
        let Self { program, arguments } = self;
        let mut command = Command::new(program);
        command.args(arguments).arg(address.to_string()).arg(machine).process_group(0);
        // The daemon's own variables can hold a join token or a passphrase.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"RIALTO_")) {
            command.env_remove(name);
        }
        command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| format!("cannot run {program}: {error}"))?;
        let mut group = Group(child.id().map(|id| Pid::from_raw(id as i32)));
        let (mut stderr, mut tail) = (child.stderr.take(), Vec::new());
        let ended = timeout(limit, async {
            tokio::select! {
                status = child.wait() => status,
                () = read_tail(&mut stderr, &mut tail) => child.wait().await,
            }
        });
        let outcome = match ended.await {
            Ok(status) => {
                group.0 = None;
                match status.map_err(|error| format!("cannot wait for {program}: {error}"))? {
                    status if status.success() => return Ok(()),
                    status => format!("ended with {status}"),
                }
            }
            Err(_) => format!("did not end within {} s", limit.as_secs()),
        };
        drop(group);
        let _ = timeout(DRAIN_TIMEOUT, read_tail(&mut stderr, &mut tail)).await;
        let said = String::from_utf8_lossy(&tail);
        let last = said.lines().map(str::trim).rfind(|line| !line.is_empty());
        let last = last.map(|line| format!(": {}", line.replace(char::is_control, " "))).unwrap_or_default();
        Err(format!("{program} {outcome}{last}"))
    }
}

/// Reads a pipe to its end. Cancel-safe.
async fn read_tail(pipe: &mut Option<ChildStderr>, tail: &mut Vec<u8>) {
    let (Some(pipe), mut part) = (pipe, [0; TAIL_BYTES]) else { return };
    while let Ok(length @ 1..) = pipe.read(&mut part).await {
        tail.extend(&part[..length]);
        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run(script: &str, seconds: u64) -> Result<(), String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, script).unwrap();
        let command = MoveCommand::parse(&format!("sh {}  $HOME;", file.path().display())).unwrap();
        command.run(Ipv4Addr::new(192, 0, 2, 10), "m1", Duration::from_secs(seconds)).await
    }

    #[tokio::test]
    async fn a_command_gets_plain_arguments_and_its_failure_is_described() {
        assert_eq!(run(r#"[ "$*" = '$HOME; 192.0.2.10 m1' ]"#, 60).await, Ok(()));
        let failed = run(r"seq 100000 >&2; printf 'no\033access\n\n' >&2; exit 3", 60).await;
        assert_eq!(failed.unwrap_err(), "sh ended with exit status: 3: no access");
        assert_eq!(run("sleep 60", 0).await.unwrap_err(), "sh did not end within 0 s");
        let missing = MoveCommand::parse("/nonexistent").unwrap();
        assert!(missing.run(Ipv4Addr::LOCALHOST, "m1", Duration::ZERO).await.unwrap_err().starts_with("cannot run"));
    }
}
