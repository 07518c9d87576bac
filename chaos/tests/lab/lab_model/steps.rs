//! The steps of a sequence, as a pure function of its seed.

use rialto_sim::rng::SimRng;

use super::cluster::MACHINES;
use super::model::{REPLICAS_MAX, Service};

/// A step first meets its own preconditions. For example, a restore takes a backup if there is none.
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
    Backup {
        slot: u32,
    },
    Restore {
        slot: u32,
        is_truncated: bool,
    },
    /// Powers off the machine of a replica, and restores its volume on another.
    RestoreElsewhere {
        slot: u32,
    },
    Reboot {
        machine: usize,
        after: Outage,
    },
    /// Boots the machine of a replica without the disk of its volumes. The disk returns later, or at the next boot.
    RebootWithoutDisk {
        slot: u32,
        mounts_late: bool,
    },
    /// Runs a command that must fail.
    Fail(Mistake),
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

/// Returns an endless sequence of steps, each with the machine that takes its commands.
pub fn draw(seed: u64) -> impl Iterator<Item = (usize, Step)> {
    let (mut rng, mut machines) = (SimRng::new(seed, "model steps"), SimRng::new(seed, "model machines"));
    let steps = std::iter::repeat_with(move || round(&mut rng)).flatten();
    steps.map(move |step| (machines.below(MACHINES as u64) as usize, step))
}

/// Draws thirty steps with every kind among them. The steps of a group stay together, because chance alone would rarely
/// produce that order.
fn round(rng: &mut SimRng) -> Vec<Step> {
    use Mistake::*;
    let rejections = [DeployTakenPort, DeployTooLarge, DeployInvalidFile];
    let others = [ImportDamagedImage, RollbackToUnknownRevision, BackupOfUnknownVolume, RemoveMountedVolume];
    let groups = [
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
        vec![Step::Backup { slot: slot(rng) }],
        vec![Step::Restore { slot: slot(rng), is_truncated: false }],
        vec![Step::Restore { slot: slot(rng), is_truncated: rng.chance(0.5) }],
        vec![Step::RestoreElsewhere { slot: slot(rng) }],
        vec![reboot(rng, &[Outage::PowerFailure])],
        vec![reboot(rng, &[Outage::Shutdown, Outage::DamagedLedger])],
        vec![Step::RebootWithoutDisk { slot: slot(rng), mounts_late: rng.chance(0.5) }],
        vec![Step::Fail(pick(rng, &rejections))],
        vec![Step::Fail(pick(rng, &others))],
        vec![Step::Fail(pick(rng, &others))],
    ];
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

fn scale(rng: &mut SimRng) -> Step {
    Step::Scale { service: pick(rng, &Service::ALL), replicas: rng.between(0, REPLICAS_MAX.into()) as u32 }
}

fn reboot(rng: &mut SimRng, outages: &[Outage]) -> Step {
    Step::Reboot { machine: rng.below(MACHINES as u64) as usize, after: pick(rng, outages) }
}
