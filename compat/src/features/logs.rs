//! Output in both kinds of files of the log archive.
//!
//! The app `chatty` prints more than a task's directory keeps, so its first lines are in files of their own. The run
//! `brief` is forgotten, so its whole log is in a file that short logs share.

use std::fs;

use anyhow::{Result, ensure};
use rialto_chaos::netns::{Binaries, Lab, Machine};

use crate::cluster::{self, TIMEOUT, retry};
use crate::user;

/// In `chatty`, each numbered line is followed by a MiB of padding.
const LINES: usize = 10;

/// Gives a machine that has not started yet the archived log of `brief`.
///
/// A peer forgets a finished task after an hour. So a peer of another cluster writes the file, with its clock set ahead.
pub fn create_forgotten_run(binaries: &Binaries, machine: &Machine) -> Result<()> {
    let mut lab = cluster::machines(1, binaries)?;
    let writer = lab.machine_mut(0);
    writer.start(&[])?;
    writer.done(&["run", "--name", "brief", "host", "--", "seq", "-f", "numbered %g", &LINES.to_string()])?;
    writer.stop(TIMEOUT)?;
    writer.set_clock(7200)?;
    writer.start(&[])?;
    retry("the removal of the task's directory", || {
        ensure!(fs::read_dir(writer.data().join("executor/tasks"))?.next().is_none(), "it still exists");
        Ok(())
    })?;
    writer.stop(TIMEOUT)?;
    fs::create_dir_all(machine.data())?;
    Ok(fs::rename(writer.data().join("logs"), machine.data().join("logs"))?)
}

pub(super) fn create(lab: &Lab) -> Result<()> {
    let machine = lab.machine(0);
    let script =
        format!("for n in `seq {LINES}`; do echo numbered $$n; yes `printf %01023d 0` | head -n 1024; sleep 0.2; done");
    let app = format!("services:\n  main: {{image: host, restart: 'no', command: [sh, -c, '{script}']}}\n");
    user::deploy(lab, "default", "chatty", &app)?;
    machine.done(&["wait", "chatty", "--until", "finished"])?;
    machine.done(&["rm", "--yes", "chatty"])?;
    check(machine)
}

pub(super) fn check(machine: &Machine) -> Result<()> {
    search(machine, "chatty")?;
    search(machine, "brief")
}

/// Checks that a search finds each numbered line once and in order, and warns of no gap.
fn search(machine: &Machine, name: &str) -> Result<()> {
    retry("the archived output", || {
        let output = machine.done(&["logs", "--all", "--grep", "numbered", name])?;
        let found = output.stdout.lines().map(|line| line.split_once("numbered ")?.1.parse().ok());
        ensure!(found.eq((1..=LINES).map(Some)) && output.stderr.is_empty(), "{output:?}");
        Ok(())
    })
}
