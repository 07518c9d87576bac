//! Tasks that need a lease from the lock group before they start.
//!
//! The agent requests the lease once the claim is durable, and the result arrives as an event. The brain does not
//! implement locks. Only the guarded claim waits for the result, so ordinary tasks never depend on the lock group.

use std::sync::Arc;

use super::Agent;
use crate::action::Action;
use crate::base::ids::ClaimId;
use crate::brain::context::{Context, Urgency};
use crate::brain::env::Env;
use crate::brain::state::State;
use crate::lease::{LeaseReport, Need};
use crate::model::singleton::Guard;
use crate::model::volume::{Content, FileMount};
use crate::model::{Claim, ClaimState, TaskSpec};
use crate::wire::StopReason;

/// The file in which a task finds its fencing token. The token is also in its environment.
const FENCE_TOKEN_FILE: &str = "/run/rialto/fence-token";
/// The reason recorded for a task that was stopped because its lease ended.
const ENDED: &str = "its lease from the lock group ended";

impl Agent {
    /// Requests the lease that a task needs before it starts, at most once per claim.
    pub(super) fn request_lease(&mut self, cx: &mut Context, state: &State, id: &ClaimId, guard: Guard) {
        if self.leases.insert(*id)
            && let Some(need) = self.need_of(cx, state, id, guard)
        {
            cx.hold(Action::Acquire { claim: *id, need });
        }
    }

    /// Resumes renewing the leases of tasks that survived a restart of this peer.
    pub(super) fn resume_leases(&mut self, cx: &mut Context, state: &State) {
        let runs = self.bidder.claims.values().filter(|mine| !mine.claim.state.has_ended());
        let leased = runs.filter(|mine| mine.claim.fence.is_some());
        let guarded = |mine: &crate::market::bidder::LocalClaim| mine.spec.as_ref().and_then(|spec| spec.guard);
        let leased: Vec<ClaimId> =
            leased.filter(|mine| guarded(mine) == Some(Guard::Lease)).map(|mine| mine.claim.id).collect();
        for id in leased {
            self.leases.insert(id);
            let need = self.need_of(cx, state, &id, Guard::Lease);
            cx.emit_all(need.map(|need| Action::Acquire { claim: id, need }));
        }
    }

    fn need_of(&self, cx: &Context, state: &State, id: &ClaimId, guard: Guard) -> Option<Need> {
        let claim = &self.bidder.claims.get(id)?.claim;
        Some(Need::of(guard, &claim.task, id, &state.machine_name(&cx.me()), claim.fence))
    }

    /// Releases the lease of a task that has ended.
    pub(super) fn release_lease(&mut self, cx: &mut Context, id: &ClaimId) {
        if self.leases.remove(id) {
            cx.emit(Action::Release { claim: *id });
        }
    }

    /// Handles a report about a task's lease.
    pub(in crate::brain) fn handle_lease(&mut self, env: &mut Env, id: ClaimId, word: LeaseReport) {
        let Some(mine) = self.bidder.claims.get(&id) else { return };
        let state = mine.claim.state;
        let has_begun = mine.started || mine.claim.fence.is_some();
        match word {
            LeaseReport::Granted { token } if !has_begun && self.bidder.may_start(&id) => {
                self.start_fenced(env, id, token)
            }
            LeaseReport::Waits(why) if !has_begun && state == ClaimState::Accepted => {
                self.set_reason(env, id, Some(format!("waiting for the lock group: {why}")));
            }
            LeaseReport::Lost(_) if !state.has_ended() => self.stop_claim(env, id, StopReason::Unleased),
            LeaseReport::Spent(by) if !has_begun && state == ClaimState::Accepted => self.fail_spent_run(env, id, &by),
            _ => {}
        }
    }

    /// Starts a task that holds its lease. The fencing token becomes durable first, as evidence that the task may have
    /// run.
    fn start_fenced(&mut self, env: &mut Env, id: ClaimId, token: u64) {
        let Some(mine) = self.bidder.claims.get_mut(&id) else { return };
        let Some(spec) = mine.spec.take() else { return };
        let mut spec = TaskSpec::clone(&spec);
        spec.environment.insert("RIALTO_FENCE_TOKEN".into(), token.to_string());
        let files = &mut spec.container.mounts.files;
        if files.iter().all(|file| file.path != FENCE_TOKEN_FILE) {
            let content = Content::Text(format!("{token}\n"));
            files.push(FileMount { path: FENCE_TOKEN_FILE.into(), content, uid: 0, gid: 0, mode: 0o444 });
        }
        let spec = Arc::new(spec);
        mine.spec = Some(spec.clone());
        mine.claim.fence = Some(token);
        mine.claim.reason = None;
        let claim = mine.claim.clone();
        self.write_claim(env, &claim, Urgency::Now);
        env.cx.hold(Action::Start { claim: id, spec });
    }

    fn set_reason(&mut self, env: &mut Env, id: ClaimId, reason: Option<String>) {
        let Some(mine) = self.bidder.claims.get_mut(&id).filter(|mine| mine.claim.reason != reason) else {
            return;
        };
        mine.claim.reason = reason;
        let claim = mine.claim.clone();
        self.write_claim(env, &claim, Urgency::Ordinary);
    }

    /// Fails a claim for an exactly-once run that another claim holds or has held.
    fn fail_spent_run(&mut self, env: &mut Env, id: ClaimId, by: &str) {
        let wall = env.cx.now().wall;
        let Some(mine) = self.bidder.claims.get_mut(&id) else { return };
        mine.claim.state = ClaimState::Failed;
        mine.claim.ended_at = Some(wall);
        mine.claim.reason = Some(format!("this task runs exactly once, and claim {by} has already taken the run"));
        let claim = mine.claim.clone();
        self.end(env, &claim);
        self.write_claim(env, &claim, Urgency::Now);
    }
}

/// Updates the claim of a task that its shim stopped because the lease expired.
pub(super) fn expired(claim: &mut Claim, exit_code: i32, ended_at: u64) {
    claim.state = ClaimState::Stopped;
    claim.started_at = claim.started_at.or(Some(ended_at));
    (claim.exit_code, claim.ended_at) = (Some(exit_code), Some(ended_at));
    claim.reason = Some(ENDED.into());
}
