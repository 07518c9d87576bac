//! The primary's decision to hand a volume over: for a drain, a move, a user's promotion, to join the other volumes
//! of its tasks, to find room for them, or because this machine cannot mount it. It stops the tasks first, and their
//! steward places them with the new primary.

use super::own::Subject;
use super::users::{Cause, stop_users};
use super::{BUSY_MS, Review, SOON_MS};
use crate::base::ids::PeerId;
use crate::base::injected_bug::OutageBug;
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::brain::rules::CopyGroup;
use crate::ledger::index::copies::BlockVolume;
use crate::model::copies::Intent;
use crate::model::copy_records::CopyRecord;

/// How long the volumes of a task must have had different primaries before one follows the other, in ms. The records of
/// a switchover or a failover that is under way arrive one by one.
const APART_MS: u64 = 2_000;
/// How long the copy may take to hand over, in ms. The tasks are down meanwhile.
const HAND_OVER_MS: u64 = 30_000;
/// The pause after a switchover has failed, in ms. It outlasts a user's promotion.
const PAUSE_MS: u64 = 150_000;

/// The progress of a switchover. Times are monotonic, in ms.
#[derive(Debug, Default)]
pub(super) struct Timers {
    /// The machine that should be the primary, and since when.
    wanted: Option<(PeerId, u64)>,
    /// When the tasks had ended.
    ordered_ms: Option<u64>,
    paused_until_ms: u64,
}

impl Timers {
    /// What the primary's copy should do. Notes a switchover in `record`, which keeps further tasks from starting.
    pub(super) fn decide(
        &mut self,
        env: &mut Env,
        agent: &mut Agent,
        review: &mut Review,
        subject: &Subject<'_>,
        record: &mut CopyRecord,
    ) -> Intent {
        record.switches_to = self.target(env, agent, review, subject, record);
        let Some(to) = record.switches_to else {
            self.ordered_ms = None;
            return Intent::Keep;
        };
        let now = env.cx.now().ms;
        let cause = if env.state.is_draining(&env.cx.me()) { Cause::Drain } else { Cause::Switchover };
        if stop_users(env, agent, &subject.volume.id, &subject.demand.ties, cause).is_some() {
            review.by(now + BUSY_MS);
            return Intent::Keep;
        }
        if !review.is_due(env, *self.ordered_ms.get_or_insert(now) + HAND_OVER_MS) {
            return Intent::HandOver { epoch: subject.block.epoch(), to };
        }
        let why = record.report.blocked.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        subject.log(env, &format!("did not switch over to {}{why}", env.state.machine_name(&to)));
        *self = Self { paused_until_ms: now + PAUSE_MS, ..Self::default() };
        record.switches_to = None;
        Intent::Keep
    }

    /// The machine to which the volume should switch over now.
    fn target(
        &mut self,
        env: &Env,
        agent: &mut Agent,
        review: &mut Review,
        subject: &Subject<'_>,
        record: &CopyRecord,
    ) -> Option<PeerId> {
        let (me, now, ties) = (env.cx.me(), env.cx.now().ms, &subject.demand.ties);
        let group = CopyGroup::of(env, ties);
        let is_draining = env.state.is_draining(&me);
        let may_go = is_draining && self.drain_may_go(env, agent, &group, subject);
        if is_draining {
            review.by(now + SOON_MS / 2);
        } else if group.is_waiting() {
            // Room on other machines is freed without a review.
            review.by(now + APART_MS);
        }
        let home = group.home(None).filter(|home| *home != me && group.is_ready(subject.block, home));
        let since_ms = self.wanted.filter(|(wanted, _)| Some(*wanted) == home).map_or(now, |(_, since_ms)| since_ms);
        self.wanted = home.map(|home| (home, since_ms));
        let home = home.filter(|_| review.is_due(env, self.paused_until_ms))?;
        if record.switches_to.is_some() || group.is_requested(&home) {
            return Some(home);
        }
        let is_due = match is_draining && group.can_serve(&me) {
            true => may_go,
            false => review.is_due(env, since_ms + env.wait_for_all_ms(APART_MS, 12)),
        };
        is_due.then_some(home)
    }

    /// Whether this machine's drain may switch the volume over now. Until then, the agent keeps its tasks running.
    fn drain_may_go(&self, env: &Env, agent: &mut Agent, group: &CopyGroup<'_>, subject: &Subject<'_>) -> bool {
        let me = env.cx.me();
        let switches = |block: &BlockVolume| block.copy(&me).is_some_and(|own| own.switches_to.is_some());
        let has_begun = group.blocks().iter().any(|(_, block)| switches(block));
        // A shutdown stops the tasks in any case.
        if env.state.is_switched_off(&me) {
            return true;
        }
        if !group.can_switch(subject.block) || env.cx.outage_bug == Some(OutageBug::StopUsersEarly) {
            return !group.runs_on(&me);
        }
        let is_paused = env.cx.now().ms < self.paused_until_ms;
        let is_delayed = !has_begun && (is_paused || group.switch_delay(&me).is_some());
        // The stewards pace a drain.
        let is_asked = agent.await_switch(&subject.demand.ties.tasks, is_delayed);
        has_begun || !is_delayed && (is_asked || !group.runs_on(&me))
    }
}
