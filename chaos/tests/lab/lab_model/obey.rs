//! Runs the commands that Rialto has suggested, and checks that each loses only the data that it names.
//!
//! The model cannot predict what an unknown command does to the app's settings and to the places of its volumes, so it
//! takes those from the cluster. It never takes the data from there, unless the command accepts a loss.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::Output;
use rialto_protocol::api::{App, Machines, VolumeRow};
use rialto_sim::rng::SimRng;

use super::cluster::{APP, GIVEN_UP, volume_name};
use super::hints::{Claim, Hint};
use super::model::{REPLICAS_MAX, Service, Spec};
use super::perform::Sequence;

/// The exit code of an incomplete or invalid command line.
const USAGE: i32 = 2;

impl Sequence {
    /// Runs the commands with which a user looks for advice.
    pub fn look_for_hints(&self, at: usize, slot: u32) -> Result<()> {
        let name = volume_name(slot);
        let commands = [
            &["status"][..],
            &["ps", APP],
            &["explain"],
            &["events"],
            &["events", APP],
            &["volume", "ls"],
            &["volume", "inspect", &name],
            &["volume", "snapshots", &name],
        ];
        commands.into_iter().try_for_each(|command| self.cluster.cli(at, command).map(drop))
    }

    /// Obeys the collected hints in a random order, and then the hints that those print. Placeholders stand for the
    /// objects of `slot`. `settle` runs after each command that has succeeded.
    pub fn obey_all(&mut self, at: usize, slot: u32, order: u64, settle: fn(&mut Self) -> Result<()>) -> Result<()> {
        let mut rng = SimRng::new(order, "model hints");
        let mut seen = BTreeSet::new();
        // Each restore suggests another one, so the rounds need a limit.
        for _ in 0..2 {
            let hints: Vec<Hint> =
                self.cluster.hints.take().into_iter().filter(|hint| seen.insert(hint.clone())).collect();
            for index in rng.sample(hints.len(), hints.len()) {
                let Some(hint) = self.complete(&hints[index], slot).filter(Hint::stays_in_the_lab) else {
                    self.remarks.insert(format!("skipped {}", hints[index]));
                    continue;
                };
                // A command that was refused has changed nothing, so the next attempt counts as the first.
                let mut is_repetition = false;
                for _ in 0..=usize::from(self.repeats) {
                    let outcome = self.obey(at, &hint, is_repetition).and_then(|has_succeeded| match has_succeeded {
                        true => settle(self).map(|()| true),
                        false => Ok(false),
                    });
                    is_repetition |=
                        outcome.with_context(|| format!("after the hint {hint} (repeated: {is_repetition})"))?;
                }
            }
        }
        Ok(())
    }

    /// Fills in the placeholders for which the model has a value.
    fn complete(&self, hint: &Hint, slot: u32) -> Option<Hint> {
        let slot = hint.slot().unwrap_or(slot);
        let snapshot = self.snapshots_of(slot).last().map(|snapshot| &snapshot.id);
        let is_about_volumes = matches!(hint.words()[..], ["volume" | "snapshot", ..] | ["backups", _, "--volume", ..]);
        hint.filled(|placeholder| match placeholder {
            "VOLUME" | "NAME" if is_about_volumes => Some(volume_name(slot)),
            "FILE" if hint.claim() == Claim::RestoresArchive => {
                self.model.archives.contains_key(&slot).then(|| self.archive(slot))
            }
            "FILE" => Some(self.cluster.path("scratch").display().to_string()),
            "ID" if hint.value_of("--from").is_some() => self.model.backups.get(&slot).or(snapshot).cloned(),
            "ID" if is_about_volumes => snapshot.cloned(),
            "APP" => Some(APP.into()),
            "APP.SERVICE" => Some(format!("{APP}.db")),
            "APP.SERVICE=N" => Some(format!("{APP}.db={slot}")),
            _ => placeholder.strip_suffix("=N").map(|service| format!("{service}={slot}")),
        })
    }

    /// Runs one hint, and updates the model. Returns whether the command has succeeded.
    fn obey(&mut self, at: usize, hint: &Hint, is_repetition: bool) -> Result<bool> {
        let before: Vec<VolumeRow> = self.cluster.volumes(at)?.into_iter().map(|volume| volume.row).collect();
        let output = self.cluster.cli(at, &hint.words())?;
        self.remarks.insert(format!("obeyed {hint}: exit code {}", output.code));
        // A message may merely mention a command. One that names a volume is meant to be run.
        ensure!(output.code != USAGE || hint.slot().is_none(), "the hint is not a valid command: {output:?}");
        self.follow_app(at)?;
        if let Some(slot) = hint.slot() {
            self.apply_claim(at, slot, hint.claim(), &output, is_repetition)?;
        }
        self.check_given_up(at, &before, hint, is_repetition)?;
        if output.code == 0 {
            self.follow_machines(at)?;
        }
        Ok(output.code == 0)
    }

    /// Lets a command have the effect on data that it has announced. A repetition may not give up data again.
    fn apply_claim(&mut self, at: usize, slot: u32, claim: Claim, output: &Output, is_repetition: bool) -> Result<()> {
        match claim {
            Claim::RestoresArchive => {
                let count = self.model.archives.get(&slot).context("the model has no archive")?;
                self.restored(slot, *count, output)?;
            }
            Claim::Restores(id) => {
                let backup = self.model.backups.get(&slot).filter(|_| id == "latest");
                let count = self.model.saved.get(backup.map_or(id, String::as_str)).copied();
                ensure!(count.is_some() || output.code != 0, "the model does not know the content of {id}");
                self.restored(slot, count.unwrap_or(0), output)?;
            }
            _ if output.code != 0 => {}
            Claim::Empties if !is_repetition => {
                self.replaced(slot, 0)?;
            }
            // A copy that is in sync has all the data, whatever loss the command accepts.
            Claim::Rewinds if !is_repetition && self.model.mirrored.contains_key(&slot) => {
                let count = self.stored_records(at, slot, &self.cluster.volume(at, slot)?)?;
                let before = self.replaced(slot, count)?;
                let mirrored = self.model.mirrored[&slot];
                ensure!((mirrored..=before).contains(&count), "{count} records remain; both copies had {mirrored}");
            }
            Claim::TakesSnapshot => self.took_snapshot(at, slot, output.stdout.trim())?,
            Claim::DeletesSnapshot(id) => self.model.snapshots.retain(|snapshot| snapshot.id != id),
            Claim::TakesBackup => self.backed_up(slot, output.stdout.trim()),
            Claim::Empties | Claim::Rewinds | Claim::Removes(_) | Claim::Nothing => {}
        }
        Ok(())
    }

    /// Checks that a command has deleted no volume that was given up, apart from one that it names.
    fn check_given_up(&mut self, at: usize, before: &[VolumeRow], hint: &Hint, is_repetition: bool) -> Result<()> {
        let after = self.cluster.volumes(at)?;
        let is_gone = |row: &&VolumeRow| after.iter().all(|volume| volume.row.id != row.id);
        let gone: Vec<&VolumeRow> = before.iter().filter(|row| row.state == GIVEN_UP).filter(is_gone).collect();
        for row in &gone {
            let is_named = [&row.name, &row.id].iter().any(|name| hint.claim() == Claim::Removes(name));
            let is_there = hint.value_of("--machine").is_none_or(|machine| machine == row.machine);
            ensure!(is_named && is_there && !is_repetition && gone.len() == 1, "the command has deleted {gone:?}");
            self.model.snapshots.retain(|snapshot| snapshot.volume_id != row.id);
        }
        Ok(())
    }

    /// Takes over a change of the app, such as a stop or a rollback.
    fn follow_app(&mut self, at: usize) -> Result<()> {
        let revision = self.last_change(at)?;
        if self.model.history.last().is_some_and(|(last, _)| *last == revision) {
            return Ok(());
        }
        let services = self.cluster.machine(at).api::<App>(&format!("/v1/apps/{APP}"))?.spec.services;
        let db = services.get(Service::Db.name()).context("the app has lost its database")?;
        let web = services.get(Service::Web.name()).context("the app has lost its web service")?;
        let version: u32 = db.environment.get("VERSION").context("the app has no version")?.parse()?;
        let deployed = self.model.history.iter().find(|(_, spec)| spec.version == version);
        let (_, spec) = deployed.context("the app has a version that was never deployed")?;
        self.model.spec = Spec { db: db.replicas, web: web.replicas, ..*spec };
        self.model.history.push((revision, self.model.spec));
        Ok(())
    }

    /// Lets the moves of a command end, ends its drains, and takes over the new places of the volumes.
    fn follow_machines(&mut self, at: usize) -> Result<()> {
        self.wait_for_moves(at)?;
        for row in self.cluster.machine(at).api::<Machines>("/v1/machines")?.machines {
            if row.state == "draining" {
                self.cluster.done(at, &["machine", "undrain", &row.name])?;
                self.wait_for_moves(at)?;
            }
        }
        self.wait_for("a volume for each replica", |sequence| {
            (1..=REPLICAS_MAX).try_for_each(|slot| sequence.cluster.volume(at, slot).map(drop))
        })?;
        self.locate_volumes(at)
    }
}
