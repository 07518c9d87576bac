//! Finds the version of the buildah that this machine's builds would run.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use rialto_node_task::host_image::find_program;
use rialto_protocol::model::constraint::NO_BUILDAH;
use tokio::process::Command;
use tokio::time::timeout;

const VERSION_TIMEOUT: Duration = Duration::from_secs(2);
const VERSION_BYTES_MAX: usize = 32;

/// The last result. The program runs again only after its file has changed.
#[derive(Default)]
pub(super) struct BuilderVersion(Mutex<Found>);

#[derive(Default)]
struct Found {
    /// The device, the inode and the time of the last change.
    file: Option<(u64, u64, i64)>,
    label: Option<String>,
}

impl BuilderVersion {
    /// The value of the machine's label. It is `None` if the program has not said its version, and a build then asks.
    pub(super) fn label(&self) -> Option<String> {
        self.found().label.clone()
    }

    pub(super) async fn refresh(&self) {
        let Some(program) = find_program("buildah") else {
            *self.found() = Found { file: None, label: Some(NO_BUILDAH.into()) };
            return;
        };

        let file = program.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino(), metadata.ctime()));
        if self.found().file == file {
            return;
        }

        let label = ask(&program).await;
        *self.found() = Found { file, label };
    }

    fn found(&self) -> MutexGuard<'_, Found> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

async fn ask(program: &Path) -> Option<String> {
    let mut command = Command::new(program);
    command.arg("--version").env_clear().kill_on_drop(true);
    let output = timeout(VERSION_TIMEOUT, command.output()).await.ok()?.ok()?;
    version_in(&String::from_utf8_lossy(&output.stdout)).map(String::from)
}

/// Parses `buildah version 1.28.2 (image-spec ...)`. The result is a valid value of a label.
fn version_in(output: &str) -> Option<&str> {
    let version = output.split_once(" version ")?.1.split_whitespace().next()?;
    let is_plain = version.chars().all(|c| c.is_ascii_alphanumeric() || ".-+".contains(c));
    (is_plain && version.len() <= VERSION_BYTES_MAX).then_some(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_version_becomes_a_label() {
        assert_eq!(version_in("buildah version 1.28.2 (image-spec 1.1.0-rc2)\n"), Some("1.28.2"));
        assert_eq!(version_in("buildah version 1|2"), None);
        assert_eq!(version_in("buildah: symbol lookup error"), None);
    }
}
