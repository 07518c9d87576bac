//! Passes each measurement of this machine to the parts of the agent that decide on it.

use super::Agent;
use crate::brain::env::Env;
use crate::model::sample::MachineSample;

impl Agent {
    pub(in crate::brain) fn sampled(&mut self, env: &mut Env, sample: &MachineSample) {
        self.estimate_spare(env, sample);
        self.follow_oom_kills(env, sample);
        self.peaks.sampled(env, sample);
    }
}
