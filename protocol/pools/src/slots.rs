//! Decides the next value of a pool's register: the course of each slot, growth and shrinking.

use rialto_protocol::model::machine_pool::MACHINES_MAX;

use crate::controller::{CALLS_MAX, Controller, PoolBug, Watch};
use crate::register::{Register, Slot, State};
use crate::survey::{Member, Survey};

/// A lack of machines must last this long, in ms. The records of pending tasks lag behind the claims.
const GROW_AFTER_MS: u64 = 4_000;
/// A slot's window in multiples of the provider's timeout: one until the call starts, one for the call, and one for a
/// request that was still on its way when the call was killed.
const WINDOW_TIMEOUTS: u64 = 3;
/// A drain that has not ended after this long is undone, and none starts for as long again. In ms.
const DRAIN_MS: u64 = 600_000;
/// A pool ends only on a list that ended at most this long ago, in ms.
const RECENT_MS: u64 = 60_000;
/// The maximum number of concurrent drains.
const DRAINS_MAX: usize = 10;
/// A controller that reaches fewer than half of the machines waits this many times longer before it gives one up.
const OUTNUMBERED_FACTOR: u64 = 6;
/// The maximum number of slots, including those of machines that were found beyond the pool's maximum.
const SLOTS_MAX: usize = 2 * MACHINES_MAX as usize;

impl Controller {
    pub(crate) fn next_register(&mut self, now_ms: u64, survey: &Survey, mut next: Register) -> Register {
        (next.definition, next.is_closed) = (survey.pool.version, false);
        let is_over = staying(&next) + next.count(State::Draining) > survey.pool.bounds().1;
        for (name, watch) in self.watches.clone() {
            let Some(state) = self.next_state(now_ms, survey, &name, &watch, is_over) else {
                next.slots.remove(&name);
                continue;
            };
            let is_deleted = state == State::Deleting && watch.slot.state != State::Deleting;
            let was_wanted = survey.wanted > 0 || watch.slot.state == State::Starting;
            if is_deleted && was_wanted && watch.is_created == Some(true) && !watch.has_worked {
                self.waste.count(now_ms, survey.pool.spec.join_timeout_ms);
            }
            // The call has returned and its machine is listed, so no other machine of that name can follow.
            let has_appeared = watch.is_created == Some(true) && self.is_listed(&name);
            next.slots.insert(name, Slot { state, window_ms: if has_appeared { 0 } else { watch.slot.window_ms } });
        }
        self.adopt(survey, &mut next);
        // Without a list, machines that a lost register knew would not count against the maximum.
        if let Some(began_ms) = self.listing.as_ref().map(|listing| listing.began_ms) {
            self.grow(now_ms, survey, &mut next);
            self.shrink(now_ms, survey, &mut next);
            let is_recent = now_ms < began_ms + survey.pool.spec.provider.timeout_ms + RECENT_MS;
            next.is_closed = survey.pool.is_being_removed() && next.slots.is_empty() && is_recent;
        }
        next
    }

    fn is_listed(&self, name: &str) -> bool {
        self.listing.as_ref().is_some_and(|listing| listing.names.contains(name))
    }

    /// Whether a list that began at `since_ms` or later lacks a machine.
    fn is_absent(&self, name: &str, since_ms: u64) -> bool {
        self.listing.as_ref().is_some_and(|listing| listing.began_ms >= since_ms && !listing.names.contains(name))
    }

    pub(crate) fn is_kept(&self, member: &Member) -> bool {
        member.volume.is_some() && self.bug != Some(PoolBug::IgnoreVolumes)
    }

    /// The next state of a slot, or `None` to free it. `is_over` says that the pool exceeds a lowered maximum.
    fn next_state(&mut self, now_ms: u64, survey: &Survey, name: &str, watch: &Watch, is_over: bool) -> Option<State> {
        let (spec, state) = (&survey.pool.spec, watch.slot.state);
        let has_lasted = |since_ms: u64, ms: u64| now_ms >= since_ms + ms;
        let is_gone = self.is_absent(name, watch.window_ms + watch.slot.window_ms);
        let known = survey.members.get(name);
        let member = known.filter(|member| !member.has_departed);
        match self.bug {
            Some(PoolBug::TrustFailures) if watch.is_created == Some(false) => return None,
            Some(PoolBug::ForgetMachines) if state == State::Deleting && member.is_none() => return None,
            _ => {}
        }
        // No other call is ever made for this name, so there is no list to wait for. A provider may still be wrong.
        if watch.is_refused && known.is_none() && !self.is_listed(name) {
            return None;
        }
        if is_gone && member.is_none() {
            if state == State::Starting && watch.is_created == Some(true) {
                self.create_retry.fail(now_ms, format!("{name} disappeared before it joined"));
            }
            return None;
        }
        if state == State::Deleting || known.is_some() && member.is_none() {
            return Some(State::Deleting);
        }
        let Some(member) = member.filter(|member| member.has_joined) else {
            if !has_lasted(watch.state_ms, spec.join_timeout_ms) {
                return Some(if watch.is_created == Some(false) { State::Doubtful } else { state });
            }
            if state == State::Starting {
                self.create_retry
                    .fail(now_ms, format!("{name} did not join in time; check the provider and the machine"));
            }
            return Some(State::Deleting);
        };
        if let Some(down_ms) = watch.down_ms.filter(|_| !self.is_kept(member)) {
            let patience_ms = spec.join_timeout_ms * if survey.is_outnumbered { OUTNUMBERED_FACTOR } else { 1 };
            if has_lasted(down_ms, patience_ms) || is_gone && self.is_absent(name, down_ms) {
                return Some(State::Deleting);
            }
        }
        Some(match state {
            State::Starting | State::Doubtful => {
                self.create_retry = Default::default();
                State::Active
            }
            // An administrator has drained the machine.
            State::Active if watch.vacated_ms.is_some_and(|at_ms| has_lasted(at_ms, spec.idle_ms)) => State::Deleting,
            State::Draining if member.is_vacated() && (is_over || !member.has_displaced) => State::Deleting,
            State::Draining if member.volume.is_some() || member.is_controller => State::Resuming,
            State::Draining if !is_over && has_lasted(watch.state_ms, DRAIN_MS) => {
                let why = member.unfinished.as_deref().unwrap_or("its tasks did not start elsewhere");
                self.undone = Some((format!("the drain of {name} was undone, because {why}"), now_ms + DRAIN_MS));
                State::Resuming
            }
            // The delay lets a request to drain arrive that was sent just before the state changed.
            State::Resuming if member.is_up && !member.is_draining && has_lasted(watch.state_ms, 2 * GROW_AFTER_MS) => {
                State::Active
            }
            state => state,
        })
    }

    /// Gives a slot to each of the pool's machines that has none, as after the loss of the register.
    fn adopt(&self, survey: &Survey, next: &mut Register) {
        let members = survey.members.iter().filter(|(_, member)| !member.has_departed).map(|(name, _)| name);
        let listed = self.listing.iter().flat_map(|listing| &listing.names);
        for name in members.chain(listed.filter(|_| self.bug != Some(PoolBug::ForgetMachines))) {
            if next.slots.contains_key(name) || next.slots.len() >= SLOTS_MAX {
                continue;
            }
            if survey.pool.spec.invitation_for(name).is_some() {
                next.set(name, State::Doubtful);
            } else if self.bug == Some(PoolBug::DeleteStrangers) {
                next.set(name, State::Deleting);
            }
        }
    }

    fn grow(&mut self, now_ms: u64, survey: &Survey, next: &mut Register) {
        let (spec, (min, max)) = (&survey.pool.spec, survey.pool.bounds());
        let coming = next.count(State::Starting) + next.count(State::Resuming);
        let wanted = survey.wanted.max(min.saturating_sub(serving(survey, next).len() as u32));
        let lacking = wanted.saturating_sub(coming).min(max.saturating_sub(staying(next)));
        let mut lacking = self.deficit.update(now_ms, lacking as usize, GROW_AFTER_MS);
        if lacking == 0 && wanted == 0 && self.create_retry.is_due(now_ms.saturating_sub(DRAIN_MS)) {
            // The last failure is long past, and nothing is waiting for a machine.
            self.create_retry = Default::default();
        }
        let is_up = |name: &String| survey.members.get(name).is_some_and(|member| member.is_up);
        for name in next.names_in(State::Draining).into_iter().filter(is_up).take(lacking) {
            next.set(&name, State::Resuming);
            self.deficit.consume(1);
            lacking -= 1;
        }
        // After a failure, one machine must join before the pool asks for more.
        let calls = match self.create_retry.error {
            _ if self.waste.pauses(now_ms) => 0,
            None => CALLS_MAX.saturating_sub(self.creations() + self.proposed.len()),
            Some(_) => usize::from(self.create_retry.is_due(now_ms) && next.count(State::Starting) == 0),
        };
        for _ in 0..lacking.min(calls).min((max as usize).saturating_sub(next.slots.len())) {
            let name = spec.machine_name(self.draw());
            if !next.slots.contains_key(&name) && !survey.members.contains_key(&name) {
                let window_ms = WINDOW_TIMEOUTS * spec.provider.timeout_ms;
                next.slots.insert(name.clone(), Slot { state: State::Starting, window_ms });
                self.proposed.insert(name, now_ms + spec.provider.timeout_ms);
                self.deficit.consume(1);
            }
        }
    }

    fn shrink(&mut self, now_ms: u64, survey: &Survey, next: &mut Register) {
        let ((min, max), serving) = (survey.pool.bounds(), serving(survey, next));
        let unneeded: Vec<&String> = survey.surplus.iter().filter(|name| serving.contains(name)).collect();
        let up = serving.iter().filter(|name| survey.members[**name].is_up).count();
        let surplus = unneeded.len().min(up.saturating_sub(min as usize));
        let due = self.surplus.update(now_ms, surplus, survey.pool.spec.idle_ms);
        let is_resting = self.undone.as_ref().is_some_and(|(_, until_ms)| now_ms < *until_ms);
        let due = if is_resting || survey.is_outnumbered { 0 } else { due };
        // Beyond a lowered maximum, machines go even if their tasks fit nowhere.
        let excess = next.count(State::Active).saturating_sub(max) as usize;
        let is_movable = |name: &&String| {
            let member = survey.members.get(*name).filter(|_| next.state(name) == Some(State::Active));
            member.is_some_and(|member| member.is_up && !member.is_controller && member.volume.is_none())
        };
        let others = next.slots.keys().filter(is_movable).filter(|name| !unneeded.contains(name));
        let count = due.max(excess).min(DRAINS_MAX.saturating_sub(next.count(State::Draining) as usize));
        let chosen: Vec<String> = unneeded.iter().copied().chain(others).take(count).cloned().collect();
        self.surplus.consume(chosen.len());
        chosen.iter().for_each(|name| next.set(name, State::Draining));
    }
}

/// The number of machines that the pool means to keep.
fn staying(register: &Register) -> u32 {
    register.count(State::Starting) + register.count(State::Active) + register.count(State::Resuming)
}

/// The active machines that no administrator has drained.
fn serving<'a>(survey: &'a Survey, register: &Register) -> Vec<&'a String> {
    let active = survey.members.iter().filter(|(name, _)| register.state(name) == Some(State::Active));
    active.filter(|(_, member)| !member.is_draining).map(|(name, _)| name).collect()
}
