//! Runs `nft`, the program that loads nftables rules.

mod session;

use std::io;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

pub use session::Session;

/// The timeout for `nft`. Loading normally takes milliseconds.
const LOADING_MAX: Duration = Duration::from_secs(10);

/// Checks that `nft` is installed and may read the rules.
pub fn probe() -> io::Result<()> {
    let output = Command::new("nft").args(["list", "tables"]).stdin(Stdio::null()).output();
    let output = output.map_err(|error| io::Error::new(error.kind(), format!("nft: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    Err(exit_failure(output.status, &output.stderr))
}

/// Loads a script atomically.
pub async fn run(script: &str) -> io::Result<()> {
    let mut child = tokio::process::Command::new("nft")
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut stdin = child.stdin.take().ok_or_else(|| io::Error::other("cannot open the standard input of nft"))?;
    let loaded = async {
        // If `nft` has ended early, its status and output give the reason.
        match stdin.write_all(script.as_bytes()).await {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error),
            _ => drop(stdin),
        }
        child.wait_with_output().await
    };
    let output = timeout(LOADING_MAX, loaded).await.map_err(|_| io::Error::other("nft timed out"))??;
    if output.status.success() {
        return Ok(());
    }
    Err(exit_failure(output.status, &output.stderr))
}

/// Joins the blocks of each table in a script at the place of the first one. `nft` 0.9.8 crashes on a second block.
pub fn join_blocks(script: &str) -> String {
    // Each part is a command, or the head of a block with its content.
    let mut parts: Vec<(&str, String)> = Vec::new();
    let mut lines = script.split_inclusive('\n');
    while let Some(line) = lines.next() {
        if !(line.starts_with("table ") && line.ends_with("{\n")) {
            parts.push((line, String::new()));
            continue;
        }
        let content: String = lines.by_ref().take_while(|line| *line != "}\n").collect();
        match parts.iter_mut().find(|(head, _)| *head == line) {
            Some((_, first)) => first.insert_str(first.len() - "}\n".len(), &content),
            None => parts.push((line, content + "}\n")),
        }
    }
    parts.iter().flat_map(|(head, content)| [*head, content.as_str()]).collect()
}

/// Makes an error from the end of a process. After a crash, it has printed nothing.
fn exit_failure(status: ExitStatus, stderr: &[u8]) -> io::Error {
    match String::from_utf8_lossy(stderr).trim() {
        "" => io::Error::other(format!(
            "nft ended without a message ({status}); check that `nft --version` is 0.9.8 or later, or upgrade nftables"
        )),
        output => failure(output),
    }
}

/// Makes an error from the first lines that `nft` has printed.
fn failure(output: &str) -> io::Error {
    io::Error::other(format!("nft: {}", output.lines().take(4).collect::<Vec<_>>().join(" ")))
}

/// Returns whether the table exists. A firewall reload may have flushed it.
pub async fn has_table(table: &str) -> bool {
    let mut list = tokio::process::Command::new("nft");
    let list = list.args(["list", "chain", "ip", table, "forward"]).stdin(Stdio::null()).stdout(Stdio::null());
    let ended = timeout(LOADING_MAX, list.stderr(Stdio::null()).kill_on_drop(true).status()).await;
    // If the check itself fails, assume that the table exists.
    !matches!(ended, Ok(Ok(status)) if !status.success())
}

/// Returns another program's table as text, or `None` if it is missing or unreadable.
pub async fn shown(family: &str, table: &str) -> Option<String> {
    listed(&["list", "table", family, table]).await
}

/// Returns all tables as text, without the elements of their sets.
pub async fn ruleset() -> Option<String> {
    listed(&["--terse", "list", "ruleset"]).await
}

async fn listed(arguments: &[&str]) -> Option<String> {
    let mut list = tokio::process::Command::new("nft");
    let list = list.args(arguments).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = timeout(LOADING_MAX, list).await.ok()?.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn each_table_gets_one_block() {
        let block = |family: &str, content: &str| format!("table {family} t {{\n{content}}}\n");
        let (one, two) = ("  chain a {\n  }\n", "  chain b {\n  }\n");
        let (before, between) = ("table ip t\ndelete table ip t\n", "insert rule ip t a drop\n");
        let script = [before, &block("ip", one), between, &block("bridge", one), &block("ip", two)].concat();
        let joined = [before, &block("ip", &[one, two].concat()), between, &block("bridge", one)].concat();
        assert_eq!(join_blocks(&script), joined);
    }

    #[test]
    fn a_crash_is_reported_with_its_signal() {
        let error = exit_failure(ExitStatus::from_raw(nix::libc::SIGSEGV), b"").to_string();
        assert!(error.contains("SIGSEGV") && error.contains("nft --version"), "{error}");
    }
}
