//! Compares the processes, the peers and the disks with the model.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rialto_protocol::api::{Images, MIRROR_DEGRADED, MIRROR_HEALTHY, Machines, Tasks, TypedHistory, VolumeDetails};
use serde_json::{Value, json};

use super::cluster::{APP, MACHINES};
use super::image::TAG;
use super::journal::Process;
use super::model::{REPLICAS_MAX, Service, Slot, records_text};
use super::perform::Sequence;
use crate::live;

/// The time that the effect of a step may take.
pub const PATIENCE: Duration = Duration::from_secs(180);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(300);
/// The size of the sparse file that `task.sh` makes before its first record.
const HOLE_BYTES: u64 = 64 << 20;

impl Sequence {
    /// Waits until the cluster matches the model. Each task then writes a record, which must reach its volume.
    pub fn check(&mut self) -> Result<()> {
        self.wait_for("the cluster to match the model", |sequence| {
            // The end of a conversion restarts a task, so the volumes come first.
            sequence.machines_on().try_for_each(|at| sequence.check_volumes(at))?;
            let places = sequence.check_processes()?;
            sequence.machines_on().try_for_each(|at| {
                sequence.check_peer(at, &places).with_context(|| format!("as m{} reports it", at + 1))
            })
        })?;
        let alive = self.journal.alive();
        self.write_records(&alive)?;
        self.check_disks()?;
        self.locate_volumes(self.any_peer()?)?;

        let model = &mut self.model;
        // A service that is scaled to 0 keeps its data.
        model.places.retain(|(service, slot), _| !(1..*slot).contains(&model.spec.replicas(*service)));
        model.places.extend(alive.values().map(|process| (process.slot, process.machine)));
        model.settled = (model.spec, model.secret);
        Ok(())
    }

    pub fn write_records(&mut self, processes: &BTreeMap<String, Process>) -> Result<()> {
        processes.keys().try_for_each(|id| self.journal.request_write(id))?;
        self.wait_for("a record from each task", |sequence| {
            let silent = processes.iter().find(|(id, before)| sequence.journal.progress(id) == before.cache);
            ensure!(silent.is_none(), "{silent:?} has written none");
            Ok(())
        })
    }

    /// Repeats `probe` until it succeeds. A task that breaks a rule meanwhile ends the wait.
    pub fn wait_for(&mut self, what: &str, probe: impl Fn(&Self) -> Result<()>) -> Result<()> {
        let began = Instant::now();
        loop {
            self.journal.read(&mut self.model)?;
            match probe(self) {
                Err(_) if began.elapsed() < PATIENCE => {
                    std::thread::sleep((began.elapsed() / 4).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
                }
                // A process that has just ended has reported its last write.
                Ok(()) => return self.journal.read(&mut self.model),
                Err(error) => return Err(error.context(format!("timed out waiting for {what}"))),
            }
        }
    }

    pub fn machines_on(&self) -> impl Iterator<Item = usize> {
        (0..MACHINES).filter(|index| Some(*index) != self.model.off)
    }

    pub fn any_peer(&self) -> Result<usize> {
        self.machines_on().next().context("all machines are off")
    }

    /// Checks that a peer lists each volume as the right kind, on the right machine, and with its snapshots.
    fn check_volumes(&self, at: usize) -> Result<()> {
        let model = &self.model;
        for slot in 1..=REPLICAS_MAX {
            let volume = self.cluster.volume(at, slot)?;
            ensure!(volume.mirror.is_some() == model.spec.is_mirrored, "{volume:?} is not converted");
            if let Some(mirror) = &volume.mirror {
                let may_be_degraded = model.off.is_some() && mirror.state == MIRROR_DEGRADED;
                ensure!(mirror.state == MIRROR_HEALTHY || may_be_degraded, "{volume:?} is not healthy");
            } else if let Some(home) = model.homes.get(&slot).filter(|_| !model.settled.0.is_mirrored) {
                ensure!(self.cluster.index_of(&volume.row.machine)? == *home, "{volume:?} is not on m{}", home + 1);
            }
            self.check_snapshots(at, slot)?;
        }
        Ok(())
    }

    /// Checks that exactly the expected processes are alive, and returns their machines.
    fn check_processes(&self) -> Result<BTreeMap<Slot, usize>> {
        let (model, alive) = (&self.model, self.journal.alive());
        let stray = alive.values().find(|one| !model.spec.describes(one) || Some(one.machine) == model.drained);
        ensure!(stray.is_none(), "{stray:?} is still alive");
        let mut slots: Vec<Slot> = alive.values().map(|process| process.slot).collect();
        slots.sort();
        ensure!(slots == model.running(), "{slots:?} are alive instead of {:?}", model.running());
        Ok(alive.values().map(|process| (process.slot, process.machine)).collect())
    }

    /// Checks that a peer reports the truth about the machines, the tasks, the app, the volumes and the image.
    fn check_peer(&self, at: usize, places: &BTreeMap<Slot, usize>) -> Result<()> {
        let (model, peer) = (&self.model, self.cluster.machine(at));
        for row in peer.api::<Machines>("/v1/machines")?.machines {
            let state = match self.cluster.lab.index_of(&row.name) {
                index if index == model.off => "down",
                index if index == model.drained => "draining",
                _ => "alive",
            };
            ensure!(row.state == state, "{} is {} instead of {state}", row.name, row.state);
        }

        let rows = peer.api::<Tasks>(&format!("/v1/tasks?app={APP}"))?.tasks;
        let off = model.off.map(|index| self.cluster.machine(index).name());
        let placed = live(&rows, APP).into_iter().filter_map(|row| Some((row, row.machine.as_deref()?)));
        let mut listed: Vec<String> = placed
            .filter(|(row, machine)| row.state != "pending" && Some(*machine) != off)
            .map(|(row, machine)| {
                format!("{} {} on {machine}", row.task, if row.outdated { "outdated" } else { &row.state })
            })
            .collect();
        listed.sort();
        let describe = |((service, slot), machine): (&Slot, &usize)| {
            format!("{APP}.{}.{slot} running on m{}", service.name(), machine + 1)
        };
        let alive: Vec<String> = places.iter().map(describe).collect();
        ensure!(listed == alive, "the tasks are {listed:?} instead of {alive:?}");

        let revision = self.last_change(at)?;
        ensure!(model.history.last().is_some_and(|(id, _)| *id == revision), "the last change is {revision}");
        for ((_, slot), machine) in places.iter().filter(|((service, _), _)| *service == Service::Db) {
            let volume = self.cluster.volume(at, *slot)?.row;
            ensure!(self.cluster.index_of(&volume.machine)? == *machine, "{volume:?} is not with its task");
        }

        let mut images = peer.api::<Images>("/v1/images")?.images;
        images.retain(|row| row.name == TAG);
        for machine in self.machines_on().filter(|index| Some(*index) != model.drained) {
            let name = self.cluster.machine(machine).name().to_owned();
            let has_copy = images.iter().any(|row| row.digest == self.digest && row.machines.contains(&name));
            ensure!(has_copy, "{name} has no copy of the build {}: {images:?}", self.digest);
        }
        Ok(())
    }

    /// Checks that each named volume holds exactly the records that its tasks have reported.
    fn check_disks(&self) -> Result<()> {
        let at = self.any_peer()?;
        (1..=REPLICAS_MAX).try_for_each(|slot| {
            let volume = self.cluster.volume(at, slot)?;
            let stored = self.stored_records(at, slot, &volume)?;
            let count = self.model.records(slot);
            ensure!(stored == count, "{volume:?} holds {stored} records instead of {count}");
            Ok(())
        })
    }

    /// Counts the records in a volume of a replica. Fails unless its files are whole.
    pub fn stored_records(&self, at: usize, slot: u32, volume: &VolumeDetails) -> Result<i64> {
        let directory = self.cluster.files_of(at, volume)?;
        let text = fs::read_to_string(directory.join("records")).unwrap_or_default();
        let count = text.lines().count() as i64;
        ensure!(text == records_text(slot, count), "{volume:?} holds the damaged records {text:?}");
        let hole = fs::metadata(directory.join("hole")).map_or(0, |file| file.len());
        ensure!(count == 0 || hole == HOLE_BYTES, "the sparse file of {volume:?} has {hole} bytes");
        Ok(count)
    }

    /// The ID of the app's last change.
    pub fn last_change(&self, at: usize) -> Result<String> {
        let history: TypedHistory = self.cluster.machine(at).api(&format!("/v1/apps/{APP}/history"))?;
        let last = history.revisions.into_iter().rfind(|revision| revision.kind.alters_spec());
        Ok(last.context("the app has no history")?.row.revision)
    }

    /// What a command that fails must leave as it is, apart from what [`Sequence::check`] compares.
    pub fn settings(&self, at: usize) -> Result<Value> {
        let get = |path: &str, field: &str| -> Result<Value> {
            Ok(self.cluster.machine(at).api::<Value>(path)?[field].take())
        };
        Ok(json!({
            "spec": get(&format!("/v1/apps/{APP}"), "spec")?,
            "secrets": get("/v1/secrets", "secrets")?,
        }))
    }
}
