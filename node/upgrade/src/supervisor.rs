//! The process `rialtod supervise DIR PROGRAM COMMAND...`. It is the old version, and has the ID of the peer's process.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, ExitStatus};
use std::time::Duration;

use futures::FutureExt;
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rialto_operations::upgrade::Watch;
use tokio::process::Child;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep, timeout};

use crate::debian;
use crate::program::{self, RUNNING, successor};
use crate::trial::{self, DEBIAN_PACKAGE, Outcome, STOPPING, Trial};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time that the new version gets to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The exit code of a peer that rejects its settings.
const USAGE: i32 = 2;

/// Runs the trial, and then executes the installed program. It returns only if the peer was told to stop.
pub fn supervise(mut args: impl Iterator<Item = OsString>) -> ExitCode {
    let (Some(dir), Some(program), Some(name)) = (args.next(), args.next(), args.next()) else {
        eprintln!("rialtod: only a peer starts `rialtod supervise`; see `rialto upgrade --help`");
        return ExitCode::from(USAGE as u8);
    };
    let _ = prctl::set_name(c"rialto-upgrade");
    let supervisor = Supervisor { dir: dir.into(), program: program.into(), name, args: args.collect() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    // After an error, the old version finds a trial without an outcome, and treats it as interrupted.
    if runtime.and_then(|runtime| runtime.block_on(supervisor.run())).is_ok_and(|is_stopped| is_stopped) {
        return ExitCode::SUCCESS;
    }
    for program in [supervisor.program.as_path(), Path::new(RUNNING)] {
        let error = supervisor.peer(program).exec();
        eprintln!("rialtod: cannot run {}: {error}", program.display());
    }
    ExitCode::FAILURE
}

struct Supervisor {
    dir: PathBuf,
    program: PathBuf,
    /// The command line of the peer.
    name: OsString,
    args: Vec<OsString>,
}

impl Supervisor {
    fn peer(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.arg0(&self.name).args(&self.args);
        command
    }

    /// Returns whether the peer was told to stop meanwhile.
    async fn run(&self) -> io::Result<bool> {
        let (mut stops, mut trial) = (Stops::listen()?, Trial::load(&self.dir)?);
        let _ = fs::remove_file(self.dir.join(STOPPING));
        trial::take_reading(&self.dir);
        let mut child = match self.start() {
            Ok(child) => child,
            Err(error) => {
                trial.outcome = Some(Outcome::Rejected(format!("the new program does not start: {error}")));
                return trial.save(&self.dir).map(|()| false);
            }
        };
        let mut stop = None;
        let verdict = tokio::select! {
            verdict = self.watch(&mut child, trial.check_ms) => verdict,
            signal = stops.next() => {
                stop = Some(signal);
                None
            }
        };
        if let Some(verdict) = verdict {
            // The new version keeps serving during the installation.
            let installed = async {
                verdict?;
                self.install().await
            }
            .await;
            trial.outcome = Some(installed.map_or_else(Outcome::Rejected, |()| Outcome::Installed));
            // If this fails, the next peer prepares again, and finds out whether it runs the package.
            let _ = trial.save(&self.dir);
        }
        let stop = stop.or_else(|| stops.next().now_or_never());
        if stop.is_some() || self.is_stopping() {
            stop.into_iter().for_each(|signal| send(&child, signal));
            loop {
                tokio::select! {
                    _ = child.wait() => return Ok(true),
                    signal = stops.next() => send(&child, signal),
                }
            }
        }
        send(&child, Signal::SIGUSR2);
        if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
            child.kill().await?;
        }
        Ok(stops.next().now_or_never().is_some())
    }

    fn start(&self) -> io::Result<Child> {
        let mut command = self.peer(&successor(&self.program));
        // A service manager accepts notifications only from this process.
        command.env(trial::VARIABLE, "1").env_remove("NOTIFY_SOCKET");
        // Killing this process must have the same effect as killing the peer.
        // SAFETY: the closure makes one system call.
        unsafe { command.pre_exec(|| Ok(prctl::set_pdeathsig(Signal::SIGKILL)?)) };
        tokio::process::Command::from(command).spawn()
    }

    fn is_stopping(&self) -> bool {
        self.dir.join(STOPPING).exists()
    }

    /// Returns the verdict on the new version, or `None` if it was told to stop.
    async fn watch(&self, child: &mut Child, check_ms: u64) -> Option<Result<(), String>> {
        let (began, mut watch) = (Instant::now(), Watch::new(check_ms));
        loop {
            sleep(POLL_INTERVAL).await;
            let exit = child.try_wait().ok().flatten();
            if self.is_stopping() {
                return None;
            }
            let reading = trial::take_reading(&self.dir);
            let verdict = exit.map(|status| Err(describe_exit(status)));
            if let Some(verdict) = verdict.or_else(|| watch.observe(began.elapsed().as_millis() as u64, reading)) {
                return Some(verdict);
            }
        }
    }

    async fn install(&self) -> Result<(), String> {
        let installed = match debian::manages(&self.program) {
            true => debian::install(&self.dir.join(DEBIAN_PACKAGE)).await,
            false => program::replace(&self.program).map_err(|error| error.to_string()),
        };
        installed.map_err(|error| format!("the new version passed its check, but its installation failed: {error}"))
    }
}

fn describe_exit(status: ExitStatus) -> String {
    match status.code() {
        Some(USAGE) => "the new version rejects the machine's settings; see the peer's log there".into(),
        _ => format!("the new version has ended ({status}); see the peer's log there"),
    }
}

/// Does nothing if the child has ended.
fn send(child: &Child, signal: Signal) {
    if let Some(pid) = child.id() {
        let _ = kill(Pid::from_raw(pid as i32), signal);
    }
}

/// The signals that stop a peer.
struct Stops([unix::Signal; 3]);

impl Stops {
    fn listen() -> io::Result<Self> {
        let [terminate, interrupt, with_tasks] =
            [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::user_defined1()].map(unix::signal);
        Ok(Self([terminate?, interrupt?, with_tasks?]))
    }

    async fn next(&mut self) -> Signal {
        let [terminate, interrupt, with_tasks] = &mut self.0;
        tokio::select! {
            _ = terminate.recv() => Signal::SIGTERM,
            _ = interrupt.recv() => Signal::SIGINT,
            _ = with_tasks.recv() => Signal::SIGUSR1,
        }
    }
}
