//! Runs `nft`, the program that loads nftables rules.

mod session;

use std::io;
use std::process::{Command, Stdio};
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
    Err(io::Error::other(format!("nft: {}", String::from_utf8_lossy(&output.stderr).trim())))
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
        stdin.write_all(script.as_bytes()).await?;
        drop(stdin);
        child.wait_with_output().await
    };
    let output = timeout(LOADING_MAX, loaded).await.map_err(|_| io::Error::other("nft timed out"))??;
    if output.status.success() {
        return Ok(());
    }
    Err(failure(&String::from_utf8_lossy(&output.stderr)))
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
    let mut list = tokio::process::Command::new("nft");
    let list = list.args(["list", "table", family, table]).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = timeout(LOADING_MAX, list).await.ok()?.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}
