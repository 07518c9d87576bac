//! Tries a block volume on this machine, in the process `rialtod try-volume DATA`.
//!
//! The process keeps the trial's memory, and any wait for a device, out of the daemon.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use rialto_node_process::launch::last_words;
use tokio::process::Command;
use tokio::time::timeout;

use crate::frontend::{self, Lack};
use crate::{Settings, disk};

/// The exit code for a machine that lacks something. Any other failure proves nothing.
const EXIT_UNFIT: u8 = 3;
/// How long a trial may take, in seconds.
const LIMIT_SECONDS: u32 = 30;

/// The result of a trial. The messages name the missing part and its cure.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Trial {
    Passed,
    Failed(String),
    /// The machine was too busy or short of something.
    Inconclusive(String),
}

/// Runs the process. `args` are the arguments after `try-volume`.
pub fn trial_main(mut args: impl Iterator<Item = OsString>) -> ExitCode {
    let Some(data) = args.next() else {
        eprintln!("rialtod try-volume is an internal command that the daemon starts with its data directory");
        return ExitCode::from(2);
    };

    // The daemon may die before it can end a trial that hangs.
    nix::unistd::alarm::set(LIMIT_SECONDS);

    let Err(lack) = frontend::try_mount().and_then(|()| try_directory(Path::new(&data))) else {
        return ExitCode::SUCCESS;
    };
    eprintln!("{}", lack.message);
    if lack.is_passing { ExitCode::FAILURE } else { ExitCode::from(EXIT_UNFIT) }
}

fn try_directory(data: &Path) -> Result<(), Lack> {
    // The volumes may be on a disk of their own.
    let volumes = data.join("volumes");
    match disk::try_image(if volumes.is_dir() { &volumes } else { data }) {
        // A full disk is a fault of each copy, and ends when space is freed.
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Ok(()),
        result => result.map_err(|error| {
            let cure = "put that directory on a writable local file system, such as ext4 or XFS";
            Lack::new(("its data directory cannot hold a copy", cure), &error)
        }),
    }
}

/// Starts the process, and waits for its result.
pub(crate) async fn run(settings: &Settings) -> Trial {
    let mut command = Command::new(&settings.program);
    command.arg0("rialtod").arg("try-volume").arg(&settings.data).env_clear().current_dir("/");
    command.envs(std::env::var_os("PATH").map(|path| ("PATH", path))).stdin(Stdio::null()).kill_on_drop(true);

    let unfinished =
        |why: String| Trial::Inconclusive(format!("its trial of a block volume {why}; see the kernel's log"));
    let output = match timeout(Duration::from_secs(LIMIT_SECONDS.into()), command.output()).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => return unfinished(format!("did not start ({error})")),
        Err(_) => return unfinished("hangs".into()),
    };

    let message = last_words(&output.stderr);
    match output.status.code() {
        Some(0) => Trial::Passed,
        Some(code) if code == i32::from(EXIT_UNFIT) => Trial::Failed(message),
        _ if message.is_empty() => unfinished(format!("ended with {}", output.status)),
        _ => Trial::Inconclusive(message),
    }
}
