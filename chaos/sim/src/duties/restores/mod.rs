//! The restores of one app with three volumes, and the users who disturb them.
//!
//! - `worker`: the steps that each daemon takes.
//! - `truth`: the data that the volumes really have, and the invariants about it.

mod truth;
mod worker;

use rialto_protocol::api::ChangeState;
use rialto_protocol::base::ids::{ChangeId, VolumeId};
use rialto_protocol::event::{ClientRequest, RestoreChange, ServiceAction};
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::restore::{Release, Restore, RestoreSource, RestoreUpdate, VolumeRestore, Withdrawal};
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::view::View;

use super::daemons::{Daemons, running};
use super::{DutyBug, IGNORED, Part};
use crate::invariants::RESTORES_END;
use crate::invariants::settles::{honest, look};
use crate::oracle::AppEdit;
use crate::tenants::scoped;
use crate::test_cluster::service;
use crate::{SimRng, World};
use truth::Truth;
use worker::Job;

pub const APP: &str = "restored";
/// The volumes in the order of their restore. Each has a service of its own, so they can be on different machines.
pub const VOLUMES: [&str; 3] = ["restored/a", "restored/b", "restored/c"];
const SERVICES: [&str; 3] = ["a", "b", "c"];

/// What a user asks a peer for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UserAction {
    /// A restore to a new moment, which takes the place of an unfinished one.
    Restore,
    Cancel,
    /// The end of the restore, whatever data the volumes have.
    Force,
    Deploy,
    Start,
}

/// The driver of an app's restores.
pub struct Restores {
    /// The volume whose backups cannot be read.
    pub unreadable: Option<&'static str>,
    /// The number of acts of all workers. A daemon can be killed between any two.
    pub acts: usize,
    namespace: &'static str,
    /// The reservation of each task, in millicores.
    cpu_millis: u64,
    daemons: Daemons<Option<Job>>,
    truth: Truth,
    /// The number of the workers' requests.
    sent: u64,
    /// The moment that the last request for a restore has chosen. The volumes begin with moment 0.
    chosen: u64,
    is_calm: bool,
    rng: SimRng,
    bug: Option<DutyBug>,
}

fn id_of(view: &View<'_>, volume: &str) -> Option<VolumeId> {
    view.volume(volume, None).ok().map(|at| at.volume.id)
}

/// Whether a volume exists on a machine that is up.
fn is_reachable(view: &View<'_>, volume: &str) -> bool {
    view.volume(volume, None).is_ok_and(|at| at.reachable)
}

/// Whether the machines of all volumes can run their tasks.
fn can_run(view: &View<'_>) -> bool {
    let machines = view.machines();
    let is_alive = |id: String| machines.iter().any(|row| row.id == id && row.state == "alive");
    VOLUMES.iter().all(|name| view.volume(name, None).is_ok_and(|at| is_alive(at.owner.hex())))
}

impl Restores {
    /// A driver whose transfers are short and do not fail at random.
    pub fn new(seed: u64, namespace: &'static str, cpu_millis: u64, bug: Option<DutyBug>) -> Self {
        Self {
            unreadable: None,
            acts: 0,
            namespace,
            cpu_millis,
            daemons: Daemons::default(),
            truth: Truth::new(namespace),
            sent: 0,
            chosen: 0,
            is_calm: true,
            rng: SimRng::new(seed, "app restores"),
            bug,
        }
    }

    pub(super) fn for_workload(seed: u64, bug: Option<DutyBug>) -> Self {
        Self { is_calm: false, ..Self::new(seed, super::NAMESPACE, 10, bug) }
    }

    /// The moment whose data each volume has. The nth request for a restore chooses moment n.
    pub fn moments(&self) -> [u64; 3] {
        self.truth.moments()
    }

    /// Lets each running daemon act once, and checks the invariants.
    pub fn drive(&mut self, world: &mut World) {
        self.truth.check(world);
        running(world).into_iter().for_each(|at| self.work(world, at));
        self.truth.check(world);
    }

    /// Sends a user's request to a peer, which may refuse it.
    pub fn ask(&mut self, world: &mut World, at: usize, action: UserAction) {
        if !world.machines[at].answers() {
            return;
        }

        let Some(view) = self.view(world, at) else { return };
        let holding = view.restore_of(APP).filter(|restore| restore.holds_app()).map(|restore| restore.id);
        let change = ChangeId(self.rng.bytes());
        world.trace.line(world.now_us, || format!("duty: a user asks m{at} for {action:?} of {APP}"));

        let request = match (action, holding) {
            (UserAction::Restore, _) => return self.begin(world, at, change, holding),
            (UserAction::Deploy, _) => scoped(self.namespace, AppEdit::Deploy(self.spec()).request(change, APP)).into(),
            (UserAction::Start, _) => self.services(change, ServiceAction::Start { service: None }),
            (UserAction::Cancel | UserAction::Force, None) => return,
            (UserAction::Cancel, Some(id)) => {
                self.update(id, RestoreUpdate::Withdraw(Withdrawal { code: None, reason: "bob cancelled it".into() }))
            }
            (UserAction::Force, Some(id)) => {
                self.truth.is_waived = true;
                self.update(id, RestoreUpdate::Release(Release::Forced("bob".into())))
            }
        };
        world.submit(at, IGNORED, request);
    }

    /// # Errors
    ///
    /// Fails unless all members show the same end, and the app runs. An app whose machines are gone cannot start.
    pub fn check_ended(&self, world: &World) -> Result<(), String> {
        let mut ends = Vec::new();
        for (at, view) in honest(world).filter_map(|at| Some((at, self.view(world, at)?))) {
            let restore = view.restore_of(APP);
            ends.push(restore.as_ref().map(|restore| (restore.id, restore.end.clone())));
            let Some(restore) = restore else { continue };

            if restore.holds_app() || restore.end.is_none() && can_run(&view) {
                return Err(format!("at m{at}, the restore {}: {restore:?}", view.restore_wait(APP, &restore).text));
            }
            if self.truth.tasks(world).count() != SERVICES.len() && can_run(&view) && !self.truth.is_waived {
                return Err(format!("the app does not run after its restore: {restore:?}"));
            }
        }
        ends.dedup();
        if ends.len() > 1 { Err(format!("the members show different ends: {ends:?}")) } else { Ok(()) }
    }

    fn begin(&mut self, world: &mut World, at: usize, id: ChangeId, replaces: Option<ChangeId>) {
        let Some(view) = self.view(world, at) else { return };
        self.chosen += 1;
        let from = self.chosen.to_string();
        let volumes = VOLUMES.map(|name| VolumeRestore {
            name: name.into(),
            from: from.clone(),
            former: id_of(&view, name),
            may_create: !is_reachable(&view, name),
            may_discard: !is_reachable(&view, name),
            ..VolumeRestore::default()
        });

        let source = RestoreSource { from, ..RestoreSource::default() };
        let restore = Box::new(Restore::new(id, "ada", Role::Admin, source, volumes.into()));
        world.submit(at, IGNORED, self.change(RestoreChange::Begin { restore, replaces }));

        let known = self.view(world, at).and_then(|view| view.restore_of(APP));
        if let Some(restore) = known.filter(|restore| restore.id == id) {
            self.truth.begun(&restore, self.chosen, replaces);
        }
    }

    fn spec(&self) -> AppSpec {
        let services = SERVICES.map(|name| {
            let mut spec = service(1, self.cpu_millis);
            let volume = Some(Named::Own(name.into()));
            let mount = VolumeMount { path: "/srv".into(), name: volume, read_only: false, no_copy: false };
            spec.container.mounts.volumes.push(mount);
            (name.to_string(), spec)
        });
        AppSpec { services: services.into(), ..AppSpec::default() }
    }

    fn view<'w>(&self, world: &'w World, at: usize) -> Option<View<'w>> {
        look(world, at).map(|view| view.in_namespace(self.namespace))
    }

    fn scope(&self) -> Scope {
        Scope::new(self.namespace, "ada", Role::Admin)
    }

    fn services(&self, change: ChangeId, action: ServiceAction) -> ClientRequest {
        ClientRequest::Services { scope: self.scope(), change, app: APP.into(), action }
    }

    fn change(&self, change: RestoreChange) -> ClientRequest {
        ClientRequest::Restore { namespace: self.namespace.into(), app: APP.into(), change }
    }

    fn update(&self, id: ChangeId, update: RestoreUpdate) -> ClientRequest {
        self.change(RestoreChange::Update { id, update })
    }

    /// Whether a restore says that it is stalled, and a volume or its earlier data is lost. Only a user can help then.
    fn needs_user(&self, world: &World, at: usize) -> bool {
        let Some(view) = self.view(world, at) else { return false };
        let Some(restore) = view.restore_of(APP).filter(|restore| restore.holds_app()) else { return false };
        let is_lost = |volume: &VolumeRestore| {
            let is_gone = !is_reachable(&view, &volume.name);
            let is_another = id_of(&view, &volume.name) != volume.former;
            is_gone && !volume.may_create || restore.is_aborted && (is_gone || is_another || volume.may_discard)
        };
        view.restore_wait(APP, &restore).is_stalled && restore.volumes.iter().any(is_lost)
    }
}

impl Part for Restores {
    fn invariant(&self) -> &'static str {
        RESTORES_END
    }

    fn set_up(&mut self, world: &mut World, at: usize) {
        self.ask(world, at, UserAction::Deploy);
    }

    fn step(&mut self, world: &mut World) {
        self.drive(world);

        // The user does not wait until the other duties have been checked.
        let first = honest(world).next();
        if let Some(at) = first.filter(|at| self.is_calm && self.needs_user(world, *at)) {
            self.ask(world, at, UserAction::Restore);
        }
    }

    fn disturb(&mut self, world: &mut World, at: usize, rng: &mut SimRng) {
        // Most restores must get far, and a forced end waives the invariants.
        let is_busy =
            self.view(world, at).and_then(|view| view.restore_of(APP)).is_some_and(|restore| restore.end.is_none());
        let action = match rng.below(200) {
            0 => UserAction::Force,
            1..=4 => UserAction::Restore,
            5..=10 => UserAction::Cancel,
            11..=20 => UserAction::Deploy,
            21..=30 => UserAction::Start,
            31..=70 if !is_busy => UserAction::Restore,
            _ => return,
        };
        self.ask(world, at, action);
    }

    fn calm(&mut self) {
        self.is_calm = true;
    }

    fn check_done(&mut self, world: &mut World) -> Result<(), String> {
        self.check_ended(world)
    }

    fn add_work(&mut self, world: &mut World, at: usize) {
        self.ask(world, at, UserAction::Restore);
    }

    fn check_once(&self, world: &World) -> Result<(), String> {
        let Some(view) = honest(world).find_map(|at| self.view(world, at)) else { return Ok(()) };
        let restore = view.restore_of(APP).ok_or("no restore has begun")?;
        let has_succeeded = restore.end.as_ref().is_some_and(|end| end.state == ChangeState::Succeeded);
        let is_once = restore.volumes.iter().all(|volume| volume.attempts == 1);
        match self.moments() == [self.chosen; 3] && is_once && (has_succeeded || !can_run(&view)) {
            true => Ok(()),
            false => Err(format!("without any fault, the volumes have the moments {:?}: {restore:?}", self.moments())),
        }
    }

    fn tear_down(&mut self, world: &mut World, at: usize) {
        super::set_app(world, at, APP, None);
    }
}
