//! The steps that one app's user takes, and the writes that the app has confirmed to them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rialto_chaos::netns::{Machine, Output, Result, run_within};
use rialto_operations::findings::FindingRow;
use rialto_protocol::api::findings::Finding;

use super::app::{App, Kind};
use super::writes::{self, Writer};
use super::{PASSWORD, PATIENCE};
use crate::polling::eventually;

/// The writes to each volume that a writer must confirm before the test goes on.
const WRITES_MIN: usize = 2;

pub struct Trial {
    pub app: App,
    /// The directory with the app's files.
    folder: PathBuf,
    /// One for each service, while the app writes.
    writers: Vec<Writer>,
    confirmed: BTreeSet<String>,
    pub violations: Vec<String>,
    /// Set once a step has failed, because the later ones would only repeat that failure.
    pub is_abandoned: bool,
}

impl Trial {
    /// Creates the app's directory below `parent`.
    pub fn new(app: App, parent: &Path) -> Self {
        let folder = parent.join(&app.name);
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("compose.yaml"), app.compose_file().to_string()).unwrap();

        // What the first deploy copies into a volume must last like any write.
        let mut confirmed = BTreeSet::new();
        for volume in app.volumes.iter().filter(|volume| volume.kind == Kind::Local) {
            let path = format!("{}/shipped", volume.directory());
            fs::create_dir(folder.join(&volume.name)).unwrap();
            fs::write(folder.join(&volume.name).join("shipped"), format!("{path}\n")).unwrap();
            confirmed.insert(path);
        }

        Self { app, folder, writers: Vec::new(), confirmed, violations: Vec::new(), is_abandoned: false }
    }

    /// Records a violation. It is printed at once, because a later step may end the test.
    pub fn report(&mut self, violation: &str) {
        let violation = format!("{}: {violation}", self.app.name);
        println!("{violation}");
        self.violations.push(violation);
    }

    pub fn confirmed_count(&self) -> usize {
        self.confirmed.len()
    }

    fn rialto(&self, machine: &Machine, arguments: &[&str]) -> Result<Output> {
        run_within(machine.cli_command(arguments).current_dir(&self.folder), PATIENCE)
    }

    pub fn deploy_with_patch(&mut self, machine: &Machine, target: &str) -> Result<()> {
        if self.app.is_converted {
            self.rialto(machine, &["deploy", "--timeout", "240s", "-f", "compose.yaml"])?.ok()?;
            self.write_briefly(machine, "plain")?;
        }

        // The patch of a deployed app would raise each size to 2 GiB.
        let patch = self.rialto(machine, &["check", "-f", "compose.yaml", "--patch", "--backup-to", target])?.ok()?;
        fs::write(self.folder.join("compose.rialto.yaml"), patch.stdout).unwrap();
        fs::write(self.folder.join("backup.env"), format!("RESTIC_PASSWORD={PASSWORD}\n")).unwrap();

        let deploy = ["deploy", "--timeout", "240s", "-f", "compose.yaml", "-f", "compose.rialto.yaml"];
        self.rialto(machine, &deploy)?.ok().map(drop)
    }

    /// Takes the backups and runs the drill that `rialto check` asks for, until that command is satisfied.
    ///
    /// Nothing else tells the test that the app is safe. An all-clear that comes too early must cost data.
    pub fn make_clean(&self, machine: &Machine) -> Result<()> {
        let probe = || match self.check(machine) {
            Ok(Some(findings)) => Err(findings),
            Ok(None) => Ok(Ok(())),
            Err(error) => Ok(Err(error)),
        };
        eventually("a clean check", PATIENCE, probe)?.0
    }

    /// Returns the findings of an app that is not clean, after curing those that a command can cure.
    fn check(&self, machine: &Machine) -> Result<Option<String>> {
        let checked = self.rialto(machine, &["-o", "json", "check", &self.app.name])?;
        let findings: Vec<FindingRow> = match checked.code {
            1 => checked.json()?,
            _ => checked.clone().ok()?.json()?,
        };

        let missing =
            findings.iter().filter(|finding| finding.kind == Finding::BACKUP_MISSING && finding.subject != "cluster");
        let missing = Vec::from_iter(missing.map(|finding| finding.subject.as_str()));
        for volume in &missing {
            self.rialto(machine, &["backups", "create", "--volume", volume])?.ok()?;
        }

        // The finding is only a warning, so the exit code does not show it.
        let is_unproven = findings.iter().any(|finding| finding.kind == Finding::BACKUP_UNPROVEN);
        if is_unproven && missing.is_empty() {
            self.rialto(machine, &["app", "drill", &self.app.name])?.ok()?;
        }

        let is_clean = checked.code == 0 && missing.is_empty() && !is_unproven;
        Ok((!is_clean).then_some(checked.stdout))
    }

    /// Starts a writer in each service, and waits for its first writes.
    pub fn start_writing(&mut self, machine: &Machine, round: &str) -> Result<()> {
        for service in &self.app.services {
            let label = format!("{round}-{}", service.name);
            let log = self.folder.join(format!("{label}.log"));
            let name = format!("{}.{}", self.app.name, service.name);
            let directories = self.app.directories_of(service);
            let writer = Writer::start(machine, &name, &directories, &label, log);

            let wanted = WRITES_MIN * directories.split(' ').count();
            let has_written = || (writer.confirmed().len() >= wanted).then_some(()).ok_or_else(|| writer.errors());
            eventually(&format!("the writes of {name}"), PATIENCE, has_written)?;
            self.writers.push(writer);
        }
        Ok(())
    }

    pub fn stop_writing(&mut self) {
        for writer in self.writers.drain(..) {
            self.confirmed.extend(writer.confirmed());
        }
    }

    fn write_briefly(&mut self, machine: &Machine, round: &str) -> Result<()> {
        self.start_writing(machine, round)?;
        self.stop_writing();
        Ok(())
    }

    /// Writes first, so that no earlier backup can pass for this one.
    pub fn back_up(&mut self, machine: &Machine) -> Result<()> {
        self.write_briefly(machine, "last")?;
        self.rialto(machine, &["backups", "create", "--app", &self.app.name])?.ok().map(drop)
    }

    /// Waits until each service runs, and reports the confirmed writes that its first answer lacks.
    pub fn verify(&mut self, machine: &Machine, after: &str, deadline: Instant) -> Result<()> {
        let mut lost = BTreeSet::new();
        for service in &self.app.services {
            let name = format!("{}.{}", self.app.name, service.name);
            let directories = self.app.directories_of(service);
            let limit = deadline.saturating_duration_since(Instant::now());
            let read = || writes::read(machine, &name, &directories).map_err(|error| error.to_string());
            let (found, _) = eventually(&format!("the files of {name}"), limit, read)?;

            let is_mounted = |path: &&String| directories.split(' ').any(|directory| path.starts_with(directory));
            lost.extend(self.confirmed.difference(&found).filter(is_mounted).cloned());
        }

        if !lost.is_empty() {
            let examples = Vec::from_iter(lost.iter().take(5));
            let count = format!("{} of {}", lost.len(), self.confirmed.len());
            self.report(&format!("after {after}, {count} confirmed writes are lost, such as {examples:?}"));
            // The next failure is judged by what this one has left.
            self.confirmed.retain(|path| !lost.contains(path));
        }
        Ok(())
    }
}
