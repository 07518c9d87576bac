//! The steps with restic's backups in a directory, and the damage to their repositories.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use rialto_chaos::netns::run;

use super::cluster::volume_name;
use super::model::REPLICAS_MAX;
use super::perform::Sequence;
use super::steps::{Damage, Harm};

/// A schedule that leaves the backups to the steps, apart from the first one of each volume.
const NEVER: &str = "0 0 29 2 *";

impl Sequence {
    /// Gives all volumes a target. The namespace holds it, so that no rollback of the app removes it.
    fn enable_backups(&mut self, at: usize) -> Result<()> {
        let secret = self.cluster.path("backup.env");
        let target = self.cluster.path("backups").display().to_string();
        fs::write(&secret, "RESTIC_PASSWORD=correct horse battery\n")?;
        self.cluster.done(at, &["secret", "set", "backup", &secret.to_string_lossy()])?;
        let settings = ["--backup-to", &target, "--backup-secret", "backup", "--backup-schedule", NEVER];
        self.cluster.done(at, &[&["namespace", "set", "default"], &settings[..]].concat())?;
        Ok(())
    }

    /// Waits until all peers know the target, and no backup runs.
    fn wait_for_backups(&mut self) -> Result<()> {
        self.wait_for("the end of the backups", |sequence| {
            for at in sequence.machines_on() {
                for slot in 1..=REPLICAS_MAX {
                    let backup = sequence.cluster.volume(at, slot)?.backup;
                    ensure!(backup.as_ref().is_some_and(|one| !one.running), "m{} reports {backup:?}", at + 1);
                }
            }
            Ok(())
        })
    }

    pub fn back_up(&mut self, at: usize, slot: u32) -> Result<()> {
        if self.model.backups.is_empty() {
            self.enable_backups(at)?;
        }
        self.wait_for_backups()?;
        let output = self.cluster.cli(at, &["volume", "backup", &volume_name(slot), "--now"])?.ok()?;
        self.backed_up(slot, output.stdout.trim());
        Ok(())
    }

    pub fn backed_up(&mut self, slot: u32, id: &str) {
        self.model.saved.insert(id.into(), self.model.records(slot));
        self.model.backups.insert(slot, id.into());
    }

    /// Restores the last backup. From a damaged repository, the restore must be whole or leave the volume untouched.
    pub fn restore_backup(&mut self, at: usize, slot: u32, names_id: bool, damage: Option<Damage>) -> Result<()> {
        if !self.model.backups.contains_key(&slot) {
            self.back_up(at, slot)?;
            self.check()?;
        }
        let id = self.model.backups[&slot].clone();
        let count = self.model.saved[&id];
        // If the file of the last backup is gone, nothing shows that the one before it is not the latest.
        let names_id = names_id || damage.is_some_and(|damage| damage.harm == Harm::Delete);
        let source = ["--from", if names_id { &id } else { "latest" }];
        self.wait_for_backups()?;
        self.while_stopped(at, slot, |sequence| {
            let Some(damage) = damage else { return sequence.restore_stopped(at, slot, &source, count).map(drop) };
            let repository = sequence.cluster.path("backups/default").join(volume_name(slot));
            let file = choose_file(&repository, damage)?;
            let intact = fs::read(&file)?;
            match damaged(&intact, damage) {
                Some(content) => fs::write(&file, content)?,
                None => fs::remove_file(&file)?,
            }
            let output = sequence.restore(at, slot, &source, count)?;
            let kind = file.strip_prefix(&repository)?.iter().next().unwrap_or_default();
            sequence.remarks.insert(format!("restored after {:?} in {kind:?}: exit code {}", damage.harm, output.code));
            Ok(fs::write(&file, intact)?)
        })
    }
}

fn choose_file(repository: &Path, damage: Damage) -> Result<PathBuf> {
    let listed = run("find", &[&repository.to_string_lossy(), "-type", "f", "-not", "-path", "*/locks/*"])?.stdout;
    let mut files: Vec<&str> = listed.lines().collect();
    ensure!(!files.is_empty(), "{} is empty", repository.display());
    files.sort();
    Ok(files[usize::from(damage.file) % files.len()].into())
}

/// The content of a file after the damage, unless that deletes it.
fn damaged(intact: &[u8], damage: Damage) -> Option<Vec<u8>> {
    let place = damage.place as usize % intact.len();
    let mut content = intact.to_vec();
    match damage.harm {
        Harm::FlipBit => content[place] ^= 1,
        Harm::Truncate => content.truncate(place),
        Harm::Delete => return None,
    }
    Some(content)
}
