//! Checks that the tasks of this machine find a usable restic.

use std::time::Duration;

use rialto_node_task::host_image::find_program;
use tokio::process::Command;
use tokio::time::timeout;

/// The oldest version that has all flags in use.
const OLDEST: (u32, u32) = (0, 14);
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

/// Describes the installed restic.
///
/// # Errors
///
/// Says what is missing, and how to install it.
pub async fn check_installation() -> Result<String, String> {
    let missing = "backups need restic in /usr/bin or /usr/local/bin; run `apt install restic`";
    let restic = find_program("restic").ok_or(missing)?;
    let mut command = Command::new(&restic);
    let output = timeout(VERSION_TIMEOUT, command.arg("version").env_clear().kill_on_drop(true).output()).await;
    let text = output.ok().and_then(Result::ok).map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    let restic = restic.display();
    match text.as_deref().and_then(version) {
        Some((major, minor)) if (major, minor) >= OLDEST => {
            let ssh = if find_program("ssh").is_some() {
                ""
            } else {
                "; SFTP targets also need `apt install openssh-client`"
            };
            Ok(format!("{restic} is version {major}.{minor}{ssh}"))
        }
        _ => Err(format!("{restic} does not run, or is older than {}.{}; install a newer one", OLDEST.0, OLDEST.1)),
    }
}

/// Parses `restic 0.14.0 compiled with ...`.
fn version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.strip_prefix("restic ")?.split(['.', ' ']).map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_as_numbers() {
        assert!(version("restic 0.9.6 compiled with go1.13").unwrap() < OLDEST);
        assert!(version("restic 0.18.1-dev (compiled manually)").unwrap() >= OLDEST);
        assert_eq!(version("snap: command not found"), None);
    }
}
