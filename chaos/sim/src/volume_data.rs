//! The data of volumes, and the driver's side of their moves.
//!
//! A volume's content is a version number. A task raises it when it starts, and again when it ends, as a server does that
//! flushes its buffers. Only the volumes of a tracked app have content. Transfers of other volumes always succeed. All
//! copies of a block volume share one content, which only the tasks on its primary change.

use std::collections::{BTreeMap, BTreeSet};

use rialto_foresee::engine::Runtime;
use rialto_foresee::engine::copies::BlockVolumes;
use rialto_protocol::base::ids::{MoveId, PeerId, VolumeId};
use rialto_protocol::model::TaskSpec;
use rialto_protocol::model::snapshots::SnapshotRecord;
use rialto_protocol::model::volume_move::{Transfer, TransferReport};
use rialto_protocol::model::volume_scan::VolumeScan;
use rialto_protocol::{Event, Trigger};

use crate::invariants::{MOVED_DATA, ONE_WRITER, settles};
use crate::world::{SimEvent, World};

/// Stands for the machine in the key of a block volume's content.
const MIRRORED: usize = usize::MAX;

/// One directory in a machine's volume store.
#[derive(Clone, Debug)]
struct Stored {
    name: String,
    version: u64,
    /// Whether it is a volume or a verified copy. The earlier passes of a move leave an incomplete one.
    is_complete: bool,
}

/// The volume stores of all machines. They survive every crash.
#[derive(Debug, Default)]
pub(crate) struct VolumeData {
    /// The name of the tracked app.
    pub app: Option<String>,
    /// The probability that a pass fails, as on a full disk.
    pub failing: f64,
    stored: BTreeMap<(usize, VolumeId), Stored>,
    /// By name, the version that the last write produced.
    latest: BTreeMap<String, u64>,
    /// The moves whose pass in progress was cancelled.
    cancelled: BTreeSet<MoveId>,
}

impl VolumeData {
    /// The machines that store data of a volume, once for each directory.
    pub fn machines_with(&self, name: &str) -> Vec<usize> {
        self.stored.iter().filter(|(_, stored)| stored.name == name).map(|((machine, _), _)| *machine).collect()
    }

    /// Has a task write to its volumes. Fails if one of them lacks an earlier write.
    fn write(&mut self, machine: usize, spec: &TaskSpec, blocks: &BlockVolumes) -> Result<(), String> {
        for (name, id) in spec.volumes.iter().filter(|_| self.app.as_ref() == Some(&spec.task.app.name)) {
            let empty = || Stored { name: name.clone(), version: 0, is_complete: true };
            let stored = self.stored.entry(key(blocks, machine, *id)).or_insert_with(empty);
            let latest = self.latest.entry(name.clone()).or_default();
            if (stored.version, stored.is_complete) != (*latest, true) {
                return Err(format!("{} on m{machine} uses {stored:?}, but the last write was {latest}", spec.task));
            }
            *latest += 1;
            stored.version = *latest;
        }
        Ok(())
    }

    /// Deletes a directory. Fails if it was the last complete one with all writes.
    fn delete(&mut self, machine: usize, id: VolumeId, keep_complete: bool) -> Result<(), String> {
        let is_kept = self.stored.get(&(machine, id)).is_some_and(|stored| keep_complete && stored.is_complete);
        let Some(Stored { name, .. }) = (!is_kept).then(|| self.stored.remove(&(machine, id))).flatten() else {
            return Ok(());
        };
        let is_whole =
            |one: &Stored| one.name == name && one.is_complete && Some(&one.version) == self.latest.get(&name);
        if self.stored.values().any(is_whole) {
            Ok(())
        } else {
            Err(format!("m{machine} deleted the last copy of {name}"))
        }
    }
}

fn key(blocks: &BlockVolumes, machine: usize, id: VolumeId) -> (usize, VolumeId) {
    (if blocks.has(&id) { MIRRORED } else { machine }, id)
}

impl World {
    /// Tells a machine's brain about the snapshots of one of its volumes, as the daemon's scheduler does.
    pub fn report_snapshots(&mut self, machine: usize, volume: VolumeId, record: SnapshotRecord) {
        let now = self.machines[machine].now(self.now_us);
        let Some(brain) = self.machines[machine].brain.as_mut() else { return };
        let actions = brain.react(now, Trigger::Snapshots { volume, record: Box::new(record) });
        self.perform(machine, actions);
        self.arm(machine);
    }

    /// Tells a running brain what its machine's disks hold.
    pub fn report_volumes(&mut self, machine: usize, scan: VolumeScan) {
        let now = self.machines[machine].now(self.now_us);
        let Some(brain) = self.machines[machine].brain.as_mut() else { return };
        let actions = brain.react(now, Trigger::Volumes(Box::new(scan)));
        self.perform(machine, actions);
        self.arm(machine);
    }

    /// Checks the volumes of a container that starts or ends, and has it write to them.
    pub(super) fn write_volumes(&mut self, machine: usize, spec: &TaskSpec) {
        if self.volume_data.app.as_ref() != Some(&spec.task.app.name) || self.is_fenced(machine, spec) {
            return;
        }
        for (other, there) in self.machines.iter().enumerate().filter(|(other, _)| *other != machine) {
            let writers = there.executor.live.values().filter(|container| !self.is_fenced(other, &container.spec));
            let mut names = writers.flat_map(|container| container.spec.volumes.keys());
            if let Some(name) = names.find(|name| spec.volumes.contains_key(*name)).cloned() {
                let text = format!("tasks on m{machine} and m{other} both write to volume {name}");
                self.promises.broken(ONE_WRITER, self.now_us / 1000, text);
            }
        }
        let result = self.volume_data.write(machine, spec, &self.blocks);
        self.promises.judge(MOVED_DATA, self.now_ms(), result);
    }

    /// Begins a step of a move. A pass reads its volumes now, and writes the copies when it ends.
    pub(super) fn begin_transfer(&mut self, machine: usize, id: MoveId, transfer: Transfer) {
        let versions = match &transfer {
            Transfer::Cancel => return self.volume_data.cancelled.extend([id]),
            Transfer::Copy { volumes, .. } => {
                let version =
                    |id: &VolumeId| Some(self.volume_data.stored.get(&key(&self.blocks, machine, *id))?.version);
                volumes.iter().map(version).collect()
            }
            Transfer::Check { .. } | Transfer::Delete { .. } => Vec::new(),
        };
        let (process, at_us) = (self.machines[machine].process, self.now_us + self.draw_transfer_us(&transfer));
        self.schedule(at_us, SimEvent::Transfer { machine, process, id, transfer, versions });
    }

    pub(super) fn end_transfer(
        &mut self,
        (machine, process): (usize, u64),
        id: MoveId,
        transfer: Transfer,
        versions: &[Option<u64>],
    ) {
        // The data of a pass can arrive although its sender has crashed or has cancelled it.
        let is_running = self.machines[machine].process == process;
        let result = match transfer {
            Transfer::Copy { to, volumes, is_last } => {
                let mut all = volumes.iter().zip(versions);
                let result =
                    all.try_for_each(|(volume, version)| self.copy((machine, to), id, volume, *version, is_last));
                if self.volume_data.cancelled.contains(&id) {
                    return;
                }
                result
            }
            Transfer::Check { copies } => {
                let stored = copies.iter().filter_map(|copy| self.volume_data.stored.get(&(machine, *copy)));
                stored.map(|stored| stored.is_complete.then_some(())).collect::<Option<()>>().ok_or("it is incomplete")
            }
            Transfer::Delete { volumes, keep_complete } if is_running => {
                for volume in volumes {
                    let result = self.volume_data.delete(machine, volume, keep_complete);
                    self.promises.judge(MOVED_DATA, self.now_ms(), result);
                }
                Ok(())
            }
            Transfer::Delete { .. } | Transfer::Cancel => return,
        };
        if is_running {
            self.feed(machine, Event::Transfer { id, report: TransferReport::Ended(result.map_err(String::from)) });
        }
    }

    /// Writes one volume's copy, if its target accepts it.
    fn copy(
        &mut self,
        (source, to): (usize, PeerId),
        id: MoveId,
        volume: &VolumeId,
        version: Option<u64>,
        is_last: bool,
    ) -> Result<(), &'static str> {
        let is_open = |target: &usize| self.machines[*target].answers() && self.network.open_both(source, *target);
        let target = self.current(&to).filter(is_open).ok_or("the connection was lost")?;
        let view = settles::look(self, target).ok_or("the connection was lost")?;
        let (copy, name) = view.expected_copy(&self.machines[source].id, &id, volume).ok_or("it is not expected")?;
        let failing = self.volume_data.failing;
        if self.rng.chance(failing) {
            self.volume_data.stored.remove(&key(&self.blocks, target, copy));
            return Err("the target's disk is full");
        }
        if let Some(version) = version {
            self.volume_data
                .stored
                .insert(key(&self.blocks, target, copy), Stored { name, version, is_complete: is_last });
        }
        if self.rng.chance(failing) { Err("the response was lost") } else { Ok(()) }
    }
}
