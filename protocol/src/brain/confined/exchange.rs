//! Sends a confined run to its holders, and merges what they send.
//!
//! A peer that writes a record sends its whole state of the run, and repeats it until each holder has confirmed. States
//! merge in any order. A holder whose run does not finish in time sends its state too, because a confirmation brings
//! what it lacks. It later adds the peers that now rank highest, so the run always reaches a steward.

use std::sync::Arc;

use rialto_primitives::Backoff;

use super::claims::is_confinable;
use super::{Confined, HOLDERS_MAX, RECORDS_MAX};
use crate::base::codec::decode;
use crate::base::ids::{AppId, PeerId};
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::{Env, Signal};
use crate::brain::state::{ConfinedRun, Stage, Value, app_of_change};
use crate::effect::BadInput;
use crate::ledger::record::{FRAME_BYTES_MAX, Kind, Record};
use crate::membership::State;
use crate::model::Claim;
use crate::model::event_log::LogName;
use crate::wire::runs::{RunMessage, RunState};

/// The delay before a state is sent again.
const RESEND: Backoff = Backoff::from_ms(500, 30_000);
/// A holder first asks for news after this time, in ms: if it knows no claim, and if it knows one.
const FIRST_ASK_MS: (u64, u64) = (3_000, 15_000);
/// The interval between later requests.
const ASK: Backoff = Backoff::from_ms(4_000, 30_000);
/// After this many requests, a restarted holder acts without the responses that are still missing.
const DOUBTING_ASKS: u32 = 3;
/// The maximum number of entries. A peer that has more accepts no further run.
pub(super) const RUNS_MAX: usize = 100_000;

impl Confined {
    pub(in crate::brain) fn receive(&mut self, env: &mut Env, agent: &mut Agent, from: PeerId, message: RunMessage) {
        if !env.state.ledger().is_admitted(&from) || env.state.index().departed.contains_key(&from) {
            return;
        }
        #[deny(clippy::wildcard_enum_match_arm)]
        let is_valid = match &message {
            RunMessage::HoldRun { run, .. } => is_valid(run),
            RunMessage::RunHeld { app, more, .. } => more.iter().all(|run| run.app == *app && is_valid(run)),
            RunMessage::FindRuns { .. } | RunMessage::FindClaims { .. } | RunMessage::ConfineClaims { .. } => true,
            RunMessage::RunsFound { runs, claims, .. } => {
                runs.iter().all(is_valid) && claims.iter().all(|(_, claim)| is_confinable(claim))
            }
            RunMessage::CopyClaims { claims } => claims.iter().all(|(_, claim)| is_confinable(claim)),
            RunMessage::HoldClaims { claims } | RunMessage::PublishClaims { claims } => {
                claims.iter().all(|claim| is_confinable(claim))
            }
            _ => unreachable!(),
        };
        if !is_valid {
            return env.cx.report(Some(from), BadInput::Malformed);
        }
        #[deny(clippy::wildcard_enum_match_arm)]
        match message {
            RunMessage::HoldRun { run, round, is_old } => hold(env, from, &run, round, is_old),
            RunMessage::RunHeld { app, round, more } => confirmed(env, from, app, round, more.as_deref()),
            RunMessage::FindRuns { token, namespace, name } => {
                let runs = self.find(env, from, namespace.as_deref(), name.as_deref());
                let claims = if name.is_none() { self.claims.listed(env, namespace.as_deref()) } else { Vec::new() };
                env.cx.send(from, RunMessage::RunsFound { token, runs, claims });
            }
            RunMessage::FindClaims { token, app, part, limit } => {
                let claims = self.claims.find(env, from, &app, part.as_deref(), limit as usize);
                env.cx.send(from, RunMessage::RunsFound { token, runs: Vec::new(), claims });
            }
            RunMessage::RunsFound { token, runs, claims } => {
                if self.lookups.found(env, from, token, &runs) {
                    self.copies.borrow(env, claims);
                }
            }
            RunMessage::ConfineClaims { bid } => env.own_claims.announce(bid),
            RunMessage::HoldClaims { claims } => {
                let claims: Vec<_> = claims.into_iter().map(|claim| (from, claim)).collect();
                self.claims.tell_followers(env, &claims);
                self.copies.hold(env, claims);
            }
            RunMessage::CopyClaims { claims } => self.copies.borrow(env, claims),
            RunMessage::PublishClaims { claims } => {
                for claim in claims {
                    agent.publish_claim(env, &claim.id);
                    agent.end_if_unknown(env, &claim);
                }
            }
            _ => unreachable!(),
        }
    }
}

/// Whether a state is within the limits, and describes nothing but its run. A peer publishes a run at half the limits.
fn is_valid(state: &RunState) -> bool {
    let app = &state.app;
    let belongs = |record: &Record, value: &[u8]| match record.key.kind {
        Kind::CHANGE => app_of_change(value).as_ref() == Some(app),
        Kind::CLAIM => decode::<Claim>(value).is_ok_and(|claim| claim.task.app == *app),
        Kind::EVENT => record.key.id.rsplit_once('/').is_some_and(|(log, _)| {
            let log = LogName::parse(log);
            log.namespace == app.namespace && log.app == app.name
        }),
        _ => false,
    };
    let is_valid = |record: &Arc<Record>| {
        record.size() <= FRAME_BYTES_MAX && record.value.as_deref().is_some_and(|value| belongs(record, value))
    };
    app.is_drawn()
        && !app.is_framework()
        && state.holders.len() <= 2 * HOLDERS_MAX
        && state.records.len() <= 2 * RECORDS_MAX
        && state.records.iter().all(is_valid)
}

/// Stores another holder's state, and confirms it once it is durable.
fn hold(env: &mut Env, from: PeerId, state: &RunState, round: Option<u64>, is_old: bool) {
    let (me, app) = (env.cx.me(), &state.app);
    // A lookup may have borrowed an outdated copy of a run that has expired here.
    let has_expired = |run: &ConfinedRun| run.stage == Stage::Borrowed && run.ended_at.is_some();
    let is_gone = env.state.has_forgotten(app) || env.state.confined().get(app).is_some_and(has_expired);
    if is_gone || state.incarnation < env.state.incarnation(&app.namespace) {
        let more = Some(Arc::new(build!(RunState { app: app.clone(), is_gone: true, ..RunState::default() })));
        return round.into_iter().for_each(|round| {
            env.cx.send(from, RunMessage::RunHeld { app: app.clone(), round, more: more.clone() });
        });
    }
    let before = env.state.confined().stage(app);
    if before.is_none() && env.state.confined().count() >= RUNS_MAX {
        return;
    }
    let now = env.cx.now();
    let run = env.state.confined_mut().open(app, Stage::Confined, state.incarnation, now);
    let is_new = matches!(before, None | Some(Stage::Borrowed));
    if is_new {
        run.stage = Stage::Confined;
        run.add_holder(me);
    }
    if before == Some(Stage::Borrowed) {
        // The steward has ignored the run so far.
        env.announce_change(env.state.document_change(app.clone(), is_old));
    }
    // A client waits for the copies of a new run.
    if merge(env, state, is_old) || is_new {
        env.save_run(app, if is_new { Urgency::Now } else { Urgency::Ordinary });
    }
    let (Some(run), Some(round)) = (env.state.confined_mut().get_mut(app), round) else { return };
    let is_known = |own: &Arc<Record>| {
        state.records.iter().any(|their| their.owner == own.owner && their.key == own.key && their.seq >= own.seq)
    };
    let has_all = run.records().iter().all(is_known) && run.holders.iter().all(|peer| state.holders.contains(peer));
    run.progress.owed.retain(|(peer, ..)| *peer != from);
    run.progress.owed.push((from, round, run.stage == Stage::Confined && !has_all));
}

/// Handles a holder's confirmation.
fn confirmed(env: &mut Env, from: PeerId, app: AppId, round: u64, more: Option<&RunState>) {
    let (me, confined) = (env.cx.me(), env.state.confined_mut());
    confined.touch(&app);
    let Some(run) = confined.get_mut(&app).filter(|run| run.stage != Stage::Borrowed) else { return };
    let (stage, holders, has_asked) = (run.stage, run.holders.len(), run.progress.asks > 0);
    if round == run.progress.round {
        run.unconfirmed.retain(|peer| *peer != from);
        if run.unconfirmed.is_empty() {
            confined.outdated.insert(app.clone());
        }
        env.signal(Signal::RunHeld { app: app.clone(), by: from });
    }
    if more.is_some_and(|more| stage == Stage::Confined && merge(env, more, true)) {
        env.save_run(&app, Urgency::Ordinary);
        // New holders lack this peer's records, and those that it has asked may lack the news.
        let run = env.state.confined_mut().get_mut(&app);
        run.filter(|run| has_asked || run.holders.len() > holders).into_iter().for_each(|run| run.begin_round(me));
    }
}

/// Adds a valid state to its run's entry, and applies the new records. Returns whether anything was new.
pub(super) fn merge(env: &mut Env, state: &RunState, is_old: bool) -> bool {
    let (me, app) = (env.cx.me(), &state.app);
    let Some(run) = env.state.confined_mut().get_mut(app) else { return false };
    run.progress.is_gone |= state.is_gone;
    let mut is_news = false;
    for peer in &state.holders {
        is_news |= run.holders.len() < 2 * HOLDERS_MAX && run.add_holder(*peer);
    }
    if is_old {
        env.state.begin_sync();
    }
    for record in &state.records {
        let Some(run) = env.state.confined().get(app) else { break };
        let is_change = record.key.kind == Kind::CHANGE;
        let is_wanted = match run.version(&record.owner, &record.key) {
            Some(seq) => seq < record.seq && !is_change && record.owner != me,
            None => run.records().len() < 2 * RECORDS_MAX,
        };
        // The owners of claims and events publish those themselves.
        let is_wanted = is_wanted && (is_change || run.stage != Stage::Published);
        if is_wanted && env.state.ledger().is_admitted(&record.owner) && !env.is_replicated(&record.owner, &record.key)
        {
            env.state.confined_mut().put(app, record.clone());
            env.apply(record.owner, &record.key, Value::own(&record.value), None);
            is_news = true;
        }
    }
    env.state.end_sync();
    is_news
}

/// Asks the other holders of an unfinished run for news, if that is due. Returns the next monotonic time for it, in ms.
pub(super) fn ask_if_due(env: &mut Env, app: &AppId) -> Option<u64> {
    let (me, now_ms) = (env.cx.me(), env.cx.now().ms);
    let first_ms = if env.state.index().services(app).is_some() { FIRST_ASK_MS.1 } else { FIRST_ASK_MS.0 };
    let progress = &env.state.confined().get(app)?.progress;
    let (asks, mut due_ms) = (progress.asks, progress.ask_ms.unwrap_or(progress.since_ms + first_ms));
    if due_ms <= now_ms {
        // The known holders come first. They may know that the run has finished.
        let highest = if asks > 0 { env.holders_for(app) } else { Vec::new() };
        due_ms = now_ms + env.wait_for_all_ms(ASK.delay_ms(asks), 8);
        let run = env.state.confined_mut().get_mut(app)?;
        let holders = run.holders.len();
        highest.into_iter().for_each(|peer| _ = run.add_holder(peer));
        run.begin_round(me);
        (run.progress.asks, run.progress.ask_ms) = (asks + 1, Some(due_ms));
        if run.holders.len() > holders {
            env.save_run(app, Urgency::Ordinary);
        }
    }
    let run = env.state.confined_mut().get_mut(app)?;
    if run.progress.is_doubted && (run.unconfirmed.is_empty() || run.progress.asks >= DOUBTING_ASKS) {
        run.progress.is_doubted = false;
        env.dirty.touch(app.clone());
        return Some(now_ms);
    }
    Some(due_ms)
}

/// Sends a state once, without a request for confirmation.
pub(super) fn tell(env: &mut Env, peers: &[PeerId], run: &Arc<RunState>) {
    let me = env.cx.me();
    for peer in peers.iter().filter(|peer| **peer != me) {
        env.cx.send(*peer, RunMessage::HoldRun { run: run.clone(), round: None, is_old: true });
    }
}

/// Sends the confirmations and states that are due, once the run is durable. Returns the next monotonic time for it.
pub(super) fn send_due(env: &mut Env, app: &AppId) -> Option<u64> {
    let (me, now_ms) = (env.cx.me(), env.cx.now().ms);
    if !env.state.confined().is_durable(app) {
        return None;
    }
    let run = env.state.confined_mut().get_mut(app)?;
    let owed = std::mem::take(&mut run.progress.owed);
    run.unconfirmed.retain(|peer| env.peers.members().state(peer) != State::Left);
    let (round, sends, is_old) = (run.progress.round, run.progress.sends, run.progress.asks > 0);
    let mut due = if run.progress.send_ms <= now_ms { run.unconfirmed.clone() } else { Vec::new() };
    if !due.is_empty() {
        let wait_ms = env.wait_for_all_ms(RESEND.delay_ms(sends), 6);
        let progress = &mut env.state.confined_mut().get_mut(app)?.progress;
        (progress.sends, progress.send_ms) = (sends + 1, now_ms + wait_ms);
    }
    due.retain(|peer| env.peers.members().state(peer) != State::Down);
    let needs_state = !due.is_empty() || owed.iter().any(|(.., lacks)| *lacks);
    let state = needs_state.then(|| Arc::new(env.state.run_state(app, me)));
    for (peer, round, lacks) in owed {
        env.cx.send(peer, RunMessage::RunHeld { app: app.clone(), round, more: state.clone().filter(|_| lacks) });
    }
    for (peer, run) in due.into_iter().zip(state.iter().cycle()) {
        env.cx.send(peer, RunMessage::HoldRun { run: run.clone(), round: Some(round), is_old: is_old || sends > 1 });
    }
    let run = env.state.confined().get(app)?;
    (!run.unconfirmed.is_empty()).then_some(run.progress.send_ms)
}
