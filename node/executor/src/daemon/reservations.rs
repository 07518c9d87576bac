//! Keeps the kernel's view of the tasks' memory reservations up to date, and finds the processes that it has killed.

use std::collections::BTreeMap;

use rialto_data::base::ids::ClaimId;
use rialto_node_base::background::spawn_blocking;
use rialto_node_base::sys::memory::MemoryMeter;
use rialto_node_base::sys::protection;
use rialto_node_task::reservation::{Reservation, take_new_kills};

use super::sessions::Sessions;
use super::supervisor::Supervisor;
use super::task_table::Phase;

impl Supervisor {
    /// Reviews one running task. Returns the number of its new kills. Blocks.
    fn review_memory(&self, meter: &MemoryMeter, claim: ClaimId) -> Option<u64> {
        let dir = self.dir(claim);
        let plan = dir.read_plan().ok().filter(|plan| !plan.is_spare())?;
        let init = dir.read_shim_info().ok()?.init.filter(|init| init.open().is_some())?;
        if let Some(reserved) = Reservation::read(&dir) {
            let is_beyond = meter.held(&plan.cgroup) > reserved.bytes;
            protection::rescore(&self.hierarchies, &plan.cgroup, init.pid, reserved.permille, is_beyond);
            protection::protect(&self.hierarchies, &plan.cgroup, reserved.bytes);
        }
        Some(take_new_kills(&dir, self.hierarchies.oom_kills(&plan.cgroup)))
    }
}

impl Sessions {
    /// Reviews all running tasks. Returns how many processes of each the kernel has killed since the last call.
    #[doc(hidden)]
    pub async fn review_memory(&self) -> BTreeMap<ClaimId, u64> {
        let supervisor = self.0.clone();
        let review = move || {
            let Some(meter) = MemoryMeter::of(&supervisor.hierarchies) else { return BTreeMap::new() };
            let live = supervisor.table.alive().into_iter();
            let live = live.filter(|claim| supervisor.table.phase(*claim) == Some(Phase::Live));
            let kills = live.filter_map(|claim| Some((claim, supervisor.review_memory(&meter, claim)?))).collect();
            if let Some(ordinary) = supervisor.cgroup_parents.first() {
                protection::protect_ancestors(&supervisor.hierarchies, ordinary);
            }
            kills
        };
        spawn_blocking(review).await.unwrap_or_default()
    }
}
