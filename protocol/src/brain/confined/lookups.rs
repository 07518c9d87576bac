//! Fetches confined runs and claims from their holders, so that the views of this peer show them to a client.
//!
//! A lookup of a name asks the few peers that rank highest for it. If the run is unfinished, they make this peer a
//! holder, and it follows the run to its end. A listing asks every peer, and borrows the results for a short time.
//! When the ranking changes, a finished run gets a new holder, so that a lookup still finds it.
//!
//! A lookup of a job or a framework asks the holders of its claims, and the machines that its recent outcomes name.

use std::collections::{BTreeMap, BTreeSet};

use super::claim_copies::FINISHED_MAX;
use super::claims::{holders_of, selects};
use super::exchange::{RUNS_MAX, merge};
use super::{Confined, HOLDERS_MAX, has_finished};
use crate::action::Action;
use crate::base::ids::{AppId, PeerId, rendezvous};
use crate::base::order::OrderBy;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::state::{ConfinedRun, Stage};
use crate::effect::{Reply, RequestError};
use crate::framework::Table;
use crate::membership::State;
use crate::model::Outcome;
use crate::wire::runs::{RunMessage, RunState};

/// The number of peers that are asked for a name. One more than hold it, in case a new machine outranks those.
const ASKED_FOR_NAME: usize = 3;
/// How long a lookup waits for the last peer that it has asked, in ms.
const WAIT_MS: u64 = 1_000;
/// A listing asks this many peers at a time, at this interval in ms.
const ASKED_AT_ONCE: (usize, u64) = (100, 50);
/// A listing also serves the requests that arrive within this time after its end, in ms.
const FRESH_MS: u64 = 1_000;
/// The number of finished runs that a listing collects from all peers together.
const LISTED_MAX: usize = 2_000;
/// The least number of finished runs that one peer may list, and the maximum size of its response in bytes.
const LISTED_EACH_MIN: usize = 4;
const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// How long a borrowed run is kept, in ms: if it is unfinished, and if it has finished.
const BORROWED_MS: (u64, u64) = (10_000, 60_000);
/// The delay after a change of the ranking until finished runs get new holders, in ms. Other peers then know of it too.
const HANDOVER_MS: u64 = 3_000;
/// A lookup of a job or a framework serves the requests that arrive within this time after its end, in ms. The steward
/// sends the changes meanwhile.
const FOLLOWED_FRESH_MS: u64 = 4_000;
/// A machine keeps a finished claim for this time, in ms.
const CLAIM_KEPT_MS: u64 = 3_600_000;
/// The maximum number of lookups, and of the requests that wait for one.
const LOOKUPS_MAX: usize = 4_096;

/// The namespace and the name that a lookup selects.
type Selection = (Option<String>, Option<String>);

#[derive(Debug)]
struct Lookup {
    selection: Selection,
    /// For a job or a framework: the app, and the number of claims that each peer may return.
    claims_of: Option<(AppId, u32)>,
    /// The requests that wait. None does once the lookup has ended.
    requests: Vec<u64>,
    unasked: Vec<PeerId>,
    asked: BTreeSet<PeerId>,
    /// The monotonic time of the next step, in ms.
    due_ms: u64,
}

/// The lookups in progress, by token.
#[derive(Debug, Default)]
pub(super) struct Lookups {
    open: BTreeMap<u64, Lookup>,
    last_token: u64,
    /// The monotonic times of the last change of the ranking that this peer has noticed, and of the next handover, in ms.
    ranked_ms: u64,
    handover_ms: Option<u64>,
}

impl Lookups {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.open.values().map(|lookup| lookup.due_ms).chain(self.handover_ms).min()
    }

    pub(super) fn tick(&mut self, env: &mut Env) {
        let now_ms = env.cx.now().ms;
        self.open.retain(|token, lookup| now_ms < lookup.due_ms || lookup.step(env, *token));
    }

    /// Handles a peer's response. Returns `false` if no lookup waits for it.
    pub(super) fn found(&mut self, env: &mut Env, from: PeerId, token: u64, runs: &[RunState]) -> bool {
        let Some(lookup) = self.open.get_mut(&token) else { return false };
        if !lookup.asked.remove(&from) {
            return false;
        }
        let (namespace, name) = &lookup.selection;
        runs.iter().for_each(|run| borrow(env, run, name.is_some()));
        let is_found = namespace.as_ref().zip(name.as_ref()).is_some_and(|(namespace, name)| {
            runs.iter().any(|run| !run.is_gone) && env.state.app_named(namespace, name).is_some()
        });
        if is_found || lookup.asked.is_empty() && lookup.unasked.is_empty() {
            lookup.due_ms = env.cx.now().ms;
        }
        true
    }
}

impl Lookup {
    /// Asks the next peers, or responds. Returns `false` if the lookup is no longer needed.
    fn step(&mut self, env: &mut Env, token: u64) -> bool {
        let (now_ms, (namespace, name)) = (env.cx.now().ms, &self.selection);
        if self.unasked.is_empty() {
            let is_followed = self.claims_of.is_some() && name.as_deref().and_then(part_of).is_none();
            let is_reusable = (name.is_none() || is_followed) && !self.requests.is_empty();
            self.requests.drain(..).for_each(|request| reply(env, request, Ok(Reply::Done)));
            self.asked.clear();
            self.due_ms = now_ms + if is_followed { FOLLOWED_FRESH_MS } else { FRESH_MS };
            return is_reusable;
        }
        for peer in self.unasked.split_off(self.unasked.len().saturating_sub(ASKED_AT_ONCE.0)) {
            self.asked.insert(peer);
            let message = match self.claims_of.clone() {
                Some((app, limit)) => RunMessage::FindClaims {
                    token,
                    app,
                    part: name.as_deref().and_then(part_of).map(Into::into),
                    limit,
                },
                None => RunMessage::FindRuns { token, namespace: namespace.clone(), name: name.clone() },
            };
            env.cx.send(peer, message);
        }
        self.due_ms = now_ms + if self.unasked.is_empty() { env.wait_for_all_ms(WAIT_MS, 8) } else { ASKED_AT_ONCE.1 };
        true
    }
}

impl Confined {
    /// Fetches the runs or claims with a name, or else the latest ones, and then responds to the request.
    pub(in crate::brain) fn fetch(&mut self, env: &mut Env, request: u64, (namespace, name): Selection) {
        if !env.confines_runs() {
            return reply(env, request, Ok(Reply::Done));
        }
        let named = namespace.as_deref().zip(name.as_deref());
        let job = named.and_then(|(namespace, name)| job_named(env, namespace, app_of(name)));
        let name = named.map(|(_, name)| if job.is_some() { name } else { app_of(name) }.to_owned());
        let selection = (namespace, name);
        let Lookups { open, last_token, .. } = &mut self.lookups;
        let is_full = open.len() >= LOOKUPS_MAX;
        let is_same = |lookup: &&mut Lookup| {
            lookup.selection == selection && lookup.claims_of.as_ref().map(|(app, _)| app) == job.as_ref()
        };
        match open.values_mut().find(is_same) {
            Some(lookup) if lookup.requests.is_empty() => return reply(env, request, Ok(Reply::Done)),
            Some(lookup) if lookup.requests.len() < LOOKUPS_MAX => return lookup.requests.push(request),
            None if !is_full => {}
            _ => return reply(env, request, Err(RequestError::Busy)),
        }
        let mut unasked: Vec<PeerId> = match (&selection, &job) {
            ((_, name), Some(job)) => peers_with_claims(env, job, name.as_deref().and_then(part_of)),
            ((Some(namespace), Some(name)), _) => match env.state.app_named(namespace, name) {
                Some(app) if env.state.confined().stage(app) != Some(Stage::Borrowed) => Vec::new(),
                _ => env.ranked_by_name(namespace, name, ASKED_FOR_NAME),
            },
            _ => env.peers.members().live().collect(),
        };
        unasked.retain(|peer| *peer != env.cx.me());
        if unasked.is_empty() {
            return reply(env, request, Ok(Reply::Done));
        }
        // The tokens start above those from before a restart.
        *last_token = env.cx.now().wall.max(*last_token + 1);
        let claims_of = job.map(|app| (app, (FINISHED_MAX / unasked.len()) as u32));
        let (requests, asked, due_ms) = (vec![request], BTreeSet::new(), env.cx.now().ms);
        open.insert(*last_token, Lookup { selection, claims_of, requests, unasked, asked, due_ms });
    }

    /// Calls [`keep_findable`] for all finished runs, shortly after the ranking has changed.
    pub(super) fn follow_ranking(&mut self, env: &mut Env) {
        let (now_ms, changed_ms, lookups) = (env.cx.now().ms, env.assignment.changed_ms(), &mut self.lookups);
        if std::mem::replace(&mut lookups.ranked_ms, changed_ms) != changed_ms && !self.finished.is_empty() {
            lookups.handover_ms.get_or_insert(now_ms + HANDOVER_MS);
        }
        if lookups.handover_ms.take_if(|due_ms| *due_ms <= now_ms).is_some() {
            self.finished.iter().for_each(|app| keep_findable(env, app));
        }
    }

    /// The runs with which this peer responds to a lookup.
    pub(super) fn find(
        &self,
        env: &mut Env,
        from: PeerId,
        namespace: Option<&str>,
        name: Option<&str>,
    ) -> Vec<RunState> {
        let (me, confined) = (env.cx.me(), env.state.confined());
        let selected = confined.select(namespace, name);
        let apps: Vec<AppId> = if name.is_some() {
            let mut held: Vec<_> =
                selected.filter(|(_, run)| matches!(run.stage, Stage::Confined | Stage::Expired)).collect();
            held.order_by_key(|(_, run)| (run.stage != Stage::Confined, run.ended_at.map(std::cmp::Reverse)));
            held.into_iter().take(LISTED_EACH_MIN).map(|(app, _)| app.clone()).collect()
        } else {
            let is_listed = |(app, run): &(&AppId, &ConfinedRun)| run.stage == Stage::Confined && lists(env, app, run);
            let unfinished = selected.filter(|(_, run)| run.ended_at.is_none()).filter(is_listed);
            let finished = self.finished.iter().rev().filter(|app| namespace.is_none_or(|only| app.namespace == only));
            let finished = finished.filter_map(|app| Some((app, confined.get(app)?))).filter(is_listed);
            unfinished.chain(finished.take(listed_share(env))).map(|(app, _)| app.clone()).collect()
        };
        let (mut runs, mut bytes) = (Vec::new(), 0);
        for app in apps {
            let run = env.state.confined_mut().get_mut(&app).filter(|run| name.is_some() && run.ended_at.is_none());
            if let Some(run) = run
                && run.add_holder(from)
            {
                run.begin_round(me);
                env.save_run(&app, Urgency::Now);
            }
            let state = env.state.run_state(&app, me);
            bytes += state.records.iter().map(|record| record.size()).sum::<usize>() + 64 * state.holders.len();
            if bytes > RESPONSE_BYTES_MAX {
                break;
            }
            runs.push(state);
        }
        runs
    }
}

/// The number of finished runs, and of finished claims, that one peer adds to a listing.
pub(super) fn listed_share(env: &Env) -> usize {
    (LISTED_MAX / env.peers.members().live_count().max(1)).max(LISTED_EACH_MIN)
}

fn app_of(name: &str) -> &str {
    name.split_once('.').map_or(name, |(app, _)| app)
}

/// The part of a name after its app.
fn part_of(name: &str) -> Option<&str> {
    name.split_once('.').map(|(_, part)| part)
}

/// The job or the open framework with this name, if it may have confined claims.
fn job_named(env: &Env, namespace: &str, name: &str) -> Option<AppId> {
    let framework =
        || Some(AppId::of_framework(namespace, name)).filter(|app| env.state.table(app).is_some_and(Table::is_open));
    env.state.app_named(namespace, name).cloned().or_else(framework).filter(|app| env.may_have_confined_claims(app))
}

/// The holders of an app's claims, and the machines of the recent outcomes whose claims this peer lacks.
fn peers_with_claims(env: &Env, app: &AppId, part: Option<&str>) -> Vec<PeerId> {
    let (mut peers, wall) = (holders_of(env, app), env.majority_now().wall);
    let Some(document) = env.state.documents().get(app) else { return peers };
    for service in document.spec.services.keys() {
        let claims = env.state.index().slots(app, service);
        let lacks = |outcome: &&Outcome| {
            let mut known = claims.and_then(|claims| claims.get(&outcome.slot)).into_iter().flatten();
            outcome.ended_at.is_some_and(|at| wall.saturating_sub(at) < CLAIM_KEPT_MS)
                && part.is_none_or(|part| selects(part, service, &outcome.slot))
                && !known.any(|entry| entry.claim.revision == outcome.revision && entry.claim.state.has_ended())
        };
        for machine in document.outcomes_of(service).filter(lacks).filter_map(|outcome| outcome.machine) {
            if peers.len() == ASKED_AT_ONCE.0 {
                return peers;
            }
            if env.peers.members().state(&machine) == State::Alive && !peers.contains(&machine) {
                peers.push(machine);
            }
        }
    }
    peers
}

/// Sends a finished run to the peer that ranks highest for its name, if a lookup would ask none of its holders.
pub(super) fn keep_findable(env: &mut Env, app: &AppId) {
    let is_due =
        |run: &ConfinedRun| run.stage == Stage::Confined && run.holders.len() < HOLDERS_MAX && lists(env, app, run);
    if !env.state.confined().get(app).is_some_and(is_due) {
        return;
    }
    let (asked, confined) = (env.ranked_by_name(&app.namespace, &app.name, ASKED_FOR_NAME), env.state.confined_mut());
    let run = confined.get_mut(app).filter(|run| asked.iter().all(|peer| !run.holders.contains(peer)));
    let (Some(run), Some(highest)) = (run, asked.first()) else { return };
    run.add_holder(*highest);
    run.unconfirmed.push(*highest);
    (run.progress.sends, run.progress.send_ms) = (0, 0);
    confined.outdated.insert(app.clone());
    confined.touch(app);
}

/// Whether this peer is the one live holder that includes a run in listings.
fn lists(env: &Env, app: &AppId, run: &ConfinedRun) -> bool {
    let live = run.holders.iter().filter(|peer| env.peers.members().state(peer) == State::Alive);
    let weight = |peer: &&PeerId| rendezvous(app.generation.into(), u64::from_le_bytes(peer.0.as_chunks().0[0]));
    live.max_by_key(weight).is_none_or(|peer| *peer == env.cx.me())
}

/// Takes a run that a lookup has found, unless this peer is one of its holders.
fn borrow(env: &mut Env, state: &RunState, is_named: bool) {
    let (app, now) = (&state.app, env.cx.now());
    let is_wanted = match env.state.confined().stage(app) {
        None => !env.state.documents().contains_key(app) && !env.state.is_evicted(app),
        Some(Stage::Borrowed) => !state.is_gone,
        // A busy peer drops a run before its other holders do.
        Some(Stage::Expired) => is_named && !state.is_gone,
        Some(Stage::Confined | Stage::Published) => false,
    };
    if !is_wanted || env.state.confined().count() >= RUNS_MAX {
        return;
    }
    let wall = env.majority_now().wall;
    let run = env.state.confined_mut().open(app, Stage::Borrowed, state.incarnation, now);
    if state.is_gone {
        // The entry makes a retried request harmless.
        (run.stage, run.ended_at) = (Stage::Expired, Some(wall));
        return;
    }
    run.stage = Stage::Borrowed;
    merge(env, state, true);
    let kept_ms = if has_finished(env, app) { BORROWED_MS.1 } else { BORROWED_MS.0 };
    env.state.confined_mut().get_mut(app).into_iter().for_each(|run| run.progress.kept_until_ms = now.ms + kept_ms);
}

fn reply(env: &mut Env, request: u64, reply: Result<Reply, RequestError>) {
    env.cx.emit(Action::Reply { request, reply });
}
