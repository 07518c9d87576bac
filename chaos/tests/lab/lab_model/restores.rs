//! The steps with tar archives, and what all restores have in common.

use std::fs;
use std::os::unix::fs::MetadataExt;

use anyhow::{Result, ensure};
use rialto_chaos::netns::{Output, run};

use super::cluster::{GIVEN_UP, MACHINES, volume_name};
use super::hints::Hint;
use super::model::{Service, records_text};
use super::perform::Sequence;
use super::steps::Outage;

/// An archive that is larger than this has lost the hole that `task.sh` makes.
const ARCHIVE_BYTES_MAX: u64 = 1 << 20;

impl Sequence {
    /// Records that a command has given a volume `count` records. Returns the number that it had.
    pub fn replaced(&mut self, slot: u32, count: i64) -> Result<i64> {
        let before = self.model.records(slot);
        self.model.replacement = Some((slot, count));
        self.journal.read(&mut self.model)?;
        match self.model.replacement.take() {
            Some(_) => Ok(self.model.records.insert(slot, count).unwrap_or(0)),
            // A task has already started on the new data.
            None => Ok(before),
        }
    }

    /// Records the outcome of a restore of `count` records, and the content of the snapshot that undoes it.
    pub fn restored(&mut self, slot: u32, count: i64, output: &Output) -> Result<()> {
        let before = match output.code {
            0 => self.replaced(slot, count)?,
            _ => {
                ensure!(!output.stderr.is_empty(), "the restore fails without a reason: {output:?}");
                self.journal.read(&mut self.model)?;
                self.model.records(slot)
            }
        };
        if let Some(id) = Hint::undo_in(&output.stderr).as_ref().and_then(|undo| undo.value_of("--from")) {
            self.model.saved.insert(id.into(), before);
        }
        Ok(())
    }

    /// Restores `count` records from a source, twice if the step repeats. Returns the outcome of the first run.
    pub fn restore(&mut self, at: usize, slot: u32, source: &[&str], count: i64) -> Result<Output> {
        let name = volume_name(slot);
        let command = [&["volume", "restore", &name], source].concat();
        let output = self.cluster.cli(at, &command)?;
        self.restored(slot, count, &output)?;
        if self.repeats {
            let again = self.cluster.cli(at, &command)?;
            self.restored(slot, count, &again)?;
        }
        Ok(output)
    }

    /// Scales a replica away, runs `action` without a pause, and scales the replica back.
    pub fn while_stopped(&mut self, at: usize, slot: u32, action: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let replicas = self.model.spec.db;
        if replicas >= slot {
            self.scale(at, Service::Db, slot - 1)?;
        }
        action(self)?;
        self.check()?;
        self.scale(at, Service::Db, replicas)
    }

    /// Restores a volume whose replica was scaled away. That must succeed. Returns the command's messages.
    pub fn restore_stopped(&mut self, at: usize, slot: u32, source: &[&str], count: i64) -> Result<String> {
        let printed = self.restore(at, slot, source, count)?.ok()?.stderr;
        self.ensure_ended(&printed, |_, process| process.slot == (Service::Db, slot))?;
        Ok(printed)
    }

    pub fn archive(&self, slot: u32) -> String {
        self.cluster.path(&format!("backup-{slot}.tar")).display().to_string()
    }

    pub fn take_archive(&mut self, at: usize, slot: u32) -> Result<()> {
        let archive = self.archive(slot);
        let count = self.model.records(slot);
        self.change(at, &["volume", "backup", &volume_name(slot), &archive])?;
        let file = fs::metadata(&archive)?;
        ensure!(file.mode() & 0o077 == 0, "the archive has the mode {:o}", file.mode());
        ensure!(file.len() < ARCHIVE_BYTES_MAX, "the archive of a sparse file has {} bytes", file.len());
        // A released volume is empty until its replica runs.
        if count > 0 {
            let saved = run("tar", &["-xOf", &archive, "--wildcards", "*records"])?.stdout;
            ensure!(saved == records_text(slot, count), "the archive holds {saved:?} instead of {count} records");
        }
        self.model.archives.insert(slot, count);
        Ok(())
    }

    /// Takes an archive if there is none, and lets the replica write past it. Returns its number of records.
    pub fn have_archive(&mut self, at: usize, slot: u32) -> Result<i64> {
        if !self.model.archives.contains_key(&slot) {
            self.take_archive(at, slot)?;
            self.check()?;
        }
        Ok(self.model.archives[&slot])
    }

    pub fn restore_archive(&mut self, at: usize, slot: u32, is_truncated: bool) -> Result<()> {
        let count = self.have_archive(at, slot)?;
        let archive = self.archive(slot);
        self.while_stopped(at, slot, |sequence| {
            if !is_truncated {
                return sequence.restore_stopped(at, slot, &[&archive], count).map(drop);
            }
            let part = sequence.cluster.path("truncated.tar");
            fs::write(&part, &fs::read(&archive)?[..1300])?;
            let output = sequence.restore(at, slot, &[&part.to_string_lossy()], count)?;
            ensure!(output.code != 0, "a truncated archive was restored: {output:?}");
            Ok(())
        })
    }

    pub fn restore_elsewhere(&mut self, at: usize, slot: u32) -> Result<()> {
        let lost = self.run_replica(at, slot)?;
        let saved = self.have_archive(at, slot)?;
        self.remove_given_up(at, slot)?;
        let old = self.cluster.volume(at, slot)?;
        let count = self.model.records(slot);
        let at = self.switch_off(at, lost, Outage::PowerFailure)?;
        self.check()?;

        let heir = (lost + 1) % MACHINES;
        let machine = self.cluster.machine(heir).name().to_owned();
        self.restore(at, slot, &[&self.archive(slot), "--machine", &machine], saved)?.ok()?;
        self.model.homes.insert(slot, heir);
        self.check()?;

        self.switch_on()?;
        self.check()?;
        let stored = self.stored_records(at, slot, &old)?;
        ensure!(stored == count, "the old copy holds {stored} records instead of {count}");
        self.change(at, &["volume", "rm", &old.row.name, "--machine", &old.row.machine])?;
        self.model.snapshots.retain(|snapshot| snapshot.volume_id != old.row.id);
        Ok(())
    }

    /// Removes the volumes that conversions and releases have left of a replica.
    fn remove_given_up(&mut self, at: usize, slot: u32) -> Result<()> {
        let rows = self.cluster.volumes(at)?.into_iter().map(|volume| volume.row);
        for row in rows.filter(|row| row.name == volume_name(slot) && row.state == GIVEN_UP) {
            self.change(at, &["volume", "rm", &row.id])?;
            self.model.snapshots.retain(|snapshot| snapshot.volume_id != row.id);
        }
        Ok(())
    }

    /// Powers off a machine until [`Sequence::switch_on`]. Returns `at`, or another machine if that is the one.
    pub fn switch_off(&mut self, at: usize, machine: usize, outage: Outage) -> Result<usize> {
        self.cluster.power_off(machine, outage)?;
        self.model.off = Some(machine);
        Ok(if at == machine { (machine + 2) % MACHINES } else { at })
    }

    pub fn switch_on(&mut self) -> Result<()> {
        self.model.off.take().map_or(Ok(()), |machine| self.cluster.boot(machine, true))
    }
}
