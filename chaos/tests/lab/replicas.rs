//! Observes the replicas of an example that is one stateful service.

use rialto_chaos::netns::Lab;

use crate::live;
use crate::slow::wait_for;

/// The machine and the claim of each slot, as machine `at` reports them.
pub fn placement(lab: &Lab, at: usize, app: &str) -> Vec<(usize, Option<String>)> {
    let rows = lab.machine(at).ps().unwrap();
    let mut rows = live(&rows, app);
    rows.sort_by_key(|row| row.slot.clone());
    rows.iter().map(|row| (lab.index_of(row.machine.as_ref().unwrap()).unwrap(), row.claim.clone())).collect()
}

/// The first machine that runs no replica.
pub fn spare_machine(lab: &Lab, app: &str) -> usize {
    let placed = placement(lab, 0, app);
    (0..lab.len()).find(|machine| placed.iter().all(|(used, _)| used != machine)).expect("a spare machine")
}

/// Waits until the app has `count` tasks, all of them healthy.
pub fn wait_until_healthy(lab: &Lab, at: usize, app: &str, count: usize) {
    wait_for(lab, at, app, "healthy replicas", || {
        let rows = lab.machine(at).tasks().map_err(|error| error.to_string())?;
        let health: Vec<_> = live(&rows, app).iter().map(|row| row.health.as_deref()).collect();
        if health == vec![Some("healthy"); count] { Ok(()) } else { Err(format!("{health:?}")) }
    });
}
