//! Short work whose records only a few peers hold: single runs, and the claims of jobs and frameworks. See
//! `docs/design/scale.md`.
//!
//! The *holders* of a run are the peer that accepted it, its steward and the next in rank, two peers that are ranked by
//! its name, and its machine. They apply its records like those of the ledger, so the steward and the agent work as for
//! any app. A run that lasts, waits for capacity or is changed is *published*: its records move to the ledger.
//!
//! - `exchange`: sends a run to its holders, and merges what they send.
//! - `records`: moves a run's records to the ledger, or drops them.
//! - `claims`: sends this machine's confined claims to their holders, and publishes them when they are overdue.
//! - `claim_copies`: keeps the confined claims of other machines.
//! - `lookups`: fetches runs and claims from their holders for a client.
//!
//! # Invariants
//!
//! - A change, claim or event is written through `Env::write_for_app`, which keeps it out of the ledger while its run
//!   is confined. Code that reads one by its key uses `State::record`.
//! - A holder remembers an ended run while another holder is away. A copy that was borrowed or read from disk makes no
//!   peer a steward until the other holders have responded.

mod claim_copies;
mod claims;
mod exchange;
mod lookups;
mod records;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use self::claim_copies::ClaimCopies;
use self::claims::Claims;
use self::lookups::Lookups;
use crate::base::codec::{decode, encode};
use crate::base::ids::AppId;
use crate::base::injected_bug::ConfinementBug;
use crate::base::order::OrderBy;
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::{Env, PUBLISH_MS, Signal};
use crate::brain::retention::Retention;
use crate::brain::state::{Applied, ConfinedRun, Stage, Value};
use crate::brain::timers::Timers;
use crate::ledger::store_op::Local;
use crate::membership::State;
use crate::wire::runs::RunState;

/// The prefix of the local keys under which runs are stored.
const KEY_PREFIX: &str = "run/";
/// A run with more holders or records than this is published.
const HOLDERS_MAX: usize = 16;
const RECORDS_MAX: usize = 24;
/// How long a finished run is kept in ms, and how many are kept.
const FINISHED_MS: u64 = 3_600_000;
const FINISHED_MAX: usize = 2_500;
/// The same for the entries of published and expired runs.
const CLOSED_MS: u64 = 600_000;
const CLOSED_MAX: usize = 20_000;
/// The interval at which such an entry checks for the return of a holder, in ms. It then stays for two more.
const RETURN_MS: u64 = 30_000;

/// The timers and queues of this peer's confined runs. The runs themselves are part of the state.
#[derive(Debug, Default)]
pub(super) struct Confined {
    timers: Timers,
    /// The finished runs, and the published or expired ones, oldest first.
    finished: VecDeque<AppId>,
    closed: VecDeque<AppId>,
    /// The runs in the commit in flight that have a task on this machine, as that commit stores them.
    starting: Vec<Arc<RunState>>,
    lookups: Lookups,
    claims: Claims,
    copies: ClaimCopies,
}

impl Confined {
    pub(super) fn deadline(&self, env: &Env) -> Option<u64> {
        let now = (!env.state.confined().touched.is_empty()).then_some(env.cx.now().ms);
        let claims = [Claims::deadline(env), self.copies.deadline()];
        [now, self.timers.next(), self.lookups.deadline()].into_iter().chain(claims).flatten().min()
    }

    /// Applies the runs and claims on this peer's disk. Call it before the agent restores its claims.
    pub(super) fn restore(&mut self, env: &mut Env, local: &BTreeMap<String, Vec<u8>>) {
        env.restore_confined_claims(local);
        let stored = local.iter().filter_map(|(key, value)| {
            Some((AppId::from_text(key.strip_prefix(KEY_PREFIX)?)?, decode::<ConfinedRun>(value).ok()?))
        });
        let mut stored: Vec<(AppId, ConfinedRun)> = stored.collect();
        stored.order_by_key(|(_, run)| run.ended_at);
        env.state.begin_sync();
        for (app, stored) in stored {
            let now = env.cx.now();
            let run = env.state.confined_mut().open(&app, stored.stage, stored.incarnation, now);
            run.holders.clone_from(&stored.holders);
            run.unconfirmed.clone_from(&stored.unconfirmed);
            run.ended_at = stored.ended_at;
            match (stored.stage, stored.ended_at) {
                (Stage::Confined, None) => (run.progress.is_doubted, run.progress.ask_ms) = (true, Some(now.ms)),
                (Stage::Confined, Some(_)) => self.finished.push_back(app.clone()),
                _ => self.closed.push_back(app.clone()),
            }
            for record in stored.records() {
                if !env.is_replicated(&record.owner, &record.key) {
                    env.state.confined_mut().put(&app, record.clone());
                    env.apply(record.owner, &record.key, Value::own(&record.value), None);
                }
            }
        }
        env.state.end_sync();
    }

    pub(super) fn observe(env: &mut Env, applied: &Applied) {
        let namespace = match applied {
            Applied::Namespace { name } => Some(name.as_str()),
            Applied::Machine { owner, .. } if *owner == env.cx.me() && env.state.is_draining(owner) => None,
            Applied::Evicted { runs } => return runs.iter().for_each(|app| env.state.confined_mut().touch(app)),
            _ => return,
        };
        if namespace.is_none_or(|namespace| env.has_quota(namespace)) {
            claims::publish_soon(env, namespace);
        }
        let apps: Vec<AppId> = env.state.confined().select(namespace, None).map(|(app, _)| app.clone()).collect();
        env.state.confined_mut().touched.extend(apps);
    }

    pub(super) fn tick(&mut self, env: &mut Env, agent: &mut Agent, retention: &mut Retention) {
        claims::publish_overdue(env, agent);
        self.copies.tick(env);
        self.lookups.tick(env);
        self.follow_ranking(env);
        let mut due = std::mem::take(&mut env.state.confined_mut().touched);
        due.extend(self.timers.take_due(env.cx.now().ms));
        // A holder that was cut off has published a run that has expired here. All peers must agree that it is gone.
        let is_revived = |app: &&AppId| {
            env.state.confined().stage(app) == Some(Stage::Expired)
                && records::is_in_ledger(env, app)
                && !env.state.index().evictions.contains(app)
        };
        let revived: Vec<AppId> = due.iter().filter(is_revived).cloned().collect();
        retention.remove_runs(env, &revived, true);
        for app in due {
            self.timers.cancel(&app);
            let review_ms = self.review(env, agent, &app);
            let send_ms = exchange::send_due(env, &app);
            review_ms.into_iter().chain(send_ms).for_each(|ms| self.timers.schedule(&app, ms));
        }
    }

    /// Moves a run to its next stage if that is due. Returns the monotonic time of the next review, in ms.
    fn review(&mut self, env: &mut Env, agent: &mut Agent, app: &AppId) -> Option<u64> {
        let run = env.state.confined().get(app)?;
        let is_inherited = run.incarnation < env.state.incarnation(&app.namespace);
        let (stage, kept_until_ms) = (run.stage, run.progress.kept_until_ms);
        let is_gone = run.progress.is_gone && run.ended_at.is_none();
        let must_publish = run.progress.must_publish
            || run.holders.len() > HOLDERS_MAX
            || run.records().len() > RECORDS_MAX
            || records::is_in_ledger(env, app);
        match stage {
            Stage::Borrowed if env.cx.now().ms < kept_until_ms && !is_inherited && !must_publish => Some(kept_until_ms),
            Stage::Borrowed if run.ended_at.is_some() && !must_publish => self.expire(env, agent, app),
            Stage::Borrowed => {
                records::remove(env, agent, app);
                None
            }
            Stage::Confined if is_inherited || env.state.is_evicted(app) => self.expire(env, agent, app),
            Stage::Confined if must_publish => self.publish(env, app),
            Stage::Confined if is_gone => self.expire(env, agent, app),
            Stage::Confined => self.review_confined(env, agent, app),
            Stage::Published | Stage::Expired => {
                // A holder that had not seen the publication may have sent a change.
                records::publish(env, app);
                review_closed(env, agent, app)
            }
        }
    }

    fn review_confined(&mut self, env: &mut Env, agent: &mut Agent, app: &AppId) -> Option<u64> {
        records::end_unknown_claims(env, agent, app);
        let (now, is_running) = (env.cx.now(), !records::own_live_claims(env, app).is_empty());
        if is_running || !has_finished(env, app) {
            let publish_ms = env.state.confined().get(app)?.progress.since_ms + PUBLISH_MS;
            let is_due = publish_ms <= now.ms || env.state.is_draining(&env.cx.me());
            if is_running && is_due || env.has_quota(&app.namespace) && !env.state.may_be_incomplete(app) {
                return self.publish(env, app);
            }
            let ask_ms = exchange::ask_if_due(env, app)?;
            return Some(if is_running { ask_ms.min(publish_ms) } else { ask_ms });
        }
        let (wall, kept_ms) = (env.majority_now().wall, FINISHED_MS.min(env.cx.config().forget_after_ms));
        let run = env.state.confined_mut().get_mut(app)?;
        let (is_new, is_surplus) = (run.ended_at.is_none(), run.progress.is_surplus);
        let is_outranked = run.progress.since_ms <= env.assignment.changed_ms();
        let left_ms = kept_ms.saturating_sub(wall.abs_diff(*run.ended_at.get_or_insert(wall)));
        if std::mem::take(&mut run.progress.is_doubted) {
            env.dirty.touch(app.clone());
        }
        if is_new {
            env.state.confined_mut().outdated.insert(app.clone());
            enqueue(env, &mut self.finished, FINISHED_MAX, app, |stage| stage == Stage::Confined);
        }
        if is_new && is_outranked {
            lookups::keep_findable(env, app);
        }
        if left_ms == 0 || is_surplus { self.expire(env, agent, app) } else { Some(now.ms + left_ms) }
    }

    fn publish(&mut self, env: &mut Env, app: &AppId) -> Option<u64> {
        // A new steward must know the claims before it gets the run from the ledger, or it would place the task again.
        let (state, mut highest) = (Arc::new(env.state.run_state(app, env.cx.me())), env.holders_for(app));
        highest.retain(|peer| !state.holders.contains(peer));
        exchange::tell(env, &highest, &state);
        self.close(env, app, Stage::Published)?.unconfirmed.clear();
        records::publish(env, app);
        env.dirty.mark_app(app.clone());
        None
    }

    /// Drops a run's records, once its task on this machine has ended.
    fn expire(&mut self, env: &mut Env, agent: &mut Agent, app: &AppId) -> Option<u64> {
        if records::stop_own_claims(env, agent, app) {
            return None;
        }
        records::discard(env, agent, app);
        let me = env.cx.me();
        let run = self.close(env, app, Stage::Expired)?;
        run.unconfirmed.clear();
        if run.progress.is_gone && run.progress.asks > 1 {
            // This peer may have passed the unfinished run on to new holders.
            run.begin_round(me);
        }
        None
    }

    /// Ends the stage `Confined`. The entry is reviewed again in its new stage.
    fn close<'e>(&mut self, env: &'e mut Env, app: &AppId, stage: Stage) -> Option<&'e mut ConfinedRun> {
        let wall = env.majority_now().wall;
        env.save_run(app, Urgency::Ordinary);
        enqueue(env, &mut self.closed, CLOSED_MAX, app, |stage| matches!(stage, Stage::Published | Stage::Expired));
        let run = env.state.confined_mut().get_mut(app)?;
        (run.stage, run.ended_at, run.progress.is_surplus, run.progress.is_doubted) = (stage, Some(wall), false, false);
        Some(run)
    }

    /// Writes the runs that have changed. Call it right before a flush.
    pub(super) fn write_runs(&mut self, env: &mut Env) {
        self.claims.begin_commit(env);
        let saving = std::mem::take(&mut env.state.confined_mut().unsaved);
        let running = saving.iter().filter(|app| !records::own_live_claims(env, app).is_empty());
        self.starting = running.map(|app| Arc::new(env.state.run_state(app, env.cx.me()))).collect();
        let confined = env.state.confined_mut();
        confined.saving = saving;
        let mut apps = std::mem::take(&mut confined.outdated);
        apps.extend(confined.saving.iter().cloned());
        if env.confinement.bug == Some(ConfinementBug::StoreNothing) {
            return;
        }
        for app in apps {
            if env.state.confined().stage(&app) != Some(Stage::Borrowed) {
                let value = env.state.confined().get(&app).map(encode);
                env.cx.write_local(Local { key: format!("{KEY_PREFIX}{app}"), value }, Urgency::Now);
            }
        }
    }

    /// Handles a durable commit. The next tick sends the messages that waited for it.
    pub(super) fn committed(&mut self, env: &mut Env) {
        self.claims.committed(env);
        // This commit may have started a task, so its claim cannot wait for the next one.
        for state in std::mem::take(&mut self.starting) {
            let confined = env.state.confined();
            if confined.unsaved.contains(&state.app) && confined.stage(&state.app) == Some(Stage::Confined) {
                exchange::tell(env, &state.holders, &state);
            }
        }
        for app in std::mem::take(&mut env.state.confined_mut().saving) {
            let confined = env.state.confined_mut();
            confined.touch(&app);
            if confined.is_durable(&app) {
                env.signal(Signal::RunHeld { app, by: env.cx.me() });
            }
        }
    }
}

/// Whether a run was removed, or its task has an outcome.
fn has_finished(env: &Env, app: &AppId) -> bool {
    env.state.documents().get(app).is_some_and(|document| {
        document.deleted || document.spec.services.keys().any(|name| document.outcomes_of(name).next().is_some())
    })
}

/// Adds a run to a bounded queue. The run that this displaces is surplus, unless it has left the queue's stages.
fn enqueue(env: &mut Env, queue: &mut VecDeque<AppId>, most: usize, app: &AppId, belongs: fn(Stage) -> bool) {
    queue.push_back(app.clone());
    while queue.len() > most
        && let Some(oldest) = queue.pop_front()
    {
        let confined = env.state.confined_mut();
        if let Some(run) = confined.get_mut(&oldest).filter(|run| belongs(run.stage)) {
            run.progress.is_surplus = true;
            confined.touch(&oldest);
        }
    }
}

/// Removes the entry of a published or expired run in time. A holder that is away may know the run as unfinished, so
/// the entry stays until that holder has had time to ask.
fn review_closed(env: &mut Env, agent: &mut Agent, app: &AppId) -> Option<u64> {
    let (now_ms, wall) = (env.cx.now().ms, env.majority_now().wall);
    let kept_ms = CLOSED_MS.min(env.cx.config().forget_after_ms);
    let is_away = |peer| matches!(env.peers.members().state(peer), State::Suspect | State::Down);
    let is_awaited = env.state.confined().get(app)?.holders.iter().any(is_away)
        && env.confinement.bug != Some(ConfinementBug::ForgetAbsentHolders);
    let run = env.state.confined_mut().get_mut(app)?;
    if is_awaited {
        run.progress.kept_until_ms = now_ms + 2 * RETURN_MS;
        return Some(now_ms + RETURN_MS);
    }
    let age_ms = if run.progress.is_surplus { kept_ms } else { wall.abs_diff(run.ended_at.unwrap_or(0)) };
    // A peer that has just started does not know yet which holders are away.
    let least_ms = run.progress.kept_until_ms.max(run.progress.since_ms + RETURN_MS);
    let due_ms = least_ms.max(now_ms + kept_ms.saturating_sub(age_ms));
    if now_ms < due_ms {
        return Some(due_ms);
    }
    records::remove(env, agent, app);
    None
}
