//! Spare tasks give way when ordinary tasks need their memory.

use rialto_chaos::netns::{Lab, Surges};
use rialto_protocol::api::TaskRow;

use crate::require_lab;

#[test]
fn spare_tasks_are_evicted_for_a_surge_and_return_after_it() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(1).unwrap();
    let surges = Surges::prepare(&mut lab).unwrap();
    assert!(!surges.run(lab.machine(0)).unwrap().was_killed);
    // The next daemon guards the tasks that it adopts.
    lab.machine_mut(0).kill_peer();
    lab.machine_mut(0).start(&[]).unwrap();
    let machine = lab.machine(0);
    assert!(!surges.run(machine).unwrap().was_killed);

    let is_evicted = |rows: &[TaskRow]| rows.iter().any(|row| row.state == "preempted");
    let probe = || match machine.json::<Vec<TaskRow>>(&["ps", "-a", "filler"]) {
        Ok(rows) if is_evicted(&rows) => Ok(rows),
        other => Err(format!("{other:?}")),
    };
    let (rows, _) = rialto_chaos::netns::until("an evicted task", crate::TIMEOUT, probe).unwrap();
    assert!(rows.iter().all(|row| !["exited", "failed"].contains(&row.state.as_str())), "{rows:?}");
}
