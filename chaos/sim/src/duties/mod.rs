//! The daemons' background work, as a part of the random workload. Its faults appear in combination, so a seed has all
//! duties or none.
//!
//! Each submodule plays the daemon and the outside world for one duty, around the product's own decisions. The stories use
//! the same drivers. The duties run throughout the faults. In the settled cluster, each must first catch up without help.
//! It then gets one new piece of work, and must do that exactly once.

mod backups;
pub mod certificates;
mod daemons;
mod drills;
pub mod followed_images;
pub mod images;
pub mod notifications;
pub mod restores;
pub mod runs;
pub mod sources;

use std::ops::RangeInclusive;

use rialto_protocol::FORGET_AFTER_MS;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::ConfinementBug;
use rialto_protocol::model::{AppSpec, Executor};

use crate::invariants::settles::{honest, look};
use crate::oracle::AppEdit;
use crate::routes::set_domains;
use crate::tenants::scoped;
use crate::{Outcome, Settings, SimRng, World};

/// The namespace of the duties' apps. The oracle of the default namespace does not know them.
pub(crate) const NAMESPACE: &str = "duties";
/// A seed has duties if its remainder by the period is in the range. A fixed rule leaves the seeds that the tests name as
/// they are. The period has no common factor with those of the cluster's size and of clones.
const SEED_PERIOD: u64 = 25;
const SEED_REMAINDERS: RangeInclusive<u64> = 13..=18;
/// The ticket of requests whose response is ignored.
const IGNORED: u64 = u64::MAX;
/// The interval between two steps in a cluster without faults, in ms.
const STEP_MS: u64 = 500;
/// The time in which a change reaches all peers of such a cluster, in ms.
const SPREAD_MS: u64 = 3_000;
/// The time in which new work is done, and the time afterwards in which it must not be repeated, in ms. The latter exceeds
/// the least interval between two notifications.
const DONE_MS: u64 = 90_000;
/// The least time for which a duty is watched, in ms. The wait for another duty can outlast its deadline, and a single look
/// would then take a scheduled drill that has just begun for one that never ends.
const TURN_MS: u64 = 5_000;
const REPEATED_MS: u64 = 18_000;
/// The time in which the tasks of removed apps end, in ms.
const REMOVED_MS: u64 = 10_000;
/// The largest difference between two peers' cluster times that counts as agreement, in ms.
const SHARED_TIME_MS: u64 = 60_000;

/// A bug in a daemon's part of a duty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DutyBug {
    /// A sender takes a failed delivery for a successful one.
    DropNotifications,
    /// A follower deploys the files of the commit before the one that it has fetched.
    DeployStaleFiles,
    /// A machine orders a certificate and does not store it.
    DropCertificates,
    /// A daemon does not report that its restart has interrupted a backup.
    KeepInterruptedBackups,
    /// A daemon does not remove the copies of drills.
    LeaveDrillCopies,
    /// A machine records a copy of an image that it has not fetched.
    FakeCopies,
    /// The lookups of confined runs never reach their holders.
    DropLookups,
    /// A follower of an image does not deploy the digest that it has found.
    SkipNewDigests,
    /// A daemon records the last volume of a restore as replaced, and leaves its data.
    SkipLastVolume,
    /// It does so with every volume.
    SkipTransfers,
    /// A daemon records that a volume has its earlier data again, and leaves the restored data.
    SkipReturns,
    /// A daemon that has restarted takes no steps of restores.
    ForgetRestores,
    /// A bug in the brain's confinement.
    Confinement(ConfinementBug),
}

/// Like [`run`](crate::run()), with a bug in the seeds that have duties.
pub fn run_with(settings: &Settings, bug: DutyBug) -> Outcome {
    crate::run::run_seed(settings, Some(bug))
}

/// One duty's part in a run. `at` is a machine that takes a user's requests.
trait Part {
    /// The invariant that the checks belong to.
    fn invariant(&self) -> &'static str;
    /// Enables the feature.
    fn set_up(&mut self, _world: &mut World, _at: usize) {}
    /// Does what the running daemons do.
    fn step(&mut self, world: &mut World);
    /// May change something at random while faults occur.
    fn disturb(&mut self, world: &mut World, at: usize, rng: &mut SimRng);
    /// Ends the faults of the outside world.
    fn calm(&mut self) {}
    /// How long the faults can make the duty wait after their end, in ms.
    fn longest_delay_ms(&self) -> u64 {
        60_000
    }

    /// A delay from the time of the faults that has only begun after the first check, in ms.
    fn remaining_delay_ms(&self) -> u64 {
        0
    }
    /// Fails while some work is not done.
    fn check_done(&mut self, world: &mut World) -> Result<(), String>;
    /// Adds one piece of work.
    fn add_work(&mut self, world: &mut World, at: usize);
    /// Fails unless that work was done exactly once.
    fn check_once(&self, world: &World) -> Result<(), String>;
    /// Removes what would disturb the later phases.
    fn tear_down(&mut self, _world: &mut World, _at: usize) {}
}

/// The duties of one run.
pub(crate) struct Duties {
    rng: SimRng,
    parts: Vec<Box<dyn Part>>,
    /// Whether the peers confine all short work that allows it.
    pub confines: bool,
}

impl Duties {
    /// Returns the duties of a seed, if it has any, and equips the machines for them.
    pub fn draw(seed: u64, world: &mut World, clocks_agree: bool, bug: Option<DutyBug>) -> Option<Self> {
        if !SEED_REMAINDERS.contains(&(seed % SEED_PERIOD)) {
            return None;
        }
        // Only such machines store images.
        world.machines.iter_mut().for_each(|machine| machine.described_executor = Executor::Container);
        let mut rng = SimRng::new(seed, "duties");
        let mut parts: Vec<Box<dyn Part>> = vec![
            Box::new(notifications::Notifications::new(world, bug)),
            Box::new(sources::Sources::new(seed, NAMESPACE, sources::Content::Good, bug)),
            Box::new(certificates::Certificates::for_workload(clocks_agree, bug)),
            Box::new(backups::Backups::new(seed, clocks_agree, bug)),
            Box::new(images::Images::new(bug)),
            Box::new(drills::Drills::new(seed, clocks_agree, bug)),
            Box::new(followed_images::FollowedImages::new(NAMESPACE, bug)),
            Box::new(restores::Restores::for_workload(seed, bug)),
        ];
        let confines = rng.chance(0.5);
        if confines {
            let keeps_runs = clocks_agree && world.forget_after_ms == FORGET_AFTER_MS;
            parts.push(Box::new(runs::ConfinedRuns::new(seed, keeps_runs, bug)));
        }
        Some(Self { rng, parts, confines })
    }

    /// Enables all features in a cluster that has just formed. `at` must stay honest, or it could revoke them.
    pub fn set_up(&mut self, world: &mut World, at: usize) {
        world.call(at, set_domains(NAMESPACE, &certificates::DOMAINS));
        self.parts.iter_mut().for_each(|part| part.set_up(world, at));
        self.pass(world, SPREAD_MS);
    }

    pub fn step(&mut self, world: &mut World) {
        self.parts.iter_mut().for_each(|part| part.step(world));
    }

    pub fn disturb(&mut self, world: &mut World) {
        let Some(at) = self.any_machine(world) else { return };
        self.parts.iter_mut().for_each(|part| part.disturb(world, at, &mut self.rng));
    }

    pub fn calm(&mut self) {
        self.parts.iter_mut().for_each(|part| part.calm());
    }

    /// Checks the duties in a settled cluster, and ends them.
    pub fn check(mut self, world: &mut World) {
        self.wait_until_done(world, |part| part.longest_delay_ms());
        let Some(at) = self.any_machine(world) else { return };
        if !world.promises.is_kept() {
            return;
        }
        world.trace.line(world.now_us, || "** each duty gets new work".into());
        self.parts.iter_mut().for_each(|part| part.add_work(world, at));
        self.wait_until_done(world, |part| part.remaining_delay_ms());
        self.pass(world, REPEATED_MS);
        if !world.promises.is_kept() {
            return;
        }
        for mut part in std::mem::take(&mut self.parts) {
            let result = part.check_once(world);
            world.promises.judge(part.invariant(), world.now_ms(), result);
            part.tear_down(world, at);
        }
        self.pass(world, REMOVED_MS);
    }

    fn wait_until_done(&mut self, world: &mut World, extra_ms: fn(&dyn Part) -> u64) {
        let until_ms = world.now_ms() + world.stretched(DONE_MS);
        for number in 0..self.parts.len() {
            let earliest_ms = world.now_ms() + world.stretched(TURN_MS);
            while world.promises.is_kept()
                && let Err(text) = self.parts[number].check_done(world)
            {
                let deadline_ms = earliest_ms.max(until_ms + extra_ms(&*self.parts[number]));
                if world.now_ms() >= deadline_ms {
                    world.promises.broken(self.parts[number].invariant(), world.now_ms(), text);
                }
                self.pass(world, STEP_MS);
            }
        }
    }

    /// Lets the cluster and its duties do what takes `ms` on a LAN.
    fn pass(&mut self, world: &mut World, ms: u64) {
        for _ in 0..world.stretched(ms) / STEP_MS {
            world.run_until(world.now_ms() + STEP_MS);
            self.step(world);
            world.answers.retain(|answer| answer.ticket != IGNORED);
        }
    }

    fn any_machine(&mut self, world: &World) -> Option<usize> {
        self.rng.pick(&Vec::from_iter(honest(world))).copied()
    }
}

/// Deploys an app of [`NAMESPACE`], or removes it.
fn set_app(world: &mut World, at: usize, app: &str, spec: Option<AppSpec>) {
    let change = ChangeId(SimRng::new(world.now_us, app).bytes());
    let edit = spec.map_or(AppEdit::Remove, AppEdit::Deploy);
    world.ask(at, IGNORED, scoped(NAMESPACE, edit.request(change, app)));
}

/// Whether the members agree on the cluster's time, which needs a group of equal clocks. The rankings for backups and for
/// orders depend on that time. Without agreement, they can choose several peers or none.
fn shares_time(world: &World) -> bool {
    let times = || honest(world).filter_map(|at| look(world, at)).map(|view| view.cluster_time());
    times().max().zip(times().min()).is_none_or(|(latest, earliest)| latest - earliest <= SHARED_TIME_MS)
}

/// Fails unless `count` is one. `what` is a clause.
fn once(what: &str, count: usize) -> Result<(), String> {
    if count == 1 { Ok(()) } else { Err(format!("without any fault, {what} {count} times")) }
}
