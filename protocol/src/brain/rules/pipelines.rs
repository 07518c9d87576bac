//! Gathers the state of a pipeline. The steward, the machines that keep its claims and the view must agree on it.

use super::NO_SLOTS;
use crate::base::ids::PeerId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::ledger::Document;
use crate::membership::Loss;
use crate::model::ServiceSpec;
use crate::steward::pipeline::{Facts, Pipeline, Turn};

/// The pipeline that the service `name` belongs to, if any.
pub(crate) fn pipeline_of<'a>(env: &'a Env, document: &'a Document, name: &str) -> Option<Pipeline<'a>> {
    let service = document.spec.services.get(name).filter(|service| service.schedule.is_some())?;
    let first = service.first_step().unwrap_or(name);

    let facts = Facts {
        now: env.majority_now(),
        cursor: env.state.cursor(document, first),
        claims: &|step: &str| env.state.index().slots(&document.app, step).unwrap_or(&NO_SLOTS),
        is_lost: &|step: &ServiceSpec, machine: &PeerId| env.loss(step, machine) == Loss::Lost,
        jumps_gates: env.cx.has(InjectedBug::JumpGates),
    };
    Pipeline::new(document, first, &facts)
}

/// The share of a service in the runs of its pipeline. `None` if it is no step.
pub(in crate::brain) fn turn_of(env: &Env, document: &Document, name: &str, service: &ServiceSpec) -> Option<Turn> {
    service.schedule.as_ref()?;
    let turn = pipeline_of(env, document, name).and_then(|pipeline| pipeline.turn(name));

    // Concurrent changes can leave a step without its first step. It must not run on the copied schedule by itself.
    turn.or_else(|| service.first_step().map(|_| Turn::default()))
}
