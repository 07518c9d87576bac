//! Handles the machines' reports on traffic, and judges the responses of a new revision.

use super::{Steward, StewardedApp};
use crate::base::ids::PeerId;
use crate::brain::env::Env;
use crate::model::traffic::{ErrorLimit, Traffic, WHOLE_PPM};

/// The shortest length of one of the two periods whose responses are judged, in ms.
const PERIOD_MS: u64 = 30_000;

/// The recent responses of the revision that is being rolled out. Older ones drop out, so that canaries which have been
/// sound for days cannot hide new errors.
#[derive(Debug, Default)]
pub(super) struct Responses {
    revision: u64,
    /// The numbers of responses and of errors, in the current period and in the one before it.
    periods: [(u64, u64); 2],
    /// The monotonic start of the current period, in ms.
    begun_ms: u64,
    /// The cause of the rollout's failure, once the limit has been exceeded.
    verdict: Option<String>,
}

impl Responses {
    fn add(&mut self, now_ms: u64, limit: ErrorLimit, responses: u64, errors: u64) {
        let least = u64::from(limit.min_requests);
        if now_ms >= self.begun_ms + PERIOD_MS && self.periods[0].0 >= least {
            (self.periods, self.begun_ms) = ([(0, 0), self.periods[0]], now_ms);
        }
        let [current, before] = &mut self.periods;
        *current = (current.0.saturating_add(responses), current.1.saturating_add(errors.min(responses)));
        let (responses, errors) = (current.0.saturating_add(before.0), current.1.saturating_add(before.1));
        let is_over = u128::from(errors) * u128::from(WHOLE_PPM) > u128::from(responses) * u128::from(limit.rate_ppm);
        if responses >= least && is_over {
            let percent = f64::from(limit.rate_ppm) / 1e4;
            self.verdict.get_or_insert_with(|| {
                format!("{errors} of {responses} responses of the new revision had a 5xx status, and the limit is {percent}%")
            });
        }
    }
}

impl StewardedApp {
    /// The cause of the failure of a revision that has exceeded its error limit.
    pub(super) fn error_verdict(&self, service: &str, revision: u64) -> Option<String> {
        self.responses.get(service).filter(|responses| responses.revision == revision)?.verdict.clone()
    }

    /// The revision that a service is rolling out.
    fn rolling_out(&self, service: &str) -> Option<u64> {
        self.service_states.get(service)?.progress.as_ref().filter(|held| held.is_on()).map(|held| held.to)
    }

    /// Forgets the responses of the rollouts that are over.
    pub(super) fn drop_old_responses(&mut self) {
        let mut responses = std::mem::take(&mut self.responses);
        responses.retain(|service, responses| self.rolling_out(service) == Some(responses.revision));
        self.responses = responses;
    }
}

impl Steward {
    /// Handles a machine's report.
    pub(in crate::brain) fn handle_traffic(&mut self, env: &Env, from: PeerId, samples: &[Traffic]) {
        let now = env.cx.now().ms;
        for Traffic { app, service, is_used, concurrency_milli, responses, .. } in samples {
            let Some(spec) = env.state.documents().get(app).map(|document| &document.spec) else { continue };
            let leader = spec.leader(service);
            if *is_used && spec.can_sleep(leader) {
                self.note_use(env, app, leader);
            }
            let Some((stewarded, own)) = self.stewarded.get_mut(app).zip(spec.services.get(service)) else { continue };
            if let Some(autoscaler) = stewarded.autoscalers.get_mut(leader).filter(|_| *concurrency_milli > 0) {
                autoscaler.concurrency.insert((from, service.clone()), (*concurrency_milli, now));
            }
            let watched = stewarded.rolling_out(service);
            let counts = responses.iter().find(|(revision, ..)| Some(*revision) == watched);
            let Some((&(revision, responses, errors), limit)) = counts.zip(own.options().error_limit) else { continue };
            let new = || Responses { revision, begun_ms: now, ..Responses::default() };
            let tally = stewarded.responses.entry(service.clone()).or_insert_with(new);
            let was_sound = tally.verdict.is_none();
            tally.add(now, limit, responses, errors);
            if was_sound && tally.verdict.is_some() {
                self.timers.schedule(app, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second in which a limit of 5% is exceeded, given the responses and errors of each second.
    fn failure(counts: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
        let mut tally = Responses::default();
        (0..100_000).find(|second| {
            let (responses, errors) = counts(*second);
            tally.add(second * 1_000, ErrorLimit::new(50_000), responses, errors);
            tally.verdict.is_some()
        })
    }

    #[test]
    fn the_rate_counts_from_the_minimum_and_old_successes_hide_nothing() {
        assert_eq!(failure(|_| (100, 5)), None, "the limit itself is allowed");
        assert_eq!(failure(|_| (1, 1)), Some(19));
        let rare = |second: u64| if second.is_multiple_of(600) { (1, 1) } else { (0, 0) };
        assert_eq!(failure(rare), Some(19 * 600), "rare requests");
        assert_eq!(failure(|second| (100, if second < 90_000 { 0 } else { 100 })), Some(90_001));
    }
}
