//! A daemon's part in a restore. It takes one step at a time, and a restart makes it forget that step.

use std::collections::BTreeSet;

use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::{ChangeId, VolumeId};
use rialto_protocol::event::{ClientRequest, ServiceAction};
use rialto_protocol::model::restore::{EarlierData, Release, RestoreUpdate, VolumeRestore, Withdrawal};
use rialto_protocol::view::{RestoreDuty, RestoreStep, ResultWatch, View};

use super::{APP, Restores, VOLUMES, id_of, is_reachable};
use crate::World;
use crate::duties::DutyBug;
use crate::duties::daemons::performs;
use crate::invariants::RESTORES_END;

/// The tickets of the workers' requests start above this one.
const TICKET_BASE: u64 = 1 << 60;
/// A worker gives up on a request after this time, in ms.
const PATIENCE_MS: u64 = 10_000;
/// The longest duration of a transfer while faults occur, and its duration afterwards, in ms.
const SLOW_MS: u64 = 6_000;
const FAST_MS: u64 = 300;
/// The number of attempts after which a volume makes its restore go back.
const ATTEMPTS_MAX: u32 = 3;

/// A step that a daemon has begun.
pub(super) struct Job {
    duty: RestoreDuty,
    /// The request that must succeed first.
    ticket: Option<u64>,
    /// When the worker gives up on that request, or else when it continues, in ms.
    until_ms: u64,
    next: Next,
}

/// The rest of a step.
enum Next {
    Begin,
    /// Reading this moment, which takes time and changes nothing.
    Transfer(u64),
    /// Giving the volume this moment.
    Swap(u64),
    /// Noting that a new volume with this moment has taken the place of another.
    Created(Option<VolumeId>, u64),
    Record(RestoreUpdate),
    /// Recording that the app has been started.
    Release,
    Nothing,
}

/// What a worker does at once, and what it does afterwards.
type Act = (Option<ClientRequest>, Next);

impl Restores {
    /// Lets a daemon do the next thing that it can.
    pub(super) fn work(&mut self, world: &mut World, at: usize) {
        let Some(mut job) = self.daemons.of(world, at).take().or_else(|| self.find_job(world, at)) else { return };
        if !hear(world, &mut job) {
            return;
        }
        if job.ticket.is_some() || world.now_ms() < job.until_ms {
            *self.daemons.of(world, at) = Some(job);
            return;
        }

        let Some((request, next)) = self.act(world, at, &job.duty, job.next) else { return };
        performs(
            world,
            at,
            RESTORES_END,
            &format!("works on {:?} of restore {}", job.duty.step, job.duty.restore.number),
        );
        self.acts += 1;
        self.sent += 1;
        let ticket = request.is_some().then_some(TICKET_BASE + self.sent);
        let wait_ms = match next {
            Next::Swap(_) if self.is_calm => FAST_MS,
            Next::Swap(_) => self.rng.below(SLOW_MS),
            _ if ticket.is_some() => world.stretched(PATIENCE_MS),
            _ => 0,
        };
        request.into_iter().for_each(|request| world.submit(at, TICKET_BASE + self.sent, request));

        // A refusal arrives at once, and the workload would discard it before the next turn.
        let mut job = Job { duty: job.duty, ticket, until_ms: world.now_ms() + wait_ms, next };
        *self.daemons.of(world, at) = hear(world, &mut job).then_some(job);
    }

    fn find_job(&self, world: &World, at: usize) -> Option<Job> {
        let duty = self.view(world, at)?.restore_duties()?.into_iter().find(|duty| duty.app == APP)?;
        let has_forgotten = self.bug == Some(DutyBug::ForgetRestores) && world.machines[at].process > 1;
        (!has_forgotten).then_some(Job { duty, ticket: None, until_ms: 0, next: Next::Begin })
    }

    /// `None` ends the step.
    fn act(&mut self, world: &World, at: usize, duty: &RestoreDuty, next: Next) -> Option<Act> {
        let view = self.view(world, at)?;
        let restore = view.restore_of(APP).filter(|now| now.id == duty.restore.id && now.end.is_none())?;
        match next {
            Next::Begin => self.begin_step(world, &view, duty),
            Next::Transfer(moment) => Some((None, Next::Swap(moment))),
            Next::Swap(moment) => match &duty.step {
                RestoreStep::Replace(name) => self.swap_in(world, &view, duty, restore.volume(name)?, moment),
                RestoreStep::Return(name) => {
                    if self.bug != Some(DutyBug::SkipReturns) {
                        self.truth.replace(name, id_of(&view, name)?, moment, world.now_ms());
                    }
                    Some((None, Next::Record(RestoreUpdate::Returned { volume: name.clone() })))
                }
                _ => None,
            },
            Next::Created(former, moment) => {
                let RestoreStep::Replace(name) = &duty.step else { return None };
                self.truth.create(name, former, moment, world.now_ms());
                self.record(duty, RestoreUpdate::Replaced { volume: name.clone(), kept: None })
            }
            Next::Record(update) => self.record(duty, update),
            Next::Release => {
                let change = Some(restore.start_id()).filter(|change| view.has_change(APP, change));
                self.record(duty, RestoreUpdate::Release(Release::Started(change)))
            }
            Next::Nothing => None,
        }
    }

    fn record(&self, duty: &RestoreDuty, update: RestoreUpdate) -> Option<Act> {
        Some((Some(self.update(duty.restore.id, update)), Next::Nothing))
    }

    fn begin_step(&mut self, world: &World, view: &View<'_>, duty: &RestoreDuty) -> Option<Act> {
        let restore = &duty.restore;
        let change = restore.change_id(ChangeId(self.rng.bytes()));
        let start = ServiceAction::Start { service: None };
        match &duty.step {
            RestoreStep::Define => unreachable!("no restore here reads a backup of the whole app"),
            RestoreStep::Stop => {
                Some((Some(self.services(change, ServiceAction::Stop { service: None })), Next::Nothing))
            }
            RestoreStep::ConfirmStop => {
                self.truth.found_stopped(world, view, restore);
                self.record(duty, RestoreUpdate::Stopped)
            }
            RestoreStep::Replace(name) => self.attempt(world, view, duty, restore.volume(name)?),
            RestoreStep::Abort(name) => self.abort(duty, name, None),
            RestoreStep::Return(name) => self.give_back(world, view, duty, restore.volume(name)?),
            RestoreStep::Start => Some((Some(self.services(restore.start_id(), start)), Next::Release)),
            RestoreStep::Resume => {
                Some((Some(self.services(change, start)), Next::Record(RestoreUpdate::Release(Release::WentBack))))
            }
            RestoreStep::Judge(change) => {
                self.record(duty, RestoreUpdate::End(view.judge_restore(APP, change, &mut ResultWatch::default())?))
            }
        }
    }

    fn earlier_data(&self, view: &View<'_>, volume: &VolumeRestore) -> EarlierData {
        let snapshots: Vec<String> = self.truth.data(&volume.name).snapshots.keys().cloned().collect();
        volume.earlier_data(id_of(view, &volume.name), &snapshots)
    }

    fn kept(&self, view: &View<'_>, volume: &VolumeRestore) -> Option<String> {
        if let EarlierData::InSnapshot(kept) = self.earlier_data(view, volume) { Some(kept) } else { None }
    }

    fn is_in_use(&self, world: &World, view: &View<'_>, volume: &str) -> bool {
        let Some(at) = view.volume(volume, None).ok().filter(|at| at.reachable) else { return false };
        self.truth.tasks(world).any(|(.., task)| task.spec.volumes.values().any(|id| *id == at.volume.id))
    }

    fn attempt(&self, world: &World, view: &View<'_>, duty: &RestoreDuty, volume: &VolumeRestore) -> Option<Act> {
        if volume.attempts >= ATTEMPTS_MAX || !volume.may_create && !is_reachable(view, &volume.name) {
            let reason = format!("cannot replace {}", volume.name);
            return self.abort(duty, &volume.name, Some(Withdrawal { code: Some(ErrorCode::Unreachable), reason }));
        }
        if self.is_in_use(world, view, &volume.name) {
            return None;
        }

        let snapshots: BTreeSet<String> = self.truth.data(&volume.name).snapshots.keys().cloned().collect();
        let present = id_of(view, &volume.name);
        let attempt =
            RestoreUpdate::Attempt { volume: volume.name.clone(), present, snapshots, kept: self.kept(view, volume) };
        Some((Some(self.update(duty.restore.id, attempt)), Next::Transfer(volume.from.parse().ok()?)))
    }

    fn swap_in(
        &mut self,
        world: &World,
        view: &View<'_>,
        duty: &RestoreDuty,
        volume: &VolumeRestore,
        moment: u64,
    ) -> Option<Act> {
        let name = volume.name.as_str();
        if self.unreadable == Some(name) || !self.is_calm && self.rng.chance(0.25) {
            return self.record(duty, RestoreUpdate::Obstacle("the repository does not respond".into()));
        }

        let present = id_of(view, name);
        if !is_reachable(view, name) {
            let id = VolumeId(self.rng.bytes());
            let creation = ClientRequest::VolumeRestored { scope: self.scope(), name: name.into(), id };
            return volume.may_create.then_some((Some(creation), Next::Created(present, moment)));
        }

        let is_skipped =
            self.bug == Some(DutyBug::SkipTransfers) || self.bug == Some(DutyBug::SkipLastVolume) && name == VOLUMES[2];
        if !is_skipped {
            self.truth.replace(name, present?, moment, world.now_ms());
        }
        Some((None, Next::Record(RestoreUpdate::Replaced { volume: name.into(), kept: self.kept(view, volume) })))
    }

    fn abort(&self, duty: &RestoreDuty, volume: &str, failure: Option<Withdrawal>) -> Option<Act> {
        self.record(duty, RestoreUpdate::Abort { volume: volume.into(), failure, is_unchanged: false })
    }

    fn give_back(&self, world: &World, view: &View<'_>, duty: &RestoreDuty, volume: &VolumeRestore) -> Option<Act> {
        let name = volume.name.clone();
        let snapshots = &self.truth.data(&name).snapshots;
        let kept = match self.earlier_data(view, volume) {
            EarlierData::InPlace => return self.record(duty, RestoreUpdate::Returned { volume: name }),
            EarlierData::InSnapshot(kept) if is_reachable(view, &name) && snapshots.contains_key(&kept) => kept,
            _ => return self.record(duty, RestoreUpdate::Obstacle("its earlier data is gone".into())),
        };
        if self.is_in_use(world, view, &name) {
            return None;
        }

        let moment = snapshots[&kept];
        Some((
            Some(self.update(duty.restore.id, RestoreUpdate::Returning { volume: name, kept })),
            Next::Transfer(moment),
        ))
    }
}

/// Takes the response to a job's request, if it has come. Returns whether the job continues.
fn hear(world: &mut World, job: &mut Job) -> bool {
    let Some(ticket) = job.ticket else { return true };
    let place = world.answers.iter().position(|response| response.ticket == ticket);
    let Some(response) = place.and_then(|place| world.answers.remove(place)) else {
        return world.now_ms() < job.until_ms;
    };

    world
        .trace
        .line(world.now_us, || format!("duty: m{} responds about {APP}: {:?}", response.machine, response.reply));
    job.ticket = None;
    job.until_ms = 0;
    response.reply.is_ok()
}
