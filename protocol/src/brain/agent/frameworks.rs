//! Carries out the commands of a framework's leader, and adds a task's own command and variables to its spec.

use std::sync::Arc;

use super::Agent;
use super::tasks::spec_key;
use crate::base::codec::encode;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::effect::BadInput;
use crate::ledger::store_op::Local;
use crate::market::bidder::LocalClaim;
use crate::model::port_variable;
use crate::model::{ClaimState, TaskSpec};
use crate::wire::StopReason;
use crate::wire::framework::Launch;

/// The minimum time between announcing a preemption or a drain to a framework and signalling its task, in ms.
pub(super) const NOTICE_MS: u64 = 1_000;

/// Completes the spec of a framework's task.
pub(super) fn with_launch(mut spec: TaskSpec, launch: &Launch) -> TaskSpec {
    if !launch.command.is_empty() {
        spec.command.clone_from(&launch.command);
    }
    // An id may look like the slot of a job array or of a scheduled run.
    for name in ["RIALTO_TASK_INDEX", "RIALTO_TASK_COUNT", "RIALTO_RUN_ID", "RIALTO_SCHEDULED_AT"] {
        spec.environment.remove(name);
    }
    if launch.environment.contains_key(port_variable::PORT) {
        spec.environment.remove(port_variable::IMAGE_PORTS);
    }
    // The executor relies on the variables that the machine has set.
    for (name, value) in &launch.environment {
        if !name.starts_with("RIALTO_") || !spec.environment.contains_key(name) {
            spec.environment.insert(name.clone(), value.clone());
        }
    }
    spec.environment.insert("RIALTO_FRAMEWORK".into(), spec.task.app.name.clone());
    spec.environment.insert("RIALTO_TASK_ID".into(), spec.task.slot.clone());
    spec
}

impl Agent {
    pub(super) fn live_claim_of(&self, app: &AppId, id: &ClaimId) -> Option<&LocalClaim> {
        self.bidder.claims.get(id).filter(|mine| mine.claim.task.app == *app && !mine.claim.state.has_ended())
    }

    pub(super) fn replace_spec(&mut self, env: &mut Env, id: &ClaimId, spec: TaskSpec) {
        env.cx.write_local(Local { key: spec_key(id), value: Some(encode(&spec)) }, Urgency::Now);
        self.bidder.set_spec(id, Arc::new(spec));
    }

    pub(in crate::brain) fn stop_framework_claims(
        &mut self,
        env: &mut Env,
        from: PeerId,
        app: &AppId,
        claims: &[(ClaimId, StopReason, Option<u64>)],
    ) {
        if !accepts_commands(env, from, app) {
            return;
        }
        for (id, why, grace_ms) in claims {
            let Some(mine) = self.live_claim_of(app, id) else { continue };
            let is_stopping = mine.claim.state == ClaimState::Stopping;
            let differs = |(spec, grace_ms): &(&Arc<TaskSpec>, u64)| match is_stopping {
                true => *grace_ms < spec.grace_ms,
                false => *grace_ms != spec.grace_ms,
            };
            if let Some((spec, grace_ms)) = mine.spec.as_ref().zip(*grace_ms).filter(differs) {
                self.replace_spec(env, id, TaskSpec { grace_ms, ..TaskSpec::clone(spec) });
                if is_stopping {
                    self.order_stop(env, id);
                }
            }
            self.stop_claim(env, *id, *why);
        }
    }
}

/// Whether a peer may give commands about the tasks of an app or a framework. Reports it otherwise.
pub(super) fn accepts_commands(env: &mut Env, from: PeerId, app: &AppId) -> bool {
    let is_leader = from == env.cx.me() || env.is_plausible_steward(app, &from);
    if !is_leader {
        env.cx.report(Some(from), BadInput::Usurped);
    }
    is_leader
}
