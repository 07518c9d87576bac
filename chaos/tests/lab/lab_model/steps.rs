//! The steps of a sequence, as a pure function of its seed.

use rialto_sim::rng::SimRng;

use super::cluster::MACHINES;
use super::model::{REPLICAS_MAX, Service};

/// The length of a round, which has every kind of step.
pub const ROUND: usize = 45;
const REPEAT_CHANCE: f64 = 0.3;

/// A step first meets its own preconditions. For example, a restore takes a snapshot if there is none.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Deploys a new version of both services.
    Deploy {
        db: u32,
        web: u32,
        changes_secret: bool,
    },
    /// Deploys another app, which has a migration and a job that waits for it.
    Migrate {
        succeeds: bool,
    },
    /// Imports a new build under the app's tag.
    Import,
    Collect {
        unused: bool,
    },
    Rollback {
        changes: usize,
    },
    Scale {
        service: Service,
        replicas: u32,
    },
    /// Stops one service, or both.
    Stop(Option<Service>),
    Restart(Option<Service>),
    /// Drains the machine of a replica. It stays drained until a step needs it.
    Drain {
        slot: u32,
        moves_volumes: bool,
        waits: bool,
    },
    Undrain,
    /// Saves a volume as a tar archive.
    Archive {
        slot: u32,
    },
    RestoreArchive {
        slot: u32,
        is_truncated: bool,
    },
    /// Powers off the machine of a replica, and restores its volume on another. A mirror fails over instead.
    RestoreElsewhere {
        slot: u32,
    },
    Reboot {
        machine: usize,
        after: Outage,
    },
    /// Boots the machine of a replica without the disk of its volumes. The disk returns later, or at the next boot.
    /// The machine of a mirror keeps its disk.
    RebootWithoutDisk {
        slot: u32,
        mounts_late: bool,
    },
    /// Runs a command that must fail.
    Fail(Mistake),
    /// Deploys the app with or without `copies: 2`.
    Convert {
        is_mirrored: bool,
    },
    /// Makes the other copy of a mirror its primary.
    Promote {
        slot: u32,
    },
    /// Powers off the machine of a mirror's primary until the replica has written to the other copy.
    FailOver {
        slot: u32,
        after: Outage,
    },
    Snapshot {
        slot: u32,
    },
    DeleteSnapshot {
        slot: u32,
    },
    /// With `undoes`, it then runs the command that the restore has printed.
    RestoreSnapshot {
        slot: u32,
        undoes: bool,
    },
    /// Backs a volume up to its restic repository.
    Backup {
        slot: u32,
    },
    RestoreBackup {
        slot: u32,
        names_id: bool,
        damage: Option<Damage>,
    },
    /// Causes trouble for a replica, and runs the commands that Rialto suggests. `order` is the seed of their order.
    Obey {
        slot: u32,
        trouble: Option<Trouble>,
        order: u64,
    },
}

/// A step, and how to run its commands.
#[derive(Clone, Copy, Debug)]
pub struct Turn {
    pub step: Step,
    /// The machine that takes the commands.
    pub at: usize,
    /// Whether each command that deletes, replaces or switches something runs twice.
    pub repeats: bool,
}

/// Damage to a repository. The numbers select a file and a place in it, modulo their counts.
#[derive(Clone, Copy, Debug)]
pub struct Damage {
    pub harm: Harm,
    pub file: u16,
    pub place: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    FlipBit,
    Truncate,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    MachineDown,
    /// The directory of a plain volume is gone after a reboot.
    LostDirectory,
    /// A snapshot is in the way of a move.
    BlockedMove,
    /// The only copy of a mirror that is up lacks writes.
    StaleCopy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    Shutdown,
    PowerFailure,
    DamagedLedger,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mistake {
    DeployTakenPort,
    DeployTooLarge,
    DeployInvalidFile,
    ImportDamagedImage,
    RollbackToUnknownRevision,
    BackupOfUnknownVolume,
    RemoveMountedVolume,
}

/// Returns an endless sequence of rounds.
pub fn draw(seed: u64) -> impl Iterator<Item = Turn> {
    let mut rng = SimRng::new(seed, "model steps");
    let round = move || {
        let groups = [basic_groups(&mut rng), storage_groups(&mut rng)].concat();
        shuffled(&mut rng, &groups)
    };
    turns(seed, std::iter::repeat_with(round).flatten())
}

/// Returns a short sequence: the basic steps, and then some with snapshots and hints.
pub fn fixed() -> impl Iterator<Item = Turn> {
    let mut rng = SimRng::new(1, "model steps");
    let groups = basic_groups(&mut rng);
    let more = [
        Step::RestoreSnapshot { slot: 1, undoes: true },
        Step::Obey { slot: 1, trouble: Some(Trouble::BlockedMove), order: 0 },
        Step::Obey { slot: 2, trouble: None, order: 0 },
    ];
    turns(1, shuffled(&mut rng, &groups).into_iter().chain(more))
}

fn turns(seed: u64, steps: impl Iterator<Item = Step>) -> impl Iterator<Item = Turn> {
    let mut machines = SimRng::new(seed, "model machines");
    let mut repeats = SimRng::new(seed, "model repeats");
    steps.map(move |step| Turn {
        step,
        at: machines.below(MACHINES as u64) as usize,
        repeats: repeats.chance(REPEAT_CHANCE),
    })
}

/// Thirty steps that need neither mirrors nor restic. The steps of a group stay together, because chance alone would
/// rarely produce that order.
fn basic_groups(rng: &mut SimRng) -> Vec<Vec<Step>> {
    use Mistake::*;
    let rejections = [DeployTakenPort, DeployTooLarge, DeployInvalidFile];
    let others = [ImportDamagedImage, RollbackToUnknownRevision, BackupOfUnknownVolume, RemoveMountedVolume];
    vec![
        vec![Step::Import, deploy(rng), Step::Collect { unused: true }, Step::Rollback { changes: 1 }],
        vec![Step::Fail(DeployTakenPort), Step::Restart(None)],
        vec![Step::Migrate { succeeds: false }, Step::Migrate { succeeds: true }],
        vec![deploy(rng)],
        vec![deploy(rng)],
        vec![Step::Import],
        vec![Step::Collect { unused: rng.chance(0.5) }],
        vec![Step::Rollback { changes: rng.between(1, 3) as usize }],
        vec![scale(rng)],
        vec![scale(rng)],
        vec![Step::Stop(services(rng))],
        vec![Step::Restart(services(rng))],
        vec![Step::Drain { slot: slot(rng), moves_volumes: false, waits: rng.chance(0.5) }],
        vec![Step::Drain { slot: slot(rng), moves_volumes: true, waits: rng.chance(0.5) }],
        vec![Step::Undrain],
        vec![Step::Archive { slot: slot(rng) }],
        vec![Step::RestoreArchive { slot: slot(rng), is_truncated: false }],
        vec![Step::RestoreArchive { slot: slot(rng), is_truncated: rng.chance(0.5) }],
        vec![Step::RestoreElsewhere { slot: slot(rng) }],
        vec![reboot(rng, &[Outage::PowerFailure])],
        vec![reboot(rng, &[Outage::Shutdown, Outage::DamagedLedger])],
        vec![Step::RebootWithoutDisk { slot: slot(rng), mounts_late: rng.chance(0.5) }],
        vec![Step::Fail(pick(rng, &rejections))],
        vec![Step::Fail(pick(rng, &others))],
        vec![Step::Fail(pick(rng, &others))],
    ]
}

/// Fifteen steps with mirrors, snapshots, repositories and hints.
fn storage_groups(rng: &mut SimRng) -> Vec<Vec<Step>> {
    use Trouble::*;
    let outage = pick(rng, &[Outage::PowerFailure, Outage::Shutdown]);
    let harm = pick(rng, &[Harm::FlipBit, Harm::Truncate, Harm::Delete]);
    let damage = Damage { harm, file: rng.number() as u16, place: rng.number() as u32 };
    let backed_up = slot(rng);
    vec![
        vec![
            Step::Convert { is_mirrored: true },
            Step::Promote { slot: slot(rng) },
            Step::FailOver { slot: slot(rng), after: outage },
        ],
        vec![Step::Convert { is_mirrored: false }],
        vec![Step::Snapshot { slot: slot(rng) }],
        vec![Step::DeleteSnapshot { slot: slot(rng) }],
        vec![Step::RestoreSnapshot { slot: slot(rng), undoes: false }],
        vec![Step::RestoreSnapshot { slot: slot(rng), undoes: true }],
        vec![Step::Backup { slot: backed_up }],
        vec![Step::RestoreBackup { slot: backed_up, names_id: rng.chance(0.5), damage: None }],
        vec![Step::RestoreBackup { slot: backed_up, names_id: rng.chance(0.5), damage: Some(damage) }],
        vec![obey(rng, &[None])],
        vec![obey(rng, &[None])],
        vec![obey(rng, &[Some(MachineDown), Some(StaleCopy)])],
        vec![obey(rng, &[Some(LostDirectory), Some(BlockedMove)])],
    ]
}

fn shuffled(rng: &mut SimRng, groups: &[Vec<Step>]) -> Vec<Step> {
    rng.sample(groups.len(), groups.len()).into_iter().flat_map(|index| groups[index].clone()).collect()
}

fn pick<T: Copy>(rng: &mut SimRng, from: &[T]) -> T {
    *rng.pick(from).unwrap()
}

fn slot(rng: &mut SimRng) -> u32 {
    rng.between(1, REPLICAS_MAX.into()) as u32
}

fn services(rng: &mut SimRng) -> Option<Service> {
    pick(rng, &[None, Some(Service::Db), Some(Service::Web)])
}

fn deploy(rng: &mut SimRng) -> Step {
    Step::Deploy { db: slot(rng), web: slot(rng), changes_secret: rng.chance(0.5) }
}

fn obey(rng: &mut SimRng, troubles: &[Option<Trouble>]) -> Step {
    Step::Obey { slot: slot(rng), trouble: pick(rng, troubles), order: rng.below(1000) }
}

fn scale(rng: &mut SimRng) -> Step {
    Step::Scale { service: pick(rng, &Service::ALL), replicas: rng.between(0, REPLICAS_MAX.into()) as u32 }
}

fn reboot(rng: &mut SimRng, outages: &[Outage]) -> Step {
    Step::Reboot { machine: rng.below(MACHINES as u64) as usize, after: pick(rng, outages) }
}
