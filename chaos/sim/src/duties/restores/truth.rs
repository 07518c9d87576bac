//! The data that the volumes really have, and the invariants that compare it with the tasks and the results.
//!
//! A restore cannot stop a task on a machine that it does not reach. Such a task keeps its volume's earlier data, and
//! the invariant leaves it out.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::api::ChangeState;
use rialto_protocol::base::ids::{AppId, ChangeId, ClaimId, VolumeId};
use rialto_protocol::model::restore::{Release, Restore};
use rialto_protocol::view::View;

use super::{APP, SERVICES, VOLUMES};
use crate::World;
use crate::executor::Container;
use crate::invariants::settles::{honest, look};
use crate::invariants::{ONE_MOMENT, RESTORES_END, RESTORES_TRUE};

/// One volume's content. It survives every crash.
#[derive(Default)]
pub(super) struct Data {
    moment: u64,
    /// The moment of each snapshot that keeps replaced data. The names sort by age.
    pub snapshots: BTreeMap<String, u64>,
}

/// The moments that a restore goes to, and comes from.
struct Begun {
    number: u64,
    chosen: u64,
    earlier: [u64; 3],
}

/// What no peer knows for certain.
#[derive(Default)]
pub(super) struct Truth {
    /// Whether a user has forced an end, or two users have begun restores without knowing of each other. Nothing is
    /// promised about the data until a later restore succeeds.
    pub is_waived: bool,
    namespace: &'static str,
    data: [Data; 3],
    /// The volumes in whose place a restore has created others. Their data no longer matters.
    given_up: BTreeSet<VolumeId>,
    /// When the data last changed, in ms.
    changed_ms: u64,
    begun: BTreeMap<ChangeId, Begun>,
    /// The last restore whose end was checked.
    judged: Option<ChangeId>,
    /// The highest number of a restore that has found the app stopped.
    stopped: Option<u64>,
    /// The machines that did not know of that restore at the last check.
    unaware: BTreeSet<usize>,
    /// The containers that a restore could not stop.
    unreached: BTreeSet<ClaimId>,
}

fn place_of(volume: &str) -> usize {
    VOLUMES.iter().position(|name| *name == volume).expect("a restore has only the app's volumes")
}

impl Truth {
    pub fn new(namespace: &'static str) -> Self {
        Self { namespace, ..Self::default() }
    }

    pub fn moments(&self) -> [u64; 3] {
        self.data.each_ref().map(|data| data.moment)
    }

    pub fn data(&self, volume: &str) -> &Data {
        &self.data[place_of(volume)]
    }

    /// Replaces a volume's data, and keeps the present data in a snapshot. Both happen at once.
    pub fn replace(&mut self, volume: &str, id: VolumeId, moment: u64, now_ms: u64) {
        if self.given_up.contains(&id) {
            return;
        }
        let data = &mut self.data[place_of(volume)];
        data.snapshots.insert(format!("kept-{now_ms:012}"), data.moment);
        data.moment = moment;
        self.changed_ms = now_ms;
    }

    /// Creates a volume in the place of `former`.
    pub fn create(&mut self, volume: &str, former: Option<VolumeId>, moment: u64, now_ms: u64) {
        self.given_up.extend(former);
        self.data[place_of(volume)] = Data { moment, snapshots: BTreeMap::new() };
        self.changed_ms = now_ms;
    }

    pub fn begun(&mut self, restore: &Restore, chosen: u64, replaces: Option<ChangeId>) {
        self.is_waived |= self.begun.values().any(|other| other.number >= restore.number);
        let earlier = replaces.and_then(|id| self.begun.get(&id)).map_or(self.moments(), |other| other.earlier);
        self.begun.insert(restore.id, Begun { number: restore.number, chosen, earlier });
    }

    /// Notes that the peer with this view has found the app stopped.
    pub fn found_stopped(&mut self, world: &World, view: &View<'_>, restore: &Restore) {
        let is_down = |at: usize| {
            view.machines()
                .iter()
                .any(|row| row.id == world.machines[at].id.hex() && matches!(row.state.as_str(), "down" | "left"))
        };
        let unreached: Vec<ClaimId> = self.tasks(world).filter(|(at, ..)| is_down(*at)).map(|(_, id, _)| id).collect();
        self.unreached.extend(unreached);
        self.stopped = self.stopped.max(Some(restore.number));
    }

    /// The app's containers, each with its machine.
    pub fn tasks<'w>(&self, world: &'w World) -> impl Iterator<Item = (usize, ClaimId, &'w Container)> {
        let machines = world.machines.iter().enumerate().filter(|(_, machine)| machine.belongs());
        let all = machines
            .flat_map(|(at, machine)| machine.executor.live.iter().map(move |(id, container)| (at, *id, container)));
        all.filter(move |(.., container)| self.is_app(&container.spec.task.app))
    }

    fn is_app(&self, app: &AppId) -> bool {
        app.name == APP && app.namespace == self.namespace
    }

    pub fn check(&mut self, world: &mut World) {
        let result = self.check_tasks(world);
        world.promises.judge(ONE_MOMENT, world.now_ms(), result);

        for at in Vec::from_iter(honest(world)) {
            let Some(view) = look(world, at).map(|view| view.in_namespace(self.namespace)) else { continue };
            let Some(restore) = view.restore_of(APP) else { continue };
            let wait = check_wait(&view, &restore);
            let end = self.check_end(world, &restore);
            world.promises.judge(RESTORES_END, world.now_ms(), wait);
            world.promises.judge(RESTORES_TRUE, world.now_ms(), end);
        }
    }

    fn check_tasks(&mut self, world: &World) -> Result<(), String> {
        // A container may have started just before its machine heard of the restore.
        let unaware = self.tasks(world).filter(|(at, ..)| self.unaware.contains(at));
        let unaware: Vec<ClaimId> = unaware.map(|(_, id, _)| id).collect();
        self.unreached.extend(unaware);

        let known = |at: usize| Some(look(world, at)?.in_namespace(self.namespace).restore_of(APP)?.number);
        self.unaware = (0..world.machines.len()).filter(|at| known(*at) < self.stopped).collect();

        let moments = self.moments();
        let is_mixed = moments != [moments[0]; 3] && !self.is_waived;
        let mut reached =
            self.tasks(world).filter(|(at, id, _)| !self.unaware.contains(at) && !self.unreached.contains(id));
        if is_mixed && let Some((at, _, container)) = reached.next() {
            return Err(format!("{} runs on m{at} with the moments {moments:?}", container.spec.task));
        }
        Ok(())
    }

    /// Checks the result of the newest restore when it first appears. The data of older ones may have changed since.
    fn check_end(&mut self, world: &World, restore: &Restore) -> Result<(), String> {
        let newest = self.begun.iter().max_by_key(|(id, begun)| (begun.number, **id));
        let (Some(end), Some((id, begun))) = (&restore.end, newest) else { return Ok(()) };
        if *id != restore.id || self.judged.replace(*id) == Some(*id) {
            return Ok(());
        }

        let moments = self.moments();
        let has_started = |service: &str| {
            let tasks =
                world.promises.history.all().filter(|(task, _)| self.is_app(&task.app) && task.service == service);
            tasks.flat_map(|(_, runs)| runs).any(|run| run.made_ms >= self.changed_ms)
        };
        let is_true = match (&restore.release, end.state) {
            (Some(Release::WentBack), _) => moments == begun.earlier,
            (_, ChangeState::Succeeded) => moments == [begun.chosen; 3] && SERVICES.into_iter().all(has_started),
            _ => return Ok(()),
        };

        if is_true && end.state == ChangeState::Succeeded {
            self.is_waived &= self.begun.values().filter(|other| other.number == begun.number).count() > 1;
        }
        match is_true || self.is_waived {
            true => Ok(()),
            false => Err(format!("the volumes had the moments {:?} and have {moments:?}: {restore:?}", begun.earlier)),
        }
    }
}

/// A restore must name a machine that is down and has the next volume.
fn check_wait(view: &View<'_>, restore: &Restore) -> Result<(), String> {
    let is_replacing = restore.holds_app() && restore.is_stopped && !restore.is_aborted;
    let next = restore.next_volume().filter(|volume| is_replacing && !volume.may_create);
    let Some(at) = next.and_then(|volume| view.volume(&volume.name, None).ok()).filter(|at| !at.reachable) else {
        return Ok(());
    };

    let wait = view.restore_wait(APP, restore);
    match wait.is_stalled && wait.text.contains(&at.machine) {
        true => Ok(()),
        false => Err(format!("{} is down, but the restore {}", at.machine, wait.text)),
    }
}
