//! Forwards the measured CPU use of this machine's autoscaled tasks to their stewards.

use std::collections::BTreeMap;

use crate::base::ids::{ClaimId, PeerId};
use crate::brain::env::Env;
use crate::wire::Message;

/// The maximum number of tasks in one report.
const REPORT_TASKS_MAX: usize = 4_096;

/// Sends each steward the use of its tasks, in millicores.
pub(in crate::brain) fn report_cpu(env: &mut Env, tasks: Vec<(ClaimId, u64)>) {
    let mut reports: BTreeMap<PeerId, Vec<(ClaimId, u64)>> = BTreeMap::new();
    for (claim, millis) in tasks {
        let Some(entry) = env.state.index().find(&env.cx.me(), &claim) else { continue };
        let Some(steward) = env.steward_of(&entry.claim.task.app) else { continue };
        reports.entry(steward).or_default().push((claim, millis));
    }
    for (steward, tasks) in reports {
        tasks.chunks(REPORT_TASKS_MAX).for_each(|some| env.cx.send(steward, Message::CpuReport(some.to_vec())));
    }
}
