//! Reads the result of every change at every peer, as a waiting client does, and checks it.

use std::collections::BTreeMap;
use std::sync::Arc;

use rialto_protocol::api::{ChangeResult, ChangeState};
use rialto_protocol::model::AppSpec;

use super::success::{Evidence, Goal};
use super::truth::Truth;
use crate::invariants::settles::look;
use crate::invariants::{RESULTS_END, RESULTS_KEPT, RESULTS_TRUE};
use crate::world::World;

/// A change that a user can wait for.
#[derive(Debug)]
pub(super) struct Watched {
    pub id: String,
    goal: Goal,
    asked_ms: u64,
    /// Whether the client got a response. Otherwise the change may have been lost with its peer.
    pub is_acknowledged: bool,
    /// The recorded result that each machine showed last, with the daemon run that showed it.
    recorded: BTreeMap<usize, (u64, ChangeResult)>,
    /// Whether a success has been checked against the containers. That happens when it first appears.
    is_verified: bool,
}

impl Watched {
    pub fn new(id: String, goal: Goal, asked_ms: u64) -> Self {
        Self { id, goal, asked_ms, is_acknowledged: false, recorded: BTreeMap::new(), is_verified: false }
    }

    /// The result as one machine shows it now.
    pub fn read(&self, world: &World, at: usize) -> Option<ChangeResult> {
        let view = look(world, at)?;
        match self.goal {
            Goal::Drain { .. } => view.drain_result(&self.id),
            _ => view.change_result(&self.id),
        }
    }

    /// The state that some machine has recorded.
    pub fn state(&self) -> ChangeState {
        self.recorded.values().next().map_or(ChangeState::Open, |(_, result)| result.state)
    }

    /// Reads the result at every running peer, and adds any violation to [`World::promises`].
    pub fn poll(&mut self, world: &mut World, truth: &Truth, definitions: &[(u64, Arc<AppSpec>)]) {
        let now_ms = world.now_ms();
        for at in 0..world.machines.len() {
            if !world.machines[at].is_up() {
                continue;
            }
            let result = self.read(world, at);

            let kept = self.check_kept(at, world.machines[at].process, result.as_ref(), truth);
            world.promises.judge(RESULTS_KEPT, now_ms, kept);
            let Some(result) = result else { continue };

            if result.state == ChangeState::Open && !names_its_wait(&result) {
                let text = format!("at m{at}, a change is open and does not say what it waits for: {result:?}");
                world.promises.broken(RESULTS_END, now_ms, text);
            }

            if result.state == ChangeState::Succeeded && !self.is_verified {
                self.is_verified = true;
                let evidence = Evidence { truth, definitions, asked_ms: self.asked_ms, now_ms };
                if let Err(text) = evidence.check(&self.goal) {
                    world.promises.broken(RESULTS_TRUE, now_ms, format!("{text}, but m{at} shows {result:?}"));
                }
            }
        }
    }

    /// Checks that a machine still shows the result that it has recorded, and remembers what it shows.
    fn check_kept(
        &mut self,
        at: usize,
        process: u64,
        result: Option<&ChangeResult>,
        truth: &Truth,
    ) -> Result<(), String> {
        let recorded = result.filter(|result| result.recorded);
        let earlier = match recorded {
            Some(result) => self.recorded.insert(at, (process, result.clone())),
            None => self.recorded.remove(&at),
        };

        // A crash loses the records that were not durable yet.
        let Some((earlier_process, earlier)) = earlier else { return Ok(()) };
        if earlier_process != process {
            return Ok(());
        }

        // Only a fault lets two stewards judge one change.
        let may_meet_another = !truth.is_calm_since(self.asked_ms);
        if recorded.is_some_and(|later| is_same_end(&earlier, later) || may_meet_another && prevails(later, &earlier)) {
            return Ok(());
        }
        Err(format!("at m{at}, the recorded result {earlier:?} has become {result:?}"))
    }

    /// Describes why the change is not settled: it has no recorded end at some peer, or two peers differ.
    pub fn unsettled(&self, world: &World) -> Option<(&'static str, String)> {
        let results: Vec<Option<ChangeResult>> = (0..world.machines.len()).map(|at| self.read(world, at)).collect();
        if !self.is_acknowledged && results.iter().all(Option::is_none) {
            return None;
        }

        let mut first = None;
        for (at, result) in results.iter().enumerate() {
            let Some(end) = result.as_ref().filter(|result| result.recorded) else {
                return Some((
                    RESULTS_END,
                    format!("at m{at}, the change {} has no recorded end: {result:?}", self.id),
                ));
            };
            let first = *first.get_or_insert(end);
            if !is_same_end(first, end) {
                return Some((RESULTS_KEPT, format!("m0 shows {first:?}, but m{at} shows {end:?}")));
            }
        }
        None
    }
}

fn names_its_wait(result: &ChangeResult) -> bool {
    let has_reason = result.reason.as_ref().is_some_and(|reason| !reason.is_empty());
    has_reason || !result.awaits_promotion.is_empty() || !result.paused.is_empty()
}

/// Whether two results record the same end. The other fields may describe the present, such as the warnings.
fn is_same_end(left: &ChangeResult, right: &ChangeResult) -> bool {
    left.state == right.state
        && left.ended_at == right.ended_at
        && left.reason == right.reason
        && left.task == right.task
}

/// Whether a result may replace another when the two meet. The earlier end counts.
fn prevails(arrived: &ChangeResult, held: &ChangeResult) -> bool {
    arrived.ended_at <= held.ended_at
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(state: ChangeState, at: &str) -> ChangeResult {
        let mut result = ChangeResult::default();
        result.state = state;
        result.ended_at = Some(at.into());
        result.recorded = true;
        result
    }

    #[test]
    fn a_recorded_result_gives_way_only_to_an_earlier_one_and_only_under_faults() {
        let held = ended(ChangeState::Succeeded, "5");
        for (has_faults, shown, is_allowed) in [
            (false, Some(held.clone()), true),
            (false, Some(ended(ChangeState::Failed, "4")), false),
            (true, Some(ended(ChangeState::Failed, "4")), true),
            (true, Some(ended(ChangeState::Failed, "6")), false),
            (true, Some(ChangeResult::default()), false),
            (true, None, false),
        ] {
            let mut truth = Truth::default();
            truth.has_faults = has_faults;
            let mut watched = Watched::new("id".into(), Goal::Drain { machine: 0, served: Vec::new() }, 0);

            assert_eq!(watched.check_kept(0, 1, Some(&held), &truth), Ok(()));
            assert_eq!(watched.check_kept(0, 1, shown.as_ref(), &truth).is_ok(), is_allowed, "{shown:?}");
        }
    }
}
