//! What the name of a slot says about its task.

use crate::base::ids::TaskId;
use crate::model::schedule::instant_of;

/// Splits a slot name into its run and its one-based index. The run is `None` for the service's own slots, and the
/// index is 0 if the name has none.
pub fn parts(slot: &str) -> (Option<&str>, u32) {
    if let Ok(index) = slot.parse::<u32>() {
        return (None, index);
    }
    let (run, index) = slot.rsplit_once('-').unwrap_or((slot, "1"));
    if is_run(run) { (Some(run), index.parse().unwrap_or(1)) } else { (None, 0) }
}

/// Whether this is the name of a scheduled or a requested run.
fn is_run(name: &str) -> bool {
    let asked = |name: &str| name.len() == 8 && name.bytes().skip(1).all(|byte| byte.is_ascii_hexdigit());
    instant_of(name).is_some() || (name.starts_with('r') && asked(name))
}

/// The task under whose name a machine keeps the anonymous volumes of `task`. `None` for a task of a run or of a
/// framework, which has no successor. The slot of a global task is left empty, because it follows the machine's name.
pub fn anonymous_owner(task: &TaskId) -> Option<TaskId> {
    match parts(&task.slot) {
        _ if task.app.is_drawn() || task.app.is_framework() => None,
        (Some(_), _) => None,
        (None, 0) => Some(TaskId { slot: String::new(), ..task.clone() }),
        (None, _) => Some(task.clone()),
    }
}
