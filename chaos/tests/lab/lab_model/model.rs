//! The expected state of the app and its data, and the rules for each start and each write of a task.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

use super::journal::Process;

pub const REPLICAS_MAX: u32 = 2;

/// Both services have the image's `VOLUME`. `Db` also has a named volume per replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    Db,
    Web,
}

impl Service {
    pub const ALL: [Service; 2] = [Service::Db, Service::Web];

    pub fn name(self) -> &'static str {
        match self {
            Service::Db => "db",
            Service::Web => "web",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|service| service.name() == name)
    }
}

/// A service and the number of a replica.
pub type Slot = (Service, u32);

/// What a revision of the app holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spec {
    pub build: u32,
    /// A variable of the tasks, which each deploy changes.
    pub version: u32,
    pub db: u32,
    pub web: u32,
    /// Whether the named volumes have two copies.
    pub is_mirrored: bool,
}

impl Spec {
    pub fn replicas(self, service: Service) -> u32 {
        match service {
            Service::Db => self.db,
            Service::Web => self.web,
        }
    }

    pub fn with_replicas(self, service: Service, replicas: u32) -> Self {
        match service {
            Service::Db => Self { db: replicas, ..self },
            Service::Web => Self { web: replicas, ..self },
        }
    }

    pub fn slots(self) -> Vec<Slot> {
        (1..=self.db).map(|slot| (Service::Db, slot)).chain((1..=self.web).map(|slot| (Service::Web, slot))).collect()
    }

    /// Whether a process is a task of this revision.
    pub fn describes(self, process: &Process) -> bool {
        (process.build, process.version) == (self.build, self.version) && self.slots().contains(&process.slot)
    }
}

/// A snapshot that a user has asked for. It stays until a command deletes it or its volume.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub id: String,
    pub slot: u32,
    pub volume_id: String,
}

#[derive(Debug, Default)]
pub struct Model {
    pub spec: Spec,
    pub secret: u32,
    /// The revision and the secret at the last check. A task may still start with them until the next one.
    pub settled: (Spec, u32),
    /// The app's changes with their IDs, oldest first.
    pub history: Vec<(String, Spec)>,
    /// The build that the tag names.
    pub imported: u32,
    /// The number of records in each replica's named volume.
    pub records: BTreeMap<u32, i64>,
    /// The same for the copies of mirrors that have fallen behind.
    pub mirrored: BTreeMap<u32, i64>,
    /// The same for each replica's last archive.
    pub archives: BTreeMap<u32, i64>,
    /// The same for each snapshot and each backup, by ID. That includes the snapshots that undo a restore.
    pub saved: BTreeMap<String, i64>,
    /// The requested snapshots that must exist, oldest first.
    pub snapshots: Vec<Snapshot>,
    /// The ID of each replica's last requested backup.
    pub backups: BTreeMap<u32, String>,
    /// A replica and the number of records that a command has just given its volume. The journal may still have unread
    /// writes from before that command.
    pub replacement: Option<(u32, i64)>,
    /// The machine of each replica's named volume, or of its primary copy.
    pub homes: BTreeMap<u32, usize>,
    /// The number of records that each slot has left in the image's `VOLUME` on each machine.
    pub caches: BTreeMap<(Slot, usize), i64>,
    /// The machine on which each slot ran at a check, until it starts elsewhere or is scaled away.
    pub places: BTreeMap<Slot, usize>,
    pub drained: Option<usize>,
    pub off: Option<usize>,
}

impl Model {
    /// The slots that must have a task now.
    pub fn running(&self) -> Vec<Slot> {
        let waits = |slot: &Slot| match slot {
            (Service::Db, _) if self.spec.is_mirrored => false,
            (Service::Db, number) => {
                self.homes.get(number).is_some_and(|home| [self.drained, self.off].contains(&Some(*home)))
            }
            (Service::Web, _) => self.off.is_some() && self.places.get(slot).copied() == self.off,
        };
        self.spec.slots().into_iter().filter(|slot| !waits(slot)).collect()
    }

    pub fn records(&self, slot: u32) -> i64 {
        self.records.get(&slot).copied().unwrap_or(0)
    }

    pub fn started(&mut self, process: &Process) -> Result<()> {
        let (Process { slot, machine, secret, data, cache, .. }, (old_spec, old_secret)) = (*process, self.settled);
        if let (Service::Db, number) = slot {
            if self.replacement.take_if(|replacement| *replacement == (number, data)).is_some() {
                self.records.insert(number, data);
            }
            let written = self.records(number);
            ensure!(data == written, "{slot:?} started on {data} records, but its volume had {written}");
        }
        ensure!(
            self.spec.describes(process) || old_spec.describes(process),
            "{process:?} started, but the app is {:?}",
            self.spec
        );
        ensure!([self.secret, old_secret].contains(&secret), "{slot:?} got the secret {secret}, not {}", self.secret);
        let left = self.caches.insert((slot, machine), cache).unwrap_or(0);
        let has_stayed = self.places.get(&slot) == Some(&machine);
        if !has_stayed {
            self.places.remove(&slot);
        }
        ensure!(
            cache == left || (cache == 0 && !has_stayed),
            "{slot:?} started on {cache} records in the image's VOLUME, but left {left} on that machine"
        );
        Ok(())
    }

    pub fn wrote(&mut self, process: &Process) -> Result<()> {
        self.caches.insert((process.slot, process.machine), process.cache);
        if let (Service::Db, number) = process.slot {
            let next = self.records(number) + 1;
            ensure!(process.data == next, "{process:?} is a second writer: the volume's next record is {next}");
            self.records.insert(number, next);
        }
        Ok(())
    }
}

/// The content of a replica's file with `count` records.
pub fn records_text(slot: u32, count: i64) -> String {
    (1..=count).map(|number| format!("db.{slot} {number}\n")).collect()
}
