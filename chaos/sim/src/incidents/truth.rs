//! What has really happened: the life of each container, and the time of the faults. Nothing here reads a ledger.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::{ClaimId, TaskId};
use rialto_protocol::model::Health;

use super::releases::{VERSION, is_sound_server};
use crate::executor::{Container, Phase};
use crate::world::World;

/// The interval between observations, in ms. No container lives for a shorter time, unless it is stopped.
pub(super) const TICK_MS: u64 = 5;
/// After the faults end, all peers agree on the state of the cluster within this many ms.
pub(super) const AFTERMATH_MS: u64 = 25_000;

/// One container. Times are simulated, in ms.
#[derive(Clone, Debug)]
pub(super) struct Task {
    pub id: TaskId,
    pub claim: ClaimId,
    pub machine: usize,
    pub version: String,
    /// See [`is_sound_server`].
    pub is_sound: bool,
    /// Whether it is ready as soon as it runs, because nothing checks it.
    is_unchecked: bool,
    pub made_ms: u64,
    /// When it became ready, and when it ceased to be. No task of an incident becomes ready twice.
    pub ready_ms: Option<u64>,
    pub unready_ms: Option<u64>,
    /// When Rialto signalled it.
    pub stopped_ms: Option<u64>,
    pub is_gone: bool,
    /// Whether it has ended by itself with code 0.
    pub has_succeeded: bool,
}

impl Task {
    fn new(claim: ClaimId, machine: usize, container: &Container, now_ms: u64) -> Self {
        Self {
            id: container.spec.task.clone(),
            claim,
            machine,
            version: container.spec.environment.get(VERSION).cloned().unwrap_or_default(),
            is_sound: is_sound_server(&container.spec),
            is_unchecked: container.health == Health::None,
            made_ms: now_ms,
            ready_ms: None,
            unready_ms: None,
            stopped_ms: None,
            is_gone: false,
            has_succeeded: false,
        }
    }

    pub fn slot(&self) -> u32 {
        self.id.slot.parse().unwrap_or(0)
    }

    /// Whether it serves now, and will go on if it is left alone.
    pub fn works(&self) -> bool {
        self.is_sound && self.ready_ms.is_some() && self.unready_ms.is_none()
    }

    /// Whether it has been ready for `duration_ms` without a break, and still was at `since_ms` or later.
    pub fn was_ready(&self, duration_ms: u64, since_ms: u64, now_ms: u64) -> bool {
        let until_ms = self.unready_ms.unwrap_or(now_ms);
        self.ready_ms.is_some_and(|ready_ms| ready_ms + duration_ms <= until_ms && since_ms <= until_ms)
    }

    fn follow(&mut self, container: &Container, now_ms: u64) {
        if container.phase == Phase::Running && container.health.serves() {
            self.ready_ms.get_or_insert(now_ms);
        } else if self.ready_ms.is_some() {
            self.unready_ms.get_or_insert(now_ms);
        }

        if container.phase == Phase::Stopping {
            self.stopped_ms.get_or_insert(now_ms);
        }
    }

    fn end(&mut self, world: &World) {
        let now_ms = world.now_ms();
        let history = &world.promises.history;
        let run = history.of(&self.id).iter().rfind(|run| run.claim == self.claim);

        // A task can be signalled and end, or run and crash, between two observations.
        if run.is_some_and(|run| history.was_interrupted(run)) {
            self.stopped_ms.get_or_insert(now_ms);
        }
        if self.is_unchecked && self.stopped_ms.is_none() {
            self.ready_ms.get_or_insert(now_ms);
        }

        self.unready_ms.get_or_insert(now_ms);
        self.has_succeeded = run.is_some_and(|run| matches!(run.ended, Some((_, Some(0)))));
        self.is_gone = true;
    }
}

/// The tasks to which something has happened since the last observation, by their positions in [`Truth::tasks`].
#[derive(Debug, Default)]
pub(super) struct News {
    pub made: Vec<usize>,
    pub stopped: Vec<usize>,
}

#[derive(Debug, Default)]
pub(super) struct Truth {
    /// Every container so far, oldest first.
    pub tasks: Vec<Task>,
    /// The position of each container that still exists.
    live: BTreeMap<ClaimId, usize>,
    /// Whether any fault has been injected.
    pub has_faults: bool,
    /// When the last fault ended, once they all have.
    pub healed_ms: Option<u64>,
}

impl Truth {
    /// Brings the tasks up to date with the executors.
    pub fn observe(&mut self, world: &World) -> News {
        let now_ms = world.now_ms();
        let mut news = News::default();

        for (at, machine) in world.machines.iter().enumerate() {
            for (claim, container) in &machine.executor.live {
                self.live.entry(*claim).or_insert_with(|| {
                    news.made.push(self.tasks.len());
                    self.tasks.push(Task::new(*claim, at, container, now_ms));
                    self.tasks.len() - 1
                });
            }
        }

        self.live.retain(|claim, position| {
            let task = &mut self.tasks[*position];
            let was_stopped = task.stopped_ms.is_some();
            match world.machines[task.machine].executor.live.get(claim) {
                Some(container) => task.follow(container, now_ms),
                None => task.end(world),
            }

            if !was_stopped && task.stopped_ms.is_some() {
                news.stopped.push(*position);
            }
            !task.is_gone
        });
        news
    }

    pub fn tasks_of<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Task> {
        self.tasks.iter().filter(move |task| task.id.service == service)
    }

    /// Whether no fault can have influenced a peer since this time. The views then lag by milliseconds at most.
    pub fn is_calm_since(&self, ms: u64) -> bool {
        !self.has_faults || self.healed_ms.is_some_and(|healed_ms| healed_ms + AFTERMATH_MS <= ms)
    }
}
