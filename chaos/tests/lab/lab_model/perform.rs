//! Runs the steps of a sequence. Each checks what its commands claim, and updates the model.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};
use rialto_protocol::api::{ImageRow, MoveState, Status, Tasks, VolumeMoves};
use serde_json::{Value, json};

use super::cluster::{APP, Cluster, MACHINES, volume_name};
use super::image::{self, TAG};
use super::journal::{Journal, Process};
use super::model::{Model, REPLICAS_MAX, Service, Spec};
use super::steps::{Mistake, Outage, Step, Turn};

/// A port that another app publishes.
const TAKEN_PORT: &str = "8000:80";

/// A cluster and its model.
pub struct Sequence {
    pub cluster: Cluster,
    pub journal: Journal,
    pub model: Model,
    /// The digest of the last imported build.
    pub digest: String,
    /// Whether the current step repeats its commands.
    pub repeats: bool,
    /// What the steps have found to do, for the summary: the hints that they have obeyed, and the effects of damage.
    pub remarks: BTreeSet<String>,
    /// The last number that was given to a build, a version or a secret.
    counter: u32,
}

impl Sequence {
    pub fn new() -> Result<Self> {
        let cluster = Cluster::new()?;
        let journal = Journal::new(cluster.path("journal"))?;
        Ok(Self {
            cluster,
            journal,
            model: Model::default(),
            digest: String::new(),
            repeats: false,
            remarks: BTreeSet::new(),
            counter: 0,
        })
    }

    /// Deploys the app with all replicas, and another app that only holds a port.
    pub fn set_up(&mut self) -> Result<()> {
        let holder = json!({"image": "host", "command": ["true"], "ports": [TAKEN_PORT], "deploy": {"replicas": 0}});
        let file = self.cluster.app_file(&json!({"name": "other", "services": {"holder": holder}}), 0)?;
        self.cluster.done(0, &["deploy", "-f", &file])?;
        self.model.imported = self.next_number();
        (0..MACHINES).try_for_each(|at| self.import_build(at))?;
        self.deploy(0, REPLICAS_MAX, REPLICAS_MAX, true)?;
        self.locate_volumes(0)?;
        self.check()
    }

    pub fn perform(&mut self, Turn { step, at, repeats }: Turn) -> Result<()> {
        self.repeats = repeats;
        let before = self.journal.alive();
        let is_mirrored = self.model.spec.is_mirrored;
        match step {
            Step::Deploy { db, web, changes_secret } => self.deploy(at, db, web, changes_secret),
            Step::Migrate { succeeds } => self.migrate(at, succeeds),
            Step::Import => self.import(at),
            Step::Collect { unused: false } => self.change(at, &["image", "gc"]).map(drop),
            Step::Collect { unused: true } => self.change(at, &["image", "gc", "--unused", "1s"]).map(drop),
            Step::Rollback { changes } => self.rollback(at, changes),
            Step::Scale { service, replicas } => self.scale(at, service, replicas),
            Step::Stop(service) => self.stop(at, service),
            Step::Restart(service) => self.restart(at, service),
            Step::Drain { slot, moves_volumes, waits } => self.drain(at, slot, moves_volumes, waits),
            Step::Undrain => self.undrain(at),
            Step::Archive { slot } => self.take_archive(at, slot),
            Step::RestoreArchive { slot, is_truncated } => self.restore_archive(at, slot, is_truncated),
            Step::RestoreElsewhere { slot } if is_mirrored => self.fail_over(at, slot, Outage::PowerFailure),
            Step::RestoreElsewhere { slot } => self.restore_elsewhere(at, slot),
            Step::Reboot { machine, after } => self.reboot(machine, after, true),
            Step::RebootWithoutDisk { slot, .. } if is_mirrored => {
                self.reboot(self.model.homes[&slot], Outage::PowerFailure, true)
            }
            Step::RebootWithoutDisk { slot, mounts_late } => self.reboot_without_disk(at, slot, mounts_late),
            Step::Fail(mistake) => self.fail(at, mistake),
            Step::Convert { is_mirrored } => self.convert(at, is_mirrored),
            Step::Promote { slot } => self.promote(at, slot),
            Step::FailOver { slot, after } => self.fail_over(at, slot, after),
            Step::Snapshot { slot } => self.take_snapshot(at, slot).map(drop),
            Step::DeleteSnapshot { slot } => self.delete_one_snapshot(at, slot),
            Step::RestoreSnapshot { slot, undoes } => self.restore_snapshot(at, slot, undoes),
            Step::Backup { slot } => self.back_up(at, slot),
            Step::RestoreBackup { slot, names_id, damage } => self.restore_backup(at, slot, names_id, damage),
            Step::Obey { slot, trouble, order } => self.obey_in(at, slot, trouble, order),
        }?;
        self.check()?;
        if let Step::Migrate { .. }
        | Step::Import
        | Step::Collect { .. }
        | Step::Archive { .. }
        | Step::Snapshot { .. }
        | Step::DeleteSnapshot { .. }
        | Step::Backup { .. }
        | Step::Fail(_) = step
        {
            ensure!(before.keys().eq(self.journal.alive().keys()), "the step restarted a task");
        }
        Ok(())
    }

    /// The state of the model and of the cluster, for the report of a failure.
    pub fn describe(&self) -> String {
        let journal = self.journal.text();
        let reports: Vec<&str> = journal.lines().collect();
        let reports = reports[reports.len().saturating_sub(20)..].join("\n");
        let mut text = format!("--- the model:\n{:?}\n--- end of the journal:\n{reports}\n", self.model);
        for machine in self.cluster.lab.machines() {
            text += &format!("--- end of {}'s log:\n{}\n", machine.name(), machine.last_words(20));
        }
        let at = self.machines_on().next().unwrap_or(0);
        for command in [&["status"][..], &["ps", APP], &["volume", "ls"], &["image", "ls"], &["events", APP]] {
            let printed = self.cluster.done(at, command).unwrap_or_else(|error| format!("{error:#}\n"));
            text += &format!("--- rialto {}:\n{printed}", command.join(" "));
        }
        text
    }

    fn next_number(&mut self) -> u32 {
        self.counter += 1;
        self.counter
    }

    /// Runs a command that deletes, replaces or switches something. It must succeed, and returns what it printed. A
    /// repetition may fail. The model ignores it, so the checks notice any effect.
    pub fn change(&self, at: usize, arguments: &[&str]) -> Result<String> {
        let printed = self.cluster.done(at, arguments)?;
        if self.repeats {
            let again = self.cluster.cli(at, arguments)?;
            ensure!(again.code == 0 || !again.stderr.is_empty(), "the repetition fails without a reason: {again:?}");
        }
        Ok(printed)
    }

    /// Records the revision that a command has made.
    pub fn changed(&mut self, at: usize, spec: Spec) -> Result<()> {
        let revision = self.last_change(at)?;
        if self.model.history.last().is_none_or(|(last, _)| *last != revision) {
            self.model.history.push((revision, spec));
        }
        self.model.spec = spec;
        self.journal.read(&mut self.model)
    }

    /// Fails if a process is alive that a command has just reported as ended.
    pub fn ensure_ended(&self, printed: &str, is_meant: impl Fn(&str, &Process) -> bool) -> Result<()> {
        let alive = self.journal.alive().into_iter().find(|(id, process)| is_meant(id, process));
        ensure!(alive.is_none(), "{alive:?} is alive after the command printed {printed:?}");
        Ok(())
    }

    pub fn locate_volumes(&mut self, at: usize) -> Result<()> {
        for slot in 1..=REPLICAS_MAX {
            let machine = self.cluster.volume(at, slot)?.row.machine;
            self.model.homes.insert(slot, self.cluster.index_of(&machine)?);
        }
        Ok(())
    }

    /// Ends a drain that keeps a replica from its volume, because a command is about to wait for that replica.
    fn free_volumes(&mut self, at: usize) -> Result<()> {
        if self.model.homes.values().any(|home| Some(*home) == self.model.drained) {
            self.undrain(at)?;
        }
        Ok(())
    }

    /// Makes a replica run, and returns its machine.
    pub fn run_replica(&mut self, at: usize, slot: u32) -> Result<usize> {
        self.undrain(at)?;
        if self.model.spec.db < slot {
            self.scale(at, Service::Db, slot)?;
            self.check()?;
        }
        Ok(self.model.homes[&slot])
    }

    fn deploy(&mut self, at: usize, db: u32, web: u32, changes_secret: bool) -> Result<()> {
        self.deploy_spec(at, Spec { db, web, ..self.model.spec }, changes_secret)
    }

    /// Deploys `spec` with the last build and a new version.
    pub fn deploy_spec(&mut self, at: usize, spec: Spec, changes_secret: bool) -> Result<()> {
        self.free_volumes(at)?;
        let spec = Spec { build: self.model.imported, version: self.next_number(), ..spec };
        if changes_secret {
            self.model.secret = self.next_number();
        }
        let file = self.cluster.app_file(&self.cluster.app(spec), self.model.secret)?;
        let printed = self.change(at, &["deploy", "-f", &file])?;
        let rows = self.cluster.machine(at).api::<Tasks>(&format!("/v1/tasks?app={APP}"))?.tasks;
        let running = rows.iter().filter(|row| row.state == "running" && !row.outdated).count();
        ensure!(running >= spec.slots().len(), "{running} tasks run after the deploy printed {printed:?}");
        self.changed(at, spec)?;
        let secret = self.model.secret;
        self.ensure_ended(&printed, |_, process| {
            spec.slots().contains(&process.slot) && !(spec.describes(process) && process.secret == secret)
        })
    }

    fn migrate(&mut self, at: usize, succeeds: bool) -> Result<()> {
        let version = self.next_number().to_string();
        let job = |program: &str| json!({"image": "host", "command": [program], "environment": {"VERSION": version}, "restart": "no"});
        let mut jobs = json!({"migrate": job(if succeeds { "true" } else { "false" }), "report": job("true")});
        jobs["report"]["depends_on"] = json!({"migrate": {"condition": "service_completed_successfully"}});
        let file = self.cluster.app_file(&json!({"name": "jobs", "services": jobs}), 0)?;
        let output = self.cluster.cli(at, &["deploy", "-f", &file])?;
        let is_true = match succeeds {
            true => output.code == 0 && !output.stderr.contains("exited (1)"),
            false => output.code == 1 && !output.stderr.contains("is running"),
        };
        ensure!(is_true, "the deploy misreports the migration: {output:?}");
        Ok(())
    }

    fn import(&mut self, at: usize) -> Result<()> {
        self.model.imported = self.next_number();
        self.import_build(at)
    }

    fn import_build(&mut self, at: usize) -> Result<()> {
        let layout = image::build(&self.cluster.path("image"), self.model.imported, false)?;
        let import = ["-o", "json", "image", "import", "--name", TAG, &layout.to_string_lossy()];
        self.digest = self.cluster.cli(at, &import)?.ok()?.json::<ImageRow>()?.digest;
        Ok(())
    }

    fn rollback(&mut self, at: usize, changes: usize) -> Result<()> {
        self.free_volumes(at)?;
        let history = &self.model.history;
        let (revision, spec) = history[history.len().saturating_sub(changes + 1)].clone();
        // Without `--to`, a second rollback is meant to undo the first.
        match changes == 1 && history.len() > 1 && !self.repeats {
            true => self.cluster.done(at, &["rollback", APP]),
            false => self.change(at, &["rollback", APP, "--to", &revision]),
        }?;
        self.changed(at, spec)
    }

    pub fn scale(&mut self, at: usize, service: Service, replicas: u32) -> Result<()> {
        if service == Service::Db && replicas > 0 {
            self.free_volumes(at)?;
        }
        self.change(at, &["scale", &format!("{}={replicas}", target(Some(service)))])?;
        self.changed(at, self.model.spec.with_replicas(service, replicas))
    }

    fn stop(&mut self, at: usize, service: Option<Service>) -> Result<()> {
        let printed = self.change(at, &["stop", &target(service)])?;
        let stopped = Service::ALL.into_iter().filter(|one| service.is_none_or(|meant| meant == *one));
        let spec = stopped.fold(self.model.spec, |spec, service| spec.with_replicas(service, 0));
        self.changed(at, spec)?;
        self.ensure_ended(&printed, |_, process| !spec.describes(process))
    }

    fn restart(&mut self, at: usize, service: Option<Service>) -> Result<()> {
        if service != Some(Service::Web) {
            self.free_volumes(at)?;
        }
        let before = self.journal.alive();
        let printed = self.cluster.done(at, &["restart", &target(service)])?;
        let is_meant = |process: &Process| service.is_none_or(|meant| meant == process.slot.0);
        self.ensure_ended(&printed, |id, process| before.contains_key(id) && is_meant(process))
    }

    fn drain(&mut self, at: usize, slot: u32, moves_volumes: bool, waits: bool) -> Result<()> {
        self.undrain(at)?;
        let machine = self.model.homes[&slot];
        let has_replica = (1..=self.model.spec.db).any(|slot| self.model.homes[&slot] == machine);
        let stops_replica = has_replica && !self.model.spec.is_mirrored;
        if moves_volumes && !self.model.spec.is_mirrored {
            self.delete_snapshots_on(at, machine)?;
        }
        let mut command = vec!["machine", "drain", self.cluster.machine(machine).name()];
        command.extend(moves_volumes.then_some("--move-volumes"));
        command.extend(waits.then_some("--wait"));
        let printed = self.change(at, &command)?;
        self.model.drained = Some(machine);
        if waits {
            self.ensure_ended(&printed, |_, process| process.machine == machine)?;
        }
        if !moves_volumes {
            ensure!(!stops_replica || printed.contains("volume"), "the drain stops a replica, but printed {printed:?}");
            return Ok(());
        }
        self.wait_for("the volumes to leave the machine", |sequence| {
            (1..=REPLICAS_MAX).try_for_each(|slot| {
                let volume = sequence.cluster.volume(at, slot)?.row;
                ensure!(sequence.cluster.lab.index_of(&volume.machine) != Some(machine), "{volume:?} is still there");
                Ok(())
            })
        })?;
        self.wait_for_moves(at)?;
        self.locate_volumes(at)
    }

    pub fn wait_for_moves(&mut self, at: usize) -> Result<()> {
        self.wait_for("the end of the moves", |sequence| {
            let moves = sequence.cluster.machine(at).api::<VolumeMoves>("/v1/volume-moves")?.moves;
            let open = moves.iter().find(|row| !matches!(row.state, MoveState::Done | MoveState::Failed));
            ensure!(open.is_none(), "{open:?} continues");
            Ok(())
        })
    }

    pub fn undrain(&mut self, at: usize) -> Result<()> {
        let Some(machine) = self.model.drained.take() else { return Ok(()) };
        self.change(at, &["machine", "undrain", self.cluster.machine(machine).name()])?;
        self.check()
    }

    fn reboot(&mut self, machine: usize, after: Outage, has_disk: bool) -> Result<()> {
        self.cluster.power_off(machine, after)?;
        self.cluster.boot(machine, has_disk)
    }

    fn reboot_without_disk(&mut self, at: usize, slot: u32, mounts_late: bool) -> Result<()> {
        let machine = self.run_replica(at, slot)?;
        self.reboot(machine, Outage::PowerFailure, false)?;
        self.wait_for("the status to name the missing volume", |sequence| {
            let warnings = sequence.cluster.machine(machine).api::<Status>("/v1/status")?.warnings;
            ensure!(warnings.iter().any(|text| text.contains(&volume_name(slot))), "the warnings are {warnings:?}");
            Ok(())
        })?;
        // An empty archive would replace the last good one.
        self.refuse(at, &["volume", "backup", &volume_name(slot), &self.archive(slot)])?;
        match mounts_late {
            true => self.cluster.mount_disk(machine),
            false => self.reboot(machine, Outage::Shutdown, true),
        }
    }

    fn fail(&mut self, at: usize, mistake: Mistake) -> Result<()> {
        let (before, number) = (self.settings(at)?, self.next_number());
        let mut app = self.cluster.app(Spec { version: number, db: 1, web: 1, ..self.model.spec });
        let web = &mut app["services"]["web"];
        match mistake {
            Mistake::DeployTakenPort => {
                web["ports"] = json!([TAKEN_PORT]);
                self.reject(at, &app, number)?;
            }
            Mistake::DeployTooLarge => {
                web["deploy"]["resources"] = json!({"reservations": {"cpus": "4000"}});
                // The plan only notes this, because a machine may be added before the deploy.
                self.refuse(at, &["deploy", "-f", &self.cluster.app_file(&app, number)?])?;
            }
            Mistake::DeployInvalidFile => {
                web["depends_on"] = json!(["absent"]);
                self.reject(at, &app, number)?;
            }
            Mistake::ImportDamagedImage => {
                let layout = image::build(&self.cluster.path("image"), number, true)?;
                self.refuse(at, &["image", "import", "--name", TAG, &layout.to_string_lossy()])?;
            }
            Mistake::RollbackToUnknownRevision => self.refuse(at, &["rollback", APP, "--to", "0123456789abcdef"])?,
            Mistake::BackupOfUnknownVolume => {
                let file = self.cluster.path("earlier.tar");
                fs::write(&file, "an earlier backup")?;
                self.refuse(at, &["volume", "backup", "absent", &file.to_string_lossy()])?;
                ensure!(fs::read(&file)? == b"an earlier backup", "a failed backup has replaced its file");
            }
            Mistake::RemoveMountedVolume => self.refuse(at, &["volume", "rm", &volume_name(1)])?,
        }
        let after = self.settings(at)?;
        ensure!(before == after, "a failed command changed\n{before}\ninto\n{after}");
        Ok(())
    }

    /// Deploys an app with a new secret. The plan and the deploy must both fail.
    fn reject(&self, at: usize, app: &Value, secret: u32) -> Result<()> {
        let file = self.cluster.app_file(app, secret)?;
        ["plan", "deploy"].into_iter().try_for_each(|command| self.refuse(at, &[command, "-f", &file]))
    }

    /// Runs a command that must fail with a message.
    pub fn refuse(&self, at: usize, arguments: &[&str]) -> Result<()> {
        let output = self.cluster.cli(at, arguments)?;
        ensure!(output.code != 0 && !output.stderr.is_empty(), "the command must fail and say why: {output:?}");
        Ok(())
    }
}

/// The name of one service, or of the app.
fn target(service: Option<Service>) -> String {
    service.map_or(APP.into(), |service| format!("{APP}.{}", service.name()))
}
