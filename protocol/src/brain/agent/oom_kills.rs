//! Reports the processes that the kernel kills for memory while their task keeps running.
//!
//! The task's claim has `oom_killed` for a while. Users see that, and the steward raises an automatic size.

use std::collections::BTreeMap;

use super::Agent;
use crate::base::ids::ClaimId;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::model::ClaimState;
use crate::model::format::count;
use crate::model::sample::{MachineSample, TaskSample};

/// How long a running claim shows its last kill, in ms.
const SHOWN_MS: u64 = 600_000;

#[derive(Debug, Default)]
pub(super) struct OomKills {
    /// The kills since this peer started.
    pub count: u64,
    /// The monotonic time of each running task's last kill, in ms.
    last_ms: BTreeMap<ClaimId, u64>,
}

impl Agent {
    /// The number of processes that the kernel has killed for memory since this peer started.
    pub(crate) fn oom_kills(&self) -> u64 {
        self.oom_kills.count
    }

    pub(super) fn follow_oom_kills(&mut self, env: &mut Env, sample: &MachineSample) {
        let earlier = std::mem::take(&mut self.oom_kills.last_ms);
        for task in &sample.tasks {
            self.follow_task(env, task, earlier.get(&task.claim).copied());
        }
    }

    fn follow_task(&mut self, env: &mut Env, task: &TaskSample, earlier_ms: Option<u64>) {
        let running = self.bidder.claims.get_mut(&task.claim).filter(|mine| mine.claim.state == ClaimState::Running);
        let Some(mine) = running else { return };
        let claim = &mut mine.claim;
        if task.oom_kills == 0 && !claim.oom_killed {
            return;
        }
        let now_ms = env.cx.now().ms;
        let last_ms = earlier_ms.filter(|_| task.oom_kills == 0).unwrap_or(now_ms);
        self.oom_kills.last_ms.insert(claim.id, last_ms);
        if task.oom_kills > 0 {
            self.oom_kills.count += task.oom_kills;
            let text =
                format!("out of memory: {} by the kernel; the task keeps running", count(task.oom_kills, "kill"));
            env.note_in(&claim.task.app.namespace, "out-of-memory", claim.task.to_string(), text);
            self.peaks.killed(env, claim, mine.spec.as_deref());
        }
        let is_shown = now_ms < last_ms + SHOWN_MS;
        if std::mem::replace(&mut claim.oom_killed, is_shown) != is_shown {
            let claim = claim.clone();
            self.write_claim(env, &claim, Urgency::Urgent);
        }
    }
}
