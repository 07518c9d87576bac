//! The steps with snapshots.

use anyhow::{Context, Result, ensure};
use rialto_protocol::api::{SnapshotList, SnapshotRow};

use super::cluster::volume_name;
use super::hints::Hint;
use super::model::Snapshot;
use super::perform::Sequence;

impl Sequence {
    /// Checks that a peer lists exactly the requested snapshots of a replica.
    pub fn check_snapshots(&self, at: usize, slot: u32) -> Result<()> {
        let path = format!("/v1/volumes/{}/snapshots", volume_name(slot).replace('/', "%2F"));
        let rows = self.cluster.machine(at).api::<SnapshotList>(&path)?.snapshots;
        let mut listed: Vec<&String> = rows.iter().filter(|row| row.origin == "request").map(|row| &row.id).collect();
        let mut taken: Vec<&String> = self.snapshots_of(slot).map(|snapshot| &snapshot.id).collect();
        listed.sort();
        taken.sort();
        ensure!(listed == taken, "m{} lists the snapshots {rows:?} instead of {taken:?}", at + 1);
        Ok(())
    }

    pub fn snapshots_of(&self, slot: u32) -> impl Iterator<Item = &Snapshot> {
        self.model.snapshots.iter().filter(move |snapshot| snapshot.slot == slot)
    }

    /// Takes a snapshot, and returns its ID.
    pub fn take_snapshot(&mut self, at: usize, slot: u32) -> Result<String> {
        let command = ["-o", "json", "volume", "snapshot", &volume_name(slot)];
        let row: SnapshotRow = self.cluster.cli(at, &command)?.ok()?.json()?;
        self.took_snapshot(at, slot, &row.id)?;
        Ok(row.id)
    }

    pub fn took_snapshot(&mut self, at: usize, slot: u32, id: &str) -> Result<()> {
        let volume_id = self.cluster.volume(at, slot)?.row.id;
        self.model.saved.insert(id.into(), self.model.records(slot));
        self.model.snapshots.push(Snapshot { id: id.into(), slot, volume_id });
        Ok(())
    }

    /// Returns a replica's oldest snapshot. If there is none, it takes one and lets the replica write past it.
    fn have_snapshot(&mut self, at: usize, slot: u32) -> Result<String> {
        if let Some(snapshot) = self.snapshots_of(slot).next() {
            return Ok(snapshot.id.clone());
        }
        let id = self.take_snapshot(at, slot)?;
        self.check()?;
        Ok(id)
    }

    pub fn delete_one_snapshot(&mut self, at: usize, slot: u32) -> Result<()> {
        let id = self.have_snapshot(at, slot)?;
        self.delete_snapshot(at, slot, &id)
    }

    /// Deletes the snapshots that would keep the volumes of a machine from moving.
    pub fn delete_snapshots_on(&mut self, at: usize, machine: usize) -> Result<()> {
        let mut snapshots = self.model.snapshots.clone();
        snapshots.retain(|snapshot| self.model.homes[&snapshot.slot] == machine);
        snapshots.iter().try_for_each(|snapshot| self.delete_snapshot(at, snapshot.slot, &snapshot.id))
    }

    fn delete_snapshot(&mut self, at: usize, slot: u32, id: &str) -> Result<()> {
        self.change(at, &["volume", "snapshot", &volume_name(slot), "--delete", id])?;
        self.model.snapshots.retain(|snapshot| snapshot.id != id);
        Ok(())
    }

    pub fn restore_snapshot(&mut self, at: usize, slot: u32, undoes: bool) -> Result<()> {
        let id = self.have_snapshot(at, slot)?;
        let count = self.model.saved[&id];
        self.while_stopped(at, slot, |sequence| {
            let printed = sequence.restore_stopped(at, slot, &["--from", &id], count)?;
            if !undoes {
                return Ok(());
            }
            sequence.check()?;
            let undo = Hint::undo_in(&printed).with_context(|| format!("the restore names no undo: {printed:?}"))?;
            let replaced = undo.value_of("--from").context("the undo names no snapshot")?;
            ensure!(undo.words()[..3] == ["volume", "restore", &volume_name(slot)], "{undo} names another volume");
            sequence.restore_stopped(at, slot, &undo.words()[3..], sequence.model.saved[replaced]).map(drop)
        })
    }
}
