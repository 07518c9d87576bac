//! The daemons' turns at the cluster's scheduled backup, and its repository.
//!
//! Like the real worker, a daemon without a turn sets no timer. It looks again only when its brain reports a change.

use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::cluster_backup::{BackupChange, ClusterBackupPolicy, Saved};
use rialto_protocol::model::protection::Retention;

use super::daemons::{Daemons, performs, running};
use super::{DutyBug, IGNORED, Part, once, shares_time};
use crate::invariants::SCHEDULED_BACKUPS;
use crate::invariants::settles::{honest, look};
use crate::{SimRng, World};

/// The period of the schedule, in ms.
const PERIOD_MS: u64 = 60_000;
/// The longest duration of a backup while faults occur, and its duration afterwards, in ms.
const SLOW_MS: u64 = 20_000;
const FAST_MS: u64 = 2_000;

#[derive(Clone, Copy, Default)]
enum Daemon {
    #[default]
    Starting,
    /// It looks again at `until_ms`, or when the machine's count of changes is no longer `changes`.
    Waiting {
        changes: u64,
        until_ms: u64,
    },
    Saving {
        until_ms: u64,
    },
}

/// The driver of scheduled backups.
pub(super) struct Backups {
    daemons: Daemons<Daemon>,
    /// When the repository last got a backup, in ms.
    saved_ms: Option<u64>,
    /// The number of backups that have begun for a request, since the last request.
    for_request: usize,
    is_calm: bool,
    /// Whether the peers know the time, and so can follow the schedule.
    clocks_agree: bool,
    rng: SimRng,
    bug: Option<DutyBug>,
}

fn record(world: &mut World, machine: usize, change: BackupChange) {
    let Some(at) = look(world, machine).map(|view| view.cluster_time()) else { return };
    world.submit(machine, IGNORED, ClientRequest::ClusterBackup { at, change });
}

impl Backups {
    pub fn new(seed: u64, clocks_agree: bool, bug: Option<DutyBug>) -> Self {
        let rng = SimRng::new(seed, "scheduled backups");
        Self { daemons: Daemons::default(), saved_ms: None, for_request: 0, is_calm: false, clocks_agree, rng, bug }
    }

    /// Takes a daemon's next step. Returns its new state, or `None` if it has none.
    fn advance(&mut self, world: &mut World, at: usize) -> Option<Daemon> {
        let now = world.now_ms();
        match *self.daemons.of(world, at) {
            Daemon::Starting => {
                if look(world, at)?.has_backup_work() && self.bug != Some(DutyBug::KeepInterruptedBackups) {
                    record(world, at, BackupChange::Restarted);
                }
            }
            Daemon::Waiting { changes, until_ms }
                if now < until_ms && changes == world.machines[at].cluster_changes =>
            {
                return None;
            }
            Daemon::Waiting { .. } => {}
            Daemon::Saving { until_ms } if now < until_ms => return None,
            Daemon::Saving { .. } => self.end(world, at),
        }
        let view = look(world, at)?;
        let until_ms = view.backup_turn().map_or(u64::MAX, |turn| now + turn.delay_ms.min(PERIOD_MS));
        if now < until_ms {
            return Some(Daemon::Waiting { changes: world.machines[at].cluster_changes, until_ms });
        }
        self.for_request += usize::from(view.cluster_backup()?.requested);
        performs(world, at, SCHEDULED_BACKUPS, "begins a backup");
        record(world, at, BackupChange::Begin);
        Some(Daemon::Saving { until_ms: now + if self.is_calm { FAST_MS } else { self.rng.below(SLOW_MS) } })
    }

    fn end(&mut self, world: &mut World, at: usize) {
        if !self.is_calm && self.rng.chance(0.2) {
            return record(world, at, BackupChange::End(Err("the repository does not respond".into())));
        }
        self.saved_ms = Some(world.now_ms());
        record(world, at, BackupChange::End(Ok(Saved::new(&format!("{:08x}", world.now_ms()), 1, None))));
    }
}

impl Part for Backups {
    fn invariant(&self) -> &'static str {
        SCHEDULED_BACKUPS
    }

    fn set_up(&mut self, world: &mut World, at: usize) {
        let to = "s3:https://s3.example/backups".into();
        let policy = Some(ClusterBackupPolicy::new(to, "* * * * *".into(), Retention::of_last(3), true));
        record(world, at, BackupChange::Set { user: "ada".into(), policy });
    }

    fn step(&mut self, world: &mut World) {
        for at in running(world) {
            if let Some(next) = self.advance(world, at) {
                *self.daemons.of(world, at) = next;
            }
        }
    }

    fn disturb(&mut self, world: &mut World, at: usize, rng: &mut SimRng) {
        if rng.chance(0.1) {
            record(world, at, BackupChange::Request);
        }
    }

    fn calm(&mut self) {
        self.is_calm = true;
    }

    /// The repository must have a recent backup, and no peer may show one as requested or running.
    fn check_done(&mut self, world: &mut World) -> Result<(), String> {
        for at in honest(world) {
            let status = look(world, at).and_then(|view| view.cluster_backup());
            if status
                .as_ref()
                .is_none_or(|status| status.requested && shares_time(world) || status.running_on.is_some())
            {
                return Err(format!("a backup does not end: m{at} shows {status:?}"));
            }
        }
        if self.clocks_agree && self.saved_ms.is_none_or(|ms| ms + PERIOD_MS < world.now_ms()) {
            return Err(format!("the schedule is not followed: the last backup ended at {:?} ms", self.saved_ms));
        }
        Ok(())
    }

    fn add_work(&mut self, world: &mut World, at: usize) {
        self.for_request = 0;
        record(world, at, BackupChange::Request);
    }

    fn check_once(&self, world: &World) -> Result<(), String> {
        if !shares_time(world) {
            return Ok(());
        }
        once("a requested backup began", self.for_request)
    }
}
