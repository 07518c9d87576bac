//! This process's program, and the preparation of its successor.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rialto_node_base::background::spawn_blocking;
use rialto_operations::upgrade::{Package, Reading, architecture, choose, is_downgrade};
use tokio::process::Command;

use crate::program::{self, RUNNING, have_same_content, successor};
use crate::trial::{self, DEBIAN_PACKAGE, STOPPING, Trial};
use crate::{children, debian, signature};

const VERSION_TIMEOUT: Duration = Duration::from_secs(30);

static OF_PROCESS: OnceLock<Installation> = OnceLock::new();

/// Whether this peer is a new version that has not passed its check yet. It must then write only what the previous
/// version can read.
pub fn is_on_trial() -> bool {
    std::env::var_os(trial::VARIABLE).is_some()
}

/// The program `rialtod` that this process runs.
#[derive(Debug)]
pub struct Installation {
    /// The text of `--version`, without the program's name.
    pub version: &'static str,
    program: PathBuf,
    dir: PathBuf,
    keys: PathBuf,
    /// Whether the last signal was that of an upgrade.
    stops_for_upgrade: AtomicBool,
}

impl Installation {
    /// Lets upgrades replace this process. A peer inside another program never calls this.
    pub fn register(version: &'static str, data: &Path, keys: &Path) -> Option<&'static Self> {
        children::reap_inherited();
        let (program, dir) = (std::env::current_exe().ok()?, trial::directory(&std::path::absolute(data).ok()?));
        Some(OF_PROCESS.get_or_init(|| Self {
            version,
            program,
            dir,
            keys: keys.into(),
            stops_for_upgrade: false.into(),
        }))
    }

    pub fn of_process() -> Option<&'static Self> {
        OF_PROCESS.get()
    }

    /// Selects this machine's package and checks its signature, which needs only its digest.
    pub fn accept<'a>(&self, packages: &'a [Package]) -> Result<&'a Package, String> {
        let package = choose(packages, architecture(), debian::manages(&self.program))?;
        signature::verify(&self.keys, &package.digest, &package.signature).map(|()| package)
    }

    /// Puts the program of an accepted package beside the installed one, and checks that it loads. Returns `false` if
    /// the machine already runs this package.
    pub async fn stage(&'static self, package: &Package, file: PathBuf) -> Result<bool, String> {
        self.unstage();
        let (mut source, mut is_recorded, unpacked) = (file.clone(), true, self.dir.join("unpacked"));
        if package.is_debian {
            source = debian::unpack(&file, &unpacked).await?;
        }
        if debian::manages(&self.program) {
            is_recorded = debian::is_installed(&file).await?;
            let link = fs::hard_link(&file, self.dir.join(DEBIAN_PACKAGE));
            link.map_err(|error| format!("cannot keep the package for apt: {error}"))?;
        }
        let copy = move || -> io::Result<bool> {
            let is_current = is_recorded
                && have_same_content(&source, &self.program)?
                && have_same_content(&source, RUNNING.as_ref())?;
            if !is_current {
                program::stage(&source, &self.program)?;
            }
            let _ = fs::remove_dir_all(unpacked);
            Ok(is_current)
        };
        let staged = successor(&self.program);
        let copied = spawn_blocking(copy).await.unwrap_or_else(|error| Err(error.into()));
        if copied.map_err(|error| format!("cannot write {}: {error}", staged.display()))? {
            return Ok(false);
        }
        let mut text = program::output(Command::new(&staged).arg("--version"), VERSION_TIMEOUT).await;
        if text.is_err() {
            // A child that this process has just forked may have had the file open for writing.
            tokio::time::sleep(Duration::from_secs(1)).await;
            text = program::output(Command::new(&staged).arg("--version"), VERSION_TIMEOUT).await;
        }
        let text = text.map_err(|error| format!("the new program does not start: {error}"))?;
        match text.strip_prefix("rialtod ") {
            None => Err(format!("the package's program is not rialtod, but {text:?}")),
            Some(new) if is_downgrade(self.version, new) => {
                Err(format!("the package's version {new} is older than the running {}", self.version))
            }
            Some(_) => Ok(true),
        }
    }

    /// Deletes what [`Installation::stage`] has written.
    pub fn unstage(&self) {
        let _ = fs::remove_file(successor(&self.program));
        let _ = fs::remove_file(self.dir.join(DEBIAN_PACKAGE));
        let _ = fs::remove_dir_all(self.dir.join("unpacked"));
    }

    /// The record of this machine's last turn.
    pub fn trial(&self) -> Option<Trial> {
        Trial::load(&self.dir).ok()
    }

    pub fn forget_trial(&self) {
        Trial::delete(&self.dir);
    }

    /// Records the trial of the staged program, and signals this peer to stop for it.
    pub fn begin_trial(&self, trial: &Trial) -> io::Result<()> {
        trial.save(&self.dir)?;
        Ok(kill(Pid::this(), Signal::SIGUSR2)?)
    }

    /// Passes a reading to the supervisor of this peer.
    pub fn send(&self, reading: &Reading) -> io::Result<()> {
        trial::put_reading(&self.dir, reading)
    }

    /// Records a signal to stop. Any but that of an upgrade ends the process for good, and its supervisor too.
    pub fn note_signal(&self, is_of_upgrade: bool) {
        self.stops_for_upgrade.store(is_of_upgrade, Ordering::Relaxed);
        if is_on_trial() && !is_of_upgrade {
            // Without the file, the supervisor starts the old version.
            let _ = fs::write(self.dir.join(STOPPING), "");
        }
    }

    /// Replaces this process with the supervisor if its peer has stopped for a trial.
    pub fn hand_over(&self) -> io::Result<()> {
        let is_due = || self.trial().is_some_and(|trial| trial.outcome.is_none());
        if is_on_trial() || !self.stops_for_upgrade.load(Ordering::Relaxed) || !is_due() {
            return Ok(());
        }
        let mut args = std::env::args_os().peekable();
        let mut supervisor = std::process::Command::new(RUNNING);
        supervisor.arg0(args.peek().cloned().unwrap_or_default());
        Err(supervisor.arg("supervise").args([&self.dir, &self.program]).args(args).exec())
    }
}
