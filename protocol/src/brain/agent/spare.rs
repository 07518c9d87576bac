//! Lends what ordinary tasks do not use to spare tasks, and takes it back.

use super::Agent;
use crate::base::ids::ClaimId;
use crate::brain::env::Env;
use crate::model::sample::MachineSample;

impl Agent {
    pub(super) fn estimate_spare(&mut self, _env: &mut Env, _sample: &MachineSample) {}

    pub(in crate::brain) fn killed_for_shortage(&mut self, _env: &mut Env, _id: ClaimId) {}
}
