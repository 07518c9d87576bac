//! P7: any surviving subset of machines keeps working. A probe submits one task to a survivor, and the task must run
//! before a deadline.

use rialto_protocol::base::ids::TaskId;
use rialto_protocol::model::Resources;
use rialto_protocol::model::app::{DEFAULT_CPU_MILLIS, DEFAULT_MEMORY_BYTES};
use rialto_protocol::view::TaskFilter;

use super::settles::look;
use crate::World;
use crate::executor::Phase;
use crate::machine::Machine;

/// A task that was submitted to a survivor.
#[derive(Clone, Debug)]
pub struct Probe {
    pub app: String,
    pub machine: usize,
    pub asked_ms: u64,
    pub due_ms: u64,
}

impl Probe {
    /// Whether the task runs, or has run, on a machine that is up.
    pub fn runs(&self, world: &World) -> bool {
        let is_it = |task: &TaskId| task.app.name == self.app;
        world
            .machines
            .iter()
            .any(|machine| machine.executor.live.values().any(|c| is_it(&c.spec.task) && c.phase == Phase::Running))
            || world
                .promises
                .history
                .all()
                .any(|(task, runs)| is_it(task) && runs.iter().any(|run| run.ended.is_some()))
    }

    /// Whether the task fits on no survivor. It must then wait, and the deadline does not apply.
    pub fn is_void(&self, world: &World) -> bool {
        let need = Resources::of(DEFAULT_CPU_MILLIS, DEFAULT_MEMORY_BYTES);
        let room = |(at, machine): (usize, &Machine)| {
            let takes_work = machine.serves() && machine.belongs() && !is_draining(world, at);
            takes_work && world.promises.capacity.has_room(at, &machine.capacity, &need)
        };
        !world.machines.iter().enumerate().any(room)
    }

    /// Whether the deadline has passed.
    pub fn is_overdue(&self, world: &World) -> bool {
        world.now_ms() >= self.due_ms
    }

    /// Describes the violation, with each machine's view of the steward and of the reason why the task is pending.
    pub fn complaint(&self, world: &World) -> String {
        let waited = self.due_ms - self.asked_ms;
        let opinion = |machine: &Machine| {
            let view = machine.brain.as_ref()?.view(machine.now(world.now_us));
            let steward = view.app(&self.app)?.steward.unwrap_or_else(|| "nobody".into());
            let filter = TaskFilter { app: Some(self.app.clone()), ..TaskFilter::default() };
            let rows = view.tasks(&filter).into_iter();
            let rows: Vec<String> =
                rows.map(|row| format!("{} {}", row.state, row.reason.unwrap_or_default())).collect();
            Some(format!("{}: {steward} {rows:?}", machine.name))
        };
        let opinions: Vec<String> = world.machines.iter().filter_map(opinion).collect();
        let Self { app, machine, .. } = self;
        format!(
            "{app} was submitted to m{machine} and is not running {waited} ms later; stewards: {}",
            opinions.join(", ")
        )
    }
}

/// Whether a machine is draining, in its own view.
fn is_draining(world: &World, at: usize) -> bool {
    let own = look(world, at).and_then(|view| view.machine(&world.machines[at].id.hex()));
    own.is_some_and(|(_, row)| row.state == "draining")
}
